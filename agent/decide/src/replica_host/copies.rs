//! Maintains the configured number of copies of each replica.
//!
//! The `copies` setting is the number of nodes that must have all acknowledged data (the in-sync set). If a replica has
//! too few, the leader adds a node, chosen as for a new replica; if too many, it removes one. A node that could not
//! take over from the replica host, because it is drained or its VM service or storage has failed, is replaced if
//! possible. Otherwise it remains, because its copy is better than none.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use landfall_proto::id::{MemberId, StorageName, VmId};
use landfall_proto::message::broker::PassedOver;
use landfall_proto::model::Replica;
use landfall_proto::seam::Time;
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha20Rng;

use super::placement::{self, Candidate, NodeState, PlacementRequest};
use crate::codes;

/// Returns true if all required copies of `replica` are in sync.
pub fn has_all_copies(state: &State, replica: &Replica) -> bool {
    let hosts = state.cluster.members.values().filter(|member| !member.witness).count();
    replica.in_sync.len() >= hosts.min(state.resolved_settings().copies)
}

/// Returns the error that prevents overwriting a VM's disks in place while its replica lacks a copy.
pub fn single_copy_error() -> Refusal {
    Refusal::new(
        Class::Failed,
        codes::SINGLE_COPY,
        "the VM's disks cannot be overwritten in place until all its copies at the other site are in sync",
    )
    .remedy("run `landfall vm show VM` at the other site to check its copies")
}

/// How long a node is not chosen again after leaving an in-sync set or failing to join it. The node has just failed,
/// and each new failure makes the primary wait.
pub const REJOIN_COOLDOWN: Duration = Duration::from_secs(10);

/// The leader's next change to the copies of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// This node copies the replica, to join the in-sync set.
    Copy(MemberId),
    /// Cancel the copy in progress.
    GiveUp,
    /// This node leaves the in-sync set.
    Leave(MemberId),
}

/// The state of the nodes when the copies of one replica are checked.
#[derive(Clone, Copy, Debug)]
pub struct ClusterNodes<'a> {
    /// All members of the cluster.
    pub candidates: &'a [Candidate],
    /// The members that are considered dead.
    pub down: &'a BTreeSet<MemberId>,
    /// The members that have persistently been unable to take over as replica host. See [`CopyHistory`].
    pub unfit: &'a BTreeSet<MemberId>,
    /// The members that recently left the in-sync set and must not be chosen yet. See [`CopyHistory`].
    pub in_cooldown: &'a BTreeSet<MemberId>,
}

/// Returns why `candidate`, which has a copy, could not take over as the replica host.
pub fn takeover_obstacle(candidate: &Candidate, storage: &StorageName) -> Option<String> {
    if candidate.drained {
        return Some("is drained".to_owned());
    }
    if let Some(fault) = &candidate.vm_service_fault {
        return Some(format!("VM service {fault}"));
    }
    match candidate.locations.iter().find(|location| location.name == *storage) {
        None => Some(format!("has no storage location '{storage}'")),
        Some(location) => location.fault.clone(),
    }
}

/// Returns true if an acknowledged `replica` has too few or too many copies, or a copy is in progress.
pub fn needs_adjustment(replica: &Replica, wanted_copies: usize) -> bool {
    replica.acknowledged && (replica.in_sync.len() != wanted_copies || replica.joiner.is_some())
}

/// Returns the next step towards `wanted_copies` of `replica`, and why each other node was not chosen. `seed` drives
/// the random choice among suitable nodes.
pub fn next_step(
    replica: &Replica,
    wanted_copies: usize,
    is_failed_over: bool,
    site: ClusterNodes<'_>,
    seed: [u8; 32],
) -> (Option<Step>, Vec<PassedOver>) {
    let without_reasons = |step| (step, Vec::new());
    if !replica.acknowledged || replica.seeding.is_some() || replica.handover.is_some() {
        return without_reasons(None);
    }
    if is_failed_over {
        // Until a failed-over VM makes points of its own, its copies stay as they are.
        return without_reasons(replica.joiner.map(|_| Step::GiveUp));
    }
    let is_up = |member: MemberId| {
        let seen = site.candidates.iter().find(|candidate| candidate.member == member);
        !site.down.contains(&member) && seen.is_some_and(|candidate| candidate.state == NodeState::Up)
    };
    if !is_up(replica.host) {
        // Leave the set unchanged, because node-loss handling chooses the next replica host from it.
        return without_reasons(None);
    }
    let others = || replica.in_sync.iter().copied().filter(|member| *member != replica.host);
    if let Some(dead) = others().find(|member| site.down.contains(member)) {
        return without_reasons(Some(Step::Leave(dead)));
    }
    let healthy_count = 1 + others().filter(|member| !site.unfit.contains(member)).count();
    if let Some(joiner) = replica.joiner {
        let candidate = site.candidates.iter().find(|candidate| candidate.member == joiner.member);
        let is_unfit = candidate.is_none_or(|candidate| takeover_obstacle(candidate, &replica.storage).is_some());
        let should_cancel = is_unfit || site.down.contains(&joiner.member) || healthy_count >= wanted_copies;
        return without_reasons(should_cancel.then_some(Step::GiveUp));
    }
    if healthy_count >= wanted_copies {
        let has_surplus = replica.in_sync.len() > wanted_copies;
        return without_reasons(has_surplus.then(|| choose_surplus(replica, site, seed)).flatten().map(Step::Leave));
    }
    let request = PlacementRequest::for_replica(replica, None);
    let has_copy = |candidate: &&Candidate| replica.in_sync.contains(&candidate.member);
    let is_cooling_down = |candidate: &&Candidate| site.in_cooldown.contains(&candidate.member);
    let eligible: Vec<Candidate> =
        site.candidates.iter().filter(|node| !has_copy(node) && !is_cooling_down(node)).cloned().collect();
    let (chosen, mut passed_over) = placement::choose_node(&eligible, &request, seed);
    for candidate in site.candidates.iter().filter(|node| has_copy(node) || is_cooling_down(node)) {
        let reason = if has_copy(&candidate) { "has it already" } else { "failed a moment ago" };
        passed_over.push(PassedOver { node: candidate.node.clone(), reason: reason.to_owned() });
    }
    (chosen.map(Step::Copy), passed_over)
}

/// Chooses a node to remove from an in-sync set that is too large, preferring unhealthy nodes.
fn choose_surplus(replica: &Replica, site: ClusterNodes<'_>, seed: [u8; 32]) -> Option<MemberId> {
    let others = || replica.in_sync.iter().copied().filter(|member| *member != replica.host);
    let unfit: Vec<MemberId> = others().filter(|member| site.unfit.contains(member)).collect();
    let removable: Vec<MemberId> = if unfit.is_empty() { others().collect() } else { unfit };
    let index = ChaCha20Rng::from_seed(seed).random_range(0..removable.len().max(1));
    removable.get(index).copied()
}

/// The leader's record of recent departures and failures in each replica's in-sync set.
#[derive(Clone, Debug, Default)]
pub struct CopyHistory {
    members: BTreeMap<VmId, BTreeSet<MemberId>>,
    left_at: BTreeMap<(VmId, MemberId), Time>,
    failing_since: BTreeMap<(VmId, MemberId), Time>,
}

impl CopyHistory {
    /// Records the committed in-sync sets, and starts the cooldown of each node that has left since the last check.
    pub fn update<'a>(&mut self, replicas: impl IntoIterator<Item = &'a Replica>, now: Time) {
        let mut members = BTreeMap::new();
        for replica in replicas {
            let vm = replica.vm.id;
            let joiner = replica.joiner.map(|joiner| joiner.member);
            let present: BTreeSet<MemberId> = replica.in_sync.iter().copied().chain(joiner).collect();
            for gone in self.members.get(&vm).into_iter().flatten().filter(|member| !present.contains(member)) {
                self.left_at.insert((vm, *gone), now);
            }
            members.insert(vm, present);
        }
        self.members = members;
        self.left_at.retain(|_, at| now.since(*at) < REJOIN_COOLDOWN);
        let members = &self.members;
        self.failing_since.retain(|(vm, member), _| members.get(vm).is_some_and(|present| present.contains(member)));
    }

    /// Returns the members that must not be chosen for a copy of `vm` yet.
    pub fn members_in_cooldown(&self, vm: VmId) -> BTreeSet<MemberId> {
        self.left_at.keys().filter(|(left_vm, _)| *left_vm == vm).map(|(_, member)| *member).collect()
    }

    /// Records the health of the second copies of `replica`, and returns the nodes that have been failing for
    /// `timeout`.
    pub fn update_unfit(
        &mut self,
        replica: &Replica,
        candidates: &[Candidate],
        timeout: Duration,
        now: Time,
    ) -> BTreeSet<MemberId> {
        let (vm, mut unfit) = (replica.vm.id, BTreeSet::new());
        for member in replica.in_sync.iter().filter(|member| **member != replica.host) {
            let node = candidates.iter().find(|candidate| candidate.member == *member);
            if node.is_none_or(|candidate| takeover_obstacle(candidate, &replica.storage).is_none()) {
                self.failing_since.remove(&(vm, *member));
                continue;
            }
            let since = *self.failing_since.entry((vm, *member)).or_insert(now);
            if now.since(since) >= timeout {
                unfit.insert(*member);
            }
        }
        unfit
    }
}

#[cfg(test)]
#[path = "copies_tests.rs"]
pub(crate) mod tests;

#[cfg(test)]
pub(crate) use tests::sample;
