//! Forks of a replica's history, which let a failed-over VM add its *own points* to the replica it started from.
//!
//! A change set always applies to the newest point. A *fork* therefore first lists the start point again under a new
//! number. If the failover is cancelled, a second fork makes the primary's last point the newest again.
//!
//! ```text
//!   3   4   5   6                       12 = 6    13 ...   the primary's points
//!       '--------- 8 = 4   9   10                          the VM's own points, after a failover from point 4
//! ```

use landfall_proto::id::{Epoch, UnixMillis, VmId};
use landfall_proto::model::{Answer, Outcome, PointName, PromotionId, SeenDisk, StayStep};
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use super::{Entry, State};
use crate::codes;
use crate::limits;
use crate::state::introduced;

/// A fork of a replica: an existing recovery point that is listed again as the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Fork {
    /// The point that is listed once more.
    pub from: PointName,
    /// The new number of the point.
    pub number: u64,
    /// The instance of the failed-over VM whose points follow the fork, or `None` if the primary's points do.
    pub run: Option<PromotionId>,
    /// The point number of the first fork since the primary last sent a change set.
    pub first: u64,
    /// When the fork was committed.
    pub at: UnixMillis,
}

/// The range of recovery points created during a failover that was later cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CancelledPoints {
    pub(super) first: u64,
    /// The exclusive end of the range.
    pub(super) end: u64,
    pub(super) at: UnixMillis,
}

pub(super) fn failover_changed_error(vm: VmId) -> Refusal {
    Refusal::new(
        Class::Refused,
        codes::RUN_MOVED_ON,
        format!("the failover of VM {vm} changed state while this request was being processed"),
    )
    .remedy(format!("run `landfall failover status {vm}` to see the current state"))
}

impl State {
    pub(super) fn apply_stay_step(&mut self, entry: Entry, vm: VmId, step: &StayStep) -> Answer {
        match *step {
            StayStep::Fork { epoch, run, from, number } => {
                self.commit_fork(entry, vm, epoch, Fork { from, number, run, first: number, at: entry.wall })?;
            }
            StayStep::Disks { point, ref seen } => self.record_failed_over_disks(entry, vm, point, seen)?,
            StayStep::PlanRestart { id, to } => self.plan_restart(vm, id, to)?,
            StayStep::RecallRestart(id) => self.cancel_restart(vm, id),
            StayStep::Restart { epoch, id, to } => self.restart_on_host(entry, vm, epoch, id, to)?,
            StayStep::RestartFrom(id, point) => self.set_restart_point(vm, id, point)?,
            StayStep::Change(run, ref change) => self.apply_stay_change(entry, vm, run, change)?,
            StayStep::Vacated(run, ref host) => self.record_run_stopped(vm, run, host),
            _ => return Err(Refusal::invalid("step", "unknown", "upgrade Landfall on this host")),
        }
        Ok(Outcome::Done)
    }

    /// Returns the latest fork of the replica of `vm`, which every copy must apply.
    pub fn fork_of(&self, vm: VmId) -> Option<Fork> {
        self.site.forks.get(&vm).copied()
    }

    /// Returns true if the replica has been forked for the current instance of the failed-over `vm`.
    pub fn has_forked(&self, vm: VmId) -> bool {
        self.running(vm).is_some_and(|running| self.fork_of(vm).is_some_and(|fork| fork.run == Some(running.id)))
    }

    /// Returns true if the failed-over `vm` is currently replicated into its replica at this site.
    pub fn makes_own_points(&self, vm: VmId) -> bool {
        let is_open = self.promotions.get(&vm).is_some_and(|promotion| !promotion.state.is_over());
        is_open && self.has_forked(vm) && (self.moves_in_as(vm).is_none() || self.level >= introduced::SENDING_AHEAD)
    }

    /// Returns the first point number created by the failed-over `vm`, or `None` once the primary's points resume.
    pub fn first_own_point(&self, vm: VmId) -> Option<u64> {
        self.fork_of(vm).filter(|fork| fork.run.is_some()).map(|fork| fork.first)
    }

    /// Returns true if the failover of `vm` was cancelled and the replica has yet to fork back to the primary's point.
    pub fn must_fork_back(&self, vm: VmId) -> bool {
        let is_at_rest = self.replicas.get(&vm).is_some_and(|replica| replica.seeding.is_none());
        self.first_own_point(vm).is_some() && is_at_rest && !self.vm(vm).is_pinned()
    }

    /// Returns the cancellation time if `point` was created during a cancelled failover of `vm`.
    pub fn cancelled_at(&self, vm: VmId, point: u64) -> Option<UnixMillis> {
        let mut ranges = self.site.cancelled.get(&vm).into_iter().flatten();
        ranges.find(|points| (points.first..points.end).contains(&point)).map(|points| points.at)
    }

    /// Returns true if `point` was created at this site, during the current or a cancelled failover of `vm`.
    pub fn is_own_point(&self, vm: VmId, point: u64) -> bool {
        self.first_own_point(vm).is_some_and(|first| point >= first) || self.cancelled_at(vm, point).is_some()
    }

    fn commit_fork(&mut self, entry: Entry, vm: VmId, epoch: Epoch, new: Fork) -> Result<(), Refusal> {
        self.require_replica_epoch(vm, epoch)?;
        let is_due = match self.running(vm) {
            Some(running) => new.run == Some(running.id) && running.point.is_some() && !self.has_forked(vm),
            None => new.run.is_none() && self.must_fork_back(vm),
        };
        if !is_due || new.number <= new.from.sequence {
            return Err(failover_changed_error(vm));
        }
        let first = self.first_own_point(vm).unwrap_or(new.number);
        if new.run.is_none() {
            let mut ranges = self.site.cancelled.get(&vm).cloned().unwrap_or_default();
            ranges.drain(..ranges.len().saturating_sub(limits::CANCELLED_FAILOVERS - 1));
            ranges.push(CancelledPoints { first, end: new.number, at: entry.at });
            self.site.cancelled.put(vm, ranges);
        }
        self.fork_stay(entry, vm, new.from.sequence, new.number);
        self.break_forwarded_history(vm, new.from.sequence);
        self.site.forks.put(vm, Fork { first, ..new });
        Ok(())
    }

    fn record_failed_over_disks(
        &mut self,
        entry: Entry,
        vm: VmId,
        point: u64,
        seen: &[SeenDisk],
    ) -> Result<(), Refusal> {
        let follows_fork = self.fork_of(vm).is_some_and(|fork| point > fork.number);
        if !self.makes_own_points(vm) || !follows_fork || seen.len() > limits::DISKS {
            return Err(failover_changed_error(vm));
        }
        self.site.record_disks(entry, vm, point, point - 1, seen);
        Ok(())
    }

    /// Records that `vm` stops creating local recovery points, because it now belongs to this site.
    pub(super) fn end_own_points(&mut self, entry: Entry, vm: VmId) {
        if self.first_own_point(vm).is_some() && self.present_stay(vm).is_none() {
            self.begin_stay(entry, vm, super::lineage::FROM_NEWEST);
        }
        self.forget_forks(vm);
    }

    /// Deletes the fork history of `vm` when its replica is removed or rebuilt.
    pub(super) fn forget_forks(&mut self, vm: VmId) {
        self.site.forks.take(&vm);
        self.site.cancelled.take(&vm);
        self.break_forwarded_history(vm, 0);
    }
}

#[cfg(test)]
#[path = "forks_tests.rs"]
mod tests;
