//! The per-VM `failover` commands: each builds a plan, collects its blockers and commits the first step.
//! [`crate::failover`] does the actual work on the responsible node; a command at most waits for the result.

use landfall_api::events::Happening;
use landfall_api::shapes::failover::{FailoverAction, FailoverAnswer, FailoverRequest};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::id::VmId;
use landfall_proto::model::{Command, FailoverStep, HistoryStep, Rewind};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};

use self::points::pin_newest_point;
use super::branches;
use crate::codes;
use crate::decide::plan::one_vm::{self, PreparedAction};
use crate::decide::plan::{PlannedVm, Request, draft};
use crate::decide::vms::verb::{self, no_replica_error};
use crate::vms::census::resolve;
use crate::vms::context::AgentContext;
use crate::vms::status::failover_status::full_status;
use crate::vms::status::history::resolve_with_branches;
use crate::vms::status::reports::remedy_if_down;

mod cancellation;
pub(crate) mod facts;
mod intact_point;
pub(crate) mod planned;
pub(crate) mod points;
mod rights;
pub(crate) mod split_brain;
mod wait;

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
    Box::pin(planned::check_all_hosts(context, &request, &mut prepared)).await;
    if let Some(branch) = &branch {
        prepared.plan.steps.insert(0, branch.plan_step());
        let host = prepared.vm.replica_in(&context.node.state()).map(|replica| replica.host);
        prepared.blockers.extend(branch.ensure_stored_on(id, host).err());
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
    intact_point::ensure_intact(context, &prepared.vm, request).await?;
    // Read the state again: the verification may have moved the replica to another node.
    let state = context.node.state();
    let (mut step, history_step) = prepared.vm.step(&state, request.action)?;
    if request.point.is_none() {
        crate::decide::failover::last_images::start_from_newer_images(&state, id, &mut step);
    }
    if let (Some(branch), FailoverStep::Test { id: run, .. } | FailoverStep::Unplanned { id: run, .. }) =
        (branch, &step)
    {
        branch.ensure_stored_on(id, prepared.vm.replica_in(&state).map(|replica| replica.host))?;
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

/// Builds the plan for `request` and checks all of its preconditions.
pub(crate) async fn prepare(context: &AgentContext, vm: VmId, request: &FailoverRequest) -> PreparedAction {
    let state = context.node.state();
    let mut facts = Box::pin(facts::ask_hosts(context, &state, Request::Vm(vm, request))).await;
    let is_confirmed = !request.dry_run && (request.yes || request.name.is_some());
    Box::pin(facts::ask_other_sites(context, Request::Vm(vm, request), &mut facts, is_confirmed)).await;
    let mut prepared = one_vm::prepare(vm, request, &facts);
    let accepts_point = matches!(request.action, FailoverAction::Test | FailoverAction::Unplanned);
    if let Some(point) = request.point.filter(|_| !accepts_point) {
        let remedy = "use --point only for a test failover or an unplanned failover";
        prepared.blockers.insert(0, Refusal::invalid("point", &point.to_string(), remedy));
    }
    match request.action {
        FailoverAction::Test | FailoverAction::Unplanned | FailoverAction::Planned => return prepared,
        FailoverAction::Reverse => {
            split_brain::prepare_reverse(context, &state, vm, &mut prepared.plan, &mut prepared.blockers).await;
        }
        FailoverAction::Resolve if verb::resolves_unknown_right(&state.vm(vm)) => {
            rights::prepare(context, &state, vm, &mut prepared.vm.params, &mut prepared.plan).await;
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
        prepared.blockers.extend(prepared.vm.check(&state, request.action).err());
    }
    prepared
}

pub(crate) async fn blockers(context: &AgentContext, vm: VmId, request: &FailoverRequest) -> Vec<Refusal> {
    Box::pin(prepare(context, vm, request)).await.blockers
}

/// Plans the start of one VM of a run, which has already asked the other sites and commits the step itself.
async fn plan_for_run(context: &AgentContext, vm: VmId, request: Request<'_>) -> Result<PlannedVm, Refusal> {
    let state = context.node.state();
    let facts = Box::pin(facts::ask_hosts(context, &state, request)).await;
    let plan = draft(request, &facts).vms.pop().ok_or_else(|| no_replica_error(vm))?;
    match plan.blockers.first() {
        Some((_, why)) => Err(why.clone()),
        None => Ok(plan),
    }
}

/// Returns the step that starts a test or unplanned failover in a site run. If the VM itself is at this site, also
/// returns the history step to commit instead.
pub(crate) async fn step_for_site_run(
    context: &AgentContext,
    vm: VmId,
    request: &FailoverRequest,
) -> Result<(FailoverStep, Option<HistoryStep>), Refusal> {
    let plan = plan_for_run(context, vm, Request::Vm(vm, request)).await?;
    intact_point::ensure_intact(context, &plan, request).await?;
    plan.step(&context.node.state(), request.action)
}

/// Builds the `Rewind` that restarts `vm` at this site from point `number`. With `verify`, first verifies the point.
pub(crate) async fn prepare_rewind(
    context: &AgentContext,
    vm: VmId,
    number: u64,
    verify: bool,
) -> Result<Rewind, Refusal> {
    let request = FailoverRequest { point: Some(number), force: true, ..FailoverAction::Unplanned.into() };
    let plan = plan_for_run(context, vm, Request::Restore(vm, &request)).await?;
    if verify {
        intact_point::ensure_intact(context, &plan, &request).await?;
    }
    match plan.step(&context.node.state(), request.action)? {
        (_, Some(HistoryStep::Rewind(rewind))) => Ok(*rewind),
        _ => Err(no_replica_error(vm)),
    }
}
