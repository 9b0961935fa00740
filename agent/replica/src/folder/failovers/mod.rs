//! What failovers do to a replica: begin and close runs, fork and prune its points, and record a VM's old images.

pub(super) mod chain_depth;
pub mod closing;
mod fork;
mod last_images;
pub(super) mod move_in;
pub mod old_copy;
pub mod old_images;
pub(super) mod prune;
mod runs;

#[cfg(test)]
mod outage_tests;
#[cfg(test)]
mod run_tests;
