//! The per-VM `failover` commands: each builds a plan, collects its blockers and commits the first step.
//! [`crate::failover`] does the actual work on the responsible node; a command at most waits for the result.

use landfall_api::events::Happening;
use landfall_api::shapes::failover::{FailoverAction, FailoverAnswer, FailoverPlan, FailoverRequest};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::message::control::{Point, PointState};
use landfall_proto::model::{Command, FailoverId, FailoverStep, HistoryStep, Replica};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::FILLED_BY;
use landfall_vm::launching::Starter;
use landfall_vm::naming;
use std::collections::BTreeMap;

pub(crate) use self::early_verification::start_verification;
use self::intact_point::plan_verification;
use self::loss::select_point;
pub(crate) use self::newest_point::pin_newest_point;
use self::readable_points::readable_report;
use super::{branches, network};
use crate::codes;
use crate::decide::replica_host::arrival_times::point_name;
use crate::decide::replica_host::reported_restores::{preferred_point, start_note};
use crate::decide::vms::verb::{self, FailoverParams, no_replica_error};
use crate::vms::census::{member_name, newest_reachable, resolve};
use crate::vms::context::AgentContext;
use crate::vms::extension::plan_checks;
use crate::vms::status::failover_status::full_status;
use crate::vms::status::history::resolve_with_branches;
use crate::vms::status::reports::remedy_if_down;

mod cancellation;
mod early_verification;
pub(crate) mod history;
mod intact_point;
mod loss;
mod newest_point;
pub(crate) mod planned;
pub(crate) mod primary;
pub(crate) mod readable_points;
mod rights;
pub(crate) mod split_brain;
mod wait;

/// A failover command's plan and blockers, and the inputs for committing it.
struct PreparedAction {
    plan: FailoverPlan,
    blockers: Vec<Refusal>,
    chosen_point: Option<Point>,
    choice: FailoverParams,
    /// The node that must verify the chosen point first. `None` if verification is unnecessary or skipped.
    verify_on: Option<MemberId>,
    /// The former replica that stores the chosen point, if the VM itself is now at this site.
    former_replica: Option<Replica>,
    /// True if the failover is forced or uses an older point, which marks the home site as possibly compromised.
    is_recovery: bool,
}

impl PreparedAction {
    /// Returns the node that would start `vm`.
    fn start_node(&self, state: &State, vm: VmId) -> Option<MemberId> {
        self.former_replica.as_ref().or(state.vm(vm).replica()).map(|replica| replica.host)
    }
}

/// Runs a failover command, or only returns its plan for a dry run.
pub async fn run_action(
    context: &AgentContext,
    vm: &VmSelector,
    mut request: FailoverRequest,
) -> Result<FailoverAnswer, Refusal> {
    let id = match request.action {
        FailoverAction::Discard => Box::pin(resolve_with_branches(context, vm)).await?,
        _ => resolve(&context.node, vm).await?,
    };
    let branch = branches::select_for_request(context, id, &mut request).await?;
    if request.point.is_none() && !request.dry_run {
        request.point = pin_newest_point(context, id, request.action, request.force).await;
    }
    // Compare first, because the verdict can block a reversal.
    let versions = Box::pin(split_brain::describe_versions(context, id, &request)).await;
    let mut prepared = Box::pin(prepare(context, id, &request)).await;
    prepared.plan.warnings.extend(versions);
    prepared.blockers.extend(Box::pin(planned::check_target_host(context, &request, &mut prepared.plan)).await);
    if let Some(branch) = &branch {
        prepared.plan.steps.insert(0, branch.plan_step());
        prepared.blockers.extend(branch.ensure_stored_on(id, prepared.start_node(&context.node.state(), id)).err());
    }
    if request.dry_run {
        let PreparedAction { mut plan, blockers, .. } = prepared;
        for blocker in blockers {
            plan.blockers.push(with_next_step_remedy(context, id, request.action, blocker).await.into());
        }
        return Ok(FailoverAnswer::Plan(Box::new(plan)));
    }
    match Box::pin(commit_action(context, id, &request, prepared, branch)).await {
        Ok(()) => Ok(FailoverAnswer::Status(Box::new(Box::pin(full_status(context, id)).await))),
        Err(refusal) => Err(with_next_step_remedy(context, id, request.action, refusal).await),
    }
}

/// Suggests the VM's next step as the remedy if the command was run at the wrong site or is of the wrong kind.
async fn with_next_step_remedy(context: &AgentContext, vm: VmId, action: FailoverAction, refusal: Refusal) -> Refusal {
    if !verb::is_misplaced(&context.node.state().vm(vm), action, &refusal) {
        return refusal;
    }
    let Some(remedy) = remedy_if_down(context, vm).await else { return refusal };
    let fallback = refusal.remedy.clone().filter(|_| action == FailoverAction::Planned);
    refusal.remedy(fallback.map_or_else(|| remedy.clone(), |fallback| format!("{remedy}; otherwise: {fallback}")))
}

async fn commit_action(
    context: &AgentContext,
    id: VmId,
    request: &FailoverRequest,
    prepared: PreparedAction,
    branch: Option<branches::StoredBranch>,
) -> Result<(), Refusal> {
    if let Some(blocker) = prepared.blockers.first() {
        return Err(blocker.clone());
    }
    let discards_writes = request.action == FailoverAction::Cancel && context.node.state().vm(id).is_failed_over();
    require_confirmation(request, &prepared.plan.name, discards_writes)?;
    if request.action == FailoverAction::Discard {
        return branches::discard(context, id, request.branch.as_deref()).await;
    }
    if let (Some(point), Some(member)) = (&prepared.chosen_point, prepared.verify_on) {
        intact_point::ensure_intact(context, id, member, point, request).await?;
    }
    // Read the state again: the verification may have moved the replica to another node.
    let state = context.node.state();
    let (mut step, history_step) = history::build_step(&state, id, request.action, &prepared)?;
    if request.point.is_none() {
        crate::decide::failover::last_images::start_from_newer_images(&state, id, &mut step);
    }
    if let (Some(branch), FailoverStep::Test { id: run, .. } | FailoverStep::Unplanned { id: run, .. }) =
        (branch, &step)
    {
        branch.ensure_stored_on(id, prepared.start_node(&state, id))?;
        branch.use_for_instance(context, id, *run).await?;
    }
    if matches!(step, FailoverStep::Start { .. }) {
        split_brain::ask_primary_to_yield(context, &state, id).await?;
    }
    let default_command = Command::Failover { vm: id, step: Box::new(step.clone()) };
    context
        .node
        .proposer
        .commit(history_step.map_or(default_command, |history_step| verb::history_command(id, history_step)))
        .await?;
    let message = format!("{}: {}", prepared.plan.name, event_text(request.action));
    context.node.events.record(Happening::info("failover", message).vm(id).node(&context.node.name));
    if let Some(wait) = request.wait_seconds {
        wait::wait_for_step(context, id, &step, state.vm(id).test().map(|test| test.node), wait).await?;
    }
    Ok(())
}

fn event_text(action: FailoverAction) -> &'static str {
    match action {
        FailoverAction::Test => "a test failover was started",
        FailoverAction::StopTest => "the test failover was stopped",
        FailoverAction::Planned => "a planned failover was started",
        FailoverAction::Unplanned => "an unplanned failover was started",
        FailoverAction::Complete => "the failover is final",
        FailoverAction::Cancel => "the failover is being cancelled",
        FailoverAction::Reverse => "the replication is being reversed",
        FailoverAction::Resolve => "an operator chose which site's version of the VM to keep",
        FailoverAction::Discard => "a branch (a saved version of the VM's disks) was deleted",
    }
}

/// Requires confirmation if the action stops a VM, risks split brain, or discards the VM's writes.
fn require_confirmation(request: &FailoverRequest, vm: &str, discards_writes: bool) -> Result<(), Refusal> {
    use FailoverAction::{Discard, Planned, Resolve, Unplanned};
    let needs_confirmation = discards_writes || matches!(request.action, Planned | Unplanned | Resolve | Discard);
    confirm_name(vm, request.name.as_deref(), request.yes || !needs_confirmation)
}

/// Fails if `typed_name` differs from the name `vm`, or if no name was typed and `is_confirmed` is false.
pub(crate) fn confirm_name(vm: &str, typed_name: Option<&str>, is_confirmed: bool) -> Result<(), Refusal> {
    match typed_name {
        Some(typed_name) if typed_name != vm => {
            let message = format!("the VM is called {}, not {}", quoted(vm), quoted(typed_name));
            Err(Refusal::new(Class::Refused, codes::OTHER_NAME, message)
                .field("name")
                .remedy("check the VM's name with `landfall vm list`"))
        }
        None if !is_confirmed => {
            let (vm, code) = (quoted(vm), codes::NOT_CONFIRMED);
            let remedy = format!("confirm with --name {vm} or --yes, or preview the changes with --dry-run");
            Err(Refusal::new(Class::Refused, code, format!("the command for {vm} needs confirmation"))
                .field("name")
                .remedy(remedy))
        }
        _ => Ok(()),
    }
}

fn empty_plan(context: &AgentContext, state: &State, vm: VmId, request: &FailoverRequest) -> PreparedAction {
    let plan = FailoverPlan {
        uuid: vm,
        name: state.vm(vm).spec().map(|spec| spec.name.to_string()).unwrap_or_default(),
        action: request.action,
        point: None,
        taken_at: None,
        verified_at: None,
        node: None,
        loss_seconds: None,
        loss_if_died: None,
        loss_bytes: None,
        command: Vec::new(),
        steps: Vec::new(),
        warnings: Vec::new(),
        blockers: Vec::new(),
    };
    let choice = FailoverParams::new(FailoverId(context.node.outside.random.u128()), request.keep, request.force);
    PreparedAction {
        plan,
        blockers: Vec::new(),
        chosen_point: None,
        choice,
        verify_on: None,
        former_replica: None,
        is_recovery: request.force,
    }
}

/// Builds the plan for `request` and checks all of its preconditions.
async fn prepare(context: &AgentContext, vm: VmId, request: &FailoverRequest) -> PreparedAction {
    let state = context.node.state();
    let mut prepared = empty_plan(context, &state, vm, request);
    let accepts_point = matches!(request.action, FailoverAction::Test | FailoverAction::Unplanned);
    if request.point.is_some() && !accepts_point {
        let remedy = "use --point only for a test failover or an unplanned failover";
        prepared.blockers.push(Refusal::invalid("point", &request.point.unwrap_or_default().to_string(), remedy));
    }
    match request.action {
        FailoverAction::Test | FailoverAction::Unplanned => {
            prepare_replica(context, &state, vm, request, &mut prepared).await;
            let queries_primary =
                request.action == FailoverAction::Unplanned && !history::targets_older_point(&state, vm, request);
            if let Some(replica) = state.vm(vm).replica().filter(|_| queries_primary) {
                let captured = BTreeMap::from([(vm, prepared.chosen_point.as_ref().map(|point| point.taken_at))]);
                let (mut third_site, ()) = tokio::join!(
                    Box::pin(plan_checks::check_failovers(&context.node, &captured, request.force)),
                    early_verification::check_primary_and_verify(context, &state, replica, request, &mut prepared),
                );
                let check = third_site.remove(&vm).unwrap_or_default();
                prepared.plan.warnings.extend(check.warnings);
                prepared.blockers.extend(check.blocker);
            }
        }
        FailoverAction::Planned => {
            let PreparedAction { plan, blockers, .. } = &mut prepared;
            planned::prepare(&state, vm, plan, blockers);
            planned::check_source_host(context, &state, vm, plan, blockers).await;
        }
        FailoverAction::Reverse => {
            split_brain::prepare_reverse(context, &state, vm, &mut prepared.plan, &mut prepared.blockers).await;
        }
        FailoverAction::Resolve if verb::resolves_unknown_right(&state.vm(vm)) => {
            rights::prepare(context, &state, vm, &mut prepared.choice, &mut prepared.plan).await;
        }
        FailoverAction::Resolve => {
            let result = split_brain::prepare_resolve(context, &state, vm, request, &mut prepared.plan).await;
            prepared.blockers.extend(result.err());
        }
        FailoverAction::Discard => {
            let planning = branches::prepare(context, vm, request.branch.as_deref(), &mut prepared.plan);
            prepared.blockers.extend(planning.await.err());
        }
        FailoverAction::StopTest => {
            prepared.plan.steps.push("stop the test VM, and delete it and its images".to_owned());
        }
        FailoverAction::Complete => {
            prepared.plan.steps.push("remove the other recovery points from before the failover".to_owned());
        }
        FailoverAction::Cancel => {
            let result = cancellation::prepare(context, &state, vm, request.force, &mut prepared.plan).await;
            prepared.blockers.extend(result.err());
        }
    }
    // Check the step against the committed state last, so that the more specific blockers above take precedence.
    if prepared.blockers.is_empty() && request.action != FailoverAction::Discard {
        let checked = history::build_step(&state, vm, request.action, &prepared).and_then(|(step, history_step)| {
            match history_step {
                Some(history_step) => state.check_history(vm, &history_step),
                None => state.check(vm, &step),
            }
        });
        prepared.blockers.extend(checked.err());
    }
    prepared
}

async fn prepare_replica(
    context: &AgentContext,
    state: &State,
    vm: VmId,
    request: &FailoverRequest,
    prepared: &mut PreparedAction,
) {
    prepared
        .blockers
        .extend(Box::pin(super::rewind_points::materialize_requested(context, vm, request.point)).await.err());
    if history::targets_older_point(state, vm, request) {
        let result = history::prepare(context, state, vm, request, prepared).await;
        return prepared.blockers.extend(result.err());
    }
    let Some(replica) = state.vm(vm).replica() else { return prepared.blockers.push(no_replica_error(vm)) };
    prepared.plan.node = Some(member_name(state, replica.host));
    prepared.plan.command = Starter::of(&replica.vm.launch.command).shown();
    describe_start(replica, request.action, &mut prepared.plan);
    let (steps, warnings) = network::steps_and_warnings(state, replica);
    prepared.plan.steps.splice(1..1, steps);
    prepared.plan.warnings.extend(warnings);
    prepared.blockers.extend(state_blocker(state, replica, request.action));
    if request.action == FailoverAction::Unplanned {
        prepared.blockers.extend(state.vm(vm).refuse_unknown().err());
    }
    match readable_report(context, state, replica).await {
        Ok(host) => {
            let restored = preferred_point(state, vm, &host.points, None);
            let chosen = match request.point {
                Some(sequence) => host.points.iter().find(|point| point.sequence == sequence),
                None => restored.or(newest_reachable(&host.points)),
            };
            match chosen.filter(|point| point.state != PointState::Unreachable) {
                Some(point) => {
                    select_point(context, replica, &host.points, point, prepared).await;
                    prepared.is_recovery |= ![restored, newest_reachable(&host.points)].contains(&Some(point));
                    prepared.plan.warnings.extend(start_note(state, vm, point_name(point)));
                    if point.state == PointState::Damaged {
                        intact_point::plan_repair(context, state, replica, &host, point, request, prepared).await;
                    } else {
                        plan_verification(replica, point, request, prepared);
                    }
                }
                None => prepared.blockers.push(point_not_found_error(&host.points, request.point)),
            }
        }
        Err(refusal) => prepared.blockers.push(refusal),
    }
}

pub(crate) async fn blockers(context: &AgentContext, vm: VmId, request: &FailoverRequest) -> Vec<Refusal> {
    Box::pin(prepare(context, vm, request)).await.blockers
}

/// Returns the step that starts a test or unplanned failover in a site run, which has already queried the primary site.
/// If the VM itself is at this site, also returns the history step to commit instead.
pub(crate) async fn step_for_site_run(
    context: &AgentContext,
    vm: VmId,
    request: &FailoverRequest,
) -> Result<(FailoverStep, Option<HistoryStep>), Refusal> {
    let state = context.node.state();
    let mut prepared = empty_plan(context, &state, vm, request);
    prepare_replica(context, &state, vm, request, &mut prepared).await;
    if let Some(blocker) = prepared.blockers.first() {
        return Err(blocker.clone());
    }
    if let (Some(point), Some(member)) = (&prepared.chosen_point, prepared.verify_on) {
        intact_point::ensure_intact(context, vm, member, point, request).await?;
    }
    state.vm(vm).peer().into_iter().for_each(|site| primary::estimate_loss_if_dead(context, site, &mut prepared));
    history::build_step(&context.node.state(), vm, request.action, &prepared)
}

pub(super) fn point_not_found_error(points: &[Point], requested: Option<u64>) -> Refusal {
    let listed = points.iter().filter(|point| point.state != PointState::Unreachable);
    let listed: Vec<String> = listed.map(|point| point.sequence.to_string()).collect();
    let requested = requested.map_or_else(|| "newest".to_owned(), |point| point.to_string());
    Refusal::not_found("point", &requested).remedy(match listed.is_empty() {
        true => "wait for the initial replication to finish; there is no recovery point yet".to_owned(),
        false => format!("choose one of these recovery points: {}", listed.join(", ")),
    })
}

fn describe_start(replica: &Replica, action: FailoverAction, plan: &mut FailoverPlan) {
    let has_raw_image = replica.vm.launch.images.iter().any(|image| image.raw);
    plan.steps.push(match has_raw_image {
        true => "copy the recovery point's disks to raw images and verify their checksums".to_owned(),
        false => "create an overlay on each disk of the recovery point".to_owned(),
    });
    if action == FailoverAction::Test {
        plan.steps
            .push(format!("start the VM as '{} - Test', with its network adapters disconnected", replica.vm.name));
        plan.warnings.push("replication continues during the test".to_owned());
    } else {
        plan.steps.push(format!("stop accepting replication of the VM from {}", replica.primary));
        plan.steps.push("start the VM on the host of its replica".to_owned());
    }
    if replica.vm.launch.command.is_empty() {
        let message = "the VM has no start command, so Landfall only creates its images; start the VM yourself";
        plan.warnings.push(message.to_owned());
    }
    plan.warnings.extend(naming::note(&replica.vm.launch));
}

/// Returns why the committed state does not allow failing `replica` over, if so. Applying the step rechecks this.
fn state_blocker(state: &State, replica: &Replica, action: FailoverAction) -> Option<Refusal> {
    let (vm, name) = (replica.vm.id, &replica.vm.name);
    let refuse =
        |code, why: String, remedy: &str| Some(Refusal::new(Class::Refused, code, why).field("vm").remedy(remedy));
    if state.vm(vm).awaits_start().is_some() {
        let remedy = format!("run `landfall vm start {vm}` to continue that failover with the VM's newest data");
        return refuse(codes::FAILED_OVER, format!("{name} was already failed over when it was imported"), &remedy);
    }
    if state.vm(vm).is_failed_over() {
        return refuse(
            codes::FAILED_OVER,
            format!("{name} is already failed over"),
            "check the failover with `landfall failover status VM`; to use another recovery point, run `landfall \
             failover cancel VM` first",
        );
    }
    if action == FailoverAction::Test && state.vm(vm).test().is_some() {
        let remedy = "run `landfall failover test VM --stop` to stop that test first";
        return refuse(codes::TEST_RUNNING, format!("a test failover of {name} is already running"), remedy);
    }
    if !replica.acknowledged {
        let why = format!("the replica of {name} has no recovery point yet");
        return refuse(
            codes::NO_POINT,
            why,
            "wait for the initial replication to finish; run `landfall vm show VM` to see the progress",
        );
    }
    if replica.seeding.is_some() || replica.handover.is_some() {
        let why = format!("the replica of {name} is being moved or copied again");
        return refuse(codes::MOVING, why, FILLED_BY);
    }
    None
}
