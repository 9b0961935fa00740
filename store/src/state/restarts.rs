//! Restarts a failed-over VM on another host with a copy of its replica, after a host failure or to free its host.
//!
//! Each restart begins a new *run* (an instance of the VM on one host). The failover keeps its ID and point, so the
//! VM's home site sees no change.

use landfall_proto::id::{Epoch, MemberId, VmId};
use landfall_proto::model::{PointName, Promotion, PromotionId};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use super::ended_runs::RunEnd;
use super::forks::failover_changed_error;
use super::{Entry, State};
use crate::codes;
use crate::state::introduced;

/// One run of a failed-over VM: its overlay images on one host, based on one recovery point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Running {
    /// The ID of the run. The first run uses the failover's ID.
    pub id: PromotionId,
    /// The point that backs the images, or `None` until the host has reported its newest point.
    pub point: Option<PointName>,
    /// The previous host, if it handed the VM over with all of its writes.
    pub handed_over_by: Option<MemberId>,
    /// Whether the VM was off when it was handed over, or off on purpose when its host was lost.
    pub stays_off: bool,
}

/// A planned move of a failed-over VM to another host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PlannedRestart {
    /// The ID of the run on the target host.
    pub id: PromotionId,
    /// The target host.
    pub to: MemberId,
}

impl State {
    /// Returns the current run of `vm`, if it is failed over.
    pub fn running(&self, vm: VmId) -> Option<Running> {
        let Promotion { id, point, .. } = *self.promotions.get(&vm)?;
        let first = Running { id, point: Some(point), handed_over_by: None, stays_off: false };
        Some(self.site.restarts.get(&vm).copied().unwrap_or(first))
    }

    /// The point that the failed-over `vm` runs from.
    pub fn runs_from(&self, vm: VmId) -> Option<PointName> {
        self.running(vm)?.point
    }

    /// Returns the planned move for which `vm` is being shut down.
    pub fn planned_restart(&self, vm: VmId) -> Option<PlannedRestart> {
        self.site.planned_restarts.get(&vm).copied().filter(|planned| self.may_hand_over(vm, planned.to))
    }

    /// Returns true if the failed-over `vm` can be handed to host `to`. Below level 7, a host that failed to start the
    /// VM can only return it to the previous host.
    fn may_hand_over(&self, vm: VmId, to: MemberId) -> bool {
        let is_open = self.promotions.get(&vm).is_some_and(|promotion| !promotion.state.is_over());
        let came_from = self.running(vm).and_then(|running| running.handed_over_by);
        let may_pass_on = came_from == Some(to) || self.level >= introduced::ENDED_RUNS;
        self.makes_own_points(vm) || (is_open && !self.has_forked(vm) && may_pass_on)
    }

    /// Fails unless the failed-over `vm` can start on `to`. An unplanned restart accepts an out-of-date copy.
    fn check_restart(&self, vm: VmId, to: MemberId, is_planned: bool) -> Result<(), Refusal> {
        let replica = self.require_replica(vm)?;
        let promotion = self.promotions.get(&vm).ok_or_else(|| failover_changed_error(vm))?;
        self.check_may_start(vm, promotion.id)?;
        self.refuse_unknown(vm)?;
        self.require_host(to)?;
        // A host that has lost only the images of the run still has the points.
        let may_stay = !is_planned && self.level >= introduced::ENDED_RUNS;
        if (to != promotion.holder || may_stay) && (replica.in_sync.contains(&to) || !is_planned) {
            return Ok(());
        }
        let message = format!("{} has no up-to-date second copy of {}", self.node_name(to), replica.vm.name);
        Err(Refusal::new(Class::Refused, codes::NOT_IN_SYNC, message)
            .field("to")
            .remedy(format!("run `landfall vm show {vm}` to see which hosts have a copy")))
    }

    pub(super) fn plan_restart(&mut self, vm: VmId, id: PromotionId, to: MemberId) -> Result<(), Refusal> {
        self.check_restart(vm, to, true)?;
        self.refuse_tested(vm)?;
        if self.site.run_of(vm).is_some() || !self.may_hand_over(vm, to) {
            let message =
                format!("VM {vm} is still starting, or is part of a site failover, failback, drill or restore");
            return Err(Refusal::new(Class::Refused, codes::SITE_RUN, message)
                .field("vm")
                .remedy("repeat the command once `landfall site status` shows that the operation has finished"));
        }
        let id = self.planned_restart(vm).map_or(id, |earlier| earlier.id);
        self.site.planned_restarts.put(vm, PlannedRestart { id, to });
        if let Some(record) = self.edit_failed_over(vm) {
            record.given_back = None;
        }
        Ok(())
    }

    pub(super) fn cancel_restart(&mut self, vm: VmId, id: PromotionId) {
        self.site.planned_restarts.take_if(&vm, |planned| planned.id == id);
    }

    pub(super) fn restart_on_host(
        &mut self,
        entry: Entry,
        vm: VmId,
        epoch: Epoch,
        id: PromotionId,
        to: MemberId,
    ) -> Result<(), Refusal> {
        if self.running(vm).is_some_and(|running| running.id == id) {
            return Ok(());
        }
        self.require_replica_epoch(vm, epoch)?;
        let planned = self.site.planned_restarts.get(&vm).filter(|planned| planned.id == id).copied();
        let is_planned = planned.is_some();
        if is_planned && self.planned_restart(vm) != Some(PlannedRestart { id, to }) {
            return Err(failover_changed_error(vm));
        }
        self.move_run(entry, vm, id, to, is_planned)
    }

    /// Moves `vm` to host `to` as run `id`. Unless `is_planned`, the current run is marked as lost.
    pub(super) fn move_run(
        &mut self,
        entry: Entry,
        vm: VmId,
        id: PromotionId,
        to: MemberId,
        is_planned: bool,
    ) -> Result<(), Refusal> {
        self.check_restart(vm, to, is_planned)?;
        let from = self.require_replica(vm)?.holder;
        self.cancel_failback(entry, vm);
        self.end_run_on_host(vm, if is_planned { RunEnd::HandedOver } else { RunEnd::Lost }, entry.wall);
        self.begin_next_run(vm, id, is_planned.then_some(from));
        if let Some(promotion) = self.promotions.edit(&vm) {
            promotion.holder = to;
        }
        self.forget_undecided_run(vm);
        if let Some(replica) = self.replicas.edit(&vm) {
            replica.holder = to;
            replica.joiner = None;
            replica.epoch = Epoch(entry.position);
            replica.in_sync.retain(|host| is_planned || *host != from || from == to);
            if !replica.in_sync.contains(&to) {
                replica.in_sync = [to].into();
                // `cluster recover` clears this flag if the survivor has no points.
                replica.acknowledged |= self.level >= introduced::ENDED_RUNS;
            }
        }
        self.tests.take_if(&vm, |test| test.node == from);
        Ok(())
    }

    /// Replaces the current run of `vm`, whose host no longer has the VM, with run `id`.
    pub(super) fn begin_next_run(&mut self, vm: VmId, id: PromotionId, handed_over_by: Option<MemberId>) {
        // Until the replica has forked, keep the start point: the newest may be one that the failover has abandoned.
        let point = self.runs_from(vm).filter(|_| !self.has_forked(vm) || planted::is(Bug::RestartedFromOldPoint));
        let was_running = self.site.debts.take(&vm).is_some();
        let was_off =
            if self.has_forked(vm) { !was_running } else { self.running(vm).is_some_and(|run| run.stays_off) };
        let is_on_purpose = self.stays_off(vm) && !was_running;
        self.reset_failed_over(vm, is_on_purpose);
        let stays_off = is_on_purpose || (handed_over_by.is_some() && was_off);
        self.site.planned_restarts.take(&vm);
        self.site.restarts.put(vm, Running { id, point, handed_over_by, stays_off });
    }

    pub(super) fn set_restart_point(&mut self, vm: VmId, id: PromotionId, point: PointName) -> Result<(), Refusal> {
        let running = self
            .site
            .restarts
            .edit(&vm)
            .filter(|running| running.id == id)
            .ok_or_else(|| failover_changed_error(vm))?;
        running.point.get_or_insert(point);
        Ok(())
    }

    /// Deletes the restart records of `vm` when its failover ends or continues from another point.
    pub(super) fn forget_restarts(&mut self, vm: VmId) {
        self.site.restarts.take(&vm);
        self.site.planned_restarts.take(&vm);
    }
}
