//! Retention of recovery points: which points are kept or pinned, and how the others are merged or pruned.

pub(super) mod arrival_times;
pub(super) mod failover_pins;
pub(super) mod holds;
pub(super) mod merge;
pub mod point_interval;
pub(super) mod prune;
pub(crate) mod unusual_change;
