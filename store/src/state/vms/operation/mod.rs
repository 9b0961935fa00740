//! The operations that move a VM, or take it back in time.

pub(crate) mod failback;
pub(crate) mod failed_over;
pub(crate) mod failover;
pub(crate) mod restore;
pub(crate) mod reversal;
pub(crate) mod rights;
pub(crate) mod site_runs;
pub(crate) mod split_brain;

#[cfg(test)]
mod failover_tests;
#[cfg(test)]
mod restore_tests;
#[cfg(test)]
pub(crate) mod reversal_tests;
#[cfg(test)]
mod rewind_tests;
#[cfg(test)]
mod rights_tests;
#[cfg(test)]
mod site_runs_tests;
#[cfg(test)]
mod split_brain_tests;
