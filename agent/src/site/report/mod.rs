//! Reports on the site: status and failover readiness, free disk space, and replication history for charts.

pub mod charts;
pub mod free_space;
pub mod overview;
pub mod runs;
