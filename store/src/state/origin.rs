//! Tracks the home site of a VM that came from another site, and the sites that still have an *old copy* of it: the
//! disks that a failover left behind.
//!
//! Usually the home is the VM's replication peer, and no row is needed. A row is created when that stops being true,
//! and it outlives the replication.

use landfall_proto::authority::ca_fingerprint;
use landfall_proto::id::{Fingerprint, Fqdn, SenderEpoch, VmId};
use landfall_proto::level::Since;
use landfall_proto::model::{Answer, OldCopy, Outcome, Peer, PromotionId, PromotionState, Provenance, Return, Side};
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use super::extension::home::is_other_replica_site;
use super::extension::{extension, live_chain};
use super::{Entry, State};
use crate::codes;
use crate::limits;
use crate::state::introduced;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Origin {
    pub(super) home: Option<Fqdn>,
    /// The home site's CA when it was unpaired. A site with the same name but another CA was reinitialized.
    pub(super) home_ca: Option<Fingerprint>,
    pub(super) old_copies: Vec<OldCopy>,
    /// A failover and the site that it will replicate to, overriding the site that the VM came from.
    pub(super) destination: Option<(PromotionId, Fqdn)>,
    /// The previous replica site. Its replica remains until the VM leaves or its replication is disabled.
    pub(super) spare: Option<Fqdn>,
    /// The lineage of a VM whose replication is disabled here.
    pub(super) lineage: Since<6, Option<PromotionId>>,
    /// The failover by which the VM left this site, its home.
    pub(super) left_by: Since<6, Option<PromotionId>>,
}

fn not_here_error(vm: VmId) -> Refusal {
    Refusal::new(Class::NotFound, codes::NOT_HERE, format!("VM {vm} does not run at this site"))
        .field("vm")
        .remedy("run `landfall site status` to see where the VM is running")
}

impl State {
    /// Returns the home site of `vm`, if the VM runs here and its home is another site.
    pub fn home_of(&self, vm: VmId) -> Option<&Fqdn> {
        let record = self.vm(vm);
        if record.is_home || (record.replica.is_some() && !record.is_failed_over()) {
            return None;
        }
        let came_by_failover = record.is_failed_over() || record.lineage.is_some();
        self.site
            .origins
            .get(&vm)
            .and_then(|origin| origin.home.as_ref())
            .or(record.peer().filter(|_| came_by_failover))
    }

    /// Returns each replicated VM that runs here away from its home, with its home site. Omits self-tests.
    pub fn guests(&self) -> impl Iterator<Item = (VmId, &Fqdn)> {
        let vms = self.primaries.keys().chain(self.promotions.keys()).filter(|vm| !self.is_selftest(**vm));
        vms.filter_map(|vm| Some((*vm, self.home_of(*vm)?)))
    }

    /// Returns true if the home site of `vm` was reinitialized under the same name after the VM left.
    pub fn is_home_founded_again(&self, vm: VmId) -> bool {
        let saved_ca = self.site.origins.get(&vm).and_then(|origin| origin.home_ca);
        let current_ca = self.home_of(vm).and_then(|home| self.peers.get(home)).map(|peer| ca_fingerprint(&peer.ca));
        saved_ca.zip(current_ca).is_some_and(|(saved_ca, current_ca)| saved_ca != current_ca)
    }

    /// Returns the old copies left by finished failovers of VMs that ran or were replicated here. This site keeps
    /// notifying their sites until the copies are retired, because the site that runs the VM may not be paired with
    /// them.
    pub fn old_copies(&self) -> impl Iterator<Item = (VmId, &OldCopy)> {
        let is_relevant =
            |vm: &VmId| self.level >= introduced::THIRD_SITES || self.is_vm_local(*vm) || self.replicas.contains(vm);
        let origins = self.site.origins.iter().filter(move |(vm, _)| is_relevant(vm));
        origins.flat_map(|(vm, origin)| origin.old_copies.iter().map(|old| (*vm, old)))
    }

    /// Whether `site` has an old copy of `vm` that the failover `id` has left there.
    pub fn knows_old_copy(&self, vm: VmId, site: &Fqdn, id: PromotionId) -> bool {
        let matches_copy = |old: &OldCopy| old.site == *site && old.back.id == id;
        self.current_old_copy(vm).iter().any(matches_copy)
            || self.old_copies().any(|(row_vm, old)| row_vm == vm && matches_copy(old))
    }

    fn is_vm_local(&self, vm: VmId) -> bool {
        self.has_vm_itself(vm) || self.is_detached(vm) || self.retained_lineage(vm).is_some()
    }

    /// Returns the old copy of `vm` at `site`, whether its failover is active or finished.
    pub fn old_copy_at(&self, vm: VmId, site: &Fqdn) -> Option<OldCopy> {
        let recorded = self.site.origins.get(&vm).filter(|_| self.is_vm_local(vm)).into_iter();
        let recorded = recorded.flat_map(|origin| origin.old_copies.iter().cloned());
        self.current_old_copy(vm).into_iter().chain(recorded).find(|old| old.site == *site)
    }

    /// Returns the home and old copies to report to the replica site, or `None` if `vm` was never failed over.
    pub fn provenance(&self, vm: VmId) -> Option<Provenance> {
        let home = self.home_of(vm).cloned();
        let old_copies = self.site.origins.get(&vm).map(|origin| origin.old_copies.clone()).unwrap_or_default();
        (home.is_some() || self.lineage(vm).is_some()).then_some(Provenance { vm, home, old_copies })
    }

    /// Merges a report from site `from` into the VM's origin record. Returns `None` if nothing would change.
    fn merge_provenance(&self, from: &Fqdn, report: &Provenance) -> Option<Origin> {
        let vm = self.vm(report.vm);
        vm.replica.filter(|replica| replica.primary == *from && !vm.is_failed_over())?;
        let stored = self.site.origins.get(&vm.id).cloned().unwrap_or_default();
        let is_other = |site: &Fqdn| Some(site) != self.cap() && site != from;
        let home = report.home.clone().filter(|home| is_other(home) && !vm.is_home);
        // Keep old copies that the report omits: the VM may have left before `from` learned of them.
        let is_unreported = |old: &&OldCopy| {
            self.level >= introduced::THIRD_SITES && report.old_copies.iter().all(|reported| reported.site != old.site)
        };
        let old_copies = report.old_copies.iter().chain(stored.old_copies.iter().filter(is_unreported));
        let old_copies = old_copies.filter(|old| is_other(&old.site)).take(limits::OLD_COPIES);
        let home_ca = stored.home_ca.filter(|_| stored.home == home);
        let origin = Origin { home, home_ca, old_copies: old_copies.cloned().collect(), ..stored.clone() };
        (origin != stored).then_some(origin)
    }

    /// Returns true if the report from site `from` would change the state.
    pub fn is_new_provenance(&self, from: &Fqdn, report: &Provenance) -> bool {
        self.merge_provenance(from, report).is_some()
    }

    pub(super) fn record_provenance(&mut self, from: &Fqdn, report: &Provenance) {
        if let Some(merged) = self.merge_provenance(from, report) {
            self.change_origin(report.vm, |origin| *origin = merged);
        }
    }

    /// Returns the old copy that the current failover of `vm` left at its primary site.
    fn current_old_copy(&self, vm: VmId) -> Option<OldCopy> {
        let (promotion, replica) = self.promotions.get(&vm).zip(self.replicas.get(&vm))?;
        let id = self.rewound_under(vm).unwrap_or(promotion.id);
        let back = Return { id, point: promotion.point, branch: promotion.order.is_none() };
        Some(OldCopy { site: replica.primary.clone(), back, parent: promotion.parent })
    }

    /// Returns the lineage (the ID of the failover that it descends from) that a replica of `vm` at `site` must have.
    pub fn lineage_for(&self, vm: VmId, site: &Fqdn) -> Option<PromotionId> {
        let old = self.old_copy_at(vm, site).or_else(|| self.current_old_copy(vm));
        old.map(|old| old.back.id).or(self.lineage(vm)).or(self.retained_lineage(vm))
    }

    /// Returns the site that the replication of the failed-over `vm` was redirected to. No old copy is retired there.
    pub fn destination(&self, vm: VmId) -> Option<&Fqdn> {
        let (id, site) = self.site.origins.get(&vm)?.destination.as_ref()?;
        (self.promotions.get(&vm)?.id == *id).then_some(site)
    }

    /// Returns the destination of `vm` if it is a third site, whose initial replication precedes the reversal.
    pub fn third_destination(&self, vm: VmId) -> Option<&Fqdn> {
        self.destination(vm).filter(|to| self.level >= introduced::SENDING_AHEAD && Some(*to) != self.vm(vm).peer())
    }

    /// Cancels the initial replication to a third site. `vm` remains failed over.
    pub(super) fn cancel_third_destination(&mut self, entry: Entry, vm: VmId) {
        let Some((to, sending)) = self.third_destination(vm).cloned().zip(self.sending(vm)) else { return };
        self.queue_disable_notice(entry, &sending.vm, &to);
        self.change_origin(vm, |origin| origin.destination = None);
        self.promotions.edit(&vm).into_iter().for_each(|promotion| promotion.state = PromotionState::Running);
    }

    /// Returns true if `site` may report a split brain although `vm` replicates elsewhere. That site must have had the
    /// replica, or share the trust group of the current replica site.
    pub fn may_have_branch(&self, vm: VmId, site: &Fqdn) -> bool {
        self.is_third_site(vm, site) && !self.vm(vm).is_leaving_or_branched()
    }

    /// Returns true if `site` may claim to run a branch of `vm` that another site reported. The reporter may have been
    /// only a replica site, or may since be lost.
    pub fn may_claim_branch(&self, vm: VmId, site: &Fqdn) -> bool {
        let record = self.vm(vm);
        let is_open = record.departure.is_none() && record.rival.is_some_and(|rival| rival.keep != Some(Side::Here));
        self.level >= introduced::THIRD_SITES && is_open && self.is_third_site(vm, site)
    }

    fn is_third_site(&self, vm: VmId, site: &Fqdn) -> bool {
        let group = |site| self.permit(site).ok().map(|permit| permit.trust_group);
        let Some(primary) = self.primaries.get(&vm).filter(|primary| primary.to != *site) else { return false };
        let shares_trust_group =
            self.level >= introduced::ORIGINS && group(site).is_some() && group(site) == group(&primary.to);
        // A site of the VM's chain has a bar of its own, and never redirects the replication.
        (shares_trust_group || self.has_idle_replica(vm, site)) && !is_other_replica_site(self, vm, site)
    }

    /// Returns true if `site` may have a replica of the primary `vm` that no longer receives changes.
    pub fn has_idle_replica(&self, vm: VmId, site: &Fqdn) -> bool {
        let names_site =
            |origin: &Origin| [&origin.home, &origin.spare].iter().any(|named_site| named_site.as_ref() == Some(site));
        self.primaries.get(&vm).is_some_and(|primary| primary.to != *site)
            && (self.site.origins.get(&vm).is_some_and(names_site) || is_other_replica_site(self, vm, site))
    }

    /// Returns true if enabling replication would make this site the home of `vm`.
    pub(super) fn has_no_other_home(&self, vm: VmId) -> bool {
        self.site.origins.get(&vm).is_none_or(|origin| origin.home.is_none())
    }

    pub(super) fn change_origin(&mut self, vm: VmId, change: impl FnOnce(&mut Origin)) {
        let mut origin = self.site.origins.take(&vm).map(|origin| Origin::clone(&origin)).unwrap_or_default();
        change(&mut origin);
        if self.level >= introduced::ORIGINS && origin != Origin::default() && self.site.origins.len() < limits::ORIGINS
        {
            self.site.origins.put(vm, origin);
        }
    }

    /// Stores the home of `vm` explicitly, before the records that imply it are changed.
    pub(super) fn retain_home(&mut self, vm: VmId) {
        if let Some(home) = self.home_of(vm).cloned() {
            self.change_origin(vm, |origin| origin.home = Some(home));
        }
    }

    /// Saves the CA of `peer` for the VMs whose home it is. Called when `peer` is unpaired.
    pub(super) fn retain_home_ca(&mut self, peer: &Peer) {
        let guests: Vec<VmId> = self.guests().filter(|(_, home)| **home == peer.list.cap).map(|(vm, _)| vm).collect();
        for vm in guests {
            self.retain_home(vm);
            self.change_origin(vm, |origin| _ = origin.home_ca.get_or_insert(ca_fingerprint(&peer.ca)));
        }
    }

    /// Records the old copy of `vm` before its failover ends. Omits any copy at `to`, the new replica site.
    pub(super) fn retain_old_copy(&mut self, vm: VmId, to: Option<&Fqdn>) {
        // After a rewind, the other site has a replica instead of an old copy.
        let old = self.current_old_copy(vm).filter(|_| self.rewound_under(vm).is_none());
        self.change_origin(vm, |origin| {
            origin.destination = None;
            origin.old_copies.retain(|stored| old.as_ref().is_none_or(|old| old.site != stored.site));
            origin.old_copies.extend(old);
            origin.old_copies.retain(|stored| Some(&stored.site) != to);
            origin.old_copies.truncate(limits::OLD_COPIES);
        });
    }

    /// Clears the recorded home of `vm`, so that enabling replication makes this site its home.
    pub(super) fn forget_home(&mut self, vm: VmId) {
        self.change_origin(vm, |origin| {
            origin.home = None;
            origin.home_ca = None;
            origin.lineage = Since(None);
        });
    }

    /// Updates the origin of `vm` before its primary is removed. `runs_at` is the VM's new site, if it has left.
    pub(super) fn prepare_primary_removal(&mut self, entry: Entry, vm: VmId, runs_at: Option<&Fqdn>) {
        self.release_spare_replica(entry, vm, runs_at);
        match runs_at {
            Some(site) if self.home_of(vm) == Some(site) => self.forget_home(vm),
            _ => self.retain_home(vm),
        }
    }

    fn release_spare_replica(&mut self, entry: Entry, vm: VmId, except: Option<&Fqdn>) {
        let mut spare = None;
        self.change_origin(vm, |origin| spare = origin.spare.take());
        let spare = spare.filter(|spare| Some(spare) != except && Some(spare) != self.home_of(vm));
        let spare = spare.filter(|spare| live_chain(self, vm).is_none_or(|chain| !chain.has_replica_site(spare)));
        if let Some((to, primary)) = spare.zip(self.primaries.get(&vm).cloned()) {
            self.queue_disable_notice(entry, &primary.vm, &to);
        }
    }

    /// Redirects the replication of `vm` to site `to`, which also becomes its home if `is_home` is true.
    pub(super) fn redirect_replication(&mut self, entry: Entry, vm: VmId, to: &Fqdn, is_home: bool) -> Answer {
        self.require_peer(to)?;
        self.refuse_unknown(vm)?;
        if !self.site.origins.contains(&vm) {
            Self::check_limit(self.site.origins.len(), limits::ORIGINS, "VMs of other sites")?;
        }
        if let Some((run, _)) = self.site.run_of(vm).filter(|(run, _)| run.goal.has_two_halves() && run.peer != *to) {
            self.refuse_run(&run.peer, run.goal)?;
        }
        let promotion = self.promotions.get(&vm).map(|promotion| promotion.id);
        match promotion {
            Some(id) => self.check_may_start(vm, id).map(drop)?,
            None if !self.primaries.contains(&vm) => return Err(not_here_error(vm)),
            None => self.refuse_departing(vm).and_then(|()| self.refuse_branched(vm))?,
        }
        self.retain_home(vm);
        if is_home {
            self.homes.take(&vm);
            self.home_definitions.take(&vm);
            self.change_origin(vm, |origin| (origin.home, origin.home_ca) = (Some(to.clone()), None));
        }
        self.cancel_disable_notice(vm, to);
        let Some(id) = promotion else {
            self.switch_replica_site(entry, vm, to);
            return Ok(Outcome::Done);
        };
        self.change_origin(vm, |origin| origin.destination = Some((id, to.clone())));
        if extension(self, vm).is_some_and(|row| row.chain.home != *to) {
            self.leave_chain(entry, vm);
        }
        self.resume_failed_over(vm);
        self.set_promotion(vm, PromotionState::Reversing)
    }

    /// Switches the primary `vm` to replica site `to`, updating its lineage and resetting its sender.
    pub(super) fn switch_replica_site(&mut self, entry: Entry, vm: VmId, to: &Fqdn) {
        self.lineages.set(vm, self.lineage_for(vm, to));
        let is_new = self.primaries.get(&vm).is_some_and(|primary| primary.to != *to);
        self.set_primary_peer(entry, vm, to);
        if is_new && let Some(primary) = self.primaries.edit(&vm) {
            primary.sender = None;
            primary.sender_epoch = Default::default();
        }
    }

    /// Sets the peer of the primary `vm` to `to`. Keeps its lineage and its sender, which may be unreachable.
    pub(super) fn set_primary_peer(&mut self, entry: Entry, vm: VmId, to: &Fqdn) {
        self.change_origin(vm, |origin| origin.old_copies.retain(|old| old.site != *to));
        let Some(previous_site) = self.primaries.get(&vm).map(|primary| primary.to.clone()).filter(|site| site != to)
        else {
            return;
        };
        self.release_spare_replica(entry, vm, Some(to));
        self.change_origin(vm, |origin| origin.spare = Some(previous_site));
        if let Some(primary) = self.primaries.edit(&vm) {
            primary.to = to.clone();
            // Use a new epoch, so that a point at the old destination is never mistaken for one at the new.
            primary.created_at = entry.wall;
            primary.sender_epoch = primary.sender.map_or(primary.sender_epoch, |_| SenderEpoch(entry.position));
            primary.resync = Some(entry.position);
        }
        self.site.proven.take(&vm);
        self.deactivate_chain(entry, vm);
        self.reconcile_stops();
    }

    /// Makes this site the home of `vm`.
    pub(super) fn adopt_vm(&mut self, entry: Entry, vm: VmId) -> Answer {
        self.refuse_unknown(vm)?;
        if let Some(id) = self.promotions.get(&vm).map(|promotion| promotion.id) {
            self.check_may_start(vm, id)?;
            if let Some(to) = self.third_destination(vm).filter(|to| self.peers.contains(*to)) {
                let message =
                    format!("adopting VM {vm} during its initial replication to {to} would stop its recovery points");
                return Err(Refusal::new(Class::Refused, codes::REVERSING, message).field("vm").remedy(format!(
                    "repeat this command once `landfall status` shows that the transfer has finished; if that \
                     site is also lost, first run `landfall peer remove {to}`"
                )));
            }
            self.check_detached_limit()?;
            self.set_promotion(vm, PromotionState::Completed)?;
            return self.detach_vm(entry, vm, id);
        }
        if self.replicas.contains(&vm) {
            return Err(not_here_error(vm));
        }
        self.refuse_departing(vm)?;
        self.forget_home(vm);
        if self.primaries.contains(&vm) && !self.homes.contains(&vm) {
            self.homes.put(vm, Vec::new());
        }
        Ok(Outcome::Done)
    }
}

#[cfg(test)]
#[path = "origin_tests.rs"]
mod tests;
