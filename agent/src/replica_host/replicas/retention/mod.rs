//! DESCRIBE

pub(super) mod arrival_times;
pub(super) mod failover_pins;
pub(super) mod holds;
pub(super) mod merge;
pub mod point_interval;
pub(super) mod prune;
