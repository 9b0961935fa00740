//! Tracks ended runs that a host may still have to stop. Here, a *run* is an instance of a failed-over VM on one host.
//!
//! Rows are keyed by host name, so they survive the host's removal and `cluster recover`. They also outlive the
//! failover, and remain until the host reports that the VM is gone.

use landfall_proto::id::{NodeName, UnixMillis, VmId};
use landfall_proto::model::PromotionId;
use landfall_proto::planted::{self, Bug};
use serde::{Deserialize, Serialize};

use super::State;
use crate::limits;
use crate::state::introduced;

/// Why a run has ended on its host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum RunEnd {
    /// The host handed the VM over with all of its writes.
    HandedOver,
    /// An operator declared the run lost.
    Lost,
    /// `cluster recover` removed the host, and no operator has decided about the run yet.
    Undecided,
}

/// An instance of a failed-over VM that its host must stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EndedRun {
    /// The ID of the run.
    pub id: PromotionId,
    /// Why the run ended.
    pub end: RunEnd,
    since: UnixMillis,
}

impl State {
    /// Returns the run of `vm` that `host` still has to stop.
    pub fn ended_run(&self, vm: VmId, host: &NodeName) -> Option<EndedRun> {
        self.site.ended_runs.get(&(vm, host.clone())).copied().filter(|run| run.end != RunEnd::Undecided)
    }

    /// Returns the host that ran `vm` before `cluster recover`, until an operator decides about that run.
    pub fn left_behind_on(&self, vm: VmId) -> Option<&NodeName> {
        self.vm(vm).unknown_right.filter(|unknown_right| unknown_right.lost_run)?;
        let undecided =
            self.site.ended_runs.iter().filter(|((row_vm, _), run)| *row_vm == vm && run.end == RunEnd::Undecided);
        undecided.max_by_key(|(_, run)| run.since).map(|((_, host), _)| host)
    }

    /// Returns the VM of each ended run. A VM may appear more than once.
    pub fn vms_with_ended_runs(&self) -> impl Iterator<Item = VmId> {
        self.site.ended_runs.keys().map(|(vm, _)| *vm)
    }

    /// Records that the host of the current run of `vm` must stop that run.
    pub(super) fn end_run_on_host(&mut self, vm: VmId, end: RunEnd, since: UnixMillis) {
        let host = self.promotions.get(&vm).and_then(|promotion| self.members.get(&promotion.holder));
        let Some(host) = host.map(|member| member.node.clone()) else { return };
        let is_supported = self.level >= introduced::ENDED_RUNS && !planted::is(Bug::LostRunForgotten);
        let Some(running) = self.running(vm).filter(|_| is_supported) else { return };
        // Keep `Lost`: the host still has writes from an earlier run that are in no recovery point.
        let end = self.ended_run(vm, &host).map(|run| run.end).filter(|end| *end == RunEnd::Lost).unwrap_or(end);
        let rows = &mut self.site.ended_runs;
        // Evict the oldest row, so that hosts that never return cannot fill the table.
        if rows.len() >= limits::ENDED_RUNS
            && let Some(oldest) = rows.iter().min_by_key(|(_, run)| run.since).map(|(key, _)| key.clone())
        {
            rows.take(&oldest);
        }
        rows.put((vm, host), EndedRun { id: running.id, end, since });
    }

    /// Marks the undecided runs of `vm` as lost, after an operator chose to continue without their hosts.
    pub(super) fn mark_undecided_runs_lost(&mut self, vm: VmId) {
        for run in self.site.ended_runs.edit_where(|(row_vm, _), run| *row_vm == vm && run.end == RunEnd::Undecided) {
            run.end = RunEnd::Lost;
        }
    }

    /// Records that `host` has stopped run `id` of `vm`. Ignores a late report about an earlier run.
    pub(super) fn record_run_stopped(&mut self, vm: VmId, id: PromotionId, host: &NodeName) {
        if self.ended_run(vm, host).is_some_and(|run| run.id == id) {
            self.site.ended_runs.take(&(vm, host.clone()));
        }
    }

    /// Deletes any undecided run on the host where `vm` is starting, so that it cannot later stop the new run.
    pub(super) fn forget_undecided_run(&mut self, vm: VmId) {
        let host = self.promotions.get(&vm).and_then(|promotion| self.members.get(&promotion.holder));
        if let Some(host) = host.map(|member| member.node.clone()).filter(|host| self.ended_run(vm, host).is_none()) {
            self.site.ended_runs.take(&(vm, host));
        }
    }
}
