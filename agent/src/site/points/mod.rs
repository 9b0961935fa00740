//! Site-wide management of recovery points: arrival times, daily and weekly retention, and manual removal.

pub mod removal;
pub(super) mod retention;
