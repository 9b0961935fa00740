//! Operations on the recovery points of this node's replicas: listing, comparing, exporting, restoring and rewinding.

pub mod difference;
pub(crate) mod disk_identity;
pub(super) mod history;
pub(super) mod journals;
pub(super) mod replay;
pub(super) mod restore_targets;

use std::sync::Arc;

use crate::node::Node;
use crate::replica_host::replicas::space::Space;
use crate::replica_host::replicas::stores::Stores;

/// Answers requests about recovery points and rewind points.
#[derive(Clone)]
pub struct Points {
    pub(super) node: Node,
    pub(super) stores: Arc<Stores>,
    pub(super) space: Space,
}
