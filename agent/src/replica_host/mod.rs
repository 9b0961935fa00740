//! The receiving side of replication: receives and stores replicas, keeps second copies, and moves replicas between
//! nodes.
//!
//! Recovery points are kept `point_interval` apart: the overlays between them are merged, and the oldest point is
//! merged into the base image. All data is verified once a week and repaired from another copy if damaged. A copy that
//! lags by five seconds is removed from the in-sync set before anything is acknowledged without it.

pub mod copies;
pub(crate) mod imports;
pub mod receive;
pub mod replicas;
pub mod transfer;
