//! The writable images in a replica's folder: *runs* of failovers and tests, and the *branches* that they leave.

pub mod branch;
pub(super) mod branch_disks;
pub(super) mod own_disks;
pub(crate) mod removal;
pub mod run;
