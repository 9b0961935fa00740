//! Plans test, unplanned and planned failovers. One VM is a selection of one, so both kinds of command make the same
//! checks. [`Request`] lists their intended differences, and [`one_vm`] and [`site`] render the result.

pub mod departure;
pub mod one_vm;
pub mod other_sites;
pub mod points;
pub mod site;
pub mod start;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use landfall_api::shapes::failover::{FailoverAction, FailoverRequest};
use landfall_proto::Refusal;
use landfall_proto::id::{MemberId, UnixMillis, VmId};
use landfall_proto::message::control::Point;
use landfall_proto::model::{
    FailoverId, FailoverStep, Goal, HistoryStep, Replica, Rewind, RunOptions, RunStep, SiteRun,
};
use landfall_store::State;

use self::departure::SourceHost;
use self::other_sites::OtherSites;
use self::points::Points;
use self::site::Selection;
use self::start::{Course, Verification};
use crate::vms::verb::{self, FailoverParams};

/// What to plan.
#[derive(Clone, Copy, Debug)]
pub enum Request<'a> {
    /// A command for one VM. The VM starts even if it was off, disabled or deleted at its primary site, and `--force`
    /// accepts a damaged point. Any blocker refuses the command.
    Vm(VmId, &'a FailoverRequest),
    /// The same as part of a restore, which also restarts a VM whose failover is not final.
    Restore(VmId, &'a FailoverRequest),
    /// A site failover or drill, whose run has no rows yet. It follows the failovers that exist, and waits for a silent
    /// host. A blocker affects only its VM.
    Site(&'a SiteRun, &'a Selection),
}

impl<'a> Request<'a> {
    /// Returns what happens to each VM.
    pub fn action(self) -> FailoverAction {
        match self {
            Self::Vm(_, command) | Self::Restore(_, command) => command.action,
            Self::Site(run, _) if run.goal == Goal::Drill => FailoverAction::Test,
            Self::Site(..) => FailoverAction::Unplanned,
        }
    }

    /// Returns the command's options.
    pub fn options(self) -> RunOptions {
        match self {
            Self::Vm(_, command) | Self::Restore(_, command) => {
                RunOptions { force: command.force, skip_verify: command.skip_verify, ..RunOptions::default() }
            }
            Self::Site(run, _) => run.options,
        }
    }

    /// Returns the number of the point that the command names, if any.
    pub fn point(self) -> Option<u64> {
        if let Self::Vm(_, command) | Self::Restore(_, command) = self { command.point } else { None }
    }

    /// Returns the run of a site's command.
    pub fn run(self) -> Option<&'a SiteRun> {
        if let Self::Site(run, _) = self { Some(run) } else { None }
    }

    /// Returns the VMs to plan, in boot order. With `--before`, a site's VMs include those that have moved here.
    pub fn vms(self, state: &State) -> Vec<VmId> {
        let (run, selection) = match self {
            Self::Vm(vm, _) | Self::Restore(vm, _) => return vec![vm],
            Self::Site(run, selection) => (run, selection),
        };
        let has_moved = |vm: &&VmId| {
            run.options.before.is_some() && state.vm(**vm).lineage().is_some() && !state.vms.homes.contains(vm)
        };
        let all = state.vms.replicas.keys().chain(state.vms.primaries.keys().filter(has_moved)).copied();
        let mut vms: Vec<VmId> =
            all.filter(|vm| state.vm(*vm).peer() == Some(&run.peer) && selection.considers(*vm)).collect();
        vms.sort_by_key(|vm| (state.vm(*vm).boot().order, state.vm(*vm).spec().map(|spec| &spec.name)));
        vms
    }
}

/// Everything that a plan depends on.
#[derive(Clone, Debug)]
pub struct Facts<'a> {
    /// The committed state.
    pub state: &'a State,
    /// The current time.
    pub now: UnixMillis,
    /// The length of a day in milliseconds.
    pub day_ms: u64,
    /// The ID for a new failover.
    pub new_id: FailoverId,
    /// When the VMs' primary site became unreachable, if it is.
    pub silent_since: Option<UnixMillis>,
    /// What this site's hosts warn of, whichever VMs take part.
    pub warnings: Vec<String>,
    /// What they report about each VM, in the order of [`Request::vms`].
    pub vms: Vec<(VmId, VmFacts)>,
    /// What the other sites have answered, if they were asked.
    pub other_sites: Option<OtherSites>,
}

/// What this site's hosts report about one VM.
#[derive(Clone, Debug, Default)]
pub struct VmFacts {
    /// The replica that has the VM's points. For a VM that has moved here, that is a former replica.
    pub source: Option<Replica>,
    /// Its points.
    pub points: Points,
    /// Why those cannot be read.
    pub error: Option<Refusal>,
    /// If the chosen point is damaged: the points of each other copy.
    pub copies: BTreeMap<MemberId, Vec<Point>>,
    /// The bytes that have changed since the chosen point, if the rewind journal knows them.
    pub journal_bytes: Option<u64>,
    /// For a rollback: warnings about the data that the chosen point lacks, or why that point cannot be built.
    pub dropped_data: Option<Result<Vec<String>, Refusal>>,
    /// Whether a verification during the planning has found damage, if it has got far enough to tell.
    pub is_found_damaged: Option<bool>,
    /// For a planned failover: the report of the host that runs the VM.
    pub source_host: SourceHost,
}

/// What a blocker does to its VM in a site's run. The greatest effect counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// The VM waits for the blocker to clear.
    Waits,
    /// The VM fails, and so does the run.
    Fails,
    /// The run does without the VM.
    LeavesOut,
}

/// A reason why a VM cannot start now.
pub type Blocker = (Effect, Refusal);

/// What would happen to one VM.
#[derive(Clone, Debug)]
pub struct PlannedVm {
    /// The VM.
    pub vm: VmId,
    /// How it gets to run here.
    pub course: Course,
    /// The replica from which it starts.
    pub source: Option<Replica>,
    /// The point from which it starts.
    pub point: Option<Point>,
    /// When that point was captured, at the latest.
    pub taken_at: Option<UnixMillis>,
    /// What happens to that point first.
    pub verification: Verification,
    /// The parameters of the step to commit.
    pub params: FailoverParams,
    /// Whether the failover is forced or uses an older point, which marks the home site as possibly compromised.
    pub is_recovery: bool,
    /// What the operator should know. A note avoids the VM's name, so that VMs can share it.
    pub notes: Vec<String>,
    /// Why the VM cannot start, with the most important reason first.
    pub blockers: Vec<Blocker>,
}

impl PlannedVm {
    /// Returns the step that the VM has at the start of a site's run, and the blocker that explains it.
    pub fn first_step(&self) -> (RunStep, Option<&Refusal>) {
        match self.blockers.iter().rev().max_by_key(|(effect, _)| *effect) {
            Some((Effect::LeavesOut, why)) => (RunStep::LeftOut, Some(why)),
            Some((Effect::Fails, why)) => (RunStep::Failed, Some(why)),
            waits => (RunStep::Waiting, waits.map(|(_, why)| why)),
        }
    }

    fn takes_part(&self) -> bool {
        self.first_step().0 != RunStep::LeftOut
    }

    /// Returns the host that must verify the point before the VM starts, with that point.
    pub fn to_verify(&self) -> Option<(MemberId, &Point)> {
        let is_needed = matches!(self.verification, Verification::Needed | Verification::RepairFrom(_));
        self.source.as_ref().map(|replica| replica.host).zip(self.point.as_ref()).filter(|_| is_needed)
    }

    /// Returns the replica from which the VM starts in `state`, where it may have changed hosts since the planning.
    pub fn replica_in<'a>(&'a self, state: &'a State) -> Option<&'a Replica> {
        if self.course == Course::GoesBack { self.source.as_ref() } else { state.vm(self.vm).replica() }
    }

    /// Returns the step for `action`, and the [`HistoryStep`] to commit instead if the plain step does not say enough.
    pub fn step(&self, state: &State, action: FailoverAction) -> Result<(FailoverStep, Option<HistoryStep>), Refusal> {
        let replica = self.replica_in(state);
        let step = verb::failover_step(&state.vm(self.vm), replica, action, &self.params)?;
        let history_step = match (&step, replica.filter(|_| self.course == Course::GoesBack).cloned()) {
            (&FailoverStep::Test { id, point, .. }, Some(older)) => {
                Some(HistoryStep::Test { id, point, node: older.host })
            }
            (&FailoverStep::Unplanned { id, point, loss, .. }, Some(older)) => {
                let Replica { host: node, storage, trust_group, .. } = older;
                Some(HistoryStep::Rewind(Box::new(Rewind { id, point, loss, node, storage, trust_group })))
            }
            (FailoverStep::Unplanned { .. }, None) if self.is_recovery => {
                Some(HistoryStep::Recover(Box::new(step.clone())))
            }
            (&FailoverStep::Depart { id }, _) if self.params.force => Some(HistoryStep::DepartOvercommitted(id)),
            _ => None,
        };
        Ok((step, history_step))
    }

    /// Fails if `state` would refuse the step for `action`.
    pub fn check(&self, state: &State, action: FailoverAction) -> Result<(), Refusal> {
        match self.step(state, action)? {
            (_, Some(history_step)) => state.check_history(self.vm, &history_step),
            (step, None) => state.check(self.vm, &step),
        }
    }
}

/// What would happen to the VMs of a request.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// The VMs, in boot order.
    pub vms: Vec<PlannedVm>,
    /// What the operator should know about the whole command.
    pub warnings: Vec<String>,
    /// Why the whole command is refused.
    pub blockers: Vec<Refusal>,
}

/// Plans `request`.
pub fn plan(request: Request<'_>, facts: &Facts<'_>) -> Plan {
    let mut plan = draft(request, facts);
    if let Some(answers) = &facts.other_sites {
        answers.judge(request, facts.state, &mut plan);
    }
    // Each check copies tables, which is too slow for all VMs of a site. Their `state_blockers` say the same.
    let needs_check = |vm: &&mut PlannedVm| request.run().is_none() || vm.course == Course::GoesBack;
    for vm in plan.vms.iter_mut().filter(needs_check).filter(|vm| vm.blockers.is_empty()) {
        let refusal = vm.check(facts.state, request.action()).err();
        vm.blockers.extend(refusal.map(|why| (Effect::Fails, why)));
    }
    plan.warnings.extend(plan.vms.iter().filter_map(|vm| start::namesake_warning(request, facts.state, vm)));
    plan.warnings.extend_from_slice(&facts.warnings);
    plan
}

/// Returns the part of the plan that follows from this site's hosts alone. It tells what to ask the other sites.
pub fn draft(request: Request<'_>, facts: &Facts<'_>) -> Plan {
    let mut vms: Vec<PlannedVm> = facts.vms.iter().map(|(vm, known)| draft_vm(request, facts, *vm, known)).collect();
    // In a disaster, a partial failover is better than an error.
    let limit = SiteRun::VMS_MAX;
    if vms.len() > limit {
        vms.retain(|vm| vm.takes_part() && !facts.state.vm(vm.vm).is_failed_over());
    }
    let warning = (vms.len() > limit).then(|| {
        format!(
            "A failover or drill is limited to {limit} VMs. When this one finishes, run the same command again to \
             start the remaining {}.",
            vms.len() - limit
        )
    });
    vms.truncate(limit);
    Plan { vms, warnings: Vec::from_iter(warning), blockers: Vec::new() }
}

/// Returns the part of [`draft`] for `vm`. It is empty for an action that starts no failover.
pub fn draft_vm(request: Request<'_>, facts: &Facts<'_>, vm: VmId, known: &VmFacts) -> PlannedVm {
    let keep = if let Request::Vm(_, command) = request { command.keep } else { None };
    let mut plan = PlannedVm {
        vm,
        course: Course::of(request, facts.state, vm),
        source: known.source.clone(),
        point: None,
        taken_at: None,
        verification: Verification::Unneeded,
        params: FailoverParams::new(facts.new_id, keep, request.options().force),
        is_recovery: request.options().force,
        notes: Vec::new(),
        blockers: Vec::new(),
    };
    let result = match request.action() {
        FailoverAction::Test | FailoverAction::Unplanned => start::plan(request, facts, known, &mut plan),
        FailoverAction::Planned => departure::plan(facts.state, &known.source_host, &mut plan),
        _ => Ok(()),
    };
    plan.blockers.extend(result.err());
    plan
}
