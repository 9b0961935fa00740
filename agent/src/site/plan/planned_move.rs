//! Plans a move or failback at the source site, in cooperation with the destination. Each site commits its own record
//! ("half") of the run, and the destination commits first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::shapes::failover::FailoverAction;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::message::site::{RunPlan, SiteAnswer, SiteRequest};
use landfall_proto::model::{Action, Goal, HistoryStep, RunChoices, RunStep, RunVm, SiteRun};
use landfall_proto::selftest::is_selftest;
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::VmRecord;

use super::arrival::{local_half, truncate_to_frame};
use super::failback::FailbackScope;
use super::second_versions::OldCopies;
use super::{failback, storage_faults};
use crate::codes;
use crate::decide::failover::shutdown_blockers;
use crate::decide::plan::departure::group_notes;
use crate::decide::plan::site::{Selection, bare_plan, leave_out};
use crate::node::network::answers::{count_fitting, unexpected_response_error};
use crate::node::{network::rpc, vm_service::vm_locations};
use crate::site::ask_peer;
use crate::site::protection::{destination, rule};
use crate::site::run::batching;
use crate::site::run::batching::{compact_run, scale_duration};
use crate::vms::actions::destination::{Move, check_destination};
use crate::vms::actions::failover::{planned, prepare};
use crate::vms::actions::lost_instances::ensure_instance_intact;
use crate::vms::actions::old_copy::ReplicaSiteCheck;
use crate::vms::census::collect_inventory;
use crate::vms::context::AgentContext;
use crate::vms::requests::join_bounded;

/// Base timeout for the other site's plan, for which that site queries its hosts and possibly this site.
pub(in crate::site) const PLAN_TIMEOUT: Duration = Duration::from_secs(20);
const TIMEOUT_PER_VM: Duration = Duration::from_millis(100);

/// Returns the VMs that replicate to or from `peer`, in boot order.
pub(in crate::site) fn vms_shared_with<'a>(state: &'a State, peer: &Fqdn) -> Vec<VmRecord<'a>> {
    let records = state.vms.primaries.keys().chain(state.vms.replicas.keys()).map(|vm| state.vm(*vm));
    let mut related: Vec<_> = records.filter(|vm| vm.peer() == Some(peer)).collect();
    related.sort_by_key(|vm| (state.vm(vm.id).boot().order, vm.spec().map(|spec| &spec.name)));
    related
}

/// Sends a request that the other site answers with a plan.
pub(in crate::site) async fn ask_for_plan(
    context: &AgentContext,
    peer: &Fqdn,
    request: SiteRequest,
) -> Result<RunPlan, Refusal> {
    let state = context.node.state();
    let deadline = scale_duration(PLAN_TIMEOUT, TIMEOUT_PER_VM, state.vms.primaries.len() + state.vms.replicas.len());
    match ask_peer(&context.node, peer, &rpc::site(request), deadline).await? {
        SiteAnswer::Plan(plan) => Ok(RunPlan { run: plan.run.bounded(), ..plan }),
        _ => Err(unexpected_response_error(peer.as_str())),
    }
}

/// Returns the rows of the VMs that `run` would move away from this site, in boot order.
async fn departing_rows(
    context: &AgentContext,
    state: &State,
    run: &SiteRun,
    (selection, scope): (&Selection, &FailbackScope),
) -> Result<Vec<RunVm>, Refusal> {
    let vms: Vec<VmId> = match run.goal {
        Goal::Failback => scope.departing_vms(state, &run.peer),
        _ => {
            state.vms.primaries.values().filter(|primary| primary.to == run.peer).map(|primary| primary.vm.id).collect()
        }
    };
    let local = if scope.with.is_empty() { BTreeMap::new() } else { collect_inventory(&context.node).await.vms };
    let mut rows = Vec::new();
    for vm in vms.into_iter().filter(|vm| selection.considers(*vm)) {
        let recorded_spec = state.vm(vm).spec().filter(|_| state.vm(vm).has_vm_itself());
        let spec = recorded_spec.or(local.get(&vm).map(|(_, local)| &local.vm));
        let spec =
            spec.ok_or_else(|| Refusal::invalid("with", &vm.to_string(), "specify a VM that is running at this site"))?;
        let mut row =
            if scope.with.contains(&vm) { Selection::default().row(state, spec) } else { selection.row(state, spec) };
        if state.vm(vm).gone_since().is_some() && row.progress.step == RunStep::Waiting {
            let why = Refusal::new(Class::Refused, codes::VM_GONE, "the VM no longer exists on any host");
            leave_out(
                &mut row,
                why.remedy(format!("run `landfall vm show {vm}` to see how to recover or remove the VM")),
            );
        }
        rows.push(row);
    }
    rows.sort_by(|a, b| (a.boot.order, &a.name).cmp(&(b.boot.order, &b.name)));
    Ok(rows)
}

/// Plans `run` at the source site. Unless `dry_run` is set or there are blockers, starts the run at both sites.
pub(in crate::site) async fn plan_departure(
    context: &AgentContext,
    mut run: SiteRun,
    filters: (&Selection, &FailbackScope),
    mut choices: RunChoices,
    dry_run: bool,
) -> Result<RunPlan, Refusal> {
    let (state, peer) = (context.node.state(), run.peer.clone());
    run.vms = departing_rows(context, &state, &run, filters).await?;
    run.arrives = false;
    storage_faults::leave_out_damaged(context, &mut run).await?;
    if run.taking_part().next().is_none() {
        let message = format!("{} has no VMs to move to {peer}", state.cap().unwrap_or(&peer));
        return Err(Refusal::new(Class::NotFound, codes::NOTHING_TO_MOVE, message)
            .remedy("run `landfall site status` to see where the VMs are running"));
    }
    state.vm_records().check_selftest_run(&run)?;
    state.vm_records().refuse_run(&peer, run.goal)?;
    enforce_vm_limit(&mut run)?;
    // Detect an unreachable site once, instead of timing out for each VM.
    ask_peer(&context.node, &peer, &rpc::clock(), PLAN_TIMEOUT / 4).await?;
    let old_copies = OldCopies::compare(context, &run).await;
    let checks = join_bounded(run.taking_part().map(|row| check_vm(context, &state, row, &peer)).collect()).await;
    let (checks, notes): (Vec<_>, Vec<_>) = checks.into_iter().unzip();
    let unknown_vms = run.taking_part().zip(&checks).filter(|(_, check)| !check.has_old_copy);
    let unknown_vms: Vec<VmId> = unknown_vms.map(|(row, _)| row.vm).collect();
    if run.goal == Goal::Failback {
        filters.1.check_initiator(&state, &run, &unknown_vms)?;
    }
    super::failback_rounds::propose_rounds(context, &state, &mut run).await;
    let mut plan = fetch_remote_plan(context, &state, &run, &unknown_vms).await?;
    if plan.blockers.iter().any(|blocker| blocker.code == codes::TAKEN_OVER) {
        // Return an error instead of a plan, which would wrongly claim that the failback loses no data.
        plan.blockers.retain(|blocker| blocker.code == codes::TAKEN_OVER);
        super::last_run::describe_versions(context, &mut plan.blockers[..1]).await;
        return Err(plan.blockers.swap_remove(0));
    }
    // The VMs will replicate back afterwards, so the peer must be authorized here.
    plan.blockers.extend(
        state.site().permit(&peer).err().into_iter().chain(checks.into_iter().flat_map(|check| check.blockers)),
    );
    let findings = Box::pin(check_destination(context, &state, &peer, Move::Site(&plan.run))).await;
    plan.run.options.keep |= findings.skips_replicas;
    plan.blockers.extend(findings.blockers);
    plan.warnings.extend(findings.warnings);
    plan.notes.extend(findings.notes);
    let run = plan.run.clone();
    plan.warnings.extend(vm_locations::unreachable_hosts_warning(&context.node).await);
    plan.notes.extend(notes.concat());
    if run.goal == Goal::Failback {
        plan.warnings.extend(failback::left_behind_warning(context, &run).await);
        plan.notes.extend(suspension_notes(&state, &run));
        storage_faults::adjust_failback(context, &mut plan, &mut choices).await;
    }
    Box::pin(old_copies.apply(context, &mut plan, filters.1.keeps_own, dry_run)).await?;
    if dry_run {
        mark_vms_that_stay_off(context, &state, &mut plan.run).await;
    }
    if !dry_run && plan.blockers.is_empty() {
        place_missing_replicas(context, &run, &unknown_vms).await?;
        let arrive = SiteRequest::Arrive { run: compact_run(&run), check: false };
        plan.blockers = ask_for_plan(context, &peer, arrive).await?.blockers;
    }
    if !dry_run && plan.blockers.is_empty() {
        batching::commit_run(&context.node, run, &choices).await?;
    }
    Ok(plan)
}

/// Marks the VMs that are off now. The run itself decides that only when it stops each VM.
async fn mark_vms_that_stay_off(context: &AgentContext, state: &State, run: &mut SiteRun) {
    let local = collect_inventory(&context.node).await.vms;
    for row in run.vms.iter_mut().filter(|row| row.progress.step != RunStep::LeftOut) {
        let is_off = local.get(&row.vm).is_some_and(|(_, local)| !local.running);
        row.progress.stays_off = is_off && state.vm(row.vm).pending_start().is_none();
    }
}

/// Returns a note for each forwarded VM that fails back through a replica, which reverses its replication.
fn suspension_notes(state: &State, run: &SiteRun) -> Vec<(VmId, String)> {
    let note = |row: &RunVm| {
        let cascade = state
            .vm(row.vm)
            .live_cascade()
            .filter(|cascade| state.cap() == Some(&cascade.near) && !run.plans_rounds(row))?;
        Some((row.vm, format!("{} gets no new recovery points until the VM is back at {}", cascade.far, cascade.home)))
    };
    run.taking_part().filter_map(note).collect()
}

fn enforce_vm_limit(run: &mut SiteRun) -> Result<(), Refusal> {
    let limit = SiteRun::VMS_MAX;
    if run.vms.len() > limit {
        run.vms.retain(|row| row.progress.step != RunStep::LeftOut);
    }
    if run.vms.len() <= limit {
        return Ok(());
    }
    let message =
        format!("a failover or failback to {} is limited to {limit} VMs, but this one has {}", run.peer, run.vms.len());
    Err(Refusal::new(Class::Refused, codes::RUN_TOO_LARGE, message)
        .remedy("use --except to move the VMs in smaller groups"))
}

/// Creates replicas at the other site for the VMs that it has no record of, because its record of the run can only list
/// VMs that it knows.
async fn place_missing_replicas(context: &AgentContext, run: &SiteRun, unknown_vms: &[VmId]) -> Result<(), Refusal> {
    let state = context.node.state();
    let place_vm = async |vm: VmId| match state.vm(vm).has_vm_itself() {
        true => destination::place_replica(context, &state, vm, &run.peer).await,
        false => rule::enable_one(context, &rule::effective_rule(&state, &run.peer), vm).await,
    };
    for batch in unknown_vms.chunks(rule::ENABLE_CONCURRENCY) {
        join_all(batch.iter().map(|vm| place_vm(*vm))).await.into_iter().collect::<Result<(), Refusal>>()?;
    }
    Ok(())
}

/// Asks the destination for a dry-run plan. Omits `unknown_vms`, which that site has no record of, and includes the
/// disk lists of failed-over VMs, which are not replicated to it.
async fn fetch_remote_plan(
    context: &AgentContext,
    state: &State,
    run: &SiteRun,
    unknown_vms: &[VmId],
) -> Result<RunPlan, Refusal> {
    let mut known_run = compact_run(run);
    known_run.vms.retain(|row| !unknown_vms.contains(&row.vm));
    let mut accepted = BTreeSet::new();
    let mut plan = bare_plan(run.clone());
    if known_run.taking_part().next().is_some() {
        let local = collect_inventory(&context.node).await.vms;
        for row in &mut known_run.vms {
            row.progress.stays_off = local.get(&row.vm).is_some_and(|(_, local_vm)| !local_vm.running);
        }
        let unsent = local.into_iter().filter(|(vm, _)| state.vm(*vm).is_failed_over() && known_run.row(*vm).is_some());
        let mut disks: Vec<_> = unsent.map(|(vm, (_, local))| (vm, local.vm.disks)).collect();
        // In a large run, the rows leave no space in the message for disk lists.
        disks.truncate(if known_run.vms.len() > SiteRun::VMS_MAX / 2 { 0 } else { count_fitting(&disks) });
        let request = SiteRequest::Rehearse(known_run, disks);
        let remote = ask_for_plan(context, &run.peer, request).await?;
        accepted.extend(remote.run.vms.iter().filter(|row| remote.run.plans_rounds(row)).map(|row| row.vm));
        plan = RunPlan { run: run.clone(), ..remote };
    }
    plan.run.vms.iter_mut().for_each(|row| _ = row.progress.point.take_if(|_| !accepted.contains(&row.vm)));
    let note = |vm: VmId| match state.vm(vm).has_idle_replica(&run.peer) {
        true => format!("the VM will replicate to {} again; only the differences will be sent", run.peer),
        false => format!("{} has no copy of the VM, so its disks will be copied in full to new images", run.peer),
    };
    plan.notes.extend(unknown_vms.iter().map(|vm| (*vm, note(*vm))));
    Ok(plan)
}

/// Checks whether `to` can accept `vm`. Retries for a few seconds, because a restarted host needs time to list its VMs.
async fn probe_with_retries(
    context: &AgentContext,
    state: &State,
    vm: VmId,
    to: &Fqdn,
) -> Result<ReplicaSiteCheck, Refusal> {
    let deadline = tokio::time::Instant::now() + PLAN_TIMEOUT / 4;
    loop {
        let check = destination::probe_site(context, state, vm, to).await?;
        if check.blockers.iter().all(|why| why.code != codes::PRIMARY_UNKNOWN)
            || tokio::time::Instant::now() >= deadline
        {
            return Ok(check);
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Returns the blockers and notes for moving the VM of `row` to `to`. Sets `has_old_copy` if `to` knows the VM.
pub(in crate::site) async fn check_vm(
    context: &AgentContext,
    state: &State,
    row: &RunVm,
    to: &Fqdn,
) -> (ReplicaSiteCheck, Vec<(VmId, String)>) {
    let (vm, mut notes) = (state.vm(row.vm), Vec::new());
    let with_old_copy = |blockers| ReplicaSiteCheck { has_old_copy: true, blockers };
    let mut check = match (vm.failover(), vm.primary()) {
        (Some(failover), _) if failover.state.is_over() => {
            with_old_copy(landfall_store::state::not_final(failover).into_iter().collect())
        }
        (_, Some(primary)) if primary.to == *to => {
            let prepared = Box::pin(prepare(context, row.vm, &FailoverAction::Planned.into())).await;
            notes = prepared.vm.notes;
            with_old_copy(prepared.blockers)
        }
        _ => probe_with_retries(context, state, row.vm, to).await.unwrap_or_else(|error| with_old_copy(vec![error])),
    };
    if !vm.is_home()
        && (vm.peer() != Some(to) || state.vm(row.vm).home() != Some(to))
        && state.vm(row.vm).has_vm_itself()
    {
        check.blockers.extend(state.check_history(row.vm, &HistoryStep::Rehome(to.clone())).err());
    }
    // An unreachable host is not a blocker, because the run waits for the host.
    check.blockers.extend(
        ensure_instance_intact(context, state, row.vm).await.err().filter(|why| why.class != Class::Unreachable),
    );
    // A running old copy is not a blocker, because the run stops it.
    check.blockers.retain(|blocker| blocker.code != codes::PRIMARY_RUNS);
    check.blockers.iter_mut().for_each(|blocker| blocker.message = format!("{}: {}", row.name, blocker.message));
    // A VM that does not replicate to `to` yet has no planned failover to check. Finding these problems only at
    // shutdown would needlessly restart the VMs that were stopped earlier.
    if let Some(sending) = vm.sending().filter(|_| vm.primary().is_none_or(|primary| primary.to != *to)) {
        let host_notes = planned::sender_notes(&context.node, &sending).await;
        notes.extend(group_notes(&host_notes));
        check.blockers.extend(shutdown_blockers(&sending.vm, host_notes));
    }
    (check, notes.into_iter().map(|note| (row.vm, note)).collect())
}

/// Builds the request for a failback started at the home site. The request lists the VMs; the other site plans the run.
pub(in crate::site) fn failback_request(
    state: &State,
    run: &SiteRun,
    selection: &Selection,
    choices: RunChoices,
    dry_run: bool,
) -> SiteRequest {
    let home_vms =
        vms_shared_with(state, &run.peer).into_iter().filter(|vm| vm.is_home() && selection.considers(vm.id));
    let vms = home_vms.filter_map(|vm| Some(selection.row(state, vm.spec()?))).collect();
    let run = compact_run(&SiteRun { vms, ..run.clone() });
    SiteRequest::FailbackWith { run, dry_run, choices }
}

/// Handles a failback request from the VMs' home site.
pub(in crate::site) async fn handle_failback(
    context: &AgentContext,
    home: &Fqdn,
    remote: &SiteRun,
    RunChoices { in_place, discard_old_copy, .. }: RunChoices,
    dry_run: bool,
) -> Result<RunPlan, Refusal> {
    let state = context.node.state();
    if let Some((_, run)) = state.runs.half(home, remote.token).filter(|(_, run)| run.goal == Goal::Failback) {
        // The run already exists, because the request reached two hosts of this site.
        return Ok(bare_plan(run.clone().bounded()));
    }
    let left_out = remote.vms.iter().filter(|row| row.progress.step == RunStep::LeftOut);
    let only = remote.vms.iter().map(|row| row.vm).filter(|vm| is_selftest(*vm)).collect();
    let selection = Selection { only, except: left_out.map(|row| row.vm).collect() };
    let scope = FailbackScope { is_remote: true, selftest: selection.selftest(), ..FailbackScope::default() };
    let affected_vms =
        vms_shared_with(&state, home).into_iter().map(|vm| vm.id).chain(scope.departing_vms(&state, home));
    affected_vms
        .filter(|vm| selection.considers(*vm))
        .try_for_each(|vm| state.vm(vm).refuse_suspect(Action::SiteFailback.bare()))?;
    let run = SiteRun { goal: Goal::Failback, ..local_half(home, remote) };
    let choices = RunChoices { in_place, discard_old_copy, ..RunChoices::default() };
    plan_departure(context, run, (&selection, &scope), choices, dry_run).await.map(truncate_to_frame)
}
