//! Disk space for replicas: reservations for incoming data, quotas, the failover reserve, and write errors.

pub(super) mod merge;
pub(crate) mod meter;
mod prune;
pub(crate) mod quotas;
pub(super) mod staging_faults;
