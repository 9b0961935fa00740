//! The failover state machine, which tracks the site that has the right to run each VM.
//!
//! The replica site records a [`Failover`], during which the replica stays on the VM's host and receives nothing from
//! its primary. For a planned failover the primary site records a [`Departure`], and may not run the VM after releasing
//! it. The replica site stores the position of the last release that it answered (the *floor*), so a release that was
//! declined or rolled back is never accepted later.
//!
//! A *pending start* records that a VM was shut down for a move, failback or restore. It outlives its site run, because a
//! guest may finish shutting down after the run was cancelled. It is deleted when the other site takes over the VM, the
//! VM starts again, or an operator stops the VM.

use landfall_proto::id::{Epoch, Fqdn, MemberId, Position, VmId};
use landfall_proto::model::{
    Action, Answer, Departure, DepartureState, Failover, FailoverId, FailoverKind, FailoverState, FailoverStep,
    HandOff, Loss, Outcome, PointName, Replica, RunStep, TestFailover,
};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Code, Refusal};

use crate::state::table::check_limit;
use crate::state::vms::errors::{reassigned_error, unreplicated_error, vm_error};
use crate::state::vms::facts::Lifetime;
use crate::state::vms::record::{VmEditor, VmRecord, Vms};
use crate::state::vms::values::{InstanceEnd, PendingStart};
use crate::{codes, limits};

/// The advice shown when a replica is unavailable because it is being rebuilt.
pub const FILLED_BY: &str = "wait for the copy to finish; if the primary site is lost, start the previous replica host, which then takes \
     over the replica with its recovery points";

/// The parameters of a new failover.
#[derive(Clone, Copy)]
pub(crate) struct NewFailover {
    pub(crate) id: FailoverId,
    pub(crate) kind: FailoverKind,
    pub(crate) point: PointName,
    pub(crate) order: Option<Position>,
    pub(crate) loss: Loss,
}

impl Vms {
    /// Returns a VM that is failed over to `member`, if any.
    pub(crate) fn failed_over_vm_on(&self, member: MemberId) -> Option<VmId> {
        self.failovers.iter().find(|(_, failover)| failover.host == member).map(|(vm, _)| *vm)
    }
}

impl<'a> VmRecord<'a> {
    /// Returns the outcome of handover `id`, which site `from` committed at position `order` of its own log.
    pub fn hand_off(self, from: &Fqdn, id: FailoverId, order: Position) -> HandOff {
        if self.failover().is_some_and(|failover| failover.id == id) {
            HandOff::Taken
        } else if self.vms.hand_off_floors.get(&(self.id, from.clone())).is_some_and(|floor| order <= *floor)
            && !planted::is(Bug::DeclinedIsTaken)
        {
            HandOff::Declined
        } else {
            HandOff::Open
        }
    }

    /// Returns the remedy for a command that is rejected because the VM is failed over to this site.
    pub fn keep_or_cancel(self) -> String {
        format!(
            "at the site where the VM runs, run {} to fail back with its changes, {} to keep it there permanently, or \
             {} to stop it and set its changes aside",
            self.advise(Action::SiteFailback),
            Action::SiteAdopt.bare(),
            self.advise(Action::Cancel)
        )
    }

    /// Fails if the VM is failed over here, or is about to be by a rewind.
    pub(crate) fn refuse_failed_over(self) -> Result<(), Refusal> {
        let vm = self.id;
        let rewinding = self.rewinds_to().and(self.replica()).map(|replica| replica.host);
        match self.failover().map(|failover| failover.host).or(rewinding) {
            None => Ok(()),
            Some(host) => {
                let node = self.site.cluster.node_name(host);
                let message = format!("VM {vm} is failed over to {node}, so its replica cannot be changed");
                Err(vm_error(Code::FailedOver.word(), message, self.keep_or_cancel()))
            }
        }
    }

    /// Fails if the VM is failed over and does not create recovery points yet. Once it does, they need second copies.
    pub(crate) fn refuse_unforked(self) -> Result<(), Refusal> {
        if self.has_forked() { Ok(()) } else { self.refuse_failed_over() }
    }

    /// Fails if the VM is in a planned failover away from this site, or is being restored.
    pub(crate) fn refuse_departing(self) -> Result<(), Refusal> {
        if self.departure().is_none() {
            return self.runs.refuse_restoring(self.id);
        }
        let vm = self.argument();
        let remedy = format!(
            "run `landfall failover status {vm}` to see the progress, or {} to cancel the failover",
            Action::Cancel.of(&vm)
        );
        Err(vm_error(codes::FAILING_OVER, format!("VM {} is in a planned failover", self.id), remedy))
    }

    /// Returns the replica of the VM if it has a recovery point, is not being moved or rebuilt, and is at `epoch`.
    fn require_startable(self, epoch: Epoch) -> Result<&'a Replica, Refusal> {
        let replica = self.require_replica()?;
        let name = &replica.vm.name;
        let refuse =
            |code, why: &str, remedy: &str| Err(vm_error(code, format!("the replica of {name} {why}"), remedy));
        if replica.epoch != epoch {
            return Err(reassigned_error(replica, epoch).field("vm"));
        }
        if !replica.acknowledged {
            let remedy = "wait for the initial replication to finish; run `landfall vm show VM` to see the progress";
            return refuse(codes::NO_POINT, "has no complete recovery point yet", remedy);
        }
        if replica.seeding.is_some() {
            return refuse(codes::SEEDING, "is being rebuilt from the primary site", FILLED_BY);
        }
        if replica.handover.is_some() {
            return refuse(codes::MOVING, "is being moved to another host", "try again when the move has finished");
        }
        Ok(replica)
    }

    pub(crate) fn refuse_tested(self) -> Result<(), Refusal> {
        let vm = self.id;
        if !self.test().is_some() {
            return Ok(());
        }
        Err(Refusal::new(Class::Refused, codes::TEST_RUNNING, format!("a test failover of VM {vm} is already running"))
            .field("vm")
            .remedy("stop the test first with `landfall failover test VM --stop`"))
    }

    pub(crate) fn require_failover(self, id: FailoverId) -> Result<&'a Failover, Refusal> {
        let vm = self.id;
        self.failover().filter(|failover| failover.id == id).ok_or_else(|| {
            Refusal::new(Class::NotFound, codes::NO_FAILOVER, format!("there is no failover {id} of VM {vm}"))
                .field("vm")
                .remedy(format!("run `landfall failover status {vm}` to see the VM's current failover"))
        })
    }

    pub(crate) fn check_may_start(self, id: FailoverId) -> Answer {
        let vm = self.id;
        match self.require_failover(id)?.state {
            FailoverState::Running | FailoverState::Completed | FailoverState::Reversing => Ok(Outcome::Done),
            FailoverState::Withdrawing | FailoverState::Abandoning => Err(Refusal::new(
                Class::Refused,
                codes::WITHDRAWN,
                format!("the failover of VM {vm} is being cancelled"),
            )),
        }
    }

    pub(crate) fn check_handover_record_limit(self, from: &Fqdn) -> Result<(), Refusal> {
        if self.vms.hand_off_floors.contains(&(self.id, from.clone())) {
            return Ok(());
        }
        check_limit(self.vms.hand_off_floors.len(), limits::HAND_OFF_FLOORS, "records of planned failovers")
    }

    fn require_departure(self, id: FailoverId) -> Result<&'a Departure, Refusal> {
        let vm = self.id;
        self.departure().filter(|departure| departure.id == id).ok_or_else(|| {
            Refusal::new(Class::NotFound, codes::NO_FAILOVER, format!("there is no planned failover {id} of VM {vm}"))
                .field("vm")
                .remedy(format!("run `landfall failover status {vm}` to see the VM's current failover"))
        })
    }

    /// Returns the move, failback or restore that is waiting for the VM to shut down and can still be cancelled.
    pub fn awaits_shutdown(self) -> Option<FailoverId> {
        let departure = self.departure().filter(|departure| departure.state == DepartureState::Preparing);
        let restore = self.runs.restore_of(self.id).filter(|(.., row)| row.progress.step == RunStep::Stopping);
        departure
            .map(|departure| departure.id)
            .or(restore.map(|(_, run, _)| run.token))
            .or_else(|| self.moves_in_as())
            .or_else(|| Some(self.planned_restart()?.id))
            .or_else(|| Some(self.stops_for_failback()?.token))
    }

    /// Whether a move or a restore is about to stop the VM, or has stopped it and waits for its last point.
    pub fn awaits_last_point(self) -> bool {
        self.departure().is_some()
            || self.planned_restart().is_some()
            || self.stops_for_failback().is_some()
            || self.runs.restore_of(self.id).is_some()
    }
}

impl VmEditor<'_> {
    pub(crate) fn apply_failover_step(&mut self, vm: VmId, step: &FailoverStep) -> Answer {
        self.vm(vm).check_right(step)?;
        match step {
            FailoverStep::Test { epoch, id, point } => self.begin_test(vm, *epoch, *id, *point),
            FailoverStep::EndTest { id } => self.end_test(vm, *id),
            FailoverStep::Unplanned { epoch, id, point, loss, if_died } => {
                let new =
                    NewFailover { id: *id, kind: FailoverKind::Unplanned, point: *point, order: None, loss: *loss };
                self.fail_over(vm, *epoch, new)?;
                if let Some(loss) = if_died.0 {
                    self.vms.losses_if_died.put(vm, loss);
                }
                Ok(Outcome::Done)
            }
            FailoverStep::Start { id } => self.vm(vm).check_may_start(*id),
            FailoverStep::Complete { id } => self.complete_failover(vm, *id),
            FailoverStep::Withdraw { id } => self.begin_withdrawal(vm, *id),
            FailoverStep::Withdrawn { id } => self.finish_withdrawal(vm, *id),
            FailoverStep::Depart { id } => self.begin_departure(vm, *id),
            FailoverStep::Release { id, point } => self.release_departure(vm, *id, *point),
            FailoverStep::Recall { id } => self.recall_departure(vm, *id),
            FailoverStep::Departed { id } => self.confirm_departure(vm, *id),
            FailoverStep::Reinstate { id } => self.remove_departure(vm, *id),
            FailoverStep::Take { epoch, id, order, from, point } => {
                let loss = Loss::default();
                let new =
                    NewFailover { id: *id, kind: FailoverKind::Planned, point: *point, order: Some(*order), loss };
                self.accept_handover(vm, *epoch, from, new)
            }
            FailoverStep::Decline { id, order, from } => self.decline_handover(vm, *id, *order, from),
            FailoverStep::Reverse { id } => self.begin_reversal(vm, *id),
            FailoverStep::Reversed { id } => self.finish_reversal(vm, *id),
            FailoverStep::Return { back, parent, from } => self.begin_demotion(vm, from, *back, *parent),
            FailoverStep::Returned { id } => self.finish_demotion(vm, *id),
            FailoverStep::Branch(rival) => self.record_rival(vm, rival),
            FailoverStep::Resolve { id, keep } => self.resolve_split_brain(vm, *id, *keep),
            FailoverStep::Yielded { id } => self.yield_to_rival(vm, *id),
            FailoverStep::Merged { id } => self.drop_rival(vm, *id),
            FailoverStep::Detach { id } => self.detach_vm(vm, *id),
            FailoverStep::Abandon { id, decided_there } => self.abandon_failover(vm, *id, *decided_there),
            FailoverStep::Account { before, from, contested } => self.answer_right_query(vm, *before, from, *contested),
            FailoverStep::Learn { right } => self.apply_right_answer(vm, right),
            FailoverStep::Decide { keep, right, begin } => self.decide_right(vm, *keep, right, *begin),
            FailoverStep::GiveUp { id } => self.force_end_failover(vm, *id),
        }
    }

    fn begin_test(&mut self, vm: VmId, epoch: Epoch, id: FailoverId, point: PointName) -> Answer {
        if self.vms.tests.get(&vm).is_some_and(|test| test.id == id) {
            return Ok(Outcome::Done);
        }
        let node = self.vm(vm).require_startable(epoch)?.host;
        self.vm(vm).refuse_failed_over()?;
        self.vm(vm).refuse_tested()?;
        self.vms.tests.put(vm, TestFailover { id, point, node, started_at: self.entry.wall });
        self.edit_replica(vm)?.tested_at = Some(self.entry.wall);
        Ok(Outcome::Done)
    }

    fn end_test(&mut self, vm: VmId, id: FailoverId) -> Answer {
        self.vms.tests.take_if(&vm, |test| test.id == id);
        Ok(Outcome::Done)
    }

    pub(crate) fn fail_over(&mut self, vm: VmId, epoch: Epoch, new: NewFailover) -> Result<(), Refusal> {
        if self.vms.failovers.get(&vm).is_some_and(|existing| existing.id == new.id) {
            return Ok(());
        }
        self.vm(vm).refuse_failed_over()?;
        let host = self.vm(vm).require_startable(epoch)?.host;
        let NewFailover { id, kind, point, order, loss } = new;
        let point = self.resume_last_images(vm, id, point);
        if order.is_some() {
            self.vms.rewinds.take(&vm);
        }
        // The right to run a VM that was rewound has never left this site.
        let order = order.or(self.vm(vm).rewound_under().map(|_| self.entry.position));
        let (parent, state) = (self.vm(vm).lineage(), FailoverState::Running);
        let failover = Failover { id, parent, kind, point, host, order, state, started_at: self.entry.wall, loss };
        self.vms.failovers.put(vm, failover);
        self.note_failover(vm, id);
        self.begin_stay(vm, point.sequence);
        self.reset_failed_over(vm, false);
        self.forget_undecided_instance(vm);
        Ok(())
    }

    /// Deletes the records of a cancelled failover.
    fn drop_failover(&mut self, vm: VmId) {
        self.vms.forget(vm, Lifetime::Failover);
        self.cancel_stay(vm);
        self.vms.pending_starts.take(&vm);
    }

    pub(crate) fn set_failover_state(&mut self, vm: VmId, state: FailoverState) -> Answer {
        if let Some(failover) = self.vms.failovers.edit(&vm) {
            failover.state = state;
        }
        Ok(Outcome::Done)
    }

    fn complete_failover(&mut self, vm: VmId, id: FailoverId) -> Answer {
        match self.vm(vm).require_failover(id)?.state {
            FailoverState::Running | FailoverState::Completed => self.set_failover_state(vm, FailoverState::Completed),
            // A failover that is being reversed is already final.
            FailoverState::Reversing => Ok(Outcome::Done),
            FailoverState::Withdrawing | FailoverState::Abandoning => self.vm(vm).check_may_start(id),
        }
    }

    fn begin_withdrawal(&mut self, vm: VmId, id: FailoverId) -> Answer {
        self.vm(vm).refuse_overwritten()?;
        match self.vm(vm).require_failover(id)?.state {
            FailoverState::Running | FailoverState::Withdrawing => {
                self.set_failover_state(vm, FailoverState::Withdrawing)
            }
            FailoverState::Abandoning => Ok(Outcome::Done),
            FailoverState::Reversing => {
                let remedy = format!(
                    "wait for the reversal to finish; then, to move the VM back, run {} at the site where it is \
                     running",
                    self.vm(vm).advise(Action::Planned)
                );
                Err(vm_error(codes::REVERSING, format!("the replication of VM {vm} is being reversed"), remedy))
            }
            FailoverState::Completed => {
                let message = format!("the failover of VM {vm} is complete and can no longer be cancelled");
                let [reverse, planned] = [Action::Reverse, Action::Planned].map(|action| self.vm(vm).advise(action));
                let remedy =
                    format!("to move the VM back, run {reverse}, then {planned}, both at the site where it is running");
                Err(vm_error(codes::COMPLETED, message, remedy))
            }
        }
    }

    fn finish_withdrawal(&mut self, vm: VmId, id: FailoverId) -> Answer {
        let Some(failover) = self.vms.failovers.get(&vm).filter(|failover| failover.id == id) else {
            return Ok(Outcome::Done);
        };
        if !failover.state.is_over() {
            let message = format!("the failover of VM {vm} is not being cancelled");
            return Err(Refusal::new(Class::Refused, codes::NOT_WITHDRAWING, message).field("vm"));
        }
        self.drop_failover(vm);
        self.resume_rewind(vm);
        self.remove_failed_over(vm);
        Ok(Outcome::Done)
    }

    /// Ends a failover in any state, when no host is left to report that the VM has stopped.
    fn force_end_failover(&mut self, vm: VmId, id: FailoverId) -> Answer {
        if self.vms.failovers.get(&vm).is_some_and(|failover| failover.id == id) {
            self.end_instance(vm, InstanceEnd::Lost, self.entry.wall);
            self.drop_failover(vm);
            self.drop_rewind(vm);
            self.remove_failed_over(vm);
        }
        Ok(Outcome::Done)
    }

    fn accept_handover(&mut self, vm: VmId, epoch: Epoch, from: &Fqdn, new: NewFailover) -> Answer {
        let order = new.order.unwrap_or_default();
        match self.vm(vm).hand_off(from, new.id, order) {
            HandOff::Open => {}
            settled => return Ok(Outcome::HandOff(settled)),
        }
        let replica = self.vm(vm).require_replica()?;
        if replica.primary != *from {
            let message = format!("the replica of {vm} does not belong to {from}");
            return Err(Refusal::new(Class::Refused, codes::WRONG_PRIMARY, message).field("vm"));
        }
        self.vm(vm).check_handover_record_limit(from)?;
        self.fail_over(vm, epoch, new)?;
        self.vms.hand_off_floors.put((vm, from.clone()), order);
        Ok(Outcome::HandOff(HandOff::Taken))
    }

    fn decline_handover(&mut self, vm: VmId, id: FailoverId, order: Position, from: &Fqdn) -> Answer {
        match self.vm(vm).hand_off(from, id, order) {
            HandOff::Open => {
                self.vm(vm).check_handover_record_limit(from)?;
                self.vms.hand_off_floors.put((vm, from.clone()), order);
                Ok(Outcome::HandOff(HandOff::Declined))
            }
            settled => Ok(Outcome::HandOff(settled)),
        }
    }

    fn begin_departure(&mut self, vm: VmId, id: FailoverId) -> Answer {
        if self.vms.departures.get(&vm).is_some_and(|departure| departure.id == id) {
            return Ok(Outcome::Done);
        }
        self.vm(vm).refuse_departing()?;
        self.vm(vm).refuse_branched()?;
        let primary = self.vms.primaries.get(&vm).ok_or_else(|| {
            unreplicated_error(vm).remedy("first enable its replication with `landfall vm enable VM --to SITE`")
        })?;
        if !self.vm(vm).is_sent() || self.vms.inbound.contains(&vm) {
            let message = format!("{} is not being replicated now", primary.vm.name);
            return Err(Refusal::new(Class::Refused, codes::NOT_REPLICATING, message)
                .field("vm")
                .remedy(format!("run `landfall vm show {vm}` to see why")));
        }
        let state = DepartureState::Preparing;
        self.vms.departures.put(vm, Departure { id, order: self.entry.position, state, started_at: self.entry.wall });
        self.note_bar(vm, id);
        Ok(Outcome::Done)
    }

    fn set_departure(&mut self, vm: VmId, state: DepartureState) -> Answer {
        if let Some(departure) = self.vms.departures.edit(&vm) {
            departure.state = state;
        }
        Ok(Outcome::Done)
    }

    fn release_departure(&mut self, vm: VmId, id: FailoverId, point: PointName) -> Answer {
        match self.vm(vm).require_departure(id)?.state {
            DepartureState::Preparing => self.set_departure(vm, DepartureState::Released(point)),
            // A retry after a lost response. The departure may have advanced since.
            _ => Ok(Outcome::Done),
        }
    }

    fn recall_departure(&mut self, vm: VmId, id: FailoverId) -> Answer {
        match self.vm(vm).require_departure(id)?.state {
            DepartureState::Preparing => {
                self.vms.departures.take(&vm);
                Ok(Outcome::Done)
            }
            DepartureState::Released(point) | DepartureState::Recalling(point) => {
                self.set_departure(vm, DepartureState::Recalling(point))
            }
            DepartureState::Departed(_) => {
                let [reverse, planned, cancel] =
                    [Action::Reverse, Action::Planned, Action::Cancel].map(|action| action.of(vm));
                let remedy = format!(
                    "at that site: to move the VM back with all its changes, run {reverse}, then {planned}; to set its \
                     changes aside, run {cancel}"
                );
                Err(vm_error(codes::DEPARTED, format!("the other site has already taken over VM {vm}"), remedy))
            }
        }
    }

    fn confirm_departure(&mut self, vm: VmId, id: FailoverId) -> Answer {
        match self.vm(vm).require_departure(id)?.state.released() {
            Some(point) => self.set_departure(vm, DepartureState::Departed(point)),
            None => Err(Refusal::new(
                Class::Refused,
                codes::NOT_RELEASED,
                format!("VM {vm} was not handed over to the other site"),
            )
            .field("vm")),
        }
    }

    fn remove_departure(&mut self, vm: VmId, id: FailoverId) -> Answer {
        if self.vms.departures.take_if(&vm, |departure| departure.id == id).is_some() {
            self.vms.consents.take(&vm);
        }
        Ok(Outcome::Done)
    }

    pub(crate) fn record_pending_start(&mut self, host: MemberId, vm: VmId, by: FailoverId) -> Result<(), Refusal> {
        if self.vm(vm).awaits_shutdown() != Some(by) {
            let message = format!("no move, failback or restore is waiting for VM {vm} to shut down");
            return Err(Refusal::new(Class::Refused, codes::RUN_MOVED_ON, message)
                .remedy("run `landfall site status` to see whether the operation finished or was cancelled"));
        }
        if self.vms.pending_starts.get(&vm).is_none_or(|pending| pending.by != by) {
            self.vms.pending_starts.put(vm, PendingStart { by, host, since: self.entry.wall });
        }
        Ok(())
    }

    /// Clears the pending start of `vm` if it belongs to operation `by`, so a late report cannot clear a newer one.
    pub(crate) fn clear_pending_start(&mut self, vm: VmId, by: FailoverId) {
        self.vms.pending_starts.take_if(&vm, |pending| pending.by == by);
    }
}
