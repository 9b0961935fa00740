//! The recovery site's side of a failback in rounds, each of which copies what the VM wrote during the previous one.
//! The VM remains failed over until its home site has its last recovery point.
//!
//! The *hand-back* then ends the failover like a cancel, but without forking the replica: the home site's next change
//! set applies to that last point.

use landfall_proto::id::VmId;
use landfall_proto::model::{FailbackStep, PointName, PromotionId, PromotionState, RunStep, SiteRun};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use super::ended_runs::RunEnd;
use super::forks::failover_changed_error;
use super::{Entry, State};
use crate::codes;

/// The failback of one failed-over VM. It ends with its site run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Outbound {
    /// The token (the ID that both sites share) of the site run that performs the failback.
    pub token: PromotionId,
    /// The VM instance being failed back. Another instance may have writes that the last point lacks.
    run: PromotionId,
    /// The point that the home site is fetching, which must not be pruned.
    pub point: Option<PointName>,
    /// Whether `point` is final: the VM is off and blocked from starting, and the point has all of its writes.
    pub is_last: bool,
}

impl State {
    /// Returns true if the failed-over `vm` can fail back in rounds to the site that it came from.
    pub fn may_leave_in_rounds(&self, vm: VmId) -> bool {
        let record = self.vm(vm);
        let is_open = record.promotion.is_some_and(|promotion| promotion.state != PromotionState::Reversing);
        let is_bound_home = (is_open && self.destination(vm).is_none()) || self.third_destination(vm).is_some();
        is_bound_home
            && self.home_of(vm) == record.peer()
            && self.makes_own_points(vm)
            && self.rewound_under(vm).is_none()
            && !record.is_right_unknown()
    }

    /// Returns true if `run` began a failback of `vm` in rounds, even if that was since superseded.
    pub fn leaves_in_rounds(&self, run: &SiteRun, vm: VmId) -> bool {
        self.site.outbound.get(&vm).is_some_and(|outbound| outbound.token == run.token)
    }

    /// Returns the failback of `vm`, unless the VM was handed back or another command superseded the failback.
    pub fn outbound(&self, vm: VmId) -> Option<Outbound> {
        let outbound = *self.site.outbound.get(&vm)?;
        let is_current = self.running(vm)?.id == outbound.run && self.may_leave_in_rounds(vm);
        (is_current && self.site.holds_release(vm)).then_some(outbound)
    }

    /// Returns the failback of `vm` if it has reached the step that shuts the VM down.
    pub fn stops_for_failback(&self, vm: VmId) -> Option<Outbound> {
        self.outbound(vm)
            .filter(|_| self.site.run_of(vm).is_some_and(|(_, row)| row.progress.step >= RunStep::Stopping))
    }

    /// Returns the number of the site run that is failing `vm` back.
    pub fn failback_of(&self, vm: VmId) -> Option<u64> {
        let token = self.site.outbound.get(&vm).filter(|_| self.site.holds_release(vm))?.token;
        self.site.active().find(|(_, run)| run.token == token).map(|(number, _)| number)
    }

    /// Fails if a failback has overwritten the old copy of `vm`.
    pub fn refuse_overwritten(&self, vm: VmId) -> Result<(), Refusal> {
        // After a takeover, the home site has a usable version of the VM again.
        let Some(branch) = self.site.overwritten.get(&vm).filter(|_| !self.site.taken_over.contains(&vm)) else {
            return Ok(());
        };
        if *branch == landfall_proto::message::rounds::NO_BRANCH.id {
            return Err(Refusal::new(
                Class::Refused,
                codes::OLD_COPY_OVERWRITTEN,
                format!("a failback discarded the old copy of VM {vm} (its disks from before the failover)"),
            )
            .field("vm")
            .remedy("run `landfall site failback` to return the VM to its home site with its current data"));
        }
        let message = format!(
            "a failback overwrote the old copy of VM {vm} at its home site; the previous disks are saved \
                 here as branch {branch}"
        );
        Err(Refusal::new(Class::Refused, codes::OLD_COPY_OVERWRITTEN, message).field("vm").remedy(format!(
            "run `landfall site failback` to fail back with the current data, or `landfall point export {vm} DIR \
             --branch {branch}` to export the old disks"
        )))
    }

    pub(super) fn begin_outbound(&mut self, entry: Entry, vm: VmId, token: PromotionId) {
        let run = self.running(vm).map_or(token, |running| running.id);
        self.site.outbound.put(vm, Outbound { token, run, point: None, is_last: false });
        self.resume_failed_over(vm);
        self.cancel_third_destination(entry, vm);
    }

    pub(super) fn apply_failback_step(&mut self, entry: Entry, vm: VmId, step: &FailbackStep) -> Result<(), Refusal> {
        match *step {
            FailbackStep::Offer { token, point, is_last } => {
                let outbound = if is_last { self.stops_for_failback(vm) } else { self.outbound(vm) };
                let outbound = outbound
                    .filter(|outbound| outbound.token == token && !outbound.is_last)
                    .ok_or_else(|| failover_changed_error(vm))?;
                self.site.outbound.put(vm, Outbound { point: Some(point), is_last, ..outbound });
            }
            FailbackStep::Overwrite(branch) => {
                self.outbound(vm).ok_or_else(|| failover_changed_error(vm))?;
                self.site.overwritten.put(vm, branch);
            }
            FailbackStep::Home(host, ref step) => self.apply_home_step(entry, vm, host, step)?,
            _ => return Err(Refusal::invalid("step", "unknown", "upgrade Landfall on this host")),
        }
        Ok(())
    }

    /// Cancels any failback of `vm`, which is about to restart from a recovery point.
    pub(super) fn cancel_failback(&mut self, entry: Entry, vm: VmId) {
        self.failback_of(vm).into_iter().for_each(|number| self.abort_run(entry, number, None));
    }

    /// Ends the failover once the home site has all writes of `vm`. The replica then receives from home again.
    pub(super) fn hand_back(&mut self, entry: Entry, vm: VmId) {
        if let Some(sending) = self.sending(vm)
            && let Some(replica) = self.replicas.edit(&vm).filter(|replica| replica.vm.disks != sending.vm.disks)
        {
            replica.vm = sending.vm;
        }
        self.record_last_images(entry, vm);
        self.end_run_on_host(vm, RunEnd::HandedOver, entry.wall);
        if !planted::is(Bug::HandBackForksBack) {
            self.site.forks.take(&vm);
        }
        self.site.debts.take(&vm);
        self.forget_promotion(vm);
        self.end_forwarding_after_failback(entry, vm);
        self.remove_failed_over(vm);
    }
}
