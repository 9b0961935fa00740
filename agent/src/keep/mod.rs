//! The side that keeps replicas: it receives them, stores them, copies them and transfers them between nodes.

pub mod copies;
pub mod receive;
pub mod replicas;
pub mod transfer;
