//! Site-wide management of recovery points: arrival times, daily and weekly retention, and manual removal of
//! points or whole replicas.

pub(super) mod default_retention;
pub(crate) mod file_removal;
pub mod removal;
pub(super) mod retention;
pub mod retention_loss;
