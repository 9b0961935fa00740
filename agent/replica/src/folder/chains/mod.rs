//! The qcow2 backing chains that store recovery points, and their compaction when points expire.
//!
//! A *merge* copies an overlay into the base image. A *fold* combines consecutive overlays into a new overlay.
//!
//! `retention` removes points from the manifest. `planner` finds the files that can then be combined, using the rules
//! in `fold_policy`. Each merge or fold is a `job`, and `scheduler` runs the jobs in time slices.

pub mod base;
pub mod chain;
pub(super) mod fold;
pub(super) mod folding;
mod growth;
mod job;
pub(super) mod merging;
mod planning;
pub(crate) mod reclaim;
pub mod retention;

#[cfg(test)]
pub(super) mod chain_tests;
#[cfg(test)]
mod huge_tests;
#[cfg(test)]
mod merging_tests;
#[cfg(test)]
mod removal_tests;
