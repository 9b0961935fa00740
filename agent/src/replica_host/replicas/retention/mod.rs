//! Retention of recovery points: which points are kept or pinned, and how the others are merged or pruned.

pub(super) mod arrival_times;
pub(super) mod failover_pins;
pub(super) mod holds;
pub mod point_interval;
pub(crate) mod unusual_change;
