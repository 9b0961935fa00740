//! Detects and repairs corruption in replicas: verification on demand, background scrubbing, and repair from other
//! copies.

mod remounts;
pub mod repair;
mod scrub;
mod verifications;
mod verify;

use std::collections::BTreeMap;
use std::sync::Arc;

use landfall_proto::id::VmId;
use parking_lot::Mutex;

use self::verifications::Verification;
use crate::node::Node;
use crate::replica_host::replicas::stores::Stores;

/// Verifies and repairs replicas.
#[derive(Clone)]
pub struct Integrity {
    node: Node,
    stores: Arc<Stores>,
    /// The most recent verification of each VM.
    verifications: Arc<Mutex<BTreeMap<VmId, Arc<Verification>>>>,
}

impl Integrity {
    pub(super) fn new(stores: &Arc<Stores>) -> Self {
        Self { node: stores.node.clone(), stores: Arc::clone(stores), verifications: Arc::default() }
    }
}
