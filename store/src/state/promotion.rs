//! The failover state machine, which tracks the site that has the right to run each VM.
//!
//! The replica site records a [`Promotion`], during which the replica stays on the VM's host and receives nothing from
//! its primary. For a planned failover the primary site records a [`Departure`], and may not run the VM after releasing
//! it. The replica site stores the position of the last release that it answered (the *floor*), so a release that was
//! declined or rolled back is never accepted later.
//!
//! [`Departure`]: landfall_proto::model::Departure

mod departure;

use landfall_proto::id::{Epoch, Fqdn, MemberId, Position, VmId};
use landfall_proto::model::{
    Answer, FailoverKind, FailoverStep, HandOff, Loss, Outcome, PointName, Promotion, PromotionId, PromotionState,
    Replica, TestRun,
};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Code, Refusal};

use super::ended_runs::RunEnd;
use super::holder::reassigned_error;
use super::reversal::vm_error;
use super::{Entry, State};
use crate::{codes, limits};

/// The advice shown when a replica is unavailable because it is being rebuilt.
pub const FILLED_BY: &str = "wait for the copy to finish; if the primary site is lost, start the previous replica host, which then takes \
     over the replica with its recovery points";

/// The advice shown when a command is rejected because the VM is failed over.
pub const KEEP_OR_CANCEL: &str = "at the site where the VM runs, run `landfall site failback VM` to fail back with its changes, `landfall \
     site adopt` to keep it there permanently, or `landfall failover cancel VM` to stop it and set its changes \
     aside";

/// The parameters of a new promotion.
#[derive(Clone, Copy)]
pub(super) struct NewPromotion {
    pub(super) id: PromotionId,
    pub(super) kind: FailoverKind,
    pub(super) point: PointName,
    pub(super) order: Option<Position>,
    pub(super) loss: Loss,
}

impl State {
    pub(super) fn apply_failover_step(&mut self, entry: Entry, vm: VmId, step: &FailoverStep) -> Answer {
        self.check_right(vm, step)?;
        match step {
            FailoverStep::Test { epoch, id, point } => self.begin_test(entry, vm, *epoch, *id, *point),
            FailoverStep::EndTest { id } => self.end_test(vm, *id),
            FailoverStep::Promote { epoch, id, point, loss, if_died } => {
                let new =
                    NewPromotion { id: *id, kind: FailoverKind::Unplanned, point: *point, order: None, loss: *loss };
                self.promote(entry, vm, *epoch, new)?;
                if let Some(loss) = if_died.0 {
                    self.losses_if_died.put(vm, loss);
                }
                Ok(Outcome::Done)
            }
            FailoverStep::Start { id } => self.check_may_start(vm, *id),
            FailoverStep::Complete { id } => self.complete_failover(vm, *id),
            FailoverStep::Withdraw { id } => self.begin_withdrawal(vm, *id),
            FailoverStep::Withdrawn { id } => self.finish_withdrawal(entry, vm, *id),
            FailoverStep::Depart { id } => self.begin_departure(entry, vm, *id),
            FailoverStep::Release { id, point } => self.release_departure(vm, *id, *point),
            FailoverStep::Recall { id } => self.recall_departure(vm, *id),
            FailoverStep::Departed { id } => self.confirm_departure(vm, *id),
            FailoverStep::Reinstate { id } => self.remove_departure(vm, *id),
            FailoverStep::Take { epoch, id, order, from, point } => {
                let loss = Loss::default();
                let new =
                    NewPromotion { id: *id, kind: FailoverKind::Planned, point: *point, order: Some(*order), loss };
                self.accept_handover(entry, vm, *epoch, from, new)
            }
            FailoverStep::Decline { id, order, from } => self.decline_handover(vm, *id, *order, from),
            FailoverStep::Reverse { id } => self.begin_reversal(vm, *id),
            FailoverStep::Reversed { id } => self.finish_reversal(entry, vm, *id),
            FailoverStep::Return { back, parent, from } => self.begin_demotion(entry, vm, from, *back, *parent),
            FailoverStep::Returned { id } => self.finish_demotion(entry, vm, *id),
            FailoverStep::Branch(rival) => self.record_rival(entry, vm, rival),
            FailoverStep::Resolve { id, keep } => self.resolve_split_brain(vm, *id, *keep),
            FailoverStep::Yielded { id } => self.yield_to_rival(vm, *id),
            FailoverStep::Merged { id } => self.drop_rival(entry, vm, *id),
            FailoverStep::Detach { id } => self.detach_vm(entry, vm, *id),
            FailoverStep::Abandon { id, decided_there } => self.abandon_failover(vm, *id, *decided_there),
            FailoverStep::Account { before, from, contested } => self.answer_right_query(vm, *before, from, *contested),
            FailoverStep::Learn { right } => self.apply_right_answer(entry, vm, right),
            FailoverStep::Decide { keep, right, begin } => self.decide_right(entry, vm, *keep, right, *begin),
            FailoverStep::GiveUp { id } => self.force_end_failover(entry, vm, *id),
        }
    }

    /// Returns true if this cluster has the right to run `vm`. An unplanned failover runs without that right.
    pub fn may_run(&self, vm: VmId) -> bool {
        self.vm(vm).may_run()
    }

    /// Returns the outcome of handover `id`, which site `from` committed at position `order` of its own log.
    pub fn hand_off(&self, vm: VmId, from: &Fqdn, id: PromotionId, order: Position) -> HandOff {
        if self.promotions.get(&vm).is_some_and(|promotion| promotion.id == id) {
            HandOff::Taken
        } else if self.hand_off_floors.get(&(vm, from.clone())).is_some_and(|floor| order <= *floor)
            && !planted::is(Bug::DeclinedIsTaken)
        {
            HandOff::Declined
        } else {
            HandOff::Open
        }
    }

    /// Fails if `vm` is failed over here, or is about to be by a rewind.
    pub(super) fn refuse_promoted(&self, vm: VmId) -> Result<(), Refusal> {
        let rewinding = self.rewinds_to(vm).and(self.replicas.get(&vm)).map(|replica| replica.holder);
        match self.promotions.get(&vm).map(|promotion| promotion.holder).or(rewinding) {
            None => Ok(()),
            Some(holder) => {
                let node = self.node_name(holder);
                let message = format!("VM {vm} is failed over to {node}, so its replica cannot be changed");
                Err(Refusal::new(Class::Refused, Code::FailedOver.word(), message).field("vm").remedy(KEEP_OR_CANCEL))
            }
        }
    }

    /// Fails if `vm` is failed over and does not create recovery points yet. Once it does, they need second copies.
    pub(super) fn refuse_unforked(&self, vm: VmId) -> Result<(), Refusal> {
        if self.has_forked(vm) { Ok(()) } else { self.refuse_promoted(vm) }
    }

    /// Fails if `vm` is in a planned failover away from this site, or is being restored.
    pub(super) fn refuse_departing(&self, vm: VmId) -> Result<(), Refusal> {
        match self.departures.get(&vm) {
            None => self.site.refuse_restoring(vm),
            Some(_) => Err(Refusal::new(
                Class::Refused,
                codes::FAILING_OVER,
                format!("VM {vm} is in a planned failover"),
            )
            .field("vm")
            .remedy(format!(
                "run `landfall failover status {vm}` to see the progress, or `landfall failover cancel {vm}` to \
                 cancel the failover"
            ))),
        }
    }

    /// Returns the replica of `vm` if it has a recovery point, is not being moved or rebuilt, and is at `epoch`.
    fn require_startable(&self, vm: VmId, epoch: Epoch) -> Result<&Replica, Refusal> {
        let replica = self.require_replica(vm)?;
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

    fn begin_test(&mut self, entry: Entry, vm: VmId, epoch: Epoch, id: PromotionId, point: PointName) -> Answer {
        if self.tests.get(&vm).is_some_and(|test| test.id == id) {
            return Ok(Outcome::Done);
        }
        let node = self.require_startable(vm, epoch)?.holder;
        self.refuse_promoted(vm)?;
        self.refuse_tested(vm)?;
        self.tests.put(vm, TestRun { id, point, node, started_at: entry.wall });
        self.edit_replica(vm)?.tested_at = Some(entry.wall);
        Ok(Outcome::Done)
    }

    pub(super) fn refuse_tested(&self, vm: VmId) -> Result<(), Refusal> {
        if !self.tests.contains(&vm) {
            return Ok(());
        }
        Err(Refusal::new(Class::Refused, codes::TEST_RUNNING, format!("a test failover of VM {vm} is already running"))
            .field("vm")
            .remedy("stop the test first with `landfall failover test VM --stop`"))
    }

    fn end_test(&mut self, vm: VmId, id: PromotionId) -> Answer {
        self.tests.take_if(&vm, |test| test.id == id);
        Ok(Outcome::Done)
    }

    pub(super) fn promote(&mut self, entry: Entry, vm: VmId, epoch: Epoch, new: NewPromotion) -> Result<(), Refusal> {
        if self.promotions.get(&vm).is_some_and(|existing| existing.id == new.id) {
            return Ok(());
        }
        self.refuse_promoted(vm)?;
        let holder = self.require_startable(vm, epoch)?.holder;
        let NewPromotion { id, kind, point, order, loss } = new;
        let point = self.resume_last_images(vm, id, point);
        if order.is_some() {
            self.site.rewinds.take(&vm);
        }
        // The right to run a VM that was rewound has never left this site.
        let order = order.or(self.rewound_under(vm).map(|_| entry.position));
        let (parent, state) = (self.lineage(vm), PromotionState::Running);
        let promotion = Promotion { id, parent, kind, point, holder, order, state, started_at: entry.wall, loss };
        self.promotions.put(vm, promotion);
        self.note_failover(vm, id);
        self.begin_stay(entry, vm, point.sequence);
        self.reset_failed_over(vm, false);
        self.forget_undecided_run(vm);
        Ok(())
    }

    pub(super) fn forget_promotion(&mut self, vm: VmId) {
        self.promotions.take(&vm);
        self.losses_if_died.take(&vm);
        self.forget_restarts(vm);
    }

    /// Deletes the records of a cancelled failover.
    fn drop_promotion(&mut self, vm: VmId) {
        self.forget_promotion(vm);
        self.site.cancel_stay(vm);
        self.site.debts.take(&vm);
    }

    pub(super) fn require_promotion(&self, vm: VmId, id: PromotionId) -> Result<&Promotion, Refusal> {
        self.promotions.get(&vm).filter(|promotion| promotion.id == id).ok_or_else(|| {
            Refusal::new(Class::NotFound, codes::NO_FAILOVER, format!("there is no failover {id} of VM {vm}"))
                .field("vm")
                .remedy(format!("run `landfall failover status {vm}` to see the VM's current failover"))
        })
    }

    pub(super) fn set_promotion(&mut self, vm: VmId, state: PromotionState) -> Answer {
        if let Some(promotion) = self.promotions.edit(&vm) {
            promotion.state = state;
        }
        Ok(Outcome::Done)
    }

    pub(super) fn check_may_start(&self, vm: VmId, id: PromotionId) -> Answer {
        match self.require_promotion(vm, id)?.state {
            PromotionState::Running | PromotionState::Completed | PromotionState::Reversing => Ok(Outcome::Done),
            PromotionState::Withdrawing | PromotionState::Abandoning => Err(Refusal::new(
                Class::Refused,
                codes::WITHDRAWN,
                format!("the failover of VM {vm} is being cancelled"),
            )),
        }
    }

    fn complete_failover(&mut self, vm: VmId, id: PromotionId) -> Answer {
        match self.require_promotion(vm, id)?.state {
            PromotionState::Running | PromotionState::Completed => self.set_promotion(vm, PromotionState::Completed),
            // A failover that is being reversed is already final.
            PromotionState::Reversing => Ok(Outcome::Done),
            PromotionState::Withdrawing | PromotionState::Abandoning => self.check_may_start(vm, id),
        }
    }

    fn begin_withdrawal(&mut self, vm: VmId, id: PromotionId) -> Answer {
        self.refuse_overwritten(vm)?;
        match self.require_promotion(vm, id)?.state {
            PromotionState::Running | PromotionState::Withdrawing => {
                self.set_promotion(vm, PromotionState::Withdrawing)
            }
            PromotionState::Abandoning => Ok(Outcome::Done),
            PromotionState::Reversing => Err(Refusal::new(
                Class::Refused,
                codes::REVERSING,
                format!("the replication of VM {vm} is being reversed"),
            )
            .field("vm")
            .remedy(
                "wait for the reversal to finish; then, to move the VM back, run `landfall failover planned VM` \
                 at the site where it is running",
            )),
            PromotionState::Completed => Err(Refusal::new(
                Class::Refused,
                codes::COMPLETED,
                format!("the failover of VM {vm} is complete and can no longer be cancelled"),
            )
            .field("vm")
            .remedy(
                "to move the VM back, run `landfall failover reverse VM`, then `landfall failover planned VM`, \
                 both at the site where it is running",
            )),
        }
    }

    fn finish_withdrawal(&mut self, entry: Entry, vm: VmId, id: PromotionId) -> Answer {
        let Some(promotion) = self.promotions.get(&vm).filter(|promotion| promotion.id == id) else {
            return Ok(Outcome::Done);
        };
        if !promotion.state.is_over() {
            let message = format!("the failover of VM {vm} is not being cancelled");
            return Err(Refusal::new(Class::Refused, codes::NOT_WITHDRAWING, message).field("vm"));
        }
        self.drop_promotion(vm);
        self.resume_rewind(entry, vm);
        self.remove_failed_over(vm);
        Ok(Outcome::Done)
    }

    /// Ends a failover in any state, when no host is left to report that the VM has stopped.
    fn force_end_failover(&mut self, entry: Entry, vm: VmId, id: PromotionId) -> Answer {
        if self.promotions.get(&vm).is_some_and(|promotion| promotion.id == id) {
            self.end_run_on_host(vm, RunEnd::Lost, entry.wall);
            self.drop_promotion(vm);
            self.drop_rewind(vm);
            self.remove_failed_over(vm);
        }
        Ok(Outcome::Done)
    }

    fn accept_handover(&mut self, entry: Entry, vm: VmId, epoch: Epoch, from: &Fqdn, new: NewPromotion) -> Answer {
        let order = new.order.unwrap_or_default();
        match self.hand_off(vm, from, new.id, order) {
            HandOff::Open => {}
            settled => return Ok(Outcome::HandOff(settled)),
        }
        let replica = self.require_replica(vm)?;
        if replica.primary != *from {
            let message = format!("the replica of {vm} does not belong to {from}");
            return Err(Refusal::new(Class::Refused, codes::WRONG_PRIMARY, message).field("vm"));
        }
        self.check_handover_record_limit(vm, from)?;
        self.promote(entry, vm, epoch, new)?;
        self.hand_off_floors.put((vm, from.clone()), order);
        Ok(Outcome::HandOff(HandOff::Taken))
    }

    fn decline_handover(&mut self, vm: VmId, id: PromotionId, order: Position, from: &Fqdn) -> Answer {
        match self.hand_off(vm, from, id, order) {
            HandOff::Open => {
                self.check_handover_record_limit(vm, from)?;
                self.hand_off_floors.put((vm, from.clone()), order);
                Ok(Outcome::HandOff(HandOff::Declined))
            }
            settled => Ok(Outcome::HandOff(settled)),
        }
    }

    pub(super) fn check_handover_record_limit(&self, vm: VmId, from: &Fqdn) -> Result<(), Refusal> {
        if self.hand_off_floors.contains(&(vm, from.clone())) {
            return Ok(());
        }
        Self::check_limit(self.hand_off_floors.len(), limits::HAND_OFF_FLOORS, "records of planned failovers")
    }

    /// Returns a VM that is failed over to `member`, if any.
    pub(super) fn failed_over_vm_on(&self, member: MemberId) -> Option<VmId> {
        self.promotions.iter().find(|(_, promotion)| promotion.holder == member).map(|(vm, _)| *vm)
    }
}
