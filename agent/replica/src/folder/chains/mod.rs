//! The qcow2 backing chains that store recovery points, and their compaction when points expire.
//!
//! A *merge* copies an overlay into the base image. A *fold* combines consecutive overlays into a new overlay.
//!
//! `retention` removes points from the manifest. `planner` finds the files that can then be combined, using the rules
//! in `fold_policy`. Each merge or fold is a `job`, and `scheduler` runs the jobs in time slices.

pub mod base;
pub mod chain;
pub(super) mod fold;
pub(crate) mod fold_counter;
pub(super) mod fold_policy;
mod growth;
mod job;
mod planner;
pub(crate) mod reclaim;
pub mod retention;
pub(super) mod scheduler;

#[cfg(test)]
pub(super) mod chain_tests;
#[cfg(test)]
mod huge_tests;
#[cfg(test)]
mod removal_tests;
#[cfg(test)]
mod scheduler_tests;
