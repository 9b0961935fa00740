//! Implements `site failover`, `site failback`, `site drill` and `site cancel`.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::run::{RunCancel, RunRequest, RunSelector, RunStatus, RunVmStatus};
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::message::site::{RunPlan, SiteRequest};
use landfall_proto::model::{FailoverId, Goal, RunChoices, RunOptions, SiteChange, SiteRun};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::check_start;
use tokio::time::timeout;

use super::ask_peer;
use super::names::{confirm_site, find_site, names_site, pick_peer, unknown_site_error};
use super::plan::failback::FailbackScope;
use super::plan::options::{DISCARD_WARNING, ensure_no_new_options, ensure_supported};
use super::plan::second_versions::overrules_suspect_site;
use super::plan::{failback, failover, planned_move};
use super::report::overview;
use super::run::batching;
use crate::codes;
use crate::decide::plan::site::{Selection, empty_run};
use crate::decide::site::run::repeated_commands::{self, RunSelection};
use crate::decide::site::run_view;
use crate::decide::vms::selection::refuse_several;
use crate::node::{Node, network::rpc};
use crate::vms::census::resolve_for;
use crate::vms::context::AgentContext;
use crate::vms::requests::join_bounded;
use crate::vms::versions;

/// Timeout for the other site's reply, or for a commit to appear in this host's state.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// Determines the run's goal and the other site. A failover that names this site is a planned move.
fn resolve_goal(state: &State, request: &RunRequest, scope: &FailbackScope) -> Result<(Goal, Fqdn), Refusal> {
    let named = request.peer.as_ref();
    let receives = |cap: &Fqdn| state.vms.replicas.values().any(|replica| replica.primary == *cap);
    let sends = |cap: &Fqdn| state.vms.primaries.values().any(|primary| primary.to == *cap);
    let planned_move = || Ok((Goal::Move, pick_peer(state, named, "peer", sends)?));
    match (request.goal, request.site.as_deref()) {
        (Some(Goal::Failback), None) => Ok((Goal::Failback, scope.peer(state)?)),
        _ if scope.to.is_some() || !scope.with.is_empty() => {
            Err(Refusal::invalid("goal", "", "use --to and --with only for a failback"))
        }
        (Some(Goal::Drill), None) => {
            // A drill needs nothing from the other site, so it also works for imported replicas.
            let mut senders = state.vm_records().known_sites();
            senders.retain(|cap| receives(cap) && named.is_none_or(|named| named == *cap));
            let only = senders.first().filter(|_| senders.len() == 1).map(|cap| (*cap).clone());
            Ok((Goal::Drill, only.map_or_else(|| pick_peer(state, named, "peer", receives), Ok)?))
        }
        (Some(Goal::Failover), Some(site)) => match find_site(state, site) {
            Some(cap) if state.cap() == Some(cap) => planned_move(),
            Some(cap) => Ok((Goal::Failover, cap.clone())),
            None => Err(unknown_site_error(state, site)),
        },
        _ => Err(Refusal::invalid("goal", "", "specify either failover with a site, or failback or drill without one")),
    }
}

fn run_options(node: &Node, goal: Goal, request: &RunRequest) -> Result<RunOptions, Refusal> {
    let RunRequest { force, skip_verify, keep, overcommit, .. } = *request;
    let (before, start_at) = (request.before.map(|time| time.0), request.start_at.map(|time| time.0));
    let is_move = goal.has_two_halves();
    let misplaced = [
        ("before", before.is_some() && is_move),
        ("start", start_at.is_some() && !is_move),
        ("keep", keep && goal != Goal::Drill),
    ];
    if let Some((option, _)) = misplaced.iter().find(|(_, is_misplaced)| *is_misplaced) {
        let message = format!("--{option} cannot be used for a {}", goal.word());
        return Err(Refusal::new(Class::Usage, codes::INVALID_VALUE, message)
            .field(option)
            .remedy("repeat the command without that option"));
    }
    check_start(node.outside.clock.wall(), start_at)?;
    // A start time in the past means "start now".
    Ok(RunOptions {
        before,
        start_at: start_at.filter(|start| *start > node.outside.clock.wall()),
        // A move cannot cause split brain, so for a move `force` only means `overcommit`.
        force: force || (is_move && overcommit),
        skip_verify,
        keep,
    })
}

/// Resolves the VMs that a command names. The site `peer` decides among VMs of the same name.
pub(super) async fn resolve_all(node: &Node, vms: &[String], peer: Option<&Fqdn>) -> Result<Vec<VmId>, Refusal> {
    let mut ids = Vec::new();
    for vm in vms {
        ids.push(resolve_for(node, &vm.parse()?, peer).await?);
    }
    Ok(ids)
}

/// Resolves the VMs that `request` includes and excludes.
async fn select_vms(node: &Node, state: &State, request: &RunRequest) -> Result<Selection, Refusal> {
    let site = request.site.as_deref().and_then(|site| find_site(state, site)).or(request.peer.as_ref());
    let only = resolve_all(node, &request.vms, site).await?;
    let except = resolve_all(node, &request.except, site).await?;
    if request.to.is_some() && request.peer.is_none() && only.is_empty() {
        // A failback would otherwise give the VMs of all these sites to one new home.
        let guests = state.vm_records().guests().filter(|(vm, _)| !except.contains(vm));
        refuse_several(guests.map(|(_, home)| home))?;
    }
    Ok(Selection { only, except })
}

/// Plans and starts a run. If an identical run is in progress, returns its status instead.
pub async fn start_run(
    context: &AgentContext,
    request: RunRequest,
    choices: RunChoices,
    by: String,
) -> Result<RunStatus, Refusal> {
    let (node, state) = (&context.node, context.node.state());
    let keeps_own = request.name.as_ref().zip(state.cap()).is_some_and(|(name, here)| names_site(&state, name, here))
        && state.failovers().any(|vm| state.vm(vm.id).is_recovered());
    let with = resolve_all(node, &request.with, None).await?;
    let selection = select_vms(node, &state, &request).await?;
    state.vm_records().refuse_mixed_selftest(&[&selection.only[..], &with[..]].concat())?;
    let selftest = selection.selftest();
    let scope = FailbackScope {
        to: request.to.clone(),
        from: request.peer.clone(),
        with,
        is_remote: false,
        keeps_own,
        selftest,
    };
    let (goal, peer) = resolve_goal(&state, &request, &scope)?;
    let options = run_options(node, goal, &request)?;
    ensure_supported(&state, &peer, &choices)?;
    let overcommit = request.overcommit || request.force;
    let begun_at = node.outside.clock.wall();
    let is_open = |run: &SiteRun| !run.cancelled && run.vms.iter().any(|row| !row.progress.step.is_over());
    let is_alike = |run: &SiteRun| run.goal == goal && run.peer == peer && selection.considers_run(run);
    if let Some(active) = state.runs.active().find(|(_, run)| is_alike(run) && is_open(run)) {
        let requested = RunSelection { options, overcommit, only: &selection.only, except: &selection.except };
        repeated_commands::check_same_request(&state, active, &requested, begun_at)?;
        ensure_no_new_options(&state, active.0, &choices)?;
        if scope.with.iter().any(|vm| active.1.row(*vm).is_none()) {
            state.vm_records().refuse_run(&peer, goal)?;
        }
        return status(context, RunSelector(Some(active.0)));
    }
    state.vm_records().refuse_run(&peer, goal)?;
    let token = FailoverId(node.outside.random.u128());
    let is_home = goal == Goal::Failback && scope.to.is_none() && scope.departing_vms(&state, &peer).is_empty();
    let site_to_confirm = if goal == Goal::Move || is_home { state.cap().unwrap_or(&peer) } else { &peer };
    let site_to_confirm = (goal != Goal::Drill).then(|| site_to_confirm.clone());
    if let Some(site) = site_to_confirm.as_ref().filter(|_| !(request.dry_run || (keeps_own && goal == Goal::Failback)))
    {
        confirm_site(&state, site, request.name.as_deref(), request.yes)?;
    }
    let dry_run = request.dry_run;
    let run = SiteRun { options, ..empty_run(token, goal, peer.clone(), by, begun_at) };
    let plan = if is_home {
        Box::pin(failback_from_home(context, run, (&selection, &scope), choices.clone(), dry_run)).await?
    } else if goal.has_two_halves() {
        Box::pin(planned_move::plan_departure(context, run, (&selection, &scope), choices.clone(), dry_run)).await?
    } else {
        Box::pin(failover::plan_failover(context, &run, &selection, overcommit, dry_run)).await
    };
    if dry_run {
        let own_name = state.cap().filter(|_| overrules_suspect_site(&node.state(), &plan.run)).cloned();
        return Ok(RunStatus { confirm_with: own_name.or(site_to_confirm), ..plan_status(context, &state, plan) });
    }
    commit_plan(context, plan, &choices).await
}

/// Plans, and unless `dry_run` starts, a failback requested at the home site. VMs already running here come first.
async fn failback_from_home(
    context: &AgentContext,
    run: SiteRun,
    (selection, scope): (&Selection, &FailbackScope),
    choices: RunChoices,
    dry_run: bool,
) -> Result<RunPlan, Refusal> {
    if let Some((mut plan, old_copies)) = failback::plan_reprotection(context, &run, selection).await {
        old_copies.apply(context, &mut plan, scope.keeps_own, dry_run).await?;
        if !dry_run && plan.blockers.is_empty() {
            batching::commit_run(&context.node, plan.run.clone(), &choices).await?;
        }
        return Ok(plan);
    }
    let request = planned_move::failback_request(&context.node.state(), &run, selection, choices, dry_run);
    let remote = planned_move::ask_for_plan(context, &run.peer, request).await?;
    Ok(RunPlan { run: SiteRun { vms: remote.run.vms, ..run }, ..remote })
}

pub(super) async fn commit_plan(
    context: &AgentContext,
    plan: RunPlan,
    choices: &RunChoices,
) -> Result<RunStatus, Refusal> {
    plan.blockers.into_iter().next().map_or(Ok(()), Err)?;
    let node = &context.node;
    let SiteRun { goal, peer, token, .. } = plan.run.clone();
    if !goal.has_two_halves() {
        batching::commit_run(node, plan.run, choices).await?;
    }
    // Another host may have committed this site's record of the run, so wait until it is applied here.
    drop(
        timeout(SYNC_TIMEOUT, node.consensus.watch_state().wait_for(|state| state.runs.half(&peer, token).is_some()))
            .await,
    );
    let number = node.state().runs.half(&peer, token).map(|(number, _)| number).ok_or_else(no_run_error)?;
    node.events
        .record(Happening::info("run_begun", format!("a {} with {peer} started", goal.word())).with("run", &number));
    status(context, RunSelector(Some(number)))
}

pub(super) fn plan_status(context: &AgentContext, state: &State, plan: RunPlan) -> RunStatus {
    let run = plan.run.clone();
    let mut status = crate::decide::plan::site::status(state, plan, context.monitor.unreachable_since(&run.peer));
    if matches!(run.goal, Goal::Failover | Goal::Drill) {
        status.memory =
            overview::memory_needs(context, state, run.taking_part().filter_map(|row| state.vm(row.vm).replica())).0;
    }
    if run.goal == Goal::Failback {
        let via_replica_count = run.taking_part().filter(|row| !run.plans_rounds(row)).count();
        let which = if via_replica_count == run.taking_part().count() {
            ""
        } else {
            " of the VMs that need a replica at the home site"
        };
        status.warnings.extend((via_replica_count > 0).then(|| {
            format!(
                "The failovers{which} become final once the home site has a recovery point. This deletes the hourly \
                 recovery points from before the failover."
            )
        }));
        if !status.warnings.iter().any(|warning| warning == DISCARD_WARNING) {
            status.warnings.extend(run_view::overwrite_warnings(&run, &status));
        }
    }
    status
}

fn no_run_error() -> Refusal {
    Refusal::new(Class::NotFound, codes::NO_RUN, "this site has no matching failover, failback, drill or restore")
        .field("run")
        .remedy("run `landfall site status` to see the latest one")
}

/// Returns the run with the given number or, without a number, the latest run that `fits` and is no self-test.
pub fn find_run(
    state: &State,
    RunSelector(number): RunSelector,
    fits: impl Fn(&SiteRun) -> bool,
) -> Result<(u64, &SiteRun), Refusal> {
    let is_default = |run: &SiteRun| fits(run) && !state.vm_records().is_selftest_run(run);
    let runs = state.runs.iter().filter(|(id, run)| number.map_or_else(|| is_default(run), |number| number == **id));
    runs.map(|(number, run)| (*number, run)).last().ok_or_else(no_run_error)
}

/// Returns the progress of a run.
pub fn status(context: &AgentContext, run: RunSelector) -> Result<RunStatus, Refusal> {
    let state = context.node.state();
    let (number, run) = find_run(&state, run, |_| true)?;
    Ok(run_view::run_status(&state, Some(number), run, context.monitor.unreachable_since(&run.peer)))
}

/// Allows a run to write directly into the VMs' disks (`--in-place`).
pub async fn allow_in_place(context: &AgentContext, run: RunSelector) -> Result<RunStatus, Refusal> {
    let state = context.node.state();
    if run.0.is_none() {
        repeated_commands::refuse_unnamed_run(&state)?;
    }
    let (number, _) = find_run(&state, run, |_| true)?;
    context.node.proposer.commit_change(SiteChange::InPlace(number)).await?;
    status(context, run)
}

/// Cancels the selected run: by default the run in progress, or else a failover that is not final.
pub async fn cancel(context: &AgentContext, selector: RunSelector, request: RunCancel) -> Result<RunStatus, Refusal> {
    let (node, state) = (&context.node, context.node.state());
    let (number, run) = repeated_commands::run_to_cancel(&state, selector.0, request.peer.as_ref())?;
    state.vm_records().refuse_released(run)?;
    let (selector, discards_writes) = (RunSelector(Some(number)), run.goal == Goal::Failover && !run.cancelled);
    if request.dry_run {
        let rows = run.vms.iter().filter(|row| repeated_commands::failover_started_by(&state, run, row).is_some());
        let names = rows.map(|row| row.name.as_str()).collect::<Vec<_>>().join(", ");
        let warning = (discards_writes && !names.is_empty()).then(|| {
            format!(
                "These VMs will be stopped at this site: {names}. Their changes since the failover will be saved \
                 as a branch."
            )
        });
        let (warnings, confirm_with) = (warning.into_iter().collect(), discards_writes.then(|| run.peer.clone()));
        let mut plan = RunStatus { warnings, confirm_with, ..status(context, selector)? };
        let describe = async |vm: &mut RunVmStatus| {
            vm.notes.extend(Box::pin(versions::compare(context, vm.uuid, &run.peer)).await.lines);
        };
        join_bounded(plan.vms.iter_mut().filter(|_| discards_writes).map(describe).collect()).await;
        if !run.cancelled {
            plan.summary = run_view::cancel_summary(run);
        }
        return Ok(plan);
    }
    if discards_writes {
        confirm_site(&state, &run.peer, request.name.as_deref(), request.yes)?;
    }
    // Only the source site knows whether the VMs were handed over. If unreachable, it sees the cancellation later.
    if run.goal.has_two_halves() && run.arrives && !run.moves_in() {
        let answer = ask_peer(node, &run.peer, &rpc::site_done(SiteRequest::Cancel(run.token)), SYNC_TIMEOUT).await;
        answer.or_else(|refusal| if refusal.class == Class::Unreachable { Ok(()) } else { Err(refusal) })?;
    }
    node.proposer.commit_change(SiteChange::Cancel(number, None)).await?;
    status(context, selector)
}
