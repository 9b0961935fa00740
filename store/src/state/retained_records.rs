//! Per-VM records that survive disabling replication while the VM is away from its home site.
//!
//! The home site retains the VM's definition, addresses, excluded disks, start blocks, and the failover ID under which
//! its images are recorded. The site that runs the VM retains its home, lineage and old copies. `site adopt`, or `vm
//! disable` of a VM that is at home, deletes all of these except the old copies.

use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::level::Since;
use landfall_proto::model::PromotionId;
use landfall_proto::{Class, Refusal};

use super::origin::Origin;
use super::{Entry, State};
use crate::codes;
use crate::state::introduced;

impl State {
    /// Returns the failover by which `vm` left this site, its home. Its old images and definition are recorded under
    /// this ID.
    pub fn left_by(&self, vm: VmId) -> Option<PromotionId> {
        self.site.origins.get(&vm).and_then(|origin| origin.left_by.0).or(self.lineage(vm))
    }

    /// Returns true if `vm` has left this site, its home, and no longer replicates back to it.
    pub fn awaits_unreplicated(&self, vm: VmId) -> bool {
        self.replicated(vm).is_none() && self.site.origins.get(&vm).is_some_and(|origin| origin.left_by.0.is_some())
    }

    /// Returns the lineage that `vm` had when its replication was disabled here, away from its home.
    pub(super) fn retained_lineage(&self, vm: VmId) -> Option<PromotionId> {
        self.site.origins.get(&vm)?.lineage.0
    }

    fn update_retained_records(&mut self, vm: VmId, change: impl FnOnce(&mut Origin)) {
        if self.level >= introduced::BELONGINGS {
            self.change_origin(vm, change);
        }
    }

    /// Records that `vm` leaves its home by failover `id`.
    pub(super) fn record_leaving(&mut self, vm: VmId, id: PromotionId) {
        let left_by = Since(self.homes.contains(&vm).then_some(id));
        self.update_retained_records(vm, |origin| origin.left_by = left_by);
    }

    /// Records that `vm` is no longer away from this site.
    pub(super) fn record_return(&mut self, vm: VmId) {
        self.update_retained_records(vm, |origin| origin.left_by = Since(None));
    }

    /// Saves the lineage of a VM from another site before its replication is disabled.
    pub(super) fn retain_lineage(&mut self, vm: VmId) {
        let lineage = Since(self.home_of(vm).and(self.lineage(vm)));
        self.update_retained_records(vm, |origin| origin.lineage = lineage);
    }

    /// Restores the saved lineage of `vm` when its replication is enabled again.
    pub(super) fn restore_retained_records(&mut self, vm: VmId) {
        if let Some(lineage) = self.retained_lineage(vm).filter(|_| !self.has_no_other_home(vm)) {
            self.lineages.put(vm, lineage);
        }
        if self.site.origins.get(&vm).is_some_and(|origin| origin.left_by.0.is_some()) {
            // The VM was redefined at its home without a failback, so its saved options are stale.
            self.site.sent_as.take(&vm);
        }
        self.update_retained_records(vm, |origin| {
            origin.lineage = Since(None);
            origin.left_by = Since(None);
        });
    }

    /// Keeps only `left_by` and the old copies in the origin record of `vm`. Call before removing its replica.
    pub(super) fn retain_records(&mut self, vm: VmId) {
        let left_by = Since(self.left_by(vm).filter(|_| self.homes.contains(&vm)));
        let old_copies = self.site.origins.take(&vm).map(|origin| origin.old_copies.clone()).unwrap_or_default();
        self.update_retained_records(vm, |origin| *origin = Origin { left_by, old_copies, ..Origin::default() });
    }

    /// Deletes the retained records of `vm` if site `from` has adopted it. A placement request without a lineage
    /// implies adoption, provided that `from` is new enough to retain lineages.
    pub(super) fn detect_adoption(&mut self, vm: VmId, from: &Fqdn, lineage: Option<PromotionId>) {
        let keeps_lineages = self.peers.get(from).is_some_and(|peer| peer.list.level.0 >= introduced::BELONGINGS);
        if self.awaits_unreplicated(vm) && keeps_lineages && lineage.is_none() {
            self.record_return(vm);
            self.forget_retained_records(vm);
        }
    }

    /// Deletes the records of `vm` that are not needed after its replication has ended.
    pub(super) fn forget_retained_records(&mut self, vm: VmId) {
        if self.retained_lineage(vm).is_none() {
            self.site.recovered.take(&vm);
        }
        if self.awaits_unreplicated(vm) {
            return;
        }
        self.homes.take(&vm);
        self.home_definitions.take(&vm);
        self.site.sent_as.take(&vm);
        if !self.site.half_restored.contains(&vm) {
            self.site.bars.take(&vm);
        }
    }

    /// Forgets the old copies at the unpaired `site`, for VMs that have no other record here.
    pub(super) fn forget_old_copies_at(&mut self, site: &Fqdn) {
        let has_no_other_record = |vm: &VmId| self.replicated(*vm).is_none() && !self.is_detached(*vm);
        let vms: Vec<VmId> = self.site.origins.keys().copied().filter(has_no_other_record).collect();
        for vm in vms {
            self.update_retained_records(vm, |origin| origin.old_copies.retain(|old| old.site != *site));
        }
    }

    /// Lifts the start block on the half-written images of `vm`, which have been completed or abandoned.
    pub(super) fn lift_start_block(&mut self, entry: Entry, vm: VmId) -> Result<(), Refusal> {
        if self.replicas.contains(&vm) {
            let message = format!("VM {vm} is replicated to this site, so a failback can still complete its images");
            let remedy = format!(
                "run `landfall site failback`, or first disable its replication with `landfall vm disable {vm}`"
            );
            return Err(Refusal::new(Class::Refused, codes::VM_IS_REPLICA, message).field("vm").remedy(remedy));
        }
        let has_writer = |node| self.member_named(node).is_some();
        if self.site.restore_of(vm).is_some_and(|(.., row)| row.progress.node.as_ref().is_some_and(has_writer)) {
            self.site.refuse_restoring(vm)?;
        }
        if let Some((number, ..)) = self.site.restore_of(vm) {
            self.abort_run(entry, number, None);
        }
        self.refuse_inbound_run(vm)?;
        if self.refuse_torn(vm).is_err() {
            self.site.inbound.take(&vm);
        }
        self.site.half_restored.take(&vm);
        if self.replicated(vm).is_none() {
            self.record_return(vm);
            self.forget_retained_records(vm);
        }
        Ok(())
    }
}

#[cfg(test)]
#[path = "retained_records_tests.rs"]
mod tests;
