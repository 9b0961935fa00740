//! The side that keeps replicas: it receives them, stores them, copies them and transfers them between nodes.
//!
//! Points stay `point_interval` apart: the overlays between them are folded, and the oldest is merged into the base. Every byte
//! is read back once a week, and repaired from another copy if it is damaged. A copy that lags five seconds behind leaves the
//! in-sync set, by commit, before anything is acknowledged without it.

pub mod copies;
pub mod receive;
pub mod replicas;
pub mod transfer;
