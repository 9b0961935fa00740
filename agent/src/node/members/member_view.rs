//! Combines the committed member list with gossip into the inputs for placement and liveness decisions.

use std::collections::BTreeMap;

use landfall_proto::id::{MemberId, VmId};
use landfall_proto::seam::Time;
use landfall_store::State;

use crate::decide::cluster::flapping::QuarantineReport;
use crate::decide::replica_host::placement::{Candidate, NodeState, StorageSpace, promised_bytes};
use crate::decide::replica_host::reserve;
use crate::decide::site::capacity::NodeCapacities;
use crate::gossip::view::MemberStatus;
use crate::latest::Latest;
use crate::node::Node;

/// Returns the seed for a random choice about `vm`. It changes with each commit, and differs for each `purpose`.
pub fn random_seed(state: &State, vm: VmId, purpose: &str) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new_derive_key(purpose);
    hasher.update(&state.cluster.found.as_ref().map_or(0, |found| found.cluster_id).to_le_bytes());
    hasher.update(vm.0.as_bytes());
    hasher.update(&state.applied.number().to_le_bytes());
    *hasher.finalize().as_bytes()
}

/// Returns every member as a placement candidate for the replica of `vm`, ordered by member ID.
pub fn placement_candidates(node: &Node, vm: VmId) -> Vec<Candidate> {
    let state = node.state();
    let view = node.view.latest();
    let (unknown_status, quarantined) = (MemberStatus::default(), node.quarantines.snapshot());
    // Gossip takes about 3 s to detect a failure. A failed leader shows sooner: it never responds to its successor.
    let followers = node.consensus.status().followers;
    let has_answered = |member| followers.get(member).is_none_or(|progress| progress.matched.is_some());
    state
        .cluster
        .members
        .values()
        .map(|member| {
            let status = view.get(&member.id).unwrap_or(&unknown_status);
            let facts = status.facts.clone().unwrap_or_default();
            let service_error = match facts.vm_service.state.as_str() {
                "running" => None,
                "" => Some("has not reported yet".to_owned()),
                other => Some(match &facts.vm_service.reason {
                    Some(reason) => format!("is {other}: {reason}"),
                    None => format!("is {other}"),
                }),
            };
            let is_up = status.live && !status.is_stopping && has_answered(&member.id);
            Candidate {
                member: member.id,
                node: member.node.clone(),
                witness: member.witness,
                state: if is_up { NodeState::Up } else { NodeState::Suspect },
                drained: state.cluster.drained.contains(&member.id),
                exclusion_reason: facts
                    .rolled_back
                    .map(|_| "was rolled back to an older state and is excluded from the site".to_owned()),
                quarantine: quarantined.get(&member.id).map(QuarantineReport::reason),
                vm_service_fault: service_error,
                locations: facts
                    .storage
                    .into_iter()
                    .map(|storage| StorageSpace {
                        promised_bytes: promised_bytes(state.vms.replicas.values(), vm, member.id, &storage.name),
                        max_file_size: facts.largest_files.get(&storage.name).copied(),
                        limits: facts.storage_limits.get(&storage.name).cloned().unwrap_or_default(),
                        name: storage.name,
                        // Gossip omits the total size, so use the free space as a lower bound.
                        free_bytes: storage
                            .free_bytes
                            .saturating_sub(reserve::reserve_bytes(&state.resolved_settings(), storage.free_bytes)),
                        fault: storage.fault,
                    })
                    .collect(),
            }
        })
        .collect()
}

/// Returns whether gossip considers each member live. This node always counts as live.
pub fn liveness(node: &Node) -> BTreeMap<MemberId, bool> {
    let view = node.view.latest();
    node.state()
        .cluster
        .members
        .keys()
        .map(|member| (*member, *member == node.me || view.get(member).is_some_and(|status| status.live)))
        .collect()
}

/// Returns the capacity that each live member offers for the VMs of other sites.
pub fn capacity_offers(node: &Node) -> NodeCapacities {
    let up: Vec<MemberId> = liveness(node).into_iter().filter(|(_, live)| *live).map(|(member, _)| member).collect();
    let view = node.view.latest();
    let offer =
        |member| if member == node.me { *node.vms.offer.lock() } else { view.get(&member)?.facts.as_ref()?.offer };
    up.into_iter().map(|member| (member, offer(member))).collect()
}

/// Returns the time since which each unresponsive member has sent nothing, even if gossip still considers it live.
pub fn unresponsive_since(node: &Node) -> BTreeMap<MemberId, Time> {
    node.view.latest().iter().filter_map(|(member, status)| Some((*member, status.unreachable_since?))).collect()
}
