//! A VM while it is failed over to this site.
//!
//! It sends its changes to its own replica here. That record has the form of a `Primary`, but grants no right to run the VM.
//!
//! The VM can restart on another host with a copy of its replica, which begins a new *instance*. The failover keeps its ID
//! and point, so the home site sees no change. If a planned move fails to start the VM, it returns to where it came from.
//!
//! An ended instance is recorded until its host reports that the VM is gone. The row names the host, so it survives the
//! host's removal and `cluster recover`.

use landfall_proto::id::{Epoch, MemberId, NodeName, SenderEpoch, UnixMillis, VmId};
use landfall_proto::model::{Failover, FailoverId, FailoverKind, FailoverState, PointName, Primary, StayChange};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};

use crate::state::introduced;
use crate::state::vms::errors::{failover_changed_error, unreplicated_error};
use crate::state::vms::facts::Lifetime;
use crate::state::vms::outgoing::primary::new_primary;
use crate::state::vms::record::{VmEditor, VmRecord, Vms};
use crate::state::vms::spec::check_vm;
use crate::state::vms::values::{EndedInstance, FailedOver, Instance, InstanceEnd, PlannedRestart};
use crate::{codes, limits};

impl Vms {
    /// Returns the VM of each ended run. A VM may appear more than once.
    pub fn vms_with_ended_instances(&self) -> impl Iterator<Item = VmId> {
        self.ended_instances.keys().map(|(vm, _)| *vm)
    }
}

impl<'a> VmRecord<'a> {
    /// Returns the outgoing replication of the VM: to another site or, while failed over, to its replica here.
    pub fn sending(self) -> Option<Primary> {
        let Some(replica) = self.replica() else { return self.primary().cloned() };
        let recorded = self.failed_over_record()?.sending;
        Some(Primary {
            sender: self.makes_own_points().then_some(replica.host),
            sender_epoch: SenderEpoch(replica.epoch.0),
            created_at: self.fork().map_or(recorded.created_at, |fork| fork.at),
            ..recorded
        })
    }

    /// Returns true if the failed-over VM was stopped deliberately, so that only an operator may start it.
    pub fn stays_off(self) -> bool {
        self.failed_over().is_some_and(|record| record.stays_off)
    }

    /// Returns the error with which the target host rejected the last move of the failed-over VM.
    pub fn given_back(self) -> Option<&'a Refusal> {
        self.failed_over()?.given_back.as_ref()
    }

    /// Returns the stored record of the failed-over VM, or builds the initial one from its replica.
    pub(crate) fn failed_over_record(self) -> Option<FailedOver> {
        let failover = self.failover()?;
        if let Some(record) = self.failed_over() {
            return Some(record.clone());
        }
        let replica = self.replica()?;
        let schedule = (replica.frequency, replica.recovery_points);
        let sending = Primary {
            // A pause from before the failover applied only to the primary.
            paused: replica.paused.filter(|since| *since > failover.started_at),
            limit: self.send_options().and_then(|options| options.limit.clone()),
            excluded: self.excluded().to_vec(),
            ..new_primary(replica.vm.clone(), self.site.cap()?.clone(), schedule, failover.started_at)
        };
        Some(FailedOver {
            sending,
            stays_off: false,
            given_back: None,
            replica_frequency: replica.frequency,
            replica_points: replica.recovery_points,
        })
    }

    /// Returns the current run of the VM, if it is failed over.
    pub fn running(self) -> Option<Instance> {
        let Failover { id, point, .. } = *self.failover()?;
        let first = Instance { id, point: Some(point), handed_over_by: None, stays_off: false };
        Some(self.restart().copied().unwrap_or(first))
    }

    /// The point that the failed-over VM runs from.
    pub fn runs_from(self) -> Option<PointName> {
        self.running()?.point
    }

    /// Returns the planned move for which the VM is being shut down.
    pub fn planned_restart(self) -> Option<PlannedRestart> {
        self.last_planned_restart().copied().filter(|planned| self.may_hand_over(planned.to))
    }

    /// Returns true if the failed-over VM can be handed to host `to`. Below level 7, a host that failed to start the
    /// VM can only return it to the previous host.
    fn may_hand_over(self, to: MemberId) -> bool {
        let is_open = self.failover().is_some_and(|failover| !failover.state.is_over());
        let came_from = self.running().and_then(|running| running.handed_over_by);
        let may_pass_on = came_from == Some(to) || self.site.level >= introduced::ENDED_INSTANCES;
        self.makes_own_points() || (is_open && !self.has_forked() && may_pass_on)
    }

    /// Fails unless the failed-over VM can start on `to`. An unplanned restart accepts an out-of-date copy.
    fn check_restart(self, to: MemberId, is_planned: bool) -> Result<(), Refusal> {
        let vm = self.id;
        let replica = self.require_replica()?;
        let failover = self.failover().ok_or_else(|| failover_changed_error(vm))?;
        self.check_may_start(failover.id)?;
        self.refuse_unknown()?;
        self.site.cluster.require_host(to)?;
        // A host that has lost only the images of the run still has the points.
        let may_stay = !is_planned && self.site.level >= introduced::ENDED_INSTANCES;
        if (to != failover.host || may_stay) && (replica.in_sync.contains(&to) || !is_planned) {
            return Ok(());
        }
        let message =
            format!("{} has no up-to-date second copy of {}", self.site.cluster.node_name(to), replica.vm.name);
        Err(Refusal::new(Class::Refused, codes::NOT_IN_SYNC, message)
            .field("to")
            .remedy(format!("run `landfall vm show {vm}` to see which hosts have a copy")))
    }

    /// Returns the run of the VM that `host` still has to stop.
    pub fn ended_instance(self, host: &NodeName) -> Option<EndedInstance> {
        self.vms.ended_instances.get(&(self.id, host.clone())).copied().filter(|run| run.end != InstanceEnd::Undecided)
    }

    /// Returns the host that ran the VM before `cluster recover`, until an operator decides about that run.
    pub fn left_behind_on(self) -> Option<&'a NodeName> {
        self.unknown_right().filter(|unknown_right| unknown_right.lost_instance)?;
        let undecided = self
            .vms
            .ended_instances
            .iter()
            .filter(|((row_vm, _), run)| *row_vm == self.id && run.end == InstanceEnd::Undecided);
        undecided.max_by_key(|(_, run)| run.since).map(|((_, host), _)| host)
    }

    /// Returns true if the move of the failed-over VM can be rolled back without loss, provided that it never
    /// started.
    pub fn may_give_back(self) -> bool {
        let Some(failover) = self.failover().filter(|failover| !failover.state.is_over()) else {
            return false;
        };
        let has_origin = match self.restart() {
            // Roll back only once, or two failing hosts would pass the VM back and forth.
            Some(run) => {
                let has_copy = |host| self.replica().is_some_and(|replica| replica.in_sync.contains(&host));
                run.handed_over_by.is_some_and(has_copy) && self.given_back().is_none()
            }
            None => {
                let was_taken = failover.kind == FailoverKind::Planned && failover.order.is_some();
                was_taken && failover.state == FailoverState::Running
            }
        };
        self.site.level >= introduced::ENDED_INSTANCES && has_origin && !self.has_forked() && !self.is_right_unknown()
    }
}

impl VmEditor<'_> {
    /// Returns the `FailedOver` row mutably, or `None` if `vm` is not failed over or the cluster's level is too low.
    pub(crate) fn edit_failed_over(&mut self, vm: VmId) -> Option<&mut FailedOver> {
        let record = self.vm(vm).failed_over_record().filter(|_| self.site.level >= introduced::FAILED_OVER_RECORDS)?;
        self.vms.failed_over.put(vm, record);
        self.vms.failed_over.edit(&vm)
    }

    /// Resumes replication of the failed-over `vm`, whose recovery points are needed to send it to another site.
    pub(crate) fn resume_failed_over(&mut self, vm: VmId) {
        let Some(record) = self.edit_failed_over(vm) else { return };
        record.sending.paused = None;
        self.vms.replicas.edit(&vm).into_iter().for_each(|replica| replica.paused = None);
    }

    /// Returns the outgoing replication of `vm` for editing.
    pub(crate) fn edit_sending(&mut self, vm: VmId) -> Result<&mut Primary, Refusal> {
        let sending = match self.vms.primaries.contains(&vm) {
            true => self.vms.primaries.edit(&vm),
            false => self.edit_failed_over(vm).map(|record| &mut record.sending),
        };
        sending.ok_or_else(|| unreplicated_error(vm))
    }

    pub(crate) fn apply_stay_change(&mut self, vm: VmId, run: FailoverId, change: &StayChange) -> Result<(), Refusal> {
        self.vm(vm).running().filter(|running| running.id == run).ok_or_else(|| failover_changed_error(vm))?;
        match change {
            StayChange::Describe(spec) if spec.id == vm => {
                check_vm(spec)?;
                self.edit_sending(vm)?.vm.clone_from(spec);
            }
            StayChange::StayOff(stays_off) => {
                self.release_imported_start(vm);
                self.edit_failed_over(vm).ok_or_else(|| failover_changed_error(vm))?.stays_off = *stays_off;
                if let Some(running) = self.vms.restarts.edit(&vm) {
                    running.stays_off &= *stays_off;
                }
            }
            StayChange::HandOver(id) => {
                let planned = self.vm(vm).planned_restart().filter(|planned| planned.id == *id);
                let to = planned.ok_or_else(|| failover_changed_error(vm))?.to;
                self.restart_on_host(vm, self.vm(vm).require_replica()?.epoch, *id, to)?;
            }
            StayChange::GiveBack(why) => self.roll_back_move(vm, why)?,
            _ => return Err(Refusal::invalid("step", "unknown", "upgrade Landfall on this host")),
        }
        Ok(())
    }

    /// Resets the `FailedOver` row for a new instance of `vm`. Its disks equal a recovery point and need no resync.
    pub(crate) fn reset_failed_over(&mut self, vm: VmId, stays_off: bool) {
        if let Some(record) = self.edit_failed_over(vm) {
            record.stays_off = stays_off;
            record.given_back = None;
            record.sending.resync = None;
        }
    }

    /// Deletes the `FailedOver` row and restores the replica's settings, unless a restore has failed `vm` over again.
    pub(crate) fn remove_failed_over(&mut self, vm: VmId) {
        if self.vms.failovers.contains(&vm) {
            return;
        }
        if let Some(record) = self.vms.failed_over.get(&vm)
            && let Some(replica) = self.vms.replicas.edit(&vm)
        {
            replica.frequency = record.replica_frequency;
            replica.recovery_points = record.replica_points;
        }
        self.vms.diverged.take(&vm);
        self.vms.forget(vm, Lifetime::Outage);
    }

    pub(crate) fn plan_restart(&mut self, vm: VmId, id: FailoverId, to: MemberId) -> Result<(), Refusal> {
        self.vm(vm).check_restart(to, true)?;
        self.vm(vm).refuse_tested()?;
        if self.runs.run_of(vm).is_some() || !self.vm(vm).may_hand_over(to) {
            let message =
                format!("VM {vm} is still starting, or is part of a site failover, failback, drill or restore");
            return Err(Refusal::new(Class::Refused, codes::SITE_RUN, message)
                .field("vm")
                .remedy("repeat the command once `landfall site status` shows that the operation has finished"));
        }
        let id = self.vm(vm).planned_restart().map_or(id, |earlier| earlier.id);
        self.vms.planned_restarts.put(vm, PlannedRestart { id, to });
        if let Some(record) = self.edit_failed_over(vm) {
            record.given_back = None;
        }
        Ok(())
    }

    pub(crate) fn cancel_restart(&mut self, vm: VmId, id: FailoverId) {
        self.vms.planned_restarts.take_if(&vm, |planned| planned.id == id);
    }

    pub(crate) fn restart_on_host(
        &mut self,
        vm: VmId,
        epoch: Epoch,
        id: FailoverId,
        to: MemberId,
    ) -> Result<(), Refusal> {
        if self.vm(vm).running().is_some_and(|running| running.id == id) {
            return Ok(());
        }
        self.vm(vm).require_replica_epoch(epoch)?;
        let planned = self.vms.planned_restarts.get(&vm).filter(|planned| planned.id == id).copied();
        let is_planned = planned.is_some();
        if is_planned && self.vm(vm).planned_restart() != Some(PlannedRestart { id, to }) {
            return Err(failover_changed_error(vm));
        }
        self.move_instance(vm, id, to, is_planned)
    }

    /// Moves `vm` to host `to` as run `id`. Unless `is_planned`, the current run is marked as lost.
    pub(crate) fn move_instance(
        &mut self,
        vm: VmId,
        id: FailoverId,
        to: MemberId,
        is_planned: bool,
    ) -> Result<(), Refusal> {
        self.vm(vm).check_restart(to, is_planned)?;
        let from = self.vm(vm).require_replica()?.host;
        self.cancel_failback(vm);
        self.end_instance(vm, if is_planned { InstanceEnd::HandedOver } else { InstanceEnd::Lost }, self.entry.wall);
        self.begin_next_instance(vm, id, is_planned.then_some(from));
        if let Some(failover) = self.vms.failovers.edit(&vm) {
            failover.host = to;
        }
        self.forget_undecided_instance(vm);
        if let Some(replica) = self.vms.replicas.edit(&vm) {
            replica.host = to;
            replica.joiner = None;
            replica.epoch = Epoch(self.entry.position);
            replica.in_sync.retain(|host| is_planned || *host != from || from == to);
            if !replica.in_sync.contains(&to) {
                replica.in_sync = [to].into();
                // `cluster recover` clears this flag if the survivor has no points.
                replica.acknowledged |= self.site.level >= introduced::ENDED_INSTANCES;
            }
        }
        self.vms.tests.take_if(&vm, |test| test.node == from);
        Ok(())
    }

    /// Replaces the current run of `vm`, whose host no longer has the VM, with run `id`.
    pub(crate) fn begin_next_instance(&mut self, vm: VmId, id: FailoverId, handed_over_by: Option<MemberId>) {
        // Until the replica has forked, keep the start point: the newest may be one that the failover has abandoned.
        let point =
            self.vm(vm).runs_from().filter(|_| !self.vm(vm).has_forked() || planted::is(Bug::RestartedFromOldPoint));
        let was_running = self.vms.pending_starts.take(&vm).is_some();
        let was_off = if self.vm(vm).has_forked() {
            !was_running
        } else {
            self.vm(vm).running().is_some_and(|run| run.stays_off)
        };
        let is_on_purpose = self.vm(vm).stays_off() && !was_running;
        self.reset_failed_over(vm, is_on_purpose);
        let stays_off = is_on_purpose || (handed_over_by.is_some() && was_off);
        self.vms.planned_restarts.take(&vm);
        self.vms.restarts.put(vm, Instance { id, point, handed_over_by, stays_off });
    }

    pub(crate) fn set_restart_point(&mut self, vm: VmId, id: FailoverId, point: PointName) -> Result<(), Refusal> {
        let running =
            self.vms.restarts.edit(&vm).filter(|running| running.id == id).ok_or_else(|| failover_changed_error(vm))?;
        running.point.get_or_insert(point);
        Ok(())
    }

    /// Deletes the restart records of `vm` when its failover ends or continues from another point.
    pub(crate) fn forget_restarts(&mut self, vm: VmId) {
        self.vms.restarts.take(&vm);
        self.vms.planned_restarts.take(&vm);
    }

    /// Records that the host of the current run of `vm` must stop that run.
    pub(crate) fn end_instance(&mut self, vm: VmId, end: InstanceEnd, since: UnixMillis) {
        let host = self.vms.failovers.get(&vm).and_then(|failover| self.site.cluster.members.get(&failover.host));
        let Some(host) = host.map(|member| member.node.clone()) else { return };
        let is_supported = self.site.level >= introduced::ENDED_INSTANCES && !planted::is(Bug::LostRunForgotten);
        let Some(running) = self.vm(vm).running().filter(|_| is_supported) else { return };
        // Keep `Lost`: the host still has writes from an earlier run that are in no recovery point.
        let end =
            self.vm(vm).ended_instance(&host).map(|run| run.end).filter(|end| *end == InstanceEnd::Lost).unwrap_or(end);
        let rows = &mut self.vms.ended_instances;
        // Evict the oldest row, so that hosts that never return cannot fill the table.
        if rows.len() >= limits::ENDED_INSTANCES
            && let Some(oldest) = rows.iter().min_by_key(|(_, run)| run.since).map(|(key, _)| key.clone())
        {
            rows.take(&oldest);
        }
        rows.put((vm, host), EndedInstance { id: running.id, end, since });
    }

    /// Marks the undecided runs of `vm` as lost, after an operator chose to continue without their hosts.
    pub(crate) fn mark_undecided_lost(&mut self, vm: VmId) {
        for run in
            self.vms.ended_instances.edit_where(|(row_vm, _), run| *row_vm == vm && run.end == InstanceEnd::Undecided)
        {
            run.end = InstanceEnd::Lost;
        }
    }

    /// Records that `host` has stopped run `id` of `vm`. Ignores a late report about an earlier run.
    pub(crate) fn record_instance_stopped(&mut self, vm: VmId, id: FailoverId, host: &NodeName) {
        if self.vm(vm).ended_instance(host).is_some_and(|run| run.id == id) {
            self.vms.ended_instances.take(&(vm, host.clone()));
        }
    }

    /// Deletes any undecided run on the host where `vm` is starting, so that it cannot later stop the new run.
    pub(crate) fn forget_undecided_instance(&mut self, vm: VmId) {
        let host = self.vms.failovers.get(&vm).and_then(|failover| self.site.cluster.members.get(&failover.host));
        if let Some(host) =
            host.map(|member| member.node.clone()).filter(|host| self.vm(vm).ended_instance(host).is_none())
        {
            self.vms.ended_instances.take(&(vm, host));
        }
    }

    fn roll_back_move(&mut self, vm: VmId, why: &Refusal) -> Result<(), Refusal> {
        let running =
            self.vm(vm).running().filter(|_| self.vm(vm).may_give_back()).ok_or_else(|| failover_changed_error(vm))?;
        let Some(former_host) = running.handed_over_by else {
            self.runs.fail_in_site_run(self.entry, vm, why);
            return self.set_failover_state(vm, FailoverState::Withdrawing).map(drop);
        };
        // The ID only has to differ from those of the VM's earlier runs.
        let next_instance = FailoverId(running.id.0.rotate_left(64).wrapping_add(1));
        self.move_instance(vm, next_instance, former_host, true)?;
        if let Some(record) = self.edit_failed_over(vm) {
            record.given_back = Some(why.clone());
        }
        Ok(())
    }
}
