//! Reads a VM's changes from an instant: a point-in-time view of all its disks.
//!
//! `changes` takes the instant, `scan` spools the blocks that differ, and `capture` seals the change set. The other
//! modules freeze the guest, identify its disks, and check that the instant can be trusted.

pub(crate) mod capture;
pub(crate) mod changes;
pub(super) mod disk_identity;
mod guest_freeze;
mod other_hosts;
pub(super) mod outdated_disks;
mod scan;
pub(crate) mod tracking_check;
mod write_maps;
