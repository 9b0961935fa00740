//! One VM as the whole cluster sees it: its status, an operator's actions, and the answers to its other cluster.

pub mod actions;
pub mod context;
pub mod peer;
pub mod status;
