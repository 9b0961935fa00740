//! Reads large amounts of a disk while its VM runs. The data is not consistent until a later instant adds the writes made
//! in the meantime.

pub(crate) mod busy_wait;
pub(super) mod direct_reads;
pub(crate) mod reading_order;
pub(super) mod selection;
pub(crate) mod slices;
