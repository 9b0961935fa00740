//! The state change for `cluster recover`, which starts a new incarnation of the cluster with a single member.
//!
//! Member lists, replica epochs, sender epochs and the settings revision get positions in the new incarnation, so they
//! supersede any later message from an old member. The other members are removed and must rejoin. Data that only they
//! had is abandoned.

use std::collections::BTreeSet;

use landfall_proto::id::{Epoch, MemberId, Position, Revision, SenderEpoch, UnixMillis, VmId};
use landfall_proto::model::{PromotionId, Replica, UnknownRight};
use landfall_proto::{Class, Refusal};

use super::State;
use super::ended_runs::RunEnd;
use super::holder::cancel_transfers;
use crate::codes;

/// The node from which the cluster is recovered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Survivor {
    /// The node's member ID.
    pub member: MemberId,
    /// The VMs for which the node has a complete recovery point.
    pub points: BTreeSet<VmId>,
    /// The node's current time.
    pub at: UnixMillis,
}

impl State {
    /// Begins the next incarnation at the unused log index `index`. Fails without changing anything if the survivor is
    /// not a member or is a witness.
    pub fn begin_next_incarnation(&mut self, index: u64, survivor: &Survivor) -> Result<(), Refusal> {
        let me = survivor.member;
        self.require_host(me)?;
        let incarnation = self.incarnation.checked_add(1).ok_or_else(|| {
            Refusal::new(Class::Refused, codes::TOO_MANY_LIVES, "this site has reached the limit of recoveries")
        })?;
        self.incarnation = incarnation;
        let now = Position::new(incarnation, index);
        self.applied = now;
        self.members_changed = now;
        self.settings.revision = Revision(now);
        self.settings.floor = Revision(now);
        self.settings.history.clear();
        self.claim = None;
        self.recover_ca(now, me);
        // A lost commit may have revoked any of the tickets.
        self.tickets = Default::default();
        self.drained.clear();
        // The log marks are obsolete: rejoining nodes get new IDs, and the survivor's log continues at a new index.
        self.marks = Default::default();
        self.restored = Default::default();
        let left_behind = self.promotions.iter().filter(|(_, promotion)| promotion.holder != me);
        for vm in left_behind.map(|(vm, _)| *vm).collect::<Vec<_>>() {
            self.end_run_on_host(vm, RunEnd::Undecided, survivor.at);
        }
        self.members.remove_where(|id, _| *id != me);
        // This must run before the replicas are reassigned.
        self.mark_rights_unknown(survivor);
        self.recover_replicas(now, survivor);
        self.recover_primaries(now, me);
        self.mark_lost_restores_torn();
        self.tests.remove_where(|_, test| test.node != me);
        Ok(())
    }

    /// Marks the right to run each VM as unknown. An unplanned failover never had that right, so it is marked only if
    /// its host was removed and may still be running the VM.
    fn mark_rights_unknown(&mut self, survivor: &Survivor) {
        let unknown_right = |lost_run| UnknownRight { since: survivor.at, lost_run, decided: None };
        self.primaries.keys().for_each(|vm| self.unknown_rights.put(*vm, unknown_right(false)));
        let replicas: Vec<VmId> = self.replicas.keys().copied().collect();
        for vm in replicas {
            let Some(promotion) = self.promotions.edit(&vm) else {
                self.unknown_rights.put(vm, unknown_right(false));
                continue;
            };
            let is_host_lost = promotion.holder != survivor.member;
            promotion.holder = survivor.member;
            // The ID only has to differ from those of the VM's earlier runs.
            let next_run = PromotionId(promotion.id.0.wrapping_add(self.incarnation.into()));
            if is_host_lost || promotion.order.is_some() {
                self.unknown_rights.put(vm, unknown_right(is_host_lost));
            }
            if is_host_lost && self.first_own_point(vm).is_some() {
                self.begin_next_run(vm, next_run, None);
            }
        }
    }

    /// Assigns every replica to the survivor under a new epoch. Replicas of which it has no point start empty.
    fn recover_replicas(&mut self, now: Position, survivor: &Survivor) {
        let me = survivor.member;
        let vms: Vec<VmId> = self.replicas.keys().copied().collect();
        for vm in vms {
            // A failed-over VM whose storage is lost keeps its fork: a returning host may have the later points.
            let makes_own_points = self.makes_own_points(vm);
            let Some(replica) = self.replicas.edit(&vm) else { continue };
            let has_points = survivor.points.contains(&vm) || (replica.holder == me && makes_own_points);
            if !has_points {
                self.site.forks.take(&vm);
            }
            if replica.holder != me {
                self.returns.take(&vm);
            }
            replica.holder = me;
            replica.in_sync = if has_points { BTreeSet::from([me]) } else { BTreeSet::new() };
            replica.acknowledged = has_points;
            replica.epoch = Epoch(now);
            cancel_transfers(replica);
        }
    }

    fn recover_primaries(&mut self, now: Position, me: MemberId) {
        for primary in self.primaries.edit_where(|_, _| true) {
            primary.sender = primary.sender.filter(|sender| *sender == me);
            primary.sender_epoch = SenderEpoch(now);
            primary.rivals.clear();
        }
    }

    /// Returns what a recovery from `survivor` would lose, for the operator to confirm.
    pub fn given_up(&self, survivor: &Survivor) -> GivenUp {
        let me = survivor.member;
        let has_no_points = |replica: &&Replica| replica.acknowledged && !survivor.points.contains(&replica.vm.id);
        let is_outdated =
            |replica: &&Replica| !replica.in_sync.contains(&me) && survivor.points.contains(&replica.vm.id);
        let names = |replicas: Vec<&Replica>| replicas.into_iter().map(|replica| replica.vm.name.to_string()).collect();
        let runs = self.promotions.iter().filter(|(_, promotion)| promotion.holder != me);
        GivenUp {
            members: self.members.values().filter(|member| member.id != me).map(|member| member.node.clone()).collect(),
            without_points: names(self.replicas.values().filter(has_no_points).collect()),
            older_points: names(self.replicas.values().filter(is_outdated).collect()),
            runs: runs
                .map(|(vm, _)| {
                    self.replicas.get(vm).map_or_else(|| vm.to_string(), |replica| replica.vm.name.to_string())
                })
                .collect(),
            senders: self
                .primaries
                .values()
                .filter(|primary| primary.sender.is_some_and(|sender| sender != me))
                .map(|primary| primary.vm.name.to_string())
                .collect(),
            hand_overs: self
                .departures
                .keys()
                .filter_map(|vm| self.primaries.get(vm))
                .map(|primary| primary.vm.name.to_string())
                .collect(),
        }
    }
}

/// The members, replicas and VMs that `cluster recover` would lose or reset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GivenUp {
    /// The members that would be removed.
    pub members: Vec<landfall_proto::id::NodeName>,
    /// Replicas of which the survivor has no point.
    pub without_points: Vec<String>,
    /// Replicas whose points on the survivor may be out of date.
    pub older_points: Vec<String>,
    /// VMs that are failed over to a removed host.
    pub runs: Vec<String>,
    /// Primary VMs on a removed host.
    pub senders: Vec<String>,
    /// VMs of this cluster with a planned failover under way.
    pub hand_overs: Vec<String>,
}
