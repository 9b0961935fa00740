//! The qcow2 files that hold the points, and how they are merged when points go.
//!
//! `retention` takes points off the list. `planning` finds the files that can then become one, by the rules in `folding`.
//! Each such merge or fold is a `job`, and `merging` carries the jobs out in slices.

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
