//! The files that failovers add to a replica's folder: writable images, branches and the record of a VM's old images.

pub(super) mod chain_depth;
pub mod closing;
mod fork;
mod last_images;
pub(super) mod move_in;
pub mod old_copy;
pub mod old_images;
pub(super) mod prune;

#[cfg(test)]
mod outage_tests;
#[cfg(test)]
mod run_tests;
