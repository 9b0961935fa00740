//! The fixed parameters of one sender, from which its stages are built.

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::model::Primary;

use crate::node::Node;
use crate::send::destination::Destination;

/// The parameters that are fixed for a sender's lifetime. Each stage copies the fields that it needs.
pub(crate) struct SenderContext {
    pub node: Node,
    /// The VM and its replication settings.
    pub primary: Arc<Primary>,
    pub destination: Destination,
    /// The time between two cycles.
    pub interval: Duration,
}

impl SenderContext {
    pub(super) fn new(node: &Node, primary: &Primary, destination: Destination) -> Self {
        let configured = || Duration::from_secs(u32::from(primary.frequency).into());
        Self {
            node: node.clone(),
            primary: Arc::new(primary.clone()),
            destination,
            interval: node.config.testing.interval.unwrap_or_else(configured),
        }
    }
}
