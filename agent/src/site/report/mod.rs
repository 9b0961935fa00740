//! Reports on the site: status and failover readiness, free disk space, and replication history for charts and
//! the monthly report.

pub mod charts;
pub mod free_space;
pub mod leftovers;
pub mod overview;
pub mod rpo;
pub mod runs;
