//! Combines the files of points that are no longer listed. `planner` finds such files, using the rules in
//! `fold_policy`, and `scheduler` runs the resulting jobs in time slices.

mod fold_policy;
pub(super) mod planner;
pub(super) mod scheduler;

#[cfg(test)]
mod scheduler_tests;
