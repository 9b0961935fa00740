//! Where a replica is stored: its replica host, its in-sync set (the hosts with all acknowledged data), and its location.
//!
//! Every command carries the epoch on which it was based, and is rejected if that epoch is stale. A new replica host must
//! come from the in-sync set. The exception is *seeding*: a host that has rebuilt the replica from the primary replaces
//! the whole set.
//!
//! Lost storage cannot be told from unmounted storage. A replica that is rebuilt therefore keeps its kept points and
//! labels, which protect the old points again as soon as they reappear.
//!
//! A replica has one location name for all its hosts, but each host moves its files by itself. The row of a move records
//! where they are meanwhile, and the replica gets the new name once every host with a copy has arrived. A request for the
//! replica's own location therefore cancels a move: the hosts that have arrived move back.

use std::collections::{BTreeMap, BTreeSet};

use landfall_proto::id::{Epoch, Fqdn, MemberId, Position, StorageName, UnixMillis, VmId};
use landfall_proto::model::{Answer, Handover, Joiner, Outcome, PointName, Primary, Replica, StorageStep};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};

use crate::state::cluster::Entry;
use crate::state::site::Permit;
use crate::state::vms::errors::reassigned_error;
use crate::state::vms::record::{VmEditor, VmRecord, VmRecords};
use crate::state::vms::values::Survivor;
use crate::state::vms::values::{Rebuild, StorageMove};
use crate::{codes, limits};

/// Removes member `id` from `replica`. If it was the active replica host, an in-sync host takes over. A replica without
/// data goes to the host that is rebuilding it, or else to `spare`, from which the leader may move it immediately.
pub(crate) fn remove_from_replica(replica: &mut Replica, entry: Entry, id: MemberId, spare: Option<MemberId>) {
    replica.in_sync.remove(&id);
    replica.handover = replica.handover.take().filter(|handover| handover.to != id);
    replica.joiner = replica.joiner.filter(|joiner| joiner.member != id);
    let was_receiver = replica.receiver() == id;
    if replica.seeding == Some(id) {
        replica.seeding = None;
    }
    if replica.host == id {
        let next = replica.in_sync.first().copied();
        match (next, replica.seeding) {
            (Some(next), _) => {
                replica.host = next;
                replica.seeding = None;
                replica.joiner = None;
                replica.epoch = Epoch(entry.position);
                return;
            }
            (None, Some(seeding)) => {
                // No data was acknowledged, so the seeding host becomes the replica host and keeps the epoch.
                replica.host = seeding;
                replica.seeding = None;
                return;
            }
            (None, None) => replica.host = spare.unwrap_or(id),
        }
    }
    if was_receiver {
        replica.epoch = Epoch(entry.position);
    }
}

/// The remedy for a request that does not match the current placement of a replica.
const SHOW_REPLICA_REMEDY: &str = "run `landfall vm show VM` to see where the replica is stored now";

/// Cancels the seeding, move or copy of `replica` that is in progress.
pub(crate) fn cancel_transfers(replica: &mut Replica) {
    replica.seeding = None;
    replica.handover = None;
    replica.joiner = None;
}

/// The characters that are kept of the reason for a failure: enough for two paths and a remedy.
const REASON_CHARS_MAX: usize = 600;

impl StorageMove {
    /// Returns true if `host` has a copy of `replica` that is not at the destination yet.
    pub fn is_pending_on(&self, replica: &Replica, host: MemberId) -> bool {
        replica.is_kept_at(host) && *self.locations.get(&host).unwrap_or(&replica.storage) != self.to
    }

    /// Returns true if the move can end, because all copies have arrived and nothing else uses the former name.
    pub fn is_complete(&self, record: VmRecord<'_>, replica: &Replica) -> bool {
        let is_copied = replica.joiner.is_some() || replica.handover.is_some() || replica.seeding.is_some();
        let is_name_in_use = is_copied || record.is_pinned() || record.test().is_some();
        let mut hosts = replica.in_sync.iter().copied().chain([replica.receiver()]);
        hosts.all(|host| !self.is_pending_on(replica, host)) && (self.to == replica.storage || !is_name_in_use)
    }
}

impl<'a> VmRecord<'a> {
    /// Returns the replica of the VM. Fails if `epoch` is stale.
    pub(crate) fn require_replica_epoch(self, epoch: Epoch) -> Result<&'a Replica, Refusal> {
        let replica = self.require_replica()?;
        if replica.epoch == epoch || planted::is(Bug::EpochNotCompared) {
            return Ok(replica);
        }
        Err(reassigned_error(replica, epoch))
    }

    /// Returns the points that were missing when the replica of the VM was rebuilt, and that are still kept or labelled.
    pub fn lost_points(self, now: UnixMillis) -> Vec<PointName> {
        let Some(rebuild) = self.rebuild() else { return Vec::new() };
        self.marked_points(now).into_iter().filter(|point| rebuild.lost.contains(point)).collect()
    }

    fn marked_points(self, now: UnixMillis) -> Vec<PointName> {
        let kept = self.kept_points().map(|(sequence, kept)| PointName { sequence, root: kept.root });
        kept.chain(self.labels(now).map(|label| label.point)).collect()
    }

    /// Returns true if `point` is labelled and may reappear. Unlike a kept point, a label does not store the arrival time.
    pub(crate) fn is_lost_label(self, point: &PointName) -> bool {
        self.rebuild().is_some_and(|rebuild| rebuild.lost.contains(point))
            && self.all_labels().is_some_and(|labels| labels.iter().any(|label| label.point == *point))
    }

    /// Returns the move of the replica of the VM to another storage location, if one is in progress.
    pub fn storage_move(self) -> Option<&'a StorageMove> {
        self.last_storage_move().filter(|_| self.replica().is_some())
    }

    /// Returns the permit of `primary` for a new replica of the VM. It names the location of the VM's earlier replica, if that
    /// was moved, so that a failback or `vm enable` finds the files again.
    pub fn permit_for(self, primary: &Fqdn) -> Result<Permit, Refusal> {
        let permit = self.site.permit(primary)?;
        Ok(Permit { storage: self.chosen_location().cloned().unwrap_or(permit.storage), ..permit })
    }
}

impl VmRecords<'_> {
    fn refuse_seeding(self, replica: &Replica) -> Result<(), Refusal> {
        match replica.seeding {
            None => Ok(()),
            Some(node) => {
                let node = self.site.cluster.node_name(node);
                let message = format!("the replica of {} is being copied to {node} from its primary", replica.vm.name);
                Err(Refusal::new(Class::Refused, codes::SEEDING, message)
                    .field("vm")
                    .remedy("try again when the copy has finished"))
            }
        }
    }

    /// Returns true if `replica` is being rebuilt and has no recovery point yet.
    pub fn is_rebuilding(self, replica: &Replica) -> bool {
        !replica.acknowledged && self.vm(replica.vm.id).rebuild().is_some_and(|rebuild| rebuild.epoch == replica.epoch)
    }

    fn check_movable(self, replica: &Replica) -> Result<(), Refusal> {
        self.vm(replica.vm.id).refuse_failed_over()?;
        self.vm(replica.vm.id).refuse_returning()?;
        if replica.acknowledged && replica.seeding.is_none() {
            return Ok(());
        }
        let message = format!("the initial replication of {} is still running", replica.vm.name);
        Err(Refusal::new(Class::Refused, codes::NO_POINT_YET, message)
            .field("vm")
            .remedy("repeat the command once `landfall vm show VM` shows that it has finished"))
    }

    /// Fails if member `id` has the only copy of a replica, or runs a failed-over VM.
    pub(crate) fn refuse_needed_host(self, id: MemberId) -> Result<(), Refusal> {
        let name = self.site.cluster.node_name(id);
        let is_only_copy = |replica: &&Replica| {
            replica.acknowledged && replica.host == id && replica.in_sync.iter().all(|host| *host == id)
        };
        if let Some(replica) = self.vms.replicas.values().find(is_only_copy) {
            let message = format!("{name} has the only copy of the replica of {}", replica.vm.name);
            return Err(Refusal::new(Class::Refused, codes::ONLY_COPY, message).field("node").remedy(format!(
                "run `landfall vm move {} --to HOST` first; if {name} is permanently lost, wait until the \
                 replica is rebuilt on another host (setting rehome_without_copy_after), then repeat this command",
                replica.vm.id
            )));
        }
        if let Some(vm) = self.vms.failed_over_vm_on(id) {
            let message = format!("VM {vm} is failed over to {name}");
            return Err(Refusal::new(Class::Refused, codes::FAILED_OVER, message).field("node").remedy(format!(
                "run `landfall failover status {vm}` to see the next step, and repeat this command once the VM \
                 has left {name}"
            )));
        }
        Ok(())
    }
}

impl VmEditor<'_> {
    /// Assigns every replica to the survivor under a new epoch. Replicas of which it has no point start empty.
    pub(crate) fn recover_replicas(&mut self, now: Position, survivor: &Survivor) {
        let me = survivor.member;
        let vms: Vec<VmId> = self.vms.replicas.keys().copied().collect();
        for vm in vms {
            // A failed-over VM whose storage is lost keeps its fork: a returning host may have the later points.
            let makes_own_points = self.vm(vm).makes_own_points();
            let Some(replica) = self.vms.replicas.edit(&vm) else { continue };
            let has_points = survivor.points.contains(&vm) || (replica.host == me && makes_own_points);
            if !has_points {
                self.vms.forks.take(&vm);
                self.vms.comparisons.take(&vm);
            }
            if replica.host != me {
                self.vms.returns.take(&vm);
            }
            replica.host = me;
            replica.in_sync = if has_points { BTreeSet::from([me]) } else { BTreeSet::new() };
            replica.acknowledged = has_points;
            replica.epoch = Epoch(now);
            cancel_transfers(replica);
        }
    }

    /// Assigns host `to` to make a second copy of the replica. `None` cancels the assignment.
    pub(crate) fn assign_copy(&mut self, vm: VmId, epoch: Epoch, to: Option<MemberId>) -> Answer {
        let replica = self.vm(vm).require_replica_epoch(epoch)?;
        let new_joiner = match to {
            None => None,
            Some(to) => {
                self.site.cluster.require_undrained_host(to)?;
                self.vm(vm).refuse_unforked()?;
                self.vm_records().refuse_seeding(replica)?;
                let name = &replica.vm.name;
                if !replica.acknowledged {
                    let message =
                        format!("{name} has no recovery point yet; wait for its initial replication to finish");
                    return Err(Refusal::new(Class::Refused, codes::NO_POINT_YET, message).field("vm"));
                }
                if replica.in_sync.contains(&to) {
                    let message =
                        format!("{} already has an up-to-date replica of {name}", self.site.cluster.node_name(to));
                    return Err(Refusal::new(Class::Refused, codes::IN_SYNC, message).field("to"));
                }
                if let Some(handover) = &replica.handover {
                    let message =
                        format!("the replica of {name} is being moved to {}", self.site.cluster.node_name(handover.to));
                    return Err(Refusal::new(Class::Refused, codes::HANDOVER_UNDER_WAY, message)
                        .field("vm")
                        .remedy("try again when the move has finished"));
                }
                let existing_joiner = replica.joiner.filter(|joiner| joiner.member == to);
                existing_joiner.or(Some(Joiner { member: to, begun: self.entry.position }))
            }
        };
        self.edit_replica(vm)?.joiner = new_joiner;
        Ok(Outcome::Epoch(epoch))
    }

    /// Adds `member` to the in-sync set after it has copied the replica. Fails unless the assignment made at `begun` is
    /// still current.
    pub(crate) fn add_in_sync(&mut self, vm: VmId, epoch: Epoch, member: MemberId, begun: Position) -> Answer {
        let replica = self.vm(vm).require_replica_epoch(epoch)?;
        self.vm_records().refuse_seeding(replica)?;
        self.site.cluster.require_host(member)?;
        if replica.in_sync.contains(&member) {
            return Ok(Outcome::Epoch(epoch));
        }
        self.vm(vm).refuse_unforked()?;
        if replica.copying_since(member) != Some(begun) && !planted::is(Bug::GivenUpNodeJoins) {
            let node = self.site.cluster.node_name(member);
            let message = format!("{node} is not assigned to store a copy of the replica of {}", replica.vm.name);
            return Err(Refusal::new(Class::Refused, codes::NOT_JOINING, message)
                .field("member")
                .remedy(SHOW_REPLICA_REMEDY));
        }
        let replica = self.edit_replica(vm)?;
        replica.in_sync.insert(member);
        replica.joiner = replica.joiner.filter(|joiner| joiner.member != member);
        Ok(Outcome::Epoch(epoch))
    }

    /// Removes `member` from the in-sync set, or cancels its copy in progress. Fails for the replica host.
    pub(crate) fn remove_in_sync(&mut self, vm: VmId, epoch: Epoch, member: MemberId) -> Answer {
        let replica = self.vm(vm).require_replica_epoch(epoch)?;
        self.vm_records().refuse_seeding(replica)?;
        if member == replica.host {
            let message = format!("the copy of {} on its active replica host cannot be dropped", replica.vm.name);
            return Err(Refusal::new(Class::Refused, codes::IS_HOLDER, message).field("member"));
        }
        let replica = self.edit_replica(vm)?;
        replica.in_sync.remove(&member);
        replica.joiner = replica.joiner.filter(|joiner| joiner.member != member);
        Ok(Outcome::Epoch(epoch))
    }

    /// Records that the replica host has its first recovery point.
    pub(crate) fn record_first_point(&mut self, vm: VmId, epoch: Epoch) -> Answer {
        let replica = self.vm(vm).require_replica_epoch(epoch)?;
        self.vm_records().refuse_seeding(replica)?;
        let replica = self.edit_replica(vm)?;
        replica.acknowledged = true;
        replica.in_sync.insert(replica.host);
        Ok(Outcome::Epoch(epoch))
    }

    /// Records the disk space that the replica uses.
    pub(crate) fn record_replica_size(&mut self, vm: VmId, epoch: Epoch, bytes: u64) -> Answer {
        self.vm(vm).require_replica_epoch(epoch)?;
        self.edit_replica(vm)?.allocated.0 = Some(bytes);
        Ok(Outcome::Done)
    }

    /// Starts moving the replica to host `to`. `None` cancels the move.
    pub(crate) fn set_handover(&mut self, vm: VmId, epoch: Epoch, to: Option<MemberId>) -> Answer {
        let replica = self.vm(vm).require_replica_epoch(epoch)?;
        let new_handover = match to {
            None => None,
            Some(to) => {
                self.site.cluster.require_undrained_host(to)?;
                self.vm(vm).refuse_failed_over()?;
                self.vm(vm).refuse_returning()?;
                if self.vms.tests.contains(&vm) {
                    let message = format!("a test failover of {} is running", replica.vm.name);
                    return Err(Refusal::new(Class::Refused, codes::TEST_RUNNING, message)
                        .field("vm")
                        .remedy("stop the test first with `landfall failover test VM --stop`"));
                }
                self.vm_records().refuse_seeding(replica)?;
                if to == replica.host {
                    let message =
                        format!("{} already holds the replica of {}", self.site.cluster.node_name(to), replica.vm.name);
                    return Err(Refusal::new(Class::Refused, codes::ALREADY_HOLDER, message)
                        .field("to")
                        .remedy("to move it, choose another host from `landfall node list`"));
                }
                if replica.in_sync.contains(&to) {
                    return self.assign_host(vm, epoch, to);
                }
                match &replica.handover {
                    Some(under_way) if under_way.to == to => Some(under_way.clone()),
                    Some(under_way) => {
                        let (name, node) = (&replica.vm.name, self.site.cluster.node_name(under_way.to));
                        let message = format!("the replica of {name} is already being moved to {node}");
                        return Err(Refusal::new(Class::Refused, codes::HANDOVER_UNDER_WAY, message)
                            .field("to")
                            .remedy("try again when the move has finished"));
                    }
                    None => Some(Handover { to, since: self.entry.wall, begun: self.entry.position }),
                }
            }
        };
        let replica = self.edit_replica(vm)?;
        // The move creates a copy on its target, so it replaces any other copy in progress.
        replica.joiner = replica.joiner.filter(|_| new_handover.is_none());
        replica.handover = new_handover;
        Ok(Outcome::Epoch(epoch))
    }

    /// Makes a member of the in-sync set the replica host.
    pub(crate) fn assign_host(&mut self, vm: VmId, epoch: Epoch, to: MemberId) -> Answer {
        let replica = self.vm(vm).require_replica_epoch(epoch)?;
        self.site.cluster.require_host(to)?;
        self.vm(vm).refuse_failed_over()?;
        if to == replica.host && replica.seeding.is_none() {
            return Ok(Outcome::Epoch(epoch));
        }
        if !replica.in_sync.contains(&to) && !planted::is(Bug::InSyncSetNotConsulted) {
            let node = self.site.cluster.node_name(to);
            let message = format!("{node} does not have an up-to-date replica of {}", replica.vm.name);
            return Err(Refusal::new(Class::Refused, codes::NOT_IN_SYNC, message)
                .field("to")
                .remedy(SHOW_REPLICA_REMEDY));
        }
        let (copies, epoch) = (self.site.resolved_settings().copies, Epoch(self.entry.position));
        let replica = self.edit_replica(vm)?;
        let is_handover_target = replica.handover.as_ref().is_some_and(|handover| handover.to == to);
        if is_handover_target && replica.in_sync.len() > copies {
            // There is one copy too many, so drop the host that the replica was moved from.
            replica.in_sync.remove(&replica.host);
        }
        replica.host = to;
        cancel_transfers(replica);
        replica.epoch = epoch;
        Ok(Outcome::Epoch(epoch))
    }

    /// Starts rebuilding the replica on `to` from the primary. The replica host and in-sync set change only on
    /// completion.
    pub(crate) fn begin_seeding(&mut self, vm: VmId, epoch: Epoch, to: MemberId) -> Answer {
        let replica = self.vm(vm).require_replica_epoch(epoch)?;
        self.site.cluster.require_undrained_host(to)?;
        self.vm(vm).refuse_failed_over()?;
        self.vm(vm).refuse_returning()?;
        if replica.in_sync.contains(&to) || replica.host == to {
            let node = self.site.cluster.node_name(to);
            let message = format!(
                "{node} already has the replica of {} and can become its replica host without a new copy",
                replica.vm.name
            );
            return Err(Refusal::new(Class::Refused, codes::IN_SYNC, message).field("to"));
        }
        let (epoch, replica) = (Epoch(self.entry.position), self.edit_replica(vm)?);
        replica.seeding = Some(to);
        replica.handover = None;
        replica.joiner = None;
        replica.epoch = epoch;
        Ok(Outcome::Epoch(epoch))
    }

    /// Completes a rebuild: the seeded host becomes the replica host and the only in-sync host.
    pub(crate) fn finish_seeding(&mut self, vm: VmId, epoch: Epoch) -> Answer {
        let replica = self.vm(vm).require_replica_epoch(epoch)?;
        let Some(node) = replica.seeding else {
            // A retry after a lost response. Completing the rebuild did not change the epoch.
            if replica.acknowledged && replica.in_sync == BTreeSet::from([replica.host]) {
                return Ok(Outcome::Epoch(epoch));
            }
            let message = format!("the replica of {} is not being copied from its primary", replica.vm.name);
            return Err(Refusal::new(Class::Refused, codes::NOT_SEEDING, message)
                .field("vm")
                .remedy(SHOW_REPLICA_REMEDY));
        };
        let replica = self.edit_replica(vm)?;
        replica.host = node;
        replica.in_sync = BTreeSet::from([node]);
        replica.acknowledged = true;
        cancel_transfers(replica);
        self.forget_forks(vm);
        self.vms.comparisons.take(&vm);
        Ok(Outcome::Epoch(epoch))
    }

    pub(crate) fn rebuild_replica(&mut self, vm: VmId, epoch: Epoch) -> Result<(), Refusal> {
        self.vm(vm).require_replica_epoch(epoch)?;
        self.vm(vm).refuse_failed_over()?;
        self.vm(vm).refuse_returning()?;
        let epoch = Epoch(self.entry.position);
        let replica = self.edit_replica(vm)?;
        replica.acknowledged = false;
        replica.in_sync.clear();
        cancel_transfers(replica);
        replica.epoch = epoch;
        // An empty folder has no point to fork from.
        self.vms.forks.take(&vm);
        self.vms.comparisons.take(&vm);
        let lost = self.vm(vm).marked_points(self.entry.at);
        self.vms.rebuilds.put(vm, Rebuild { epoch, lost });
        Ok(())
    }

    /// Remembers `storage` as the location of later replicas of `vm`, unless the table is full.
    pub(crate) fn choose_location(&mut self, vm: VmId, storage: StorageName) {
        if self.vms.chosen_locations.contains(&vm) || self.vms.chosen_locations.len() < limits::REPLICAS {
            self.vms.chosen_locations.put(vm, storage);
        }
    }

    pub(crate) fn apply_storage_step(&mut self, vm: VmId, step: &StorageStep) -> Result<(), Refusal> {
        if matches!(step, StorageStep::Request(_)) && !self.vms.replicas.contains(&vm) {
            // The location of the earlier replica is no longer configured.
            return self
                .vms
                .chosen_locations
                .take(&vm)
                .map(drop)
                .ok_or_else(|| Refusal::not_found("replica", &vm.to_string()));
        }
        let replica = self.vm(vm).require_replica()?;
        // A host may arrive just after its move was cancelled. The new row then sends it back.
        let mut row = self.vms.storage_moves.get(&vm).cloned().unwrap_or_else(|| StorageMove {
            to: replica.storage.clone(),
            locations: BTreeMap::new(),
            failures: BTreeMap::new(),
        });
        match step {
            StorageStep::Request(to) => {
                self.vm_records().check_movable(replica)?;
                row.to = to.clone();
                row.failures.clear();
            }
            StorageStep::Arrived(host, location) => {
                self.site.cluster.require_member(*host)?;
                row.locations.insert(*host, location.clone());
                row.failures.remove(host);
            }
            StorageStep::Failed { host, location: to, reason: why } => {
                self.site.cluster.require_member(*host)?;
                if *to == row.to {
                    row.failures.insert(*host, why.chars().take(REASON_CHARS_MAX).collect());
                }
            }
        }
        if !row.is_complete(self.vm(vm), replica) {
            self.vms.storage_moves.put(vm, row);
            return Ok(());
        }
        self.vms.storage_moves.take(&vm);
        if let Some(replica) = self.vms.replicas.edit(&vm).filter(|replica| replica.storage != row.to) {
            replica.storage = row.to.clone();
            self.choose_location(vm, row.to);
        }
        Ok(())
    }

    /// Takes the removed member `id` out of all replicas and primaries.
    pub(crate) fn forget_host(&mut self, id: MemberId) {
        let spare = self.site.cluster.members.values().find(|member| !member.witness).map(|member| member.id);
        let involves_member = |replica: &Replica| {
            replica.host == id
                || replica.in_sync.contains(&id)
                || replica.seeding == Some(id)
                || replica.copying_since(id).is_some()
        };
        for replica in self.vms.replicas.edit_where(|_, replica| involves_member(replica)) {
            remove_from_replica(replica, self.entry, id, spare);
        }
        let names_member = |primary: &Primary| primary.sender == Some(id) || primary.rivals.contains(&id);
        for primary in self.vms.primaries.edit_where(|_, primary| names_member(primary)) {
            primary.sender = primary.sender.filter(|sender| *sender != id);
            primary.rivals.remove(&id);
        }
    }
}
