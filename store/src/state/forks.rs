//! While a VM is failed over, its host sends its change sets into the replica that it has started from.
//!
//! A change set always follows the newest point. So the start point is listed once more first, as the newest: that is a
//! fork. After a cancel, a second fork makes the primary's last point the newest again.
//!
//! ```text
//!   3   4   5   6                       12 = 6    13 ...   the primary's points
//!       '--------- 8 = 4   9   10                          the VM's own points, after a failover from point 4
//! ```

use landfall_proto::feature;
use landfall_proto::id::{Epoch, UnixMillis, VmId};
use landfall_proto::model::{Answer, Outcome, PointName, PromotionId, SeenDisk, StayStep};
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use super::{Entry, State};
use crate::codes;
use crate::limits;

/// The latest fork of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Fork {
    /// The point that is listed once more.
    pub from: PointName,
    /// Its new number.
    pub number: u64,
    /// The run whose points follow it; `None` if the primary's do.
    pub run: Option<PromotionId>,
    /// The number of the first fork since the primary has last sent.
    pub first: u64,
    /// When it was committed.
    pub at: UnixMillis,
}

/// The points that a VM has made in a failover that was cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Cancelled {
    first: u64,
    /// The number after the last of them.
    end: u64,
    at: UnixMillis,
}

pub(super) fn moved_on(vm: VmId) -> Refusal {
    Refusal::new(
        Class::Refused,
        codes::RUN_MOVED_ON,
        format!("the failover of VM {vm} changed state while this request was being processed"),
    )
    .remedy(format!("run `landfall failover status {vm}` to see the current state"))
}

impl State {
    pub(super) fn stay_step(&mut self, entry: Entry, vm: VmId, step: &StayStep) -> Answer {
        match *step {
            StayStep::Fork { epoch, run, from, number } => {
                self.fork(entry, vm, epoch, Fork { from, number, run, first: number, at: entry.at })?;
            }
            StayStep::Disks { point, ref seen } => self.learn_own_disks(entry, vm, point, seen)?,
            StayStep::PlanRestart { id, to } => self.plan_restart(vm, id, to)?,
            StayStep::RecallRestart(id) => self.recall_restart(vm, id),
            StayStep::Restart { epoch, id, to } => self.restart(entry, vm, epoch, id, to)?,
            StayStep::RestartFrom(id, point) => self.restart_from(vm, id, point)?,
            StayStep::Change(_, run, ref change) => self.change_stay(entry, vm, run, change)?,
            StayStep::Vacated(_, run, ref host) => self.vacate(vm, run, host),
            _ => return Err(Refusal::invalid("step", "unknown", "upgrade Landfall on this host")),
        }
        Ok(Outcome::Done)
    }

    /// Whether every host of this site knows the own points of a failed-over VM.
    pub fn knows_own_points(&self) -> bool {
        self.level >= feature::OWN_POINTS
    }

    /// The fork that every copy of the replica of `vm` follows.
    pub fn fork_of(&self, vm: VmId) -> Option<Fork> {
        self.site.forks.get(&vm).copied()
    }

    /// Whether the replica of `vm` has been forked for the run that its failover has now.
    pub fn has_forked(&self, vm: VmId) -> bool {
        self.running(vm).is_some_and(|running| self.fork_of(vm).is_some_and(|fork| fork.run == Some(running.id)))
    }

    /// Whether the host that runs the failed-over `vm` sends it into its replica now.
    pub fn makes_own_points(&self, vm: VmId) -> bool {
        let is_open = self.promotions.get(&vm).is_some_and(|promotion| !promotion.state.is_over());
        is_open && self.has_forked(vm) && (self.moves_in_as(vm).is_none() || self.level >= feature::SENDING_AHEAD)
    }

    /// The number from which on the points of `vm` are its own, as long as the primary's do not follow again.
    pub fn first_own_point(&self, vm: VmId) -> Option<u64> {
        self.fork_of(vm).filter(|fork| fork.run.is_some()).map(|fork| fork.first)
    }

    /// Whether the failover of `vm` is cancelled, and its newest point is still one of its own.
    pub fn must_fork_back(&self, vm: VmId) -> bool {
        let is_at_rest = self.replicas.get(&vm).is_some_and(|replica| replica.seeding.is_none());
        self.first_own_point(vm).is_some() && is_at_rest && !self.vm(vm).is_pinned()
    }

    /// When the failover was cancelled in which `vm` has made the point of this number, if that is so.
    pub fn cancelled_at(&self, vm: VmId, point: u64) -> Option<UnixMillis> {
        let mut all = self.site.cancelled.get(&vm).into_iter().flatten();
        all.find(|points| (points.first..points.end).contains(&point)).map(|points| points.at)
    }

    /// Whether `vm` has made the point of this number at this site, in its present failover or in a cancelled one.
    pub fn is_own_point(&self, vm: VmId, point: u64) -> bool {
        self.first_own_point(vm).is_some_and(|first| point >= first) || self.cancelled_at(vm, point).is_some()
    }

    fn fork(&mut self, entry: Entry, vm: VmId, epoch: Epoch, new: Fork) -> Result<(), Refusal> {
        self.replica_at(vm, epoch)?;
        let is_due = match self.running(vm) {
            Some(running) => new.run == Some(running.id) && running.point.is_some() && !self.has_forked(vm),
            None => new.run.is_none() && self.must_fork_back(vm),
        };
        if !is_due || new.number <= new.from.sequence {
            return Err(moved_on(vm));
        }
        let first = self.first_own_point(vm).unwrap_or(new.number);
        if new.run.is_none() {
            let mut all = self.site.cancelled.get(&vm).cloned().unwrap_or_default();
            all.drain(..all.len().saturating_sub(limits::CANCELLED_FAILOVERS - 1));
            all.push(Cancelled { first, end: new.number, at: entry.at });
            self.site.cancelled.put(vm, all);
        }
        self.fork_stay(entry, vm, new.from.sequence, new.number);
        self.site.forks.put(vm, Fork { first, ..new });
        Ok(())
    }

    fn learn_own_disks(&mut self, entry: Entry, vm: VmId, point: u64, seen: &[SeenDisk]) -> Result<(), Refusal> {
        let follows_fork = self.fork_of(vm).is_some_and(|fork| point > fork.number);
        if !self.makes_own_points(vm) || !follows_fork || seen.len() > limits::DISKS {
            return Err(moved_on(vm));
        }
        self.site.record_disks(entry, vm, point, point - 1, seen);
        Ok(())
    }

    /// The failed-over `vm` becomes this site's own, so its points here end.
    pub(super) fn end_own_points(&mut self, entry: Entry, vm: VmId) {
        if self.first_own_point(vm).is_some() && self.present_stay(vm).is_none() {
            self.begin_stay(entry, vm, super::stays::FROM_NEWEST);
        }
        self.forget_forks(vm);
    }

    /// The replica of `vm` ends, or begins anew with other points.
    pub(super) fn forget_forks(&mut self, vm: VmId) {
        self.site.forks.take(&vm);
        self.site.cancelled.take(&vm);
    }
}

#[cfg(test)]
#[path = "forks_tests.rs"]
mod tests;
