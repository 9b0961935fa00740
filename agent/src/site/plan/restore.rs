//! Plans and starts `vm restore`. Other sites cannot trigger a restore.
//!
//! | VM | Recovery point | Method |
//! |---|---|---|
//! | Replicating | At the other site | [`Goal::Restore`]: writes the differences into the VM's images |
//! | Failed over, or moved here since | At this site | [`Goal::Rewind`]: restarts the VM from the point |

use landfall_api::shapes::Utc;
use landfall_api::shapes::point::{PointChoice, VmRestore};
use landfall_api::shapes::run::{RunSelector, RunStatus};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::message::control::{Point, PointState};
use landfall_proto::message::rewind::{RestoreRequest, RewindAnswer, RewindRequest, Which};
use landfall_proto::message::site::RunPlan;
use landfall_proto::model::{
    Command, FailoverId, Goal, HistoryStep, PointName, Progress, RunChoices, RunOptions, SiteRun,
};
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use super::options::{ensure_no_new_options, ensure_supported};
use crate::decide::failover::own_disks::NO_UNDO_NOTE;
use crate::decide::plan::site::{Selection, bare_plan, empty_run};
use crate::decide::replica_host::arrival_times;
use crate::decide::replica_host::arrival_times::point_name;
use crate::decide::replica_host::comparisons::uncompared_note;
use crate::decide::replica_host::points::damaged_error;
use crate::decide::site::restore_source::{self, Arrival};
use crate::decide::vms::verb::no_replica_error;
use crate::node::network::answers::unexpected_response_error;
use crate::node::{Node, replication::rewind};
use crate::site::commands::{commit_plan, plan_status, status};
use crate::vms::actions::failover::{confirm_name, prepare_rewind};
use crate::vms::actions::rewind_points;
use crate::vms::census::{member_name, resolve};
use crate::vms::context::AgentContext;

/// How a VM will be restored to a recovery point.
struct RestoreMethod {
    goal: Goal,
    /// The target point and the host that performs the restore.
    progress: Progress,
    /// Notes for the operator about the effects of the restore.
    notes: Vec<String>,
}

/// Plans and starts a restore. If an identical restore is in progress, returns its status instead.
pub async fn begin(
    context: &AgentContext,
    vm: &VmSelector,
    request: VmRestore,
    choices: RunChoices,
    by: String,
) -> Result<RunStatus, Refusal> {
    let node = &context.node;
    let before = request.before.map(|time| time.0);
    let which =
        PointChoice { before: request.before.filter(|_| request.point.is_none()), point: request.point }.which()?;
    let vm = resolve(node, vm).await?;
    let state = node.state();
    let now = node.outside.clock.wall();
    if let Some(time) = before.filter(|time| *time > now) {
        return Err(Refusal::invalid("before", &Utc(time).to_string(), "specify a time in the past"));
    }
    if let Some(number) = restore_source::matching_restore(&state, vm, request.point, before)? {
        ensure_no_new_options(&state, number, &choices)?;
        return status(context, RunSelector(Some(number)));
    }
    let arrival = restore_source::arrival(&state, vm).filter(|arrival| arrival.uses_local_points(before));
    if arrival.is_none() {
        rewind_points::require_primary(&state, vm, "vm restore")?;
        state.vm(vm).check_restore(&choices)?;
    }
    let (spec, peer) = state.vm(vm).spec().zip(state.vm(vm).peer()).ok_or_else(|| no_replica_error(vm))?;
    ensure_supported(&state, peer, &choices)?;
    confirm_name(spec.name.as_str(), request.name.as_deref(), request.yes || request.dry_run)?;
    let method = match arrival {
        Some(arrival) => Box::pin(plan_local_restore(context, &state, vm, arrival, which, &choices)).await?,
        None => Box::pin(plan_remote_restore(context, &state, vm, which, &choices)).await?,
    };
    let in_place = choices.in_place && method.goal == Goal::Restore;
    let mut row = Selection::default().row(&state, spec);
    row.progress = method.progress;
    let run = empty_run(FailoverId(node.outside.random.u128()), method.goal, peer.clone(), by, now);
    let run = SiteRun { options: RunOptions { before, force: in_place, ..run.options }, vms: vec![row], ..run };
    let notes = method.notes.into_iter().map(|note| (vm, note)).collect();
    let plan = RunPlan { notes, ..bare_plan(run) };
    if request.dry_run {
        return Ok(dry_run_status(context, &state, plan));
    }
    Box::pin(pin_and_commit(context, plan, &choices)).await
}

fn dry_run_status(context: &AgentContext, state: &State, plan: RunPlan) -> RunStatus {
    let has_undo = plan.run.goal == Goal::Restore && plan.notes.iter().all(|(_, note)| note != NO_UNDO_NOTE);
    let undo = has_undo.then(|| format!(" The VM's current state is saved at {} for a week.", plan.run.peer));
    let mut status = plan_status(context, state, plan);
    status.summary.extend(undo);
    status
}

/// Pins the target point at the replica site, and then commits the run. In the other order, saving the VM's current
/// state as an undo point could get the target pruned.
async fn pin_and_commit(context: &AgentContext, plan: RunPlan, choices: &RunChoices) -> Result<RunStatus, Refusal> {
    let node = &context.node;
    let state = node.state();
    let should_pin = plan.run.goal == Goal::Restore;
    let target = plan.run.vms.first().and_then(|row| state.vm(row.vm).primary().zip(row.progress.point));
    let Some((primary, point)) = target.filter(|_| should_pin) else {
        return commit_plan(context, plan, choices).await;
    };
    rewind::notify_restore_step(node, primary, RestoreRequest::Pin(point)).await?;
    let committed = commit_plan(context, plan, choices).await;
    // Without a quorum, the run may still be committed later.
    let is_refused = committed.as_ref().is_err_and(|why| why.class != Class::Unreachable);
    if is_refused && is_target_unused(node, primary.vm.id, point).await {
        // Keep the point for a week, as after a cancellation, because the command may be repeated. If this fails, the
        // pin expires.
        _ = rewind::notify_restore_step(node, primary, RestoreRequest::Postpone(point)).await;
    }
    committed
}

/// Returns true if it is certain that no restore of `vm` needs `point`.
async fn is_target_unused(node: &Node, vm: VmId, point: PointName) -> bool {
    // Catch up first: a concurrent command may have committed a restore to the same point.
    if node.proposer.commit(Command::Probe).await.is_err() {
        return false;
    }
    let state = node.state();
    state
        .runs
        .restore_of(vm)
        .map_or_else(|| !state.vm(vm).is_being_restored(), |(_, _, row)| row.progress.point != Some(point))
}

fn initial_progress(point: &Point) -> Progress {
    Progress { point: Some(point_name(point)), taken_at: Some(point.taken_at), ..Progress::default() }
}

/// Plans a restore from a recovery point stored at the other site.
async fn plan_remote_restore(
    context: &AgentContext,
    state: &State,
    vm: VmId,
    which: Which,
    choices: &RunChoices,
) -> Result<RestoreMethod, Refusal> {
    let primary = rewind_points::require_primary(state, vm, "vm restore")?;
    let sender = primary.sender.unwrap_or(context.node.me);
    if !choices.no_undo {
        rewind_points::check_label_capacity(context, primary, true).await?;
    }
    let (point, disks) =
        rewind::build_point(which, |request| rewind::ask_replica_site(&context.node, primary, request)).await?;
    if point.state == PointState::Damaged {
        return Err(damaged_error(vm, point.sequence));
    }
    let request = RewindRequest::Restore(RestoreRequest::Plan(disks, choices.clone()));
    let RewindAnswer::Notes(mut notes) = rewind_points::send_to_member(context, sender, vm, request).await? else {
        return Err(unexpected_response_error("the VM's host"));
    };
    notes.extend(point.is_uncompared.0.then(|| uncompared_note(point.sequence)));
    Ok(RestoreMethod {
        goal: Goal::Restore,
        progress: Progress { node: Some(member_name(state, sender)), ..initial_progress(&point) },
        notes,
    })
}

/// Plans a restore from a recovery point stored at this site, for a VM that failed over or moved here.
async fn plan_local_restore(
    context: &AgentContext,
    state: &State,
    vm: VmId,
    arrival: Arrival,
    which: Which,
    choices: &RunChoices,
) -> Result<RestoreMethod, Refusal> {
    let point = match which {
        Which::Before(time) => find_ancestor_point(context, state, vm, arrival, time).await,
        Which::Number(_) => rewind_points::make_local_point(context, vm, which).await,
    };
    let point = match point {
        // The other site may have older recovery points of the VM.
        Err(error)
            if error.class == Class::NotFound && !arrival.is_failed_over && matches!(which, Which::Before(_)) =>
        {
            state.vm(vm).check_restore(choices)?;
            return plan_remote_restore(context, state, vm, which, choices).await;
        }
        result => result?,
    };
    state.vm(vm).refuse_rewind()?;
    let rewind = prepare_rewind(context, vm, point.sequence, false).await?;
    let node = Some(member_name(state, rewind.node));
    state.check_history(vm, &HistoryStep::Rewind(Box::new(rewind)))?;
    let mut notes = rewind_points::dropped_data_warnings(context, vm, point.sequence).await?;
    notes.extend(state.vm(vm).is_uncompared(point.sequence).then(|| uncompared_note(point.sequence)));
    notes.extend(state.vm(vm).third_destination().map(|to| {
        format!(
            "the VM's initial replication to {to} will stop; after the restore, run `landfall site protect --to \
             {to}` to resume it"
        )
    }));
    if let Which::Before(time) = which {
        notes.extend(arrival_times::skipped_states_note(state, vm, time, &point));
    }
    Ok(RestoreMethod { goal: Goal::Rewind, progress: Progress { node, ..initial_progress(&point) }, notes })
}

/// Returns the newest recovery point up to `time` that is an ancestor of the VM's current state.
async fn find_ancestor_point(
    context: &AgentContext,
    state: &State,
    vm: VmId,
    arrival: Arrival,
    time: UnixMillis,
) -> Result<Point, Refusal> {
    let lookup = rewind_points::make_local_point(context, vm, Which::Before(time)).await;
    if let Ok(point) = &lookup
        && state.vm(vm).first_own_point().is_some_and(|first| point.sequence >= first)
    {
        return lookup;
    }
    arrival.check_before_arrival(vm, time)?;
    arrival_times::check_not_rolled_back(state, vm, time)?;
    let point = lookup?;
    arrival_times::check_not_failed_over_at(state, vm, time, &point)?;
    // A point that a failover abandoned may be encrypted by ransomware. Such a point can be read by time, but restored
    // only by number, so use the failover's start point instead.
    match state.vm(vm).own_stays().into_iter().find(|stay| stay.abandons(point.sequence)) {
        Some(stay) => rewind_points::make_local_point(context, vm, Which::Number(stay.from)).await,
        None => Ok(point),
    }
}
