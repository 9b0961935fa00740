//! A failback in rounds, at the site where the VM runs. The VM stays failed over until home's disks hold its last point.
//!
//! The hand-back then ends the failover as a cancel does, but without a fork: home's next change set follows that point.

use landfall_proto::id::VmId;
use landfall_proto::model::{FailbackStep, PointName, PromotionId, PromotionState, RunStep, SiteRun};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use super::ended_runs::RunEnd;
use super::forks::moved_on;
use super::{Entry, State};
use crate::codes;

/// The failback of one failed-over VM. It ends with its site run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Outbound {
    /// The token of that site run.
    pub token: PromotionId,
    /// The run of the VM. Any other may have written more than the last point.
    run: PromotionId,
    /// The point that home fetches, which stays meanwhile.
    pub point: Option<PointName>,
    /// Whether the VM is off and barred, and that point has all that it wrote.
    pub is_last: bool,
}

impl State {
    /// Whether the failed-over `vm` could go in rounds to the site that it has come from.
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

    /// Whether `run` has begun to take `vm` away in rounds, whatever has become of the VM since.
    pub fn leaves_in_rounds(&self, run: &SiteRun, vm: VmId) -> bool {
        self.site.outbound.get(&vm).is_some_and(|outbound| outbound.token == run.token)
    }

    /// The failback of `vm` until its hand-back, unless another command has overtaken it.
    pub fn outbound(&self, vm: VmId) -> Option<Outbound> {
        let outbound = *self.site.outbound.get(&vm)?;
        let stands = self.running(vm)?.id == outbound.run && self.may_leave_in_rounds(vm);
        (stands && self.site.holds_release(vm)).then_some(outbound)
    }

    /// The same from the moment that the VM is to shut down.
    pub fn stops_for_failback(&self, vm: VmId) -> Option<Outbound> {
        self.outbound(vm)
            .filter(|_| self.site.run_of(vm).is_some_and(|(_, row)| row.progress.step >= RunStep::Stopping))
    }

    /// The number of the site run of that failback.
    pub fn failback_of(&self, vm: VmId) -> Option<u64> {
        let token = self.site.outbound.get(&vm).filter(|_| self.site.holds_release(vm))?.token;
        self.site.active().find(|(_, run)| run.token == token).map(|(number, _)| number)
    }

    /// Refuses a return to the old copy of `vm`, if a failback has overwritten that.
    pub fn refuse_overwritten(&self, vm: VmId) -> Result<(), Refusal> {
        // After a takeover, home has a version of its own again.
        let Some(branch) = self.site.overwritten.get(&vm).filter(|_| !self.site.taken_over.contains(&vm)) else {
            return Ok(());
        };
        if *branch == landfall_proto::internal::NO_BRANCH.id {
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
        self.end_pause(vm);
        self.give_third_destination_up(entry, vm);
    }

    pub(super) fn failback_step(&mut self, entry: Entry, vm: VmId, step: &FailbackStep) -> Result<(), Refusal> {
        match *step {
            FailbackStep::Offer { token, point, is_last } => {
                let open = if is_last { self.stops_for_failback(vm) } else { self.outbound(vm) };
                let open = open.filter(|open| open.token == token && !open.is_last).ok_or_else(|| moved_on(vm))?;
                self.site.outbound.put(vm, Outbound { point: Some(point), is_last, ..open });
            }
            FailbackStep::Overwrite(branch) => {
                self.outbound(vm).ok_or_else(|| moved_on(vm))?;
                self.site.overwritten.put(vm, branch);
            }
            FailbackStep::Home(host, ref step) => self.home_step(entry, vm, host, step)?,
            _ => return Err(Refusal::invalid("step", "unknown", "upgrade Landfall on this host")),
        }
        Ok(())
    }

    /// `vm` is about to start from a point, so its failback is taken back.
    pub(super) fn cancel_failback(&mut self, entry: Entry, vm: VmId) {
        self.failback_of(vm).into_iter().for_each(|number| self.give_run_up(entry, number, None));
    }

    /// Home has all that `vm` has written, and its replica here is home's again.
    pub(super) fn hand_back(&mut self, entry: Entry, vm: VmId) {
        if let Some(sending) = self.sending(vm)
            && let Some(replica) = self.replicas.edit(&vm).filter(|replica| replica.vm.disks != sending.vm.disks)
        {
            replica.vm = sending.vm;
        }
        self.record_last_images(entry, vm);
        self.end_run_on_host(vm, RunEnd::HandedOver, entry.at);
        if !planted::is(Bug::HandBackForksBack) {
            self.site.forks.take(&vm);
        }
        self.site.debts.take(&vm);
        self.forget_promotion(vm);
        self.end_record(vm);
    }
}
