//! Builds the status that this node publishes through gossip.

use landfall_proto::level::Level;
use landfall_store::State;

use crate::gossip::facts::{Facts, StorageFacts, VmServiceFacts};
use crate::latest::Latest;
use crate::node::Node;

/// The maximum number of duplicate identities to publish. A single duplicate already raises an alert.
const REPORTED_DUPLICATES_MAX: usize = 8;

/// The maximum number of quarantined nodes to publish. If this many nodes flap, the network is the cause.
const REPORTED_QUARANTINES_MAX: usize = 32;

/// Returns this node's current status for gossip.
pub fn build_own_status(node: &Node, state: &State) -> Facts {
    let (service_state, reason) = node.vms.state().label_and_reason();
    let storage = node.vms.storage();
    let replicas = state.vms.replicas.values().filter(|replica| replica.receiver() == node.me).count();
    Facts {
        vm_service: VmServiceFacts { state: service_state.to_owned(), reason },
        storage: storage
            .into_iter()
            .map(|location| StorageFacts::new(location.name, location.free_bytes, location.fault))
            .collect(),
        settings_revision: node.vms.watch().latest().applied,
        applied: state.applied,
        replicas: u32::try_from(replicas).unwrap_or(u32::MAX),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        level: Level::OWN,
        cap_address: node.cap_address.as_ref().map(|keeper| keeper.facts()).unwrap_or_default(),
        lost: node.down.latest().keys().copied().collect(),
        twins: node.duplicate_keys.latest().iter().take(REPORTED_DUPLICATES_MAX).cloned().collect(),
        largest_files: node.probed_storage.largest_files(),
        storage_limits: node.probed_storage.limits(),
        zeroes_bytes: node.zeroes.bytes(),
        offer: *node.vms.offer.lock(),
        rolled_back: node.gate.loss(),
        quarantined: node
            .quarantines
            .announcements(node.owner.active_term().is_some())
            .into_iter()
            .take(REPORTED_QUARANTINES_MAX)
            .collect(),
    }
}
