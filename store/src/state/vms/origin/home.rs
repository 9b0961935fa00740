//! A VM's home site, and the sites that still have an *old copy* of it: the disks that a failover left behind.
//!
//! Usually the home is the VM's replication peer, and no row is needed. A row is created when that stops being true.
//!
//! Some facts survive disabling replication while the VM is away. The home site retains the VM's definition, addresses,
//! excluded disks, start blocks, and the failover ID under which its images are recorded. The site that runs the VM retains
//! its home, lineage and old copies. `site adopt`, or `vm disable` at home, deletes all of these except the old copies.

use landfall_proto::authority::ca_fingerprint;
use landfall_proto::id::{Fqdn, SenderEpoch, VmId};
use landfall_proto::level::Since;
use landfall_proto::model::{
    Action, Answer, FailoverId, FailoverState, OldCopy, Outcome, Peer, Provenance, Return, Side,
};
use landfall_proto::{Class, Refusal};

use crate::state::introduced;
use crate::state::table::check_limit;
use crate::state::vms::facts::Lifetime;
use crate::state::vms::record::{VmEditor, VmRecord, VmRecords};
use crate::state::vms::values::Origin;
use crate::{codes, limits};

fn not_here_error(vm: VmId) -> Refusal {
    Refusal::new(Class::NotFound, codes::NOT_HERE, format!("VM {vm} does not run at this site"))
        .field("vm")
        .remedy("run `landfall site status` to see where the VM is running")
}

impl<'a> VmRecord<'a> {
    /// Returns the home site of the VM, if the VM runs here and its home is another site.
    pub fn home(self) -> Option<&'a Fqdn> {
        if self.is_home() || (self.replica().is_some() && !self.is_failed_over()) {
            return None;
        }
        let came_by_failover = self.is_failed_over() || self.lineage().is_some();
        self.origin().and_then(|origin| origin.home.as_ref()).or(self.peer().filter(|_| came_by_failover))
    }

    /// Returns the other site that the VM belongs to, whether this site stores or runs it.
    pub(crate) fn tenant(self) -> Option<&'a Fqdn> {
        let sender = self.replica().map(|replica| &replica.primary);
        sender.or_else(|| self.home()).filter(|_| !self.is_home() && !self.is_selftest())
    }

    /// Returns true if the home site of the VM was reinitialized under the same name after the VM left.
    pub fn is_home_founded_again(self) -> bool {
        let saved_ca = self.origin().and_then(|origin| origin.home_ca);
        let current_ca = self.home().and_then(|home| self.site.peers.get(home)).map(|peer| ca_fingerprint(&peer.ca));
        saved_ca.zip(current_ca).is_some_and(|(saved_ca, current_ca)| saved_ca != current_ca)
    }

    /// Whether `site` has an old copy of the VM that the failover `id` has left there.
    pub fn knows_old_copy(self, site: &Fqdn, id: FailoverId) -> bool {
        let matches_copy = |old: &OldCopy| old.site == *site && old.back.id == id;
        self.current_old_copy().iter().any(matches_copy)
            || self.vm_records().old_copies().any(|(row_vm, old)| row_vm == self.id && matches_copy(old))
    }

    pub(crate) fn is_vm_local(self) -> bool {
        self.has_vm_itself() || self.is_detached() || self.retained_lineage().is_some()
    }

    /// Returns the old copy of the VM at `site`, whether its failover is active or finished.
    pub fn old_copy_at(self, site: &Fqdn) -> Option<OldCopy> {
        let recorded = self.origin().filter(|_| self.is_vm_local()).into_iter();
        let recorded = recorded.flat_map(|origin| origin.old_copies.iter().cloned());
        self.current_old_copy().into_iter().chain(recorded).find(|old| old.site == *site)
    }

    /// Returns the home and old copies to report to the replica site, or `None` if the VM was never failed over.
    pub fn provenance(self) -> Option<Provenance> {
        let vm = self.id;
        let home = self.home().cloned();
        let old_copies = self.origin().map(|origin| origin.old_copies.clone()).unwrap_or_default();
        (home.is_some() || self.lineage().is_some()).then_some(Provenance { vm, home, old_copies })
    }

    /// Returns the old copy that the current failover of the VM left at its primary site.
    fn current_old_copy(self) -> Option<OldCopy> {
        let (failover, replica) = self.failover().zip(self.replica())?;
        let id = self.rewound_under().unwrap_or(failover.id);
        let back = Return { id, point: failover.point, branch: failover.order.is_none() };
        Some(OldCopy { site: replica.primary.clone(), back, parent: failover.parent })
    }

    /// Returns the lineage (the ID of the failover that it descends from) that a replica of the VM at `site` must have.
    pub fn lineage_for(self, site: &Fqdn) -> Option<FailoverId> {
        let old = self.old_copy_at(site).or_else(|| self.current_old_copy());
        old.map(|old| old.back.id).or(self.lineage()).or(self.retained_lineage())
    }

    /// Returns the site that the replication of the failed-over VM was redirected to. No old copy is retired there.
    pub fn destination(self) -> Option<&'a Fqdn> {
        let (id, site) = self.origin()?.destination.as_ref()?;
        (self.failover()?.id == *id).then_some(site)
    }

    /// Returns the destination of the VM if it is a third site, whose initial replication precedes the reversal.
    pub fn third_destination(self) -> Option<&'a Fqdn> {
        self.destination().filter(|to| self.site.level >= introduced::SENDING_AHEAD && Some(*to) != self.peer())
    }

    /// Returns true if `site` may report a split brain although the VM replicates elsewhere. That site must have had the
    /// replica, or share the trust group of the current replica site.
    pub fn may_have_branch(self, site: &Fqdn) -> bool {
        self.is_third_site(site) && !self.is_leaving_or_branched()
    }

    /// Returns true if `site` may claim to run a branch of the VM that another site reported. The reporter may have been
    /// only a replica site, or may since be lost.
    pub fn may_claim_branch(self, site: &Fqdn) -> bool {
        let is_open = self.departure().is_none() && self.rival().is_some_and(|rival| rival.keep != Some(Side::Here));
        self.site.level >= introduced::THIRD_SITES && is_open && self.is_third_site(site)
    }

    fn is_third_site(self, site: &Fqdn) -> bool {
        let group = |site| self.site.permit(site).ok().map(|permit| permit.trust_group);
        let Some(primary) = self.primary().filter(|primary| primary.to != *site) else { return false };
        let shares_trust_group =
            self.site.level >= introduced::ORIGINS && group(site).is_some() && group(site) == group(&primary.to);
        // A site of the VM's cascade has a bar of its own, and never redirects the replication.
        (shares_trust_group || self.has_idle_replica(site)) && !self.is_other_replica_site(site)
    }

    /// Returns true if `site` may have a replica of the primary VM that no longer receives changes.
    pub fn has_idle_replica(self, site: &Fqdn) -> bool {
        let names_site =
            |origin: &Origin| [&origin.home, &origin.spare].iter().any(|named_site| named_site.as_ref() == Some(site));
        self.primary().is_some_and(|primary| primary.to != *site)
            && (self.origin().is_some_and(names_site) || self.is_other_replica_site(site))
    }

    /// Returns true if enabling replication would make this site the home of the VM.
    pub(crate) fn has_no_other_home(self) -> bool {
        self.origin().is_none_or(|origin| origin.home.is_none())
    }

    /// Returns the failover by which the VM left this site, its home. Its old images and definition are recorded under
    /// this ID.
    pub fn left_by(self) -> Option<FailoverId> {
        self.origin().and_then(|origin| origin.left_by.0).or(self.lineage())
    }

    /// Returns true if the VM has left this site, its home, and no longer replicates back to it.
    pub fn awaits_unreplicated(self) -> bool {
        self.spec().is_none() && self.origin().is_some_and(|origin| origin.left_by.0.is_some())
    }

    /// Returns the lineage that the VM had when its replication was disabled here, away from its home.
    fn retained_lineage(self) -> Option<FailoverId> {
        self.origin()?.lineage.0
    }
}

impl<'a> VmRecords<'a> {
    /// Returns each replicated VM that runs here away from its home, with its home site. Omits self-tests.
    pub fn guests(self) -> impl Iterator<Item = (VmId, &'a Fqdn)> {
        let vms = self.vms.primaries.keys().chain(self.vms.failovers.keys()).map(move |vm| self.vm(*vm));
        vms.filter(|vm| !vm.is_selftest()).filter_map(|vm| Some((vm.id, vm.home()?)))
    }

    /// Returns true if this site is a hub with other sites than `site`, and sends `site` only that site's own VMs. The
    /// hub's VMs are then never offered to `site`, or named to it.
    pub fn is_only_tenant(self, site: &Fqdn) -> bool {
        let sent = || self.vms.primaries.values().map(move |primary| (&primary.to, self.vm(primary.vm.id)));
        let its_vms = || {
            let vms = sent().map(|(_, vm)| vm).chain(self.vms.replicas.keys().map(move |vm| self.vm(*vm)));
            vms.filter(|vm| vm.tenant() == Some(site))
        };
        let is_its_third_site =
            |other: &Fqdn| its_vms().filter_map(VmRecord::live_cascade).any(|cascade| cascade.has_replica_site(other));
        self.site.peers.keys().any(|other| other != site && !is_its_third_site(other))
            && its_vms().next().is_some()
            && sent().all(|(to, vm)| to != site || vm.is_selftest() || vm.tenant() == Some(site))
            && self.site.peers.protection.as_ref().is_none_or(|rule| rule.to != *site)
    }

    /// Returns the old copies left by finished failovers of VMs that ran or were replicated here. This site keeps
    /// notifying their sites until the copies are retired, because the site that runs the VM may not be paired with
    /// them.
    pub fn old_copies(self) -> impl Iterator<Item = (VmId, &'a OldCopy)> {
        let is_relevant = move |vm: &VmId| {
            self.site.level >= introduced::THIRD_SITES || self.vm(*vm).is_vm_local() || self.vms.replicas.contains(vm)
        };
        let origins = self.vms.origins.iter().filter(move |(vm, _)| is_relevant(vm));
        origins.flat_map(|(vm, origin)| origin.old_copies.iter().map(|old| (*vm, old)))
    }

    /// Merges a report from site `from` into the VM's origin record. Returns `None` if nothing would change.
    fn merge_provenance(self, from: &Fqdn, report: &Provenance) -> Option<Origin> {
        let vm = self.vm(report.vm);
        vm.replica().filter(|replica| replica.primary == *from && !vm.is_failed_over())?;
        let stored = vm.origin().cloned().unwrap_or_default();
        let is_other = |site: &Fqdn| Some(site) != self.site.cap() && site != from;
        let home = report.home.clone().filter(|home| is_other(home) && !vm.is_home());
        // Keep old copies that the report omits: the VM may have left before `from` learned of them.
        let is_unreported = |old: &&OldCopy| {
            self.site.level >= introduced::THIRD_SITES
                && report.old_copies.iter().all(|reported| reported.site != old.site)
        };
        let old_copies = report.old_copies.iter().chain(stored.old_copies.iter().filter(is_unreported));
        let old_copies = old_copies.filter(|old| is_other(&old.site)).take(limits::OLD_COPIES);
        let home_ca = stored.home_ca.filter(|_| stored.home == home);
        let origin = Origin { home, home_ca, old_copies: old_copies.cloned().collect(), ..stored.clone() };
        (origin != stored).then_some(origin)
    }

    /// Returns true if the report from site `from` would change the state.
    pub fn is_new_provenance(self, from: &Fqdn, report: &Provenance) -> bool {
        self.merge_provenance(from, report).is_some()
    }
}

impl VmEditor<'_> {
    pub(crate) fn record_provenance(&mut self, from: &Fqdn, report: &Provenance) {
        if let Some(merged) = self.vm_records().merge_provenance(from, report) {
            self.change_origin(report.vm, |origin| *origin = merged);
        }
    }

    /// Cancels the initial replication to a third site. `vm` remains failed over.
    pub(crate) fn cancel_third_destination(&mut self, vm: VmId) {
        let Some((to, sending)) = self.vm(vm).third_destination().cloned().zip(self.vm(vm).sending()) else { return };
        self.queue_disable_notice(&sending.vm, &to);
        self.change_origin(vm, |origin| origin.destination = None);
        self.vms.failovers.edit(&vm).into_iter().for_each(|failover| failover.state = FailoverState::Running);
    }

    fn change_origin(&mut self, vm: VmId, change: impl FnOnce(&mut Origin)) {
        let mut origin = self.vms.origins.take(&vm).map(|origin| Origin::clone(&origin)).unwrap_or_default();
        change(&mut origin);
        if self.site.level >= introduced::ORIGINS
            && origin != Origin::default()
            && self.vms.origins.len() < limits::ORIGINS
        {
            self.vms.origins.put(vm, origin);
        }
    }

    /// Stores the home of `vm` explicitly, before the records that imply it are changed.
    fn retain_home(&mut self, vm: VmId) {
        if let Some(home) = self.vm(vm).home().cloned() {
            self.change_origin(vm, |origin| origin.home = Some(home));
        }
    }

    /// Saves the CA of `peer` for the VMs whose home it is. Called when `peer` is unpaired.
    pub(crate) fn retain_home_ca(&mut self, peer: &Peer) {
        let guests: Vec<VmId> =
            self.vm_records().guests().filter(|(_, home)| **home == peer.list.cap).map(|(vm, _)| vm).collect();
        for vm in guests {
            self.retain_home(vm);
            self.change_origin(vm, |origin| _ = origin.home_ca.get_or_insert(ca_fingerprint(&peer.ca)));
        }
    }

    /// Records the old copy of `vm` before its failover ends. Omits any copy at `to`, the new replica site.
    pub(crate) fn retain_old_copy(&mut self, vm: VmId, to: Option<&Fqdn>) {
        // After a rewind, the other site has a replica instead of an old copy.
        let old = self.vm(vm).current_old_copy().filter(|_| self.vm(vm).rewound_under().is_none());
        self.change_origin(vm, |origin| {
            origin.destination = None;
            origin.old_copies.retain(|stored| old.as_ref().is_none_or(|old| old.site != stored.site));
            origin.old_copies.extend(old);
            origin.old_copies.retain(|stored| Some(&stored.site) != to);
            origin.old_copies.truncate(limits::OLD_COPIES);
        });
    }

    /// Clears the recorded home of `vm`, so that enabling replication makes this site its home.
    pub(crate) fn forget_home(&mut self, vm: VmId) {
        self.change_origin(vm, |origin| {
            origin.home = None;
            origin.home_ca = None;
            origin.lineage = Since(None);
        });
    }

    /// Updates the origin of `vm` before its primary is removed. `runs_at` is the VM's new site, if it has left.
    pub(crate) fn prepare_primary_removal(&mut self, vm: VmId, runs_at: Option<&Fqdn>) {
        self.release_spare_replica(vm, runs_at);
        match runs_at {
            Some(site) if self.vm(vm).home() == Some(site) => self.forget_home(vm),
            _ => self.retain_home(vm),
        }
    }

    fn release_spare_replica(&mut self, vm: VmId, except: Option<&Fqdn>) {
        let mut spare = None;
        self.change_origin(vm, |origin| spare = origin.spare.take());
        let spare = spare.filter(|spare| Some(spare) != except && Some(spare) != self.vm(vm).home());
        let spare =
            spare.filter(|spare| self.vm(vm).live_cascade().is_none_or(|cascade| !cascade.has_replica_site(spare)));
        if let Some((to, primary)) = spare.zip(self.vms.primaries.get(&vm).cloned()) {
            self.queue_disable_notice(&primary.vm, &to);
        }
    }

    /// Redirects the replication of `vm` to site `to`, which also becomes its home if `is_home` is true.
    pub(crate) fn redirect_replication(&mut self, vm: VmId, to: &Fqdn, is_home: bool) -> Answer {
        self.site.peers.require_peer(to)?;
        self.vm(vm).refuse_unknown()?;
        if !self.vms.origins.contains(&vm) {
            check_limit(self.vms.origins.len(), limits::ORIGINS, "VMs of other sites")?;
        }
        if let Some((run, _)) = self.runs.run_of(vm).filter(|(run, _)| run.goal.has_two_halves() && run.peer != *to) {
            self.vm_records().refuse_run(&run.peer, run.goal)?;
        }
        let failover = self.vms.failovers.get(&vm).map(|failover| failover.id);
        match failover {
            Some(id) => self.vm(vm).check_may_start(id).map(drop)?,
            None if !self.vms.primaries.contains(&vm) => return Err(not_here_error(vm)),
            None => self.vm(vm).refuse_departing().and_then(|()| self.vm(vm).refuse_branched())?,
        }
        self.retain_home(vm);
        if is_home {
            self.vms.homes.take(&vm);
            self.vms.home_definitions.take(&vm);
            self.change_origin(vm, |origin| (origin.home, origin.home_ca) = (Some(to.clone()), None));
        }
        self.cancel_disable_notice(vm, to);
        let Some(id) = failover else {
            self.switch_replica_site(vm, to);
            return Ok(Outcome::Done);
        };
        self.change_origin(vm, |origin| origin.destination = Some((id, to.clone())));
        if self.vm(vm).extension().is_some_and(|row| row.cascade.home != *to) {
            self.leave_cascade(vm);
        }
        self.resume_failed_over(vm);
        self.set_failover_state(vm, FailoverState::Reversing)
    }

    /// Switches the primary `vm` to replica site `to`, updating its lineage and resetting its sender.
    pub(crate) fn switch_replica_site(&mut self, vm: VmId, to: &Fqdn) {
        self.vms.lineages.set(vm, self.vm(vm).lineage_for(to));
        let is_new = self.vms.primaries.get(&vm).is_some_and(|primary| primary.to != *to);
        self.set_primary_peer(vm, to);
        if is_new && let Some(primary) = self.vms.primaries.edit(&vm) {
            primary.sender = None;
            primary.sender_epoch = Default::default();
        }
    }

    /// Sets the peer of the primary `vm` to `to`. Keeps its lineage and its sender, which may be unreachable.
    pub(crate) fn set_primary_peer(&mut self, vm: VmId, to: &Fqdn) {
        self.change_origin(vm, |origin| origin.old_copies.retain(|old| old.site != *to));
        let Some(previous_site) =
            self.vms.primaries.get(&vm).map(|primary| primary.to.clone()).filter(|site| site != to)
        else {
            return;
        };
        self.release_spare_replica(vm, Some(to));
        self.change_origin(vm, |origin| origin.spare = Some(previous_site));
        if let Some(primary) = self.vms.primaries.edit(&vm) {
            primary.to = to.clone();
            // Use a new epoch, so that a point at the old destination is never mistaken for one at the new.
            primary.created_at = self.entry.wall;
            primary.sender_epoch = primary.sender.map_or(primary.sender_epoch, |_| SenderEpoch(self.entry.position));
            primary.resync = Some(self.entry.position);
        }
        self.vms.proven.take(&vm);
        self.deactivate_cascade(vm);
        self.reconcile_stops();
    }

    /// Makes this site the home of `vm`.
    pub(crate) fn adopt_vm(&mut self, vm: VmId) -> Answer {
        self.vm(vm).refuse_unknown()?;
        if let Some(id) = self.vms.failovers.get(&vm).map(|failover| failover.id) {
            self.vm(vm).check_may_start(id)?;
            if let Some(to) = self.vm(vm).third_destination().filter(|to| self.site.peers.contains(*to)) {
                let message =
                    format!("adopting VM {vm} during its initial replication to {to} would stop its recovery points");
                return Err(Refusal::new(Class::Refused, codes::REVERSING, message).field("vm").remedy(format!(
                    "repeat this command once `landfall status` shows that the transfer has finished; if that \
                     site is also lost, first run `landfall peer remove {to}`"
                )));
            }
            self.vm_records().check_detached_limit()?;
            self.set_failover_state(vm, FailoverState::Completed)?;
            return self.detach_vm(vm, id);
        }
        if self.vms.replicas.contains(&vm) {
            return Err(not_here_error(vm));
        }
        self.vm(vm).refuse_departing()?;
        self.forget_home(vm);
        if self.vms.primaries.contains(&vm) && !self.vms.homes.contains(&vm) {
            self.vms.homes.put(vm, Vec::new());
        }
        Ok(Outcome::Done)
    }

    fn update_retained_records(&mut self, vm: VmId, change: impl FnOnce(&mut Origin)) {
        if self.site.level >= introduced::BELONGINGS {
            self.change_origin(vm, change);
        }
    }

    /// Records that `vm` leaves its home by failover `id`.
    pub(crate) fn record_leaving(&mut self, vm: VmId, id: FailoverId) {
        let left_by = Since(self.vms.homes.contains(&vm).then_some(id));
        self.update_retained_records(vm, |origin| origin.left_by = left_by);
    }

    /// Records that `vm` is no longer away from this site.
    pub(crate) fn record_return(&mut self, vm: VmId) {
        self.update_retained_records(vm, |origin| origin.left_by = Since(None));
    }

    /// Saves the lineage of a VM from another site before its replication is disabled.
    pub(crate) fn retain_lineage(&mut self, vm: VmId) {
        let lineage = Since(self.vm(vm).home().and(self.vm(vm).lineage()));
        self.update_retained_records(vm, |origin| origin.lineage = lineage);
    }

    /// Restores the saved lineage of `vm` when its replication is enabled again.
    pub(crate) fn restore_retained_records(&mut self, vm: VmId) {
        if let Some(lineage) = self.vm(vm).retained_lineage().filter(|_| !self.vm(vm).has_no_other_home()) {
            self.vms.lineages.put(vm, lineage);
        }
        if self.vms.origins.get(&vm).is_some_and(|origin| origin.left_by.0.is_some()) {
            // The VM was redefined at its home without a failback, so its saved options are stale.
            self.vms.sent_as.take(&vm);
        }
        self.update_retained_records(vm, |origin| {
            origin.lineage = Since(None);
            origin.left_by = Since(None);
        });
    }

    /// Keeps only `left_by` and the old copies in the origin record of `vm`. Call before removing its replica.
    pub(crate) fn retain_records(&mut self, vm: VmId) {
        let left_by = Since(self.vm(vm).left_by().filter(|_| self.vms.homes.contains(&vm)));
        let old_copies = self.vms.origins.take(&vm).map(|origin| origin.old_copies.clone()).unwrap_or_default();
        self.update_retained_records(vm, |origin| *origin = Origin { left_by, old_copies, ..Origin::default() });
    }

    /// Deletes the retained records of `vm` if site `from` has adopted it. A placement request without a lineage
    /// implies adoption, provided that `from` is new enough to retain lineages.
    pub(crate) fn detect_adoption(&mut self, vm: VmId, from: &Fqdn, lineage: Option<FailoverId>) {
        let keeps_lineages = self.site.peers.get(from).is_some_and(|peer| peer.list.level.0 >= introduced::BELONGINGS);
        if self.vm(vm).awaits_unreplicated() && keeps_lineages && lineage.is_none() {
            self.record_return(vm);
            self.forget_retained_records(vm);
        }
    }

    /// Deletes the records of `vm` that are not needed after its replication has ended.
    pub(crate) fn forget_retained_records(&mut self, vm: VmId) {
        if self.vm(vm).retained_lineage().is_none() {
            self.vms.recovered.take(&vm);
        }
        if self.vm(vm).awaits_unreplicated() {
            return;
        }
        self.vms.forget(vm, Lifetime::Home);
        if !self.vms.half_restored.contains(&vm) {
            self.vms.volume_bars.take(&vm);
        }
    }

    /// Forgets the old copies at the unpaired `site`, for VMs that have no other record here.
    pub(crate) fn forget_old_copies_at(&mut self, site: &Fqdn) {
        let has_no_other_record = |vm: &VmId| self.vm(*vm).spec().is_none() && !self.vm(*vm).is_detached();
        let vms: Vec<VmId> = self.vms.origins.keys().copied().filter(has_no_other_record).collect();
        for vm in vms {
            self.update_retained_records(vm, |origin| origin.old_copies.retain(|old| old.site != *site));
        }
    }

    /// Lifts the start block on the half-written images of `vm`, which have been completed or abandoned.
    pub(crate) fn lift_start_block(&mut self, vm: VmId) -> Result<(), Refusal> {
        if self.vms.replicas.contains(&vm) {
            let message = format!("VM {vm} is replicated to this site, so a failback can still complete its images");
            let failback = Action::SiteFailback.bare();
            let remedy = format!("run {failback}, or first disable its replication with `landfall vm disable {vm}`");
            return Err(Refusal::new(Class::Refused, codes::VM_IS_REPLICA, message).field("vm").remedy(remedy));
        }
        let has_writer = |node| self.site.cluster.member_named(node).is_some();
        if self.runs.restore_of(vm).is_some_and(|(.., row)| row.progress.node.as_ref().is_some_and(has_writer)) {
            self.runs.refuse_restoring(vm)?;
        }
        if let Some((number, ..)) = self.runs.restore_of(vm) {
            self.abort_run(number, None);
        }
        self.vm(vm).refuse_inbound_run()?;
        if self.vm(vm).refuse_torn().is_err() {
            self.vms.inbound.take(&vm);
        }
        self.vms.half_restored.take(&vm);
        if self.vm(vm).spec().is_none() {
            self.record_return(vm);
            self.forget_retained_records(vm);
        }
        Ok(())
    }
}
