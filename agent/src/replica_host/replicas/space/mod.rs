//! Disk space for replicas: reservations for incoming data, quotas, the failover reserve, and write errors.

pub(crate) mod meter;
pub(crate) mod quotas;
pub(super) mod staging_faults;
