//! Site-wide management of recovery points: arrival times, daily and weekly retention, and manual removal.

pub(super) mod default_retention;
pub mod removal;
pub(super) mod retention;
pub mod retention_loss;
