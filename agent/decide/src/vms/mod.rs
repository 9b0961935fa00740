//! The user-facing status of one VM: its health and its suggested next step.

pub mod claims;
pub mod condition;
pub mod doubts;
pub mod failed_over;
pub mod health;
pub mod health_rules;
pub mod hops;
pub mod namesake;
pub mod next_step;
pub mod protection;
pub mod reason;
pub mod reversal_status;
pub mod run_log;
pub mod selection;
#[cfg(test)]
pub(super) mod two_sites_tests;
pub mod verb;
pub mod versions;
pub mod view;
