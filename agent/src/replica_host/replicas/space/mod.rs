//! DESCRIBE

pub(crate) mod meter;
pub(crate) mod quotas;
pub(super) mod staging_faults;
