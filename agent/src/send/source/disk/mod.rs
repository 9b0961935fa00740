//! Reads large amounts of a disk while its VM runs. The data is inconsistent until the writes made in the meantime are
//! added from a later instant (point-in-time view).

pub(crate) mod busy_wait;
pub(super) mod direct_reads;
pub(crate) mod reading_order;
pub(super) mod selection;
pub(crate) mod slices;
