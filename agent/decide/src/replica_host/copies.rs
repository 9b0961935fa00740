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
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha20Rng;

use super::placement::{self, Candidate, NodeState, PlacementRequest};
use crate::codes;

/// Returns true if all required copies of `replica` are in sync.
pub fn has_all_copies(state: &State, replica: &Replica) -> bool {
    let hosts = state.members.values().filter(|member| !member.witness).count();
    replica.in_sync.len() >= hosts.min(state.resolved_settings().copies)
}

/// Returns the error that prevents overwriting a VM's disks in place while its replica lacks a copy.
pub fn single_copy() -> Refusal {
    Refusal::new(
        Class::Failed,
        codes::SINGLE_COPY,
        "the VM's disks cannot be overwritten in place until all its copies at the other site are in sync",
    )
    .remedy("run `landfall vm show VM` at the other site to check its copies")
}

/// How long a node is not chosen again after leaving an in-sync set or failing to join it. The node has just failed,
/// and each new failure makes the primary wait.
pub const REST: Duration = Duration::from_secs(10);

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
pub struct Site<'a> {
    /// All members of the cluster.
    pub candidates: &'a [Candidate],
    /// The members that are considered dead.
    pub down: &'a BTreeSet<MemberId>,
    /// The members that have persistently been unable to take over as replica host. See [`Ledger`].
    pub unfit: &'a BTreeSet<MemberId>,
    /// The members that recently left the in-sync set and must not be chosen yet. See [`Ledger`].
    pub resting: &'a BTreeSet<MemberId>,
}

/// Returns why `candidate`, which has a copy, could not take over as the replica host.
pub fn complaint(candidate: &Candidate, storage: &StorageName) -> Option<String> {
    if candidate.drained {
        return Some("is drained".to_owned());
    }
    if let Some(fault) = &candidate.vm_service_fault {
        return Some(format!("VM service {fault}"));
    }
    match candidate.rooms.iter().find(|room| room.name == *storage) {
        None => Some(format!("has no storage location '{storage}'")),
        Some(room) => room.fault.clone(),
    }
}

/// Returns true if an acknowledged `replica` has too few or too many copies, or a copy is in progress.
pub fn is_short(replica: &Replica, wanted: usize) -> bool {
    replica.acknowledged && (replica.in_sync.len() != wanted || replica.joiner.is_some())
}

/// Returns the next step towards `wanted` copies of `replica`, and why each other node was not chosen. `seed` drives
/// the random choice among suitable nodes.
pub fn next(
    replica: &Replica,
    wanted: usize,
    promoted: bool,
    site: Site<'_>,
    seed: [u8; 32],
) -> (Option<Step>, Vec<PassedOver>) {
    let nothing = |step| (step, Vec::new());
    if !replica.acknowledged || replica.seeding.is_some() || replica.handover.is_some() {
        return nothing(None);
    }
    if promoted {
        // Until a failed-over VM makes points of its own, its copies stay as they are.
        return nothing(replica.joiner.map(|_| Step::GiveUp));
    }
    let up = |member: MemberId| {
        let seen = site.candidates.iter().find(|candidate| candidate.member == member);
        !site.down.contains(&member) && seen.is_some_and(|candidate| candidate.state == NodeState::Up)
    };
    if !up(replica.holder) {
        // Leave the set unchanged, because node-loss handling chooses the next replica host from it.
        return nothing(None);
    }
    let others = || replica.in_sync.iter().copied().filter(|member| *member != replica.holder);
    if let Some(dead) = others().find(|member| site.down.contains(member)) {
        return nothing(Some(Step::Leave(dead)));
    }
    let well = 1 + others().filter(|member| !site.unfit.contains(member)).count();
    if let Some(joiner) = replica.joiner {
        let candidate = site.candidates.iter().find(|candidate| candidate.member == joiner.member);
        let bad = candidate.is_none_or(|candidate| complaint(candidate, &replica.storage).is_some());
        let given_up = bad || site.down.contains(&joiner.member) || well >= wanted;
        return nothing(given_up.then_some(Step::GiveUp));
    }
    if well >= wanted {
        let surplus = replica.in_sync.len() > wanted;
        return nothing(surplus.then(|| one_too_many(replica, site, seed)).flatten().map(Step::Leave));
    }
    let request = PlacementRequest::of(replica, None);
    let has = |candidate: &&Candidate| replica.in_sync.contains(&candidate.member);
    let rests = |candidate: &&Candidate| site.resting.contains(&candidate.member);
    let free: Vec<Candidate> = site.candidates.iter().filter(|one| !has(one) && !rests(one)).cloned().collect();
    let (chosen, mut passed_over) = placement::choose(&free, &request, seed);
    for candidate in site.candidates.iter().filter(|one| has(one) || rests(one)) {
        let reason = if has(&candidate) { "has it already" } else { "failed a moment ago" };
        passed_over.push(PassedOver { node: candidate.node.clone(), reason: reason.to_owned() });
    }
    (chosen.map(Step::Copy), passed_over)
}

/// Chooses a node to remove from an in-sync set that is too large, preferring unhealthy nodes.
fn one_too_many(replica: &Replica, site: Site<'_>, seed: [u8; 32]) -> Option<MemberId> {
    let others = || replica.in_sync.iter().copied().filter(|member| *member != replica.holder);
    let unfit: Vec<MemberId> = others().filter(|member| site.unfit.contains(member)).collect();
    let from: Vec<MemberId> = if unfit.is_empty() { others().collect() } else { unfit };
    let at = ChaCha20Rng::from_seed(seed).random_range(0..from.len().max(1));
    from.get(at).copied()
}

/// The leader's record of recent departures and failures in each replica's in-sync set.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    members: BTreeMap<VmId, BTreeSet<MemberId>>,
    left: BTreeMap<(VmId, MemberId), Time>,
    complained: BTreeMap<(VmId, MemberId), Time>,
}

impl Ledger {
    /// Records the committed in-sync sets, and starts the cooldown of each node that has left since the last check.
    pub fn update<'a>(&mut self, replicas: impl IntoIterator<Item = &'a Replica>, now: Time) {
        let mut members = BTreeMap::new();
        for replica in replicas {
            let vm = replica.vm.id;
            let joiner = replica.joiner.map(|joiner| joiner.member);
            let present: BTreeSet<MemberId> = replica.in_sync.iter().copied().chain(joiner).collect();
            for gone in self.members.get(&vm).into_iter().flatten().filter(|member| !present.contains(member)) {
                self.left.insert((vm, *gone), now);
            }
            members.insert(vm, present);
        }
        self.members = members;
        self.left.retain(|_, at| now.since(*at) < REST);
        let members = &self.members;
        self.complained.retain(|(vm, member), _| members.get(vm).is_some_and(|present| present.contains(member)));
    }

    /// Returns the members that must not be chosen for a copy of `vm` yet.
    pub fn resting(&self, vm: VmId) -> BTreeSet<MemberId> {
        self.left.keys().filter(|(left, _)| *left == vm).map(|(_, member)| *member).collect()
    }

    /// Records the health of the second copies of `replica`, and returns the nodes that have been failing for
    /// `timeout`.
    pub fn unfit(
        &mut self,
        replica: &Replica,
        candidates: &[Candidate],
        patience: Duration,
        now: Time,
    ) -> BTreeSet<MemberId> {
        let (vm, mut unfit) = (replica.vm.id, BTreeSet::new());
        for member in replica.in_sync.iter().filter(|member| **member != replica.holder) {
            let seen = candidates.iter().find(|candidate| candidate.member == *member);
            if seen.is_none_or(|candidate| complaint(candidate, &replica.storage).is_none()) {
                self.complained.remove(&(vm, *member));
                continue;
            }
            let since = *self.complained.entry((vm, *member)).or_insert(now);
            if now.since(since) >= patience {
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
