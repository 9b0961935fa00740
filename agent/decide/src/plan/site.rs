//! Renders the plan of a site failover or drill as the rows of a run, and assigns their hosts.

use std::collections::{BTreeMap, BTreeSet};

use landfall_api::shapes::Utc;
use landfall_api::shapes::run::{RunOutline, RunStatus};
use landfall_proto::display::format_duration;
use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_proto::message::site::RunPlan;
use landfall_proto::model::{
    Action, FailoverId, FailoverState, Goal, Progress, Replica, RunOptions, RunStep, RunVm, SiteRun, VmSpec,
};
use landfall_proto::selftest::is_selftest;
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use super::other_sites::PrimarySite;
use super::start::{Course, cutoff};
use super::{Facts, Plan, PlannedVm, Request, VmFacts, plan};
use crate::cluster::member_name;
use crate::codes;
use crate::failover::last_images::images_newer_than;
use crate::failover::peer_vm::refused_error;
use crate::site::capacity::{self, NodeCapacities};
use crate::site::last_drill;
use crate::site::run::repeated_commands::{EXCEPTED, already_failed_over_error, cancel_command};
use crate::site::run_view::run_status;

/// The VMs that the operator included in or excluded from a run.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// The VMs to include. Empty means all.
    pub only: Vec<VmId>,
    /// The VMs to exclude.
    pub except: Vec<VmId>,
}

impl Selection {
    /// Returns the self-test VM that the operator named, if any.
    pub fn selftest(&self) -> Option<VmId> {
        self.only.iter().copied().find(|vm| is_selftest(*vm))
    }

    /// Returns true if `vm` gets a row in the run. A self-test VM does only if it is named, and then no other VM does.
    pub fn considers(&self, vm: VmId) -> bool {
        self.selftest().map_or(!is_selftest(vm), |selftest| selftest == vm)
    }

    /// Returns true if `run` could have resulted from this selection, as far as self-tests are concerned.
    pub fn considers_run(&self, run: &SiteRun) -> bool {
        run.vms.iter().all(|row| self.considers(row.vm))
    }

    /// Fails if the selection excludes `vm`.
    pub(super) fn check(&self, vm: VmId) -> Result<(), Refusal> {
        let is_included = !self.except.contains(&vm) && (self.only.is_empty() || self.only.contains(&vm));
        if is_included { Ok(()) } else { Err(Refusal::new(Class::Refused, EXCEPTED, "on request")) }
    }

    /// Creates the run row for `vm`, marked as left out if the selection excludes the VM.
    pub fn row(&self, state: &State, vm: &VmSpec) -> RunVm {
        let mut row =
            RunVm { vm: vm.id, name: vm.name.clone(), boot: state.vm(vm.id).boot(), progress: Progress::default() };
        if let Err(why) = self.check(vm.id) {
            leave_out(&mut row, why);
        }
        row
    }

    /// Returns the VMs that were failing back from `peer` to this site, and that a failover of `peer` therefore starts.
    fn inbound_vms<'a>(&self, state: &'a State, peer: &Fqdn) -> Vec<&'a VmSpec> {
        let primaries = state.vms.inbound.keys().filter_map(|vm| state.vms.primaries.get(vm));
        primaries
            .filter(|primary| primary.to == *peer && self.considers(primary.vm.id))
            .map(|primary| &primary.vm)
            .collect()
    }
}

/// Returns a run with default options whose VMs start at this site. Planning adds the rows.
pub fn empty_run(token: FailoverId, goal: Goal, peer: Fqdn, by: String, begun_at: UnixMillis) -> SiteRun {
    SiteRun {
        token,
        goal,
        peer,
        arrives: true,
        by,
        options: RunOptions::default(),
        begun_at,
        ended_at: None,
        cancelled: false,
        fault: None,
        vms: Vec::new(),
        findings: None,
    }
}

/// Returns a plan of `run` without notes, warnings or blockers.
pub fn bare_plan(run: SiteRun) -> RunPlan {
    RunPlan { run, notes: Vec::new(), warnings: Vec::new(), blockers: Vec::new() }
}

/// Marks `row` as left out.
pub fn leave_out(row: &mut RunVm, why: Refusal) {
    (row.progress.step, row.progress.fault) = (RunStep::LeftOut, Some(why));
}

/// Plans `run`, which is a failover or a drill. With `overcommit`, VMs start even without enough memory.
pub fn run_plan(
    run: &SiteRun,
    selection: &Selection,
    facts: &Facts<'_>,
    capacities: &NodeCapacities,
    overcommit: bool,
) -> RunPlan {
    let (request, state, is_failover) = (Request::Site(run, selection), facts.state, run.goal == Goal::Failover);
    let Plan { mut vms, warnings, blockers } = plan(request, facts);
    let mut shown = RunPlan { run: run.clone(), notes: Vec::new(), warnings, blockers };
    // A VM in an unfinished failback gets its row below.
    vms.retain(|vm| vm.source.is_some() || (is_failover && state.vm(vm.vm).inbound().is_none()));
    for vm in &vms {
        add_row(state, vm, &mut shown);
    }
    // A VM that has already moved here keeps its host. Only a drill needs additional memory for such a VM.
    let needs_host = |vm: &&PlannedVm| !is_failover || state.vm(vm.vm).replica().is_some();
    let sources: BTreeMap<VmId, &Replica> =
        vms.iter().filter(needs_host).filter_map(|vm| Some((vm.vm, vm.source.as_ref()?))).collect();
    assign_hosts(state, capacities, &mut shown, overcommit, |vm| sources.get(&vm).copied());
    for RunVm { vm, progress, .. } in shown.run.vms.iter_mut().filter(|_| is_failover && run.options.before.is_none()) {
        if let Some(images) = progress.point.and_then(|point| images_newer_than(state, *vm, point)) {
            (progress.node, progress.taken_at) = (Some(member_name(state, images.host)), Some(images.at));
        }
    }
    for vm in selection.inbound_vms(state, &run.peer).into_iter().filter(|_| is_failover) {
        add_inbound_row(facts, selection.row(state, vm), &mut shown);
    }
    shown.run.vms.sort_by_key(|row| row.boot.order);
    let takes_part = |vm: VmId| shown.run.taking_part().any(|row| row.vm == vm);
    let conflicts =
        facts.vms.iter().filter_map(|(vm, known)| Some((*vm, later_point_error(request, state, *vm, known)?)));
    let conflict = conflicts.filter(|(vm, _)| takes_part(*vm)).map(|(_, why)| why).next();
    let refusals = [nothing_starts_error(state, &shown.run), conflict, already_failed_over_error(state, &shown.run)];
    shown.blockers.extend(refusals.into_iter().flatten());
    shown
}

fn add_row(state: &State, vm: &PlannedVm, plan: &mut RunPlan) {
    let Some(spec) = vm.source.as_ref().map(|replica| &replica.vm).or(state.vm(vm.vm).spec()) else { return };
    let (mut row, (step, why)) = (Selection::default().row(state, spec), vm.first_step());
    let (is_waiting, why) = (step == RunStep::Waiting, why.cloned());
    row.progress = Progress {
        step,
        point: vm.params.point,
        taken_at: vm.taken_at,
        stays_off: why.as_ref().is_some_and(|why| why.code == codes::STAYS_OFF),
        fault: why.clone().filter(|_| !is_waiting),
        // A move has its time limit from when the VM is due, so it is no obstacle yet.
        obstacle: why.filter(|why| is_waiting && why.code != codes::MOVING).map(|why| (why, plan.run.begun_at)),
        ..Progress::default()
    };
    plan.run.vms.push(row);
    if is_waiting && plan.run.goal == Goal::Failover && vm.course == Course::GoesBack && vm.point.is_some() {
        let note = "the VM is already at this site, so it is stopped first and its current disks are saved as a branch";
        plan.notes.push((vm.vm, note.to_owned()));
    }
    plan.notes.extend(vm.notes.iter().filter(|_| vm.takes_part()).map(|note| (vm.vm, note.clone())));
}

/// Adds the `row` of a VM that starts from the last complete round of an interrupted failback.
fn add_inbound_row(facts: &Facts<'_>, mut row: RunVm, plan: &mut RunPlan) {
    let (state, record, peer, options) = (facts.state, facts.state.vm(row.vm), &plan.run.peer, plan.run.options);
    let Some(inbound) = record.inbound() else { return };
    let round = inbound.content.round();
    let blocker = match facts.other_sites.as_ref().map(|sites| &sites.primary) {
        Some(PrimarySite::Answered { refusal: None, .. }) if record.is_leaving_or_branched() => {
            let message = format!("the VM is failed over to {peer}, which is reachable");
            let remedy = format!("run {} to move the VM back without data loss", Action::SiteFailback.bare());
            Some(Refusal::new(Class::Refused, codes::PRIMARY_RUNS, message).remedy(remedy))
        }
        Some(PrimarySite::Answered { refusal: Some(why), .. }) if !options.force => Some(refused_error(peer, why)),
        _ if options.before.is_some_and(|before| round.is_none_or(|round| round.taken_at > before)) => {
            let message = "this site has no earlier recovery point of the VM, only the state last copied by the \
                 unfinished failback";
            Some(Refusal::new(Class::Refused, codes::NO_POINT, message).remedy("repeat the command without --before"))
        }
        _ if !state.cluster.members.contains(&inbound.host) => {
            let message = "the host that received the VM's disks during the failback was removed from this site";
            Some(Refusal::new(Class::Refused, codes::NO_DISKS, message).remedy("bring the other site back online"))
        }
        _ => record.refuse_torn().err(),
    };
    match blocker {
        _ if row.progress.step == RunStep::LeftOut => {}
        Some(why) => leave_out(&mut row, why),
        None => {
            let source = match round {
                Some(_) => "the last complete state that the unfinished failback copied".to_owned(),
                None => format!("its old copy at this site, without any of the changes made at {peer}"),
            };
            plan.notes.push((row.vm, format!("the VM will start from {source}")));
            row.progress.node = Some(member_name(state, inbound.host));
            row.progress.point = round.map(|round| round.point);
            row.progress.taken_at = round.map(|round| round.taken_at);
        }
    }
    plan.run.vms.push(row);
}

/// Assigns a host to each VM that has a replica. Unless `overcommit` is set, fails the VMs that lack memory.
pub fn assign_hosts<'a>(
    state: &State,
    offers: &NodeCapacities,
    plan: &mut RunPlan,
    overcommit: bool,
    replica: impl Fn(VmId) -> Option<&'a Replica>,
) {
    let replicas: Vec<&Replica> = plan.run.taking_part().filter_map(|row| replica(row.vm)).collect();
    let hosts: BTreeMap<_, _> = replicas.iter().map(|replica| (replica.vm.id, replica.host)).collect();
    let assignment = capacity::assign_vms(state, replicas, offers);
    for row in &mut plan.run.vms {
        row.progress.node =
            assignment.nodes.get(&row.vm).or(hosts.get(&row.vm)).map(|member| member_name(state, *member));
        if assignment.unassigned.contains(&row.vm) && !overcommit {
            let message = "no host with a replica of the VM has enough free memory";
            let why = Refusal::new(Class::Refused, codes::NO_MEMORY, message).remedy(
                "stop other VMs at this site, skip some with --except, or add --overcommit to start the VM anyway",
            );
            (row.progress.step, row.progress.fault) = (RunStep::Failed, Some(why));
        }
    }
    plan.warnings.extend(assignment.overcommitted_nodes(offers).map(|(member, count)| {
        format!("{} would be overloaded with {count} vCPUs, so its VMs may be slow.", member_name(state, member))
    }));
}

/// Returns an error if each VM of `run` is left out, or has no points that can be read.
fn nothing_starts_error(state: &State, run: &SiteRun) -> Option<Refusal> {
    let is_unreadable = |why: &Refusal| why.code == codes::REPLICA_FAULT || why.code == codes::NO_REPLICA;
    if !run.taking_part().all(|row| row.progress.fault.as_ref().is_some_and(is_unreadable)) {
        return None;
    }
    if let Some((name, why)) = run.vms.iter().find_map(|row| Some((&row.name, row.progress.fault.clone()?))) {
        return Some(Refusal { message: format!("no VM would start; {name}: {}", why.message), ..why });
    }
    let remedy = match forwarded_replicas(state, run).next() {
        Some(Replica { primary, .. }) => format!("if {primary} is down too, run {}", Action::SiteFailover.of(primary)),
        None => "run the command at the site that keeps the replicas".to_owned(),
    };
    let message = format!("this site has no replicas of VMs from {}", run.peer);
    Some(Refusal::new(Class::NotFound, codes::NO_REPLICA, message).remedy(remedy))
}

/// Returns an error if `vm` is already failed over from a later recovery point than `--before` allows.
fn later_point_error(request: Request<'_>, state: &State, vm: VmId, known: &VmFacts) -> Option<Refusal> {
    let before = Utc(request.options().before.filter(|_| Course::of(request, state, vm) == Course::Continues)?);
    let (failover, name) = (state.vm(vm).failover()?, &known.source.as_ref()?.vm.name);
    let number = failover.point.sequence;
    let wanted = known.error.clone().map_or_else(|| known.points.newest(state, vm, cutoff(request, state, vm)), Err);
    let later =
        format!("{name} is already running here from recovery point {number}, which was not taken before {before}");
    let (message, remedy) = match wanted {
        Ok(Some(wanted)) if wanted.sequence >= number => return None,
        // Do not advise cancelling the failover, which may well be the wanted one.
        Err(why) => (
            format!("cannot tell whether {name} was failed over to a point from before {before}: {}", why.message),
            format!("check the VM with `landfall failover status {name}`, or skip it with --except"),
        ),
        Ok(_) if failover.state == FailoverState::Running => {
            (later, format!("first cancel that failover with {}", cancel_command(state, vm)))
        }
        Ok(_) => {
            let restart = Action::Unplanned.of(vm).point("N").force();
            (later, format!("run {restart} to restart the VM from an earlier point, or skip the VM with --except"))
        }
    };
    Some(Refusal::new(Class::Refused, codes::FAILED_OVER, message).field("before").remedy(remedy))
}

/// Returns the replicas that the lost site of a failover `run` has forwarded here, and that could start.
fn forwarded_replicas<'a>(state: &'a State, run: &'a SiteRun) -> impl Iterator<Item = &'a Replica> {
    state.vms.replicas.values().filter(move |replica| {
        let record = state.vm(replica.vm.id);
        let is_forwarded = run.goal == Goal::Failover && record.forwarding_site() == Some(&run.peer);
        is_forwarded && !record.is_failed_over() && record.ended_at().is_none()
    })
}

/// Returns a sentence for each group of [`forwarded_replicas`]. They belong to another site, and need its command.
pub(crate) fn not_covered(state: &State, run: &SiteRun) -> Vec<String> {
    let (peer, mut groups) = (&run.peer, BTreeMap::<_, Vec<&str>>::new());
    for replica in forwarded_replicas(state, run) {
        let ran_there = state.vm(replica.vm.id).extension().is_some_and(|row| row.mark.is_some());
        groups.entry((&replica.primary, ran_there)).or_default().push(replica.vm.name.as_str());
    }
    let sentence = |((home, ran_there), mut names): ((&Fqdn, bool), Vec<&str>)| {
        names.sort_unstable();
        let (names, start) = (names.join(", "), Action::SiteFailover.of(home));
        let (fact, condition) = match ran_there {
            true => (format!("ran at {peer}"), String::new()),
            false => (format!("was forwarded by {peer}"), format!("if {home} is down too, ")),
        };
        format!("{names}: not covered: the VM {fact}, but belongs to {home}; {condition}run {start} to start it here")
    };
    groups.into_iter().map(sentence).collect()
}

/// Returns how long `drill` took, if it started each VM that `run` would start. Otherwise that time says nothing.
pub(super) fn estimate_seconds(state: &State, drill: &SiteRun, run: &SiteRun) -> Option<u64> {
    let came_up = |row: &&RunVm| row.progress.started_at.is_some() && row.progress.fault.is_none();
    let drilled: BTreeSet<VmId> = drill.taking_part().filter(came_up).map(|row| row.vm).collect();
    let planned: BTreeSet<VmId> = run.vms.iter().filter(|row| !row.progress.step.is_over()).map(|row| row.vm).collect();
    let is_covered = !planned.is_empty() && planned.is_subset(&drilled);
    is_covered.then(|| run_status(state, None, drill, None).recovery_seconds)?
}

/// Returns the status that a dry run shows for `plan`, which may have any goal.
pub fn status(state: &State, plan: RunPlan, silent_since: Option<UnixMillis>) -> RunStatus {
    let RunPlan { run, notes, warnings, blockers } = plan;
    let mut status = run_status(state, None, &run, silent_since);
    for vm in &mut status.vms {
        vm.notes.extend(notes.iter().filter(|(id, _)| *id == vm.uuid).map(|(_, note)| note.clone()));
    }
    let drill = last_drill(state, &run.peer).filter(|_| matches!(run.goal, Goal::Failover | Goal::Drill));
    let estimate = drill.and_then(|(_, drill)| estimate_seconds(state, drill, &run));
    status.summary.extend(estimate.map(|took| format!(" The last drill took {}.", format_duration(took))));
    let outline = Some(RunOutline::of(&status));
    RunStatus { outline, warnings, blockers: blockers.into_iter().map(Into::into).collect(), ..status }
}
