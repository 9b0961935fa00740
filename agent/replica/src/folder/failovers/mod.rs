//! The files that failovers add to a replica's folder: writable images, branches and the record of a VM's old images.

pub mod branch;
pub(super) mod branch_disks;
pub mod closing;
mod fork;
pub(super) mod giving_way;
pub(super) mod moving_in;
pub mod old_copy;
pub mod old_images;
mod own_disks;
pub mod run;
pub(super) mod shortening;

#[cfg(test)]
mod outage_tests;
#[cfg(test)]
mod run_tests;
