//! Creates, updates, stops and removes replicas. The `hosts` module moves them between hosts.

use std::collections::BTreeSet;

use landfall_proto::id::{Epoch, Fqdn, MemberId, UnixMillis, VmId};
use landfall_proto::level::Since;
use landfall_proto::model::{
    Action, Answer, AuthorizationEntry, BehindReport, FailoverId, Frequency, Outcome, Peer, Replica, Stop, VmSpec,
};
use landfall_proto::{Class, Code, Refusal, feature};

use crate::state::cluster::Entry;
use crate::state::introduced;
use crate::state::site::Permit;
use crate::state::table::check_limit;
use crate::state::vms::facts::Lifetime;
use crate::state::vms::record::{VmEditor, VmRecord, VmRecords};
use crate::state::vms::replica::hosts::cancel_transfers;
use crate::state::vms::spec::{check_points, check_vm};
use crate::{codes, limits};

/// The maximum number of holds on replaced points below level 10.
pub(crate) const MAX_REPLACED_POINTS: usize = 4;

/// A primary site's request to create or update a replica.
pub(crate) struct PlaceRequest<'a> {
    pub(crate) vm: &'a VmSpec,
    pub(crate) primary: &'a Fqdn,
    pub(crate) frequency: Frequency,
    pub(crate) recovery_points: u8,
    pub(crate) lineage: Option<FailoverId>,
    pub(crate) allocated: Option<u64>,
}

impl<'a> PlaceRequest<'a> {
    /// Creates a request without the allocated size of the primary's images.
    pub(crate) fn new(
        vm: &'a VmSpec,
        primary: &'a Fqdn,
        frequency: Frequency,
        recovery_points: u8,
        lineage: Option<FailoverId>,
    ) -> Self {
        Self { vm, primary, frequency, recovery_points, lineage, allocated: None }
    }
}

/// Creates the record of an empty replica on `host`.
pub(crate) fn new_replica(
    entry: Entry,
    vm: VmSpec,
    primary: Fqdn,
    permit: Permit,
    (frequency, recovery_points): (Frequency, u8),
    host: MemberId,
) -> Replica {
    Replica {
        vm,
        primary,
        trust_group: permit.trust_group,
        storage: permit.storage,
        frequency,
        recovery_points,
        host,
        in_sync: BTreeSet::new(),
        epoch: Epoch(entry.position),
        seeding: None,
        acknowledged: false,
        handover: None,
        joiner: None,
        stopped: None,
        created_at: entry.wall,
        paused: None,
        tested_at: None,
        allocated: Since::default(),
    }
}

/// Fails unless `primary` owns the replica or is in its trust group.
fn check_trust(replica: &Replica, primary: &Fqdn, permit: &Permit) -> Result<(), Refusal> {
    if replica.primary == *primary || permit.trust_group == replica.trust_group {
        return Ok(());
    }
    let (vm, group) = (replica.vm.id, &permit.trust_group);
    let message = format!("the replica of {vm} is not in trust group {group}, for which {primary} is authorized");
    Err(Refusal::new(Class::Refused, Code::WrongTrustGroup.word(), message).field("trust_group").remedy(format!(
        "if the VM at {primary} is a different VM, give it a new UUID; if it is the same VM, run `landfall vm \
             disable {vm}` at its former site first"
    )))
}

impl<'a> VmRecord<'a> {
    /// Returns the replica of the VM. Fails if there is none.
    pub(crate) fn require_replica(self) -> Result<&'a Replica, Refusal> {
        self.replica().ok_or_else(|| Refusal::not_found("replica", &self.id.to_string()))
    }

    /// Fails if the replica of the VM belongs to a site other than `primary`. A duplicate UUID more often means a cloned
    /// template than a moved VM, and accepting it would overwrite the first VM's points.
    pub fn refuse_other_primary(self, primary: &Fqdn) -> Result<(), Refusal> {
        let vm = self.id;
        let Some(replica) = self.replica().filter(|replica| replica.primary != *primary) else {
            return Ok(());
        };
        check_trust(replica, primary, &self.site.permit(primary)?)?;
        // The requesting site may run an older version, and must not learn the other site's name (R27).
        let here = self.site.name();
        let message = format!("{here} already has a replica with the UUID {vm} from another site");
        let supports_take_over =
            self.site.peers.get(primary).is_some_and(|peer| peer.list.level.0 >= introduced::FIXED_PRIMARY);
        let moved_remedy = match supports_take_over {
            true => "add `--take-over` to reuse the replica and its recovery points".to_owned(),
            false => format!("run `landfall vm disable {vm}` there first, or at {here} if that site is gone"),
        };
        Err(Refusal::new(Class::Refused, Code::OtherPrimary.word(), message).field("vm").remedy(format!(
            "if the VM at {primary} is a different VM, give it a new UUID; if it was moved from that site, {moved_remedy}"
        )))
    }

    /// Returns true if anything but `keep_days` retains points of the VM beyond the end of its replication.
    fn has_other_retention(self, now: UnixMillis) -> bool {
        let has_journal = self.site.rewind_span().is_some() && self.replica().is_some_and(|row| row.acknowledged);
        let has_label = self.labels(now).next().is_some();
        // From level 10, the holds on replaced points outlast the replica instead.
        let has_replaced = self.site.level < feature::DESCENT && !self.replaced_holds(now).is_empty();
        let has_hold = !self.change_holds(now).is_empty() || (has_replaced && self.extension().is_some());
        has_journal || has_label || has_hold || self.has_imported_history(now)
    }

    /// Returns true if the replication of the VM was disabled, and its replica only waits for the default retention to
    /// expire. That needs nobody's attention.
    pub fn is_expiring(self, now: UnixMillis) -> bool {
        let is_at_rest = self.ended_at().is_some() && !self.is_pinned();
        is_at_rest && self.site.has_default_retention() && !self.has_other_retention(now)
    }
}

impl VmRecords<'_> {
    fn replica_stop_reason(self, replica: &Replica, allows_any_server: bool) -> Option<Stop> {
        let entries = || self.site.trust.authorization.values();
        let allows = |entry: &AuthorizationEntry| {
            entry.trust_group == replica.trust_group && entry.primary.matches(&replica.primary)
        };
        if !self.site.peers.contains(&replica.primary) {
            Some(Stop::PeerRemoved)
        } else if allows_any_server || entries().any(allows) {
            None
        } else {
            Some(Stop::AuthorizationRemoved)
        }
    }
}

impl VmEditor<'_> {
    /// Stops or resumes every replication to match the peers, entries and settings. Returns the newly stopped VMs, up
    /// to `STOPPED_LISTED`.
    pub(crate) fn reconcile_stops(&mut self) -> Vec<VmId> {
        self.assign_imported_trust_groups();
        let allows_any = self.site.resolved_settings().allowed_from_any_server;
        let mut stopped = Vec::new();
        let replicas: Vec<(VmId, Option<Stop>)> = self
            .vms
            .replicas
            .iter()
            .map(|(vm, replica)| (*vm, self.vm_records().replica_stop_reason(replica, allows_any)))
            .filter(|(vm, stop)| self.vms.replicas.get(vm).is_some_and(|replica| replica.stopped != *stop))
            .collect();
        for (vm, stop) in replicas {
            if let Some(replica) = self.vms.replicas.edit(&vm) {
                if replica.stopped.is_none() {
                    stopped.push(vm);
                }
                replica.stopped = stop;
            }
        }
        let stop_if_unpaired = |to: &Fqdn| (!self.site.peers.contains(to)).then_some(Stop::PeerRemoved);
        for primary in self.vms.primaries.edit_where(|_, primary| primary.stopped != stop_if_unpaired(&primary.to)) {
            if primary.stopped.is_none() {
                stopped.push(primary.vm.id);
            }
            primary.stopped = stop_if_unpaired(&primary.to);
        }
        stopped.truncate(limits::STOPPED_LISTED);
        stopped
    }

    /// Stops or resumes the replica of `vm` to match the peers, entries and settings.
    pub(crate) fn reconcile_stop(&mut self, vm: VmId) {
        let allows_any = self.site.resolved_settings().allowed_from_any_server;
        let Some(stop) =
            self.vms.replicas.get(&vm).map(|replica| self.vm_records().replica_stop_reason(replica, allows_any))
        else {
            return;
        };
        if let Some(replica) = self.vms.replicas.edit(&vm) {
            replica.stopped = stop;
        }
    }

    /// Deletes the failover addresses and other per-VM records if `vm` is no longer a primary or replica here.
    pub(crate) fn clean_up_unreplicated(&mut self, vm: VmId) {
        if self.vm(vm).spec().is_some() {
            return;
        }
        self.forget_retained_records(vm);
        self.drop_inbound(vm);
        self.vms.forget(vm, Lifetime::Replication);
        self.forget_unreplicated_changes(self.entry.at);
    }

    pub(crate) fn edit_replica(&mut self, vm: VmId) -> Result<&mut Replica, Refusal> {
        self.vms.replicas.edit(&vm).ok_or_else(|| Refusal::not_found("replica", &vm.to_string()))
    }

    /// Creates a replica on `host`, or updates and returns the existing one. `instead_of` is the epoch of an
    /// assignment whose host did not respond: if it is current and has no data yet, the replica moves to `host`.
    pub(crate) fn place_replica(
        &mut self,
        request: &PlaceRequest<'_>,
        host: MemberId,
        instead_of: Option<Epoch>,
    ) -> Answer {
        let permit = self.vm(request.vm.id).permit_for(request.primary)?;
        check_vm(request.vm)?;
        check_points(request.recovery_points)?;
        self.vm_records().check_selftest_placement(self.entry, request.vm, request.primary)?;
        let id = request.vm.id;
        // These errors are shown at the primary site, so they name this site.
        let here = self.site.name();
        if self.vms.primaries.contains(&id) {
            let message = format!("{here} is already the primary site of {}", request.vm.name);
            return Err(Refusal::new(Class::Refused, codes::IS_PRIMARY_HERE, message).field("vm").remedy(format!(
                "if the VM was failed over, run {}, then {}, where it runs; otherwise run `landfall vm disable {id}` \
                 at {here} first",
                Action::Complete.of(id),
                Action::Reverse.of(id)
            )));
        }
        self.vm(id).refuse_failed_over()?;
        if self.vm(id).is_detached() {
            let message = format!("{} was failed over and now belongs to {here}", request.vm.name);
            return Err(Refusal::new(Class::Refused, codes::OWN_VM, message).field("vm").remedy(format!(
                "to replicate it in the other direction, run `landfall vm enable {id} --to {}` at {here}",
                request.primary
            )));
        }
        if let Some(replica) = self.vms.replicas.get(&id) {
            check_trust(replica, request.primary, &permit)?;
            if self.site.level >= introduced::FIXED_PRIMARY {
                self.vm(id).refuse_other_primary(request.primary)?;
            }
            let is_on_other_host = replica.receiver() != host && !self.vms.returns.contains(&id);
            let should_reassign = instead_of == Some(replica.epoch) && !replica.acknowledged && is_on_other_host;
            if should_reassign {
                self.site.cluster.require_undrained_host(host)?;
            }
            return self.update_placement(request, should_reassign.then_some(host));
        }
        self.site.cluster.require_undrained_host(host)?;
        check_limit(self.vms.replicas.len(), limits::REPLICAS, "replicas")?;
        self.detect_adoption(id, request.primary, request.lineage);
        let schedule = (request.frequency, request.recovery_points);
        let mut replica = new_replica(self.entry, request.vm.clone(), request.primary.clone(), permit, schedule, host);
        replica.allocated = Since(request.allocated);
        self.vms.replicas.put(id, replica.clone());
        self.vms.lineages.set(id, request.lineage);
        Ok(Outcome::Placed { replica: Box::new(replica), created: true })
    }

    /// Makes another cluster the primary of a replica, which keeps its host and its points. `retains` is the number of
    /// the former primary's last point, which is protected from pruning.
    pub(crate) fn take_over_replica(&mut self, request: &PlaceRequest<'_>, retains: Option<u64>) -> Answer {
        let permit = self.site.permit(request.primary)?;
        check_vm(request.vm)?;
        check_points(request.recovery_points)?;
        self.vm_records().check_selftest_placement(self.entry, request.vm, request.primary)?;
        self.vm(request.vm.id).refuse_failed_over()?;
        self.vm(request.vm.id).refuse_returning()?;
        let replica = self.vm(request.vm.id).require_replica()?;
        check_trust(replica, request.primary, &permit)?;
        let has_new_primary = replica.primary != *request.primary;
        let kept = replica.recovery_points;
        if has_new_primary && request.recovery_points < kept {
            let message = format!(
                "the replica of {} keeps {kept} older recovery points, more than you requested",
                replica.vm.name
            );
            return Err(Refusal::new(Class::Refused, codes::FEWER_POINTS, message).field("recovery_points").remedy(
                format!(
                    "add `--recovery-points {kept}` to keep them; you can lower the number later with `landfall \
                     vm set`"
                ),
            ));
        }
        if has_new_primary && self.vm(request.vm.id).extension().is_some() {
            self.change_sender(request.vm.id, retains)?;
            self.leave_cascade(request.vm.id);
        } else if let Some(sequence) = retains.filter(|_| self.site.level >= feature::DESCENT) {
            self.hold_replaced_point(request.vm.id, sequence);
        } else if let Some(sequence) = retains {
            let points = self.vms.replaced.edit_or_default(request.vm.id);
            points.retain(|(retained_sequence, _)| *retained_sequence != sequence);
            points.drain(..points.len().saturating_sub(MAX_REPLACED_POINTS - 1));
            points.push((sequence, self.entry.at));
        }
        self.update_placement(request, None)
    }

    /// Updates an existing replica from `request`, and reassigns it to `host` if given.
    fn update_placement(&mut self, request: &PlaceRequest<'_>, host: Option<MemberId>) -> Answer {
        if let Some(replica) = self.vms.replicas.edit(&request.vm.id) {
            replica.primary = request.primary.clone();
            replica.vm = request.vm.clone();
            replica.frequency = request.frequency;
            replica.recovery_points = request.recovery_points;
            replica.allocated.0 = request.allocated.or(replica.allocated.0);
            if let Some(host) = host {
                replica.host = host;
                cancel_transfers(replica);
                replica.in_sync.clear();
                replica.epoch = Epoch(self.entry.position);
            }
        }
        if !self.vms.returns.contains(&request.vm.id) {
            self.vms.lineages.set(request.vm.id, request.lineage);
        }
        self.vms.ended.take(&request.vm.id);
        self.vms.rewinds.take(&request.vm.id);
        self.reconcile_stop(request.vm.id);
        let replica = self.vm(request.vm.id).require_replica()?.clone();
        Ok(Outcome::Placed { replica: Box::new(replica), created: host.is_some() })
    }

    pub(crate) fn update_replica_spec(&mut self, vm: &VmSpec, primary: &Fqdn) -> Answer {
        let replica = self.vm(vm.id).require_replica()?;
        self.vm(vm.id).refuse_failed_over()?;
        check_trust(replica, primary, &self.site.permit(primary)?)?;
        if self.site.level >= introduced::FIXED_PRIMARY {
            self.vm(vm.id).refuse_other_primary(primary)?;
        }
        check_vm(vm)?;
        self.vm(vm.id).check_selftest_size(&vm.disks)?;
        self.edit_replica(vm.id)?.vm = vm.clone();
        Ok(Outcome::Done)
    }

    /// Removes a replica. `primary` is the requesting site, or `None` for a local request.
    pub(crate) fn remove_replica(&mut self, vm: VmId, primary: Option<&Fqdn>) -> Answer {
        // Either site ends a self-test in any phase, even after a reversal has made the VM a primary here.
        if self.vm(vm).is_selftest() && self.vm(vm).peer().is_some_and(|peer| primary.is_none_or(|from| from == peer)) {
            self.delete_selftest(vm);
            return Ok(Outcome::Done);
        }
        let replica = self.vm(vm).require_replica()?;
        if let Some(primary) = primary
            && replica.primary != *primary
        {
            check_trust(replica, primary, &self.site.permit(primary)?)?;
            // The VM has a new primary site, so the former one may not remove the replica.
            let message = format!("the replica of {vm} now belongs to another site");
            return Err(Refusal::new(Class::Refused, Code::OtherPrimary.word(), message)
                .field("primary")
                .remedy("manage the VM's replication at that site"));
        }
        self.vm(vm).refuse_failed_over()?;
        if primary.is_some() {
            self.vm(vm).refuse_marked()?;
        }
        // A primary may not delete kept or held points, labels or the rewind journal. A later `Place` reuses the replica.
        let is_retained = self.vm(vm).kept_points().next().is_some() || self.vm(vm).has_other_retention(self.entry.at);
        self.leave_cascade(vm);
        if primary.is_some() && is_retained {
            self.vms.ended.put(vm, self.entry.wall);
            return Ok(Outcome::Done);
        }
        self.vms.tests.take(&vm);
        self.retain_records(vm);
        self.vms.replicas.take(&vm);
        self.vms.extensions.take(&vm);
        self.forget_forks(vm);
        self.clean_up_unreplicated(vm);
        self.forget_lineage(vm);
        Ok(Outcome::Done)
    }

    pub(crate) fn record_behind(&mut self, vm: VmId, report: Option<BehindReport>) -> Result<(), Refusal> {
        self.vm(vm).require_replica()?;
        self.vms.behind.set(vm, report);
        self.break_forwarded_history(vm, 0);
        Ok(())
    }

    /// Stops all replication to and from `peer`, which was unpaired. Returns the stopped VMs.
    pub(crate) fn forget_peer(&mut self, peer: &Peer) -> Vec<VmId> {
        self.retain_home_ca(peer);
        self.runs.beginning.take(&peer.list.cap);
        self.drop_disable_notices(&peer.list.cap);
        self.forget_old_copies_at(&peer.list.cap);
        self.reconcile_stops()
    }
}
