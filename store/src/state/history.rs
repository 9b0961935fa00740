//! Test failovers and rewinds of a VM that already runs at the site that stores its recovery points.
//!
//! A *rewind* restarts the VM from an older point. It first stops the running version, like the losing side of a split
//! brain: a failover is abandoned, and a primary becomes a replica of its own disks. The log entry that records the
//! stop also begins the new failover, so no other command can intervene.

use landfall_proto::Refusal;
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::model::{
    Answer, FailoverKind, FailoverStep, HistoryStep, Outcome, PointName, PromotionId, PromotionState, Return, Rewind,
    Side, TestRun,
};
use serde::{Deserialize, Serialize};

use super::authorization::Permit;
use super::primary::unreplicated_error;
use super::promotion::NewPromotion;
use super::replica::new_replica;
use super::reversal::vm_error;
use super::{Entry, State};
use crate::codes;
use crate::limits;

/// The state of a rewind in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PendingRewind {
    /// The failover that begins once the VM has stopped.
    next: Option<Rewind>,
    /// The failover ID (lineage) under which the other site stores the VM's replica. Set if the VM was a primary here,
    /// or was becoming one. This site keeps the right to run the VM, and the other site sees only changed data.
    under: Option<PromotionId>,
}

impl State {
    pub(super) fn apply_history_step(&mut self, entry: Entry, vm: VmId, step: &HistoryStep) -> Answer {
        match step {
            HistoryStep::Recover(step) => self.fail_over_from_suspect_site(entry, vm, step),
            HistoryStep::Obey(step) => {
                self.check_obeyed(vm, step).and_then(|()| self.apply_standalone_step(entry, vm, step))
            }
            HistoryStep::Reopen(id) => self.reopen_split_brain(vm, *id),
            HistoryStep::DepartOvercommitted(id) => self
                .apply_standalone_step(entry, vm, &FailoverStep::Depart { id: *id })
                .inspect(|_| self.site.overcommitted.put(vm, *id)),
            HistoryStep::Test { id, point, node } => self.begin_test_on_host(entry, vm, *id, *point, *node),
            HistoryStep::Rewind(rewind) => self.begin_rewind(entry, vm, rewind),
            HistoryStep::Redirect(to) => self.redirect_replication(entry, vm, to, false),
            HistoryStep::Rehome(to) => self.redirect_replication(entry, vm, to, true),
            HistoryStep::Adopt => self.adopt_vm(entry, vm),
            HistoryStep::ReturnEmpty { back, parent, from, holder } => {
                self.demote_without_disks(entry, vm, from, (*back, *parent), *holder)
            }
            HistoryStep::MoveIn(point) => self.move_to_original_images(entry, vm, *point),
            HistoryStep::TakenIn(id, taken) => self.finish_disk_import(entry, vm, *id, taken),
            HistoryStep::Stay(step) => self.apply_stay_step(entry, vm, step),
            HistoryStep::Failback(step) => self.apply_failback_step(entry, vm, step).map(|()| Outcome::Done),
            _ => Err(Refusal::invalid("step", "unknown", "upgrade Landfall on this host")),
        }
    }

    /// Checks whether `step` would be accepted, by applying it to a copy of the state.
    pub fn check_history(&self, vm: VmId, step: &HistoryStep) -> Result<(), Refusal> {
        self.clone().apply_history_step(self.entry(self.applied, Default::default()), vm, step).map(drop)
    }

    /// Returns true if `vm` is a primary or is failed over at this site, rather than only a replica.
    pub fn has_vm_itself(&self, vm: VmId) -> bool {
        self.primaries.contains(&vm) || self.promotions.contains(&vm)
    }

    /// Returns the point from which a pending rewind will restart `vm`.
    pub fn rewinds_to(&self, vm: VmId) -> Option<PointName> {
        Some(self.site.rewinds.get(&vm)?.next.as_ref()?.point)
    }

    /// Returns the failover ID (lineage) under which the other site stores its replica, if `vm` was rewound here.
    pub fn rewound_under(&self, vm: VmId) -> Option<PromotionId> {
        self.site.rewinds.get(&vm)?.under
    }

    pub(super) fn begin_test_on_host(
        &mut self,
        entry: Entry,
        vm: VmId,
        id: PromotionId,
        point: PointName,
        node: MemberId,
    ) -> Answer {
        self.replicated(vm).ok_or_else(|| unreplicated_error(vm))?;
        self.require_host(node)?;
        self.refuse_tested(vm)?;
        self.tests.put(vm, TestRun { id, point, node, started_at: entry.wall });
        Ok(Outcome::Done)
    }

    pub(super) fn begin_rewind(&mut self, entry: Entry, vm: VmId, rewind: &Rewind) -> Answer {
        self.refuse_unknown(vm)?;
        self.refuse_tested(vm)?;
        let under = match self.promotions.get(&vm).map(|promotion| (promotion.id, promotion.state)) {
            Some((id, state)) => {
                let is_agreed = state == PromotionState::Reversing && self.third_destination(vm).is_none();
                self.cancel_failback(entry, vm);
                self.set_promotion(vm, PromotionState::Abandoning)?;
                // If `is_agreed`, the other site has agreed to store the replica under failover `id`, and may have.
                self.rewound_under(vm).or(is_agreed.then_some(id))
            }
            None => Some(self.demote_for_rewind(entry, vm, rewind)?),
        };
        self.site.rewinds.put(vm, PendingRewind { next: Some(rewind.clone()), under });
        Ok(Outcome::Done)
    }

    /// Converts the primary `vm` to a replica, whose host stops the VM and imports its disks. Returns the lineage.
    fn demote_for_rewind(&mut self, entry: Entry, vm: VmId, rewind: &Rewind) -> Result<PromotionId, Refusal> {
        let primary = self.require_primary(vm)?.clone();
        let (name, export) =
            (&primary.vm.name, format!("run `landfall point export {vm} DIR --point N` to export the disks"));
        let Some(lineage) = self.lineage(vm).filter(|_| !self.homes.contains(&vm)) else {
            let message = format!(
                "{name} cannot be failed over at its home site, because it would stop using its original disk images"
            );
            return Err(vm_error(codes::AT_HOME, message, &format!("fail over at {}; or {export}", primary.to)));
        };
        if primary.sender != Some(rewind.node) {
            let node = self.node_name(rewind.node);
            let message = format!(
                "recovery point {} is stored on {node}, but {name} is on a different host",
                rewind.point.sequence
            );
            return Err(vm_error(codes::OTHER_NODE, message, &format!("migrate the VM to {node}; or {export}")));
        }
        self.refuse_departing(vm)?;
        if self.rivals.get(&vm).is_some_and(|rival| rival.keep == Some(Side::There)) {
            self.refuse_branched(vm)?;
        }
        Self::check_limit(self.replicas.len(), limits::REPLICAS, "replicas")?;
        let permit = Permit { storage: rewind.storage.clone(), trust_group: rewind.trust_group.clone() };
        let schedule = (primary.frequency, primary.recovery_points);
        self.save_send_options(&primary);
        self.replicas.put(vm, new_replica(entry, primary.vm, primary.to, permit, schedule, rewind.node));
        self.primaries.take(&vm);
        self.site.debts.take(&vm);
        self.forget_lineage(vm);
        self.lineages.put(vm, lineage);
        self.returns.put(vm, Return { id: rewind.id, point: rewind.point, branch: true });
        self.reconcile_stop(vm);
        Ok(lineage)
    }

    /// Begins the failover of a pending rewind, now that `vm` has stopped and is a replica.
    pub(super) fn resume_rewind(&mut self, entry: Entry, vm: VmId) {
        let Some(Rewind { id, point, loss, .. }) = self.site.rewinds.edit(&vm).and_then(|pending| pending.next.take())
        else {
            return;
        };
        if self.rewound_under(vm).is_none() {
            self.site.rewinds.take(&vm);
        }
        let epoch = self.replicas.get(&vm).map(|replica| replica.epoch).unwrap_or_default();
        // If the promotion fails, the VM remains a replica and can be failed over normally.
        let new = NewPromotion { id, kind: FailoverKind::Unplanned, point, order: None, loss };
        if self.promote(entry, vm, epoch, new).is_ok() {
            self.site.recovered.put(vm, id);
        }
    }

    /// Cancels the pending failover of a rewind, because the host that was to stop `vm` is lost.
    pub(super) fn drop_rewind(&mut self, vm: VmId) {
        if let Some(rewinding) = self.site.rewinds.edit(&vm) {
            rewinding.next = None;
        }
    }

    /// Finishes any rewind when promotion `id` becomes a primary. Returns the primary's lineage.
    pub(super) fn end_rewind(&mut self, vm: VmId, id: PromotionId) -> PromotionId {
        let Some(under) = self.site.rewinds.take(&vm).and_then(|pending| pending.under) else { return id };
        self.site.recovered.put(vm, under);
        under
    }
}

#[cfg(test)]
#[path = "history_tests.rs"]
mod tests;
