//! DESCRIBE

pub(super) mod busy_wait;
pub(super) mod direct_reads;
pub mod reading_order;
pub(super) mod selection;
pub(super) mod slices;
