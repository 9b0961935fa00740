//! Cluster-wide operations on a single VM: status queries, operator commands, and requests from its paired site.

pub mod actions;
pub mod context;
pub mod monitoring;
pub mod peer;
pub mod placements;
pub mod run_log;
pub mod status;
pub mod versions;
