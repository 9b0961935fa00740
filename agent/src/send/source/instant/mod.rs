//! DESCRIBE

pub mod capture;
pub mod changes;
pub(super) mod disk_identity;
pub(super) mod guest_freeze;
pub(super) mod other_hosts;
pub(crate) mod outdated_disks;
pub(super) mod scan;
pub(super) mod tracking_check;
