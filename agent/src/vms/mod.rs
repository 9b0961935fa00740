//! Cluster-wide operations on a single VM: status queries, operator commands, and requests from its paired site.

pub mod actions;
pub mod context;
pub mod peer;
pub mod status;
pub mod versions;
