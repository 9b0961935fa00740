//! Plans the start of one VM from a recovery point at this site, as a test or an unplanned failover.

use std::time::Duration;

use landfall_api::shapes::Utc;
use landfall_api::shapes::failover::FailoverAction::{self, Test, Unplanned};
use landfall_proto::id::{MemberId, UnixMillis, VmId};
use landfall_proto::message::control::{Consistency, Point, PointState};
use landfall_proto::model::{Action, FailoverState, Goal, Replica, SiteRun};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::FILLED_BY;

use super::Effect::{Fails, LeavesOut, Waits};
use super::points::{Cutoff, Points, no_point_error, point_not_found_error, reachable};
use super::{Blocker, Facts, PlannedVm, Request, VmFacts};
use crate::codes;
use crate::failover::estimate_loss;
use crate::failover::last_images::last_images_note;
use crate::operations::unreachable_peer::loss_if_died;
use crate::replica_host::arrival_times::{capture_time, newest_before, point_name};
use crate::replica_host::comparisons::{missing_writes_error, uncompared_note};
use crate::replica_host::folder_import::describe_resumption;
use crate::replica_host::points::{damaged_error, nodes_with_intact};
use crate::replica_host::reported_restores::start_note;
use crate::site::deleted_vm_error;
use crate::site::run::repeated_commands::may_rewind;
use crate::vms::health_rules::{age_if_late, forwarding_interval};
use crate::vms::namesake;
use crate::vms::verb::{newer_data_error, no_replica_error};

/// How long an unplanned failover verifies before it starts the VM. Enough to finish for a small VM.
pub const START_FIRST_SECONDS: u64 = 3;

const DAMAGE_ACCEPTED: &str = "the recovery point is damaged, so the VM will start with corrupt data on its disks";

/// How a VM gets to run at this site.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Course {
    /// It starts from its replica.
    Starts,
    /// It is at this site already, and starts again from an older point, or is tested from one.
    GoesBack,
    /// It is failed over already, and a site's run only follows that failover.
    Continues,
}

impl Course {
    /// Returns the course of `vm`. A command for one VM does not go back while the failover can be cancelled instead,
    /// nor to the point that the failover started from, so that repeating the command does not restart the VM.
    pub fn of(request: Request<'_>, state: &State, vm: VmId) -> Self {
        let (record, is_test) = (state.vm(vm), request.action() == Test);
        let is_older = |point: u64| {
            let failover = record.failover();
            failover.is_none_or(|failover| failover.state != FailoverState::Running && failover.point.sequence != point)
        };
        match (request, request.point()) {
            (Request::Restore(..), _) => Self::GoesBack,
            _ if !record.has_vm_itself() => Self::Starts,
            (Request::Site(run, _), _) if !is_test && record.is_failed_over() && !may_rewind(state, run, vm) => {
                Self::Continues
            }
            (Request::Site(..), _) => Self::GoesBack,
            (_, Some(point)) if is_test || is_older(point) => Self::GoesBack,
            (_, None) if is_test && record.makes_own_points() => Self::GoesBack,
            _ => Self::Starts,
        }
    }
}

/// What happens to a point before a VM starts from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verification {
    /// Nothing: it was verified before, or copying it verifies it.
    Unneeded,
    /// Nothing, on request.
    Skipped,
    /// It is read back.
    Needed,
    /// It is damaged, and is repaired from the copy on this host.
    RepairFrom(MemberId),
}

/// Returns the newest point that `request` admits. A site failover never goes back to a point that was made here.
pub fn cutoff(request: Request<'_>, state: &State, vm: VmId) -> Cutoff {
    let is_limited = request.run().is_some_and(|run| may_rewind(state, run, vm));
    let failover = state.vm(vm).failover().filter(|_| is_limited && state.vm(vm).first_own_point().is_some());
    Cutoff { before: request.options().before, up_to: failover.map(|failover| failover.point.sequence) }
}

/// Returns true if the plan depends on the points of `replica`.
pub fn needs_points(request: Request<'_>, facts: &Facts<'_>, replica: &Replica) -> bool {
    let is_excluded = matches!(request, Request::Site(_, selection) if selection.check(replica.vm.id).is_err());
    let is_skipped = || request.run().is_some_and(|run| skip_error(run, facts, replica).is_some());
    !is_excluded
        && match Course::of(request, facts.state, replica.vm.id) {
            Course::Continues => request.options().before.is_some(),
            course => (replica.acknowledged || course == Course::GoesBack) && !is_skipped(),
        }
}

fn refused(code: &str, message: impl Into<String>, remedy: impl Into<String>) -> Refusal {
    Refusal::new(Class::Refused, code, message).field("vm").remedy(remedy)
}

/// Fills in `plan`. Returns the blocker that has ended the planning, if any.
pub(super) fn plan(
    request: Request<'_>,
    facts: &Facts<'_>,
    known: &VmFacts,
    plan: &mut PlannedVm,
) -> Result<(), Blocker> {
    let (state, vm, action) = (facts.state, plan.vm, request.action());
    if let Request::Site(_, selection) = request {
        selection.check(vm).map_err(|why| (LeavesOut, why))?;
    }
    let replica = known.source.as_ref().ok_or_else(|| (Fails, no_source_error(request, vm, known)))?;
    if action == Unplanned && request.options().before.is_none() && plan.course != Course::GoesBack {
        plan.notes.extend(last_images_note(state, vm));
    }
    if let Some(failover) = state.vm(vm).failover().filter(|_| plan.course == Course::Continues) {
        plan.params.point = Some(failover.point);
        plan.taken_at = failover.loss.known_millis().map(|age| UnixMillis(failover.started_at.0.saturating_sub(age)));
        plan.notes.extend(state.vm(vm).awaits_start().map(describe_resumption));
        plan.notes.extend(start_note(state, vm, failover.point));
        return Ok(());
    }
    if let Some(why) = request.run().and_then(|run| skip_error(run, facts, replica)) {
        return Err((LeavesOut, why));
    }
    if plan.course == Course::Starts {
        plan.blockers.extend(state_blockers(state, replica, action));
    }
    if !needs_points(request, facts, replica) {
        return Ok(());
    }
    let is_rollback = plan.course == Course::GoesBack && action == Unplanned;
    let point = choose_point(request, state, vm, known, is_rollback)?;
    if let Some(why) = request.run().filter(|_| !is_rollback).and_then(|run| idle_error(run, facts, replica, &point)) {
        return Err((LeavesOut, why));
    }
    record_point(request, facts, known, &point, plan);
    if is_rollback {
        plan_rollback(request, state, replica, known, &point, plan).map_err(|why| (Fails, why))?;
    }
    // Neither verification nor another copy helps a point that lacks writes.
    if let Some(why) = missing_writes_error(state, vm, point.sequence).filter(|_| plan.course != Course::Continues) {
        if request.run().is_some() || !request.options().force || plan.course == Course::GoesBack {
            return Err((Fails, why));
        }
        plan.notes.push(DAMAGE_ACCEPTED.to_owned());
        return Ok(());
    }
    plan.notes.extend(comparison_note(request, state, vm, point.sequence));
    // The run checks the point again once a replica host answers.
    if known.points.is_from_copy || plan.course == Course::Continues {
        return Ok(());
    }
    // A copy that is silent now may repair the point when the VM is due.
    let is_silent = |member: &MemberId| *member != replica.host && !known.copies.contains_key(member);
    let may_be_repaired =
        request.run().is_some() && plan.course == Course::Starts && replica.in_sync.iter().any(is_silent);
    plan_verification(request, replica, known, &point, plan)
        .map_err(|why| (if may_be_repaired { Waits } else { Fails }, why))
}

/// Returns what the plan must say if `point` was taken before the VM's volumes had been compared with the replica.
fn comparison_note(request: Request<'_>, state: &State, vm: VmId, point: u64) -> Option<String> {
    let note = state.vm(vm).is_uncompared(point).then(|| uncompared_note(point))?;
    let Some(confirmed) = state.vm(vm).confirmed_point().filter(|confirmed| *confirmed < point) else {
        return Some(note);
    };
    let how = match request.run() {
        Some(_) if request.action() == Test => return Some(note),
        Some(_) => format!("add --except {vm}, then run {}", Action::Unplanned.of(vm).point(confirmed)),
        None => format!("add --point {confirmed}"),
    };
    Some(format!("{note}; to use point {confirmed}, the last confirmed one, {how}"))
}

/// Returns the error for a VM without a replica. In a site's run that VM has moved here, and must fail: otherwise the
/// run would report success while the VM keeps running on bad data.
fn no_source_error(request: Request<'_>, vm: VmId, known: &VmFacts) -> Refusal {
    if request.run().is_none() {
        return known.error.clone().unwrap_or_else(|| no_replica_error(vm));
    }
    let message = "the VM keeps its present data, because no reachable host here has its earlier recovery points";
    Refusal::new(Class::NotFound, codes::NO_REPLICA, message)
        .remedy("start the hosts that are down and repeat this command, or run `landfall vm restore VM`")
}

/// Returns why the committed state does not allow starting `replica`. Applying the step checks this again.
fn state_blockers(state: &State, replica: &Replica, action: FailoverAction) -> Vec<Blocker> {
    let (record, name) = (state.vm(replica.vm.id), &replica.vm.name);
    let mut blockers = Vec::new();
    if record.awaits_start().is_some() {
        let remedy =
            format!("run `landfall vm start {}` to continue that failover with the VM's newest data", record.id);
        let message = format!("{name} was already failed over when it was imported");
        blockers.push((Fails, refused(codes::FAILED_OVER, message, remedy)));
    } else if record.is_failed_over() || record.rewinds_to().is_some() {
        let remedy = format!(
            "check the failover with `landfall failover status {}`; to use another recovery point, run {} first",
            record.argument(),
            record.advise(Action::Cancel)
        );
        blockers.push((Fails, refused(codes::FAILED_OVER, format!("{name} is already failed over"), remedy)));
    } else if action == Test && record.test().is_some() {
        let remedy = format!("run {} to stop that test first", record.advise(Action::StopTest));
        let message = format!("a test failover of {name} is already running");
        blockers.push((Fails, refused(codes::TEST_RUNNING, message, remedy)));
    }
    if !replica.acknowledged {
        let remedy = "wait for the initial replication to finish; run `landfall vm show VM` to see the progress";
        blockers.push((LeavesOut, no_point_error(None).field("vm").remedy(remedy)));
    } else if replica.seeding.is_some() || replica.handover.is_some() {
        blockers.push((Waits, refused(codes::MOVING, "the VM's replica is being moved or copied again", FILLED_BY)));
    }
    blockers.extend(record.refuse_unknown().err().filter(|_| action == Unplanned).map(|why| (Fails, why)));
    blockers
}

/// Returns why `run` leaves the VM of `replica` out, whichever points it has.
fn skip_error(run: &SiteRun, facts: &Facts<'_>, replica: &Replica) -> Option<Refusal> {
    let (record, before) = (facts.state.vm(replica.vm.id), run.options.before);
    if run.goal == Goal::Drill && before.is_none() && record.is_failed_over() && !record.makes_own_points() {
        let remedy = "add --before to test one of the VM's older recovery points";
        return Some(refused(codes::FAILED_OVER, "the VM is failed over", remedy));
    }
    if let Some(at) = record.ended_at().filter(|_| before.is_none()) {
        let message = format!("the primary site disabled the VM's replication at {}", Utc(*at));
        let remedy = "add --before to start the VM from a retained recovery point";
        return Some(refused(codes::REPLICATION_ENDED, message, remedy));
    }
    deleted_vm_error(facts.state, replica, before.unwrap_or(run.begun_at), facts.day_ms, false)
}

/// Returns why `run` leaves out a VM whose `point` shows that it was replaced, or has been off for a day. A recent
/// shutdown does not count, because a UPS shuts all VMs down just before their last point.
fn idle_error(run: &SiteRun, facts: &Facts<'_>, replica: &Replica, point: &Point) -> Option<Refusal> {
    let (state, vm, time) = (facts.state, replica.vm.id, run.options.before.unwrap_or(run.begun_at));
    let (taken_at, interval) =
        (capture_time(state, vm, point), Duration::from_secs(u32::from(replica.frequency).into()));
    let interval = if state.vm(vm).extension().is_some() { forwarding_interval(interval) } else { interval };
    let is_late = age_if_late(taken_at, interval, facts.silent_since.unwrap_or(time)).is_some();
    deleted_vm_error(state, replica, time, facts.day_ms, is_late && run.options.before.is_none()).or_else(|| {
        let since = state.vm(vm).plan()?.profile.off_since?;
        (point.consistency == Consistency::Off && taken_at.0.saturating_sub(since.0) >= facts.day_ms).then(|| {
            let message = format!("the VM has been shut off since {:.10}", Utc(since).to_string());
            refused(codes::STAYS_OFF, message, format!("run {} to start the VM anyway", Action::Unplanned.of(vm)))
        })
    })
}

/// Returns the point from which `vm` starts. A rollback without one fails, because skipping it would report success.
fn choose_point(
    request: Request<'_>,
    state: &State,
    vm: VmId,
    known: &VmFacts,
    is_rollback: bool,
) -> Result<Point, Blocker> {
    let chosen = match (&known.error, request.point()) {
        (Some(why), _) => Err(why.clone()),
        (None, Some(number)) => Ok(reachable(&known.points.listed).find(|point| point.sequence == number).cloned()),
        (None, None) => known.points.newest(state, vm, cutoff(request, state, vm)),
    };
    match (chosen, request.run()) {
        (Ok(Some(point)), _) => Ok(point),
        (Ok(None), None) => Err((Fails, point_not_found_error(&known.points.listed, request.point()))),
        (Ok(None), Some(run)) => Err((if is_rollback { Fails } else { LeavesOut }, no_point_error(run.options.before))),
        (Err(why), _) if why.code == codes::OTHER_LINEAGE => {
            let start = Action::Unplanned.of(vm).point("N");
            let remedy = format!("choose a recovery point from `landfall point list {vm}`, then run {start}");
            Err((LeavesOut, why.remedy(remedy)))
        }
        (Err(why), _) => Err((if why.code == codes::REPLICA_FAULT { Fails } else { Waits }, why)),
    }
}

/// Records `point` as the VM's start, along with the data loss that it implies.
fn record_point(request: Request<'_>, facts: &Facts<'_>, known: &VmFacts, point: &Point, plan: &mut PlannedVm) {
    let (state, vm, points) = (facts.state, plan.vm, &known.points);
    plan.params.loss = estimate_loss(&points.listed, point, facts.now.0);
    plan.params.loss.bytes = known.journal_bytes.unwrap_or(plan.params.loss.bytes);
    if planted::is(Bug::LossNotAnnounced) {
        plan.params.loss = Default::default();
    }
    let outage = facts.silent_since.filter(|_| request.action() == Unplanned && plan.course == Course::Starts);
    plan.params.if_died = outage.and_then(|since| loss_if_died(point.taken_at, since));
    let defaults =
        [points.restored(state, vm, Cutoff::default()), newest_before(state, vm, &points.listed, None, None)];
    plan.is_recovery |= !defaults.contains(&Some(point));
    plan.notes.extend(start_note(state, vm, point_name(point)));
    (plan.params.point, plan.taken_at) = (Some(point_name(point)), Some(capture_time(state, vm, point)));
    plan.point = Some(point.clone());
}

/// Checks that a VM that is at this site may be restarted from `point`.
fn plan_rollback(
    request: Request<'_>,
    state: &State,
    replica: &Replica,
    known: &VmFacts,
    point: &Point,
    plan: &mut PlannedVm,
) -> Result<(), Refusal> {
    let (vm, number) = (plan.vm, point.sequence);
    match request.run() {
        Some(_) if state.vm(vm).failover().is_some_and(|failover| failover.point.sequence <= number) => {
            plan.course = Course::Continues;
            return Ok(());
        }
        Some(run) if !may_rewind(state, run, vm) => return Err(newer_data_error(state, vm, number)),
        // No option gets past a damaged point, so that blocker comes first.
        None if !request.options().force && point.state != PointState::Damaged => {
            let message = format!(
                "{} is already running at this site, and recovery point {number} is older than its current state",
                replica.vm.name
            );
            let remedy = "add --force to restart the VM from that point; its current disks will be saved as a branch";
            return Err(refused(codes::RUNS_HERE, message, remedy).field("force"));
        }
        _ => {}
    }
    plan.notes.extend(known.dropped_data.clone().transpose()?.into_iter().flatten());
    Ok(())
}

/// Returns true if a failover copies any disk to a raw image. Copying verifies hashes, so it fails on damage.
pub fn copies_raw_images(replica: &Replica) -> bool {
    replica.vm.launch.images.iter().any(|image| image.raw)
}

/// Ensures that the VM starts from intact data whenever an intact copy of `point` exists.
fn plan_verification(
    request: Request<'_>,
    replica: &Replica,
    known: &VmFacts,
    point: &Point,
    plan: &mut PlannedVm,
) -> Result<(), Refusal> {
    let images = &replica.vm.launch.images;
    let copies_all_disks =
        replica.vm.disks.iter().all(|disk| images.iter().any(|image| image.raw && image.target == disk.target));
    let intact = nodes_with_intact(point, known.copies.iter().map(|(member, points)| (*member, points.as_slice())));
    plan.verification = match (point.state == PointState::Damaged, intact.first()) {
        (false, _) if point.verified_at.is_some() || copies_all_disks => Verification::Unneeded,
        (false, _) if request.options().skip_verify => Verification::Skipped,
        (false, _) if known.is_found_damaged == Some(false) => Verification::Unneeded,
        (false, _) => Verification::Needed,
        (true, _) if plan.course == Course::GoesBack => return Err(damaged_error(plan.vm, point.sequence)),
        (true, Some(other)) => Verification::RepairFrom(*other),
        (true, None) if request.run().is_none() && request.options().force && !copies_raw_images(replica) => {
            plan.notes.push(DAMAGE_ACCEPTED.to_owned());
            Verification::Unneeded
        }
        (true, None) => return Err(damaged_everywhere_error(replica, &known.points, point, request.action())),
    };
    // A point with known damage is never started early.
    if known.is_found_damaged == Some(true) {
        plan.point = Some(Point { state: PointState::Damaged, ..point.clone() });
    }
    Ok(())
}

fn damaged_everywhere_error(replica: &Replica, points: &Points, point: &Point, action: FailoverAction) -> Refusal {
    let (vm, number) = (replica.vm.id, point.sequence);
    let damage = points.damage.as_deref().unwrap_or("run `landfall point list VM` for details");
    let message = format!("recovery point {number} is damaged on every reachable host that stores it: {damage}");
    let mut remedy = points.listed.iter().rfind(|other| other.state == PointState::Listed).map_or_else(
        || "start the hosts that are down: one of them may have an intact copy".to_owned(),
        |intact| format!("add --point {} to use the newest intact recovery point", intact.sequence),
    );
    // The copies may be damaged in different places. A repair then loses nothing, unlike the other choices.
    if replica.in_sync.len() > 1 {
        remedy = format!(
            "run `landfall point verify {vm} --point {number} --wait` to try a repair from the other copy, then repeat \
             the command; if the damage remains, {remedy}"
        );
    }
    if action == Unplanned && !copies_raw_images(replica) {
        remedy += &format!("; or run {} to start the VM despite the damage", Action::Unplanned.of(vm).force());
    }
    Refusal::new(Class::Refused, codes::DAMAGED, message).field("point").remedy(remedy)
}

/// Returns a warning if the VM of `plan` would start although another VM with its name may have replaced it.
pub(super) fn namesake_warning(request: Request<'_>, state: &State, plan: &PlannedVm) -> Option<String> {
    let starts = request.action() == Unplanned && plan.source.is_some();
    let warning = starts.then(|| namesake::failover_warning(state, plan.vm))??;
    match request.run() {
        Some(_) => plan.takes_part().then(|| format!("{warning}. To skip this copy, add --except {}.", plan.vm)),
        None => Some(warning),
    }
}
