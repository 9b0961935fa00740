//! The runs of failed-over VMs that have ended, while their hosts may still have the VMs.
//!
//! A host is known by its name, so a row outlasts its membership and `cluster recover`. It also outlasts the failover, and
//! goes only when that host reports that the VM is gone from it.

use landfall_proto::feature;
use landfall_proto::id::{NodeName, UnixMillis, VmId};
use landfall_proto::model::PromotionId;
use landfall_proto::planted::{self, Bug};
use serde::{Deserialize, Serialize};

use super::State;
use crate::limits;

/// Why a run has ended on its host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum RunEnd {
    /// The host has handed the VM over with all that it wrote.
    HandedOver,
    /// A person has called the run lost.
    Lost,
    /// `cluster recover` has left the host behind, and nobody has decided about its run yet.
    Undecided,
}

/// A run that its host has to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EndedRun {
    /// The run.
    pub id: PromotionId,
    /// Why.
    pub end: RunEnd,
    since: UnixMillis,
}

impl State {
    /// The run of `vm` that `host` has yet to end.
    pub fn ended_run(&self, vm: VmId, host: &NodeName) -> Option<EndedRun> {
        self.site.ended_runs.get(&(vm, host.clone())).copied().filter(|run| run.end != RunEnd::Undecided)
    }

    /// The host that ran `vm` until `cluster recover`, as long as nobody has decided about that run.
    pub fn left_behind_on(&self, vm: VmId) -> Option<&NodeName> {
        self.vm(vm).unknown_right.filter(|mark| mark.lost_run)?;
        let undecided = self.site.ended_runs.iter().filter(|((of, _), run)| *of == vm && run.end == RunEnd::Undecided);
        undecided.max_by_key(|(_, run)| run.since).map(|((_, host), _)| host)
    }

    /// The VMs of which some host may have such a run.
    pub fn vms_with_ended_runs(&self) -> impl Iterator<Item = VmId> {
        self.site.ended_runs.keys().map(|(vm, _)| *vm)
    }

    /// Records that the present run of `vm` ends on its host.
    pub(super) fn end_run_on_host(&mut self, vm: VmId, end: RunEnd, since: UnixMillis) {
        let host = self.promotions.get(&vm).and_then(|promotion| self.members.get(&promotion.holder));
        let Some(host) = host.map(|member| member.node.clone()) else { return };
        let is_known = self.level >= feature::ENDED_RUNS && !planted::is(Bug::LostRunForgotten);
        let Some(running) = self.running(vm).filter(|_| is_known) else { return };
        // What an earlier run has left there is in no point, however this one ends.
        let end = self.ended_run(vm, &host).map(|run| run.end).filter(|end| *end == RunEnd::Lost).unwrap_or(end);
        let rows = &mut self.site.ended_runs;
        // Those of hosts that never return would otherwise fill the table.
        if rows.len() >= limits::ENDED_RUNS
            && let Some(oldest) = rows.iter().min_by_key(|(_, run)| run.since).map(|(key, _)| key.clone())
        {
            rows.take(&oldest);
        }
        rows.put((vm, host), EndedRun { id: running.id, end, since });
    }

    /// A person has decided that `vm` goes on without the hosts that `cluster recover` has left behind.
    pub(super) fn lose_undecided_runs(&mut self, vm: VmId) {
        let undecided = self.site.ended_runs.iter().filter(|((of, _), run)| *of == vm && run.end == RunEnd::Undecided);
        for key in undecided.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            if let Some(run) = self.site.ended_runs.edit(&key) {
                run.end = RunEnd::Lost;
            }
        }
    }

    /// `host` has stopped its run `id` of `vm`. A late word about an earlier run changes nothing.
    pub(super) fn vacate(&mut self, vm: VmId, id: PromotionId, host: &NodeName) {
        if self.ended_run(vm, host).is_some_and(|run| run.id == id) {
            self.site.ended_runs.take(&(vm, host.clone()));
        }
    }

    /// `vm` begins a run on its holder, of which no earlier doubt must ever stop it.
    pub(super) fn forget_undecided_run(&mut self, vm: VmId) {
        let host = self.promotions.get(&vm).and_then(|promotion| self.members.get(&promotion.holder));
        if let Some(host) = host.map(|member| member.node.clone()).filter(|host| self.ended_run(vm, host).is_none()) {
            self.site.ended_runs.take(&(vm, host));
        }
    }
}
