//! The qcow2 files that hold the points, and how they are merged when points go.

pub mod base;
pub mod chain;
pub(super) mod fold;
pub(super) mod folding;
pub mod retention;

#[cfg(test)]
pub(super) mod chain_tests;
#[cfg(test)]
mod removal_tests;
