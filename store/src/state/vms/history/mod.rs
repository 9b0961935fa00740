//! Which of a VM's recovery points are retained, and what they descend from.

pub(crate) mod ancestry;
mod comparisons;
pub(crate) mod holds;
pub(crate) mod retention;

#[cfg(test)]
mod comparisons_tests;
#[cfg(test)]
pub(crate) mod disks_tests;
#[cfg(test)]
mod forks_tests;
#[cfg(test)]
mod replaced_points_tests;
#[cfg(test)]
mod restore_targets_tests;
#[cfg(test)]
mod stays_tests;
#[cfg(test)]
mod unusual_change_tests;
