//! The qcow2 backing chains that store recovery points, and their compaction when points expire.
//!
//! A *merge* copies an overlay into the base image. A *fold* combines consecutive overlays into a new overlay.
//!
//! Each merge or fold is a `job`, which `merging` plans and runs.

pub mod base;
pub mod chain;
pub(super) mod fold;
pub mod fold_counter;
mod growth;
pub(super) mod job;

#[cfg(test)]
pub(super) mod chain_tests;
#[cfg(test)]
mod huge_tests;
#[cfg(test)]
mod removal_tests;
