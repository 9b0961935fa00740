//! Implements `site failover --lost-host`: restarts failed-over VMs from their newest recovery points after their host
//! has died or lost its storage.
//!
//! A new run starts the VMs in boot order. If another run is in progress, the VMs all start at once instead, and that
//! run tracks their progress.

use std::collections::BTreeSet;
use std::time::Duration;

use landfall_api::shapes::Utc;
use landfall_api::shapes::failover::{FailoverAction, FailoverRequest, LostHost};
use landfall_api::shapes::run::{RunSelector, RunStatus};
use landfall_proto::id::{MemberId, NodeName, VmId};
use landfall_proto::message::control::{Consistency, Point};
use landfall_proto::message::site::{MemberRequest, RunPlan};
use landfall_proto::model::{
    Action, FailoverId, Goal, Replica, RunChoices, RunStep, RunVm, Side, SiteChange, SiteRun, StayStep,
};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use crate::codes;
use crate::decide::failover::own_points::restart_candidates;
use crate::decide::plan::site::{Selection, bare_plan, empty_run, leave_out};
use crate::decide::replica_host::arrival_times;
use crate::decide::replica_host::points::newest_reachable;
use crate::decide::vms::next_step::force_cancel_remedy;
use crate::decide::vms::verb::{no_replica_error, stay_command};
use crate::failover::set_stays_off;
use crate::node::{Node, members::member_view, vm_service::vm_locations};
use crate::site::ask_node;
use crate::site::commands::{commit_plan, plan_status, resolve_all, status};
use crate::vms::actions::failover;
use crate::vms::census::{self, fetch_replica_report, member_name};
use crate::vms::context::AgentContext;
use crate::vms::requests::join_bounded;

/// How long a reachable host may take to check a VM's images.
const CHECK_DEADLINE: Duration = Duration::from_secs(5);
const STOP_DEADLINE: Duration = Duration::from_secs(60);

/// Returns true if the failed-over `vm` ran on the lost `host`. After `cluster recover`, that host is either no longer
/// a member or has rejoined.
fn ran_on_host(state: &State, vm: VmId, host: &NodeName) -> bool {
    let record = state.vm(vm);
    let Some(failover) = record.failover().filter(|failover| !failover.state.is_over()) else { return false };
    let member = state.cluster.member_named(host).map(|member| member.id);
    match record.unknown_right().is_some_and(|mark| mark.lost_instance && mark.decided.is_none()) {
        true => member.is_none() || state.vm(vm).left_behind_on() == Some(host),
        false => member == Some(failover.host),
    }
}

async fn is_reachable(node: &Node, state: &State, host: MemberId) -> bool {
    let Some(member) = state.cluster.members.get(&host) else { return false };
    host == node.me
        || member_view::liveness(node).get(&host) == Some(&true)
        || census::list_member_vms(node, member).await.is_some()
}

/// Asks the reachable `host` to stop `vm` and hand it to the host `to`. Without `to`, only checks that this is allowed.
async fn ask_to_release(context: &AgentContext, host: MemberId, vm: VmId, to: Option<MemberId>) -> Result<(), Refusal> {
    let state = context.node.state();
    let host_name = member_name(&state, host);
    let deadline = if to.is_some() { STOP_DEADLINE } else { CHECK_DEADLINE };
    match ask_node(context, host, MemberRequest::GiveUpInstance(vm, to), deadline).await {
        Err(why) if why.code != codes::NODE_ANSWERS => {
            let message = format!("{host_name} is reachable and may still be running its VMs: {}", why.message);
            Err(Refusal::new(Class::Refused, codes::NODE_ANSWERS, message).field("host").remedy(format!(
                "if {host_name} failed only moments ago, repeat this command; otherwise power the host off first"
            )))
        }
        answer => answer.map(drop),
    }
}

fn confirm_host(request: &LostHost) -> Result<(), Refusal> {
    let host = &request.host;
    let message = match request.name.as_deref().map(str::trim) {
        Some(typed) if !typed.eq_ignore_ascii_case(host.as_str()) => {
            format!("the host is called {host}, not {}", quoted(typed))
        }
        None if !request.yes && !request.dry_run => "this command needs confirmation".to_owned(),
        _ => return Ok(()),
    };
    let remedy = format!("confirm with --name {host} or --yes, or preview the changes with --dry-run");
    Err(Refusal::new(Class::Refused, codes::NOT_CONFIRMED, message).field("name").remedy(remedy))
}

/// Chooses the host on which the VM of `replica` restarts, and the newest usable recovery point on that host.
async fn choose_host_and_point(
    context: &AgentContext,
    state: &State,
    replica: &Replica,
) -> Result<(MemberId, Point), Refusal> {
    let (node, vm) = (&context.node, replica.vm.id);
    // The VM may have been migrated to another host and still be running.
    if let Some(host) = vm_locations::recent_survey(node, Duration::ZERO)
        .await
        .locate(vm)
        .runs_on
        .iter()
        .find(|host| **host != replica.host)
    {
        return Err(Refusal::new(
            Class::Refused,
            codes::STILL_RUNNING,
            format!("the VM is still running on {}", member_name(state, *host)),
        )
        .remedy("if the VM is hung because its disks are gone, power it off on that host, then repeat this command"));
    }
    let live: BTreeSet<MemberId> =
        member_view::liveness(node).into_iter().filter(|(_, is_live)| *is_live).map(|(host, _)| host).collect();
    let recovered_host = state.vm(vm).is_right_unknown().then_some(replica.host);
    // A host that was briefly down has left the in-sync set, but still has recovery points.
    let out_of_sync = live.iter().copied().filter(|host| {
        !replica.in_sync.contains(host) && state.cluster.members.get(host).is_some_and(|member| !member.witness)
    });
    // The VM's current host is a candidate too: it may have lost the running VM's images but kept the replica.
    let in_sync = restart_candidates(state, replica, &live).into_iter().chain(live.get(&replica.host).copied());
    // The fork (the first point since the failover) is unknown if `cluster recover` ran on a host without points.
    let is_since_failover = |point: &&Point| {
        state.vm(vm).fork().map_or(state.vm(vm).runs_from().is_none(), |fork| point.sequence >= fork.number)
    };
    let mut best: Option<(MemberId, Point)> = None;
    let mut unreadable_on = None;
    for host in recovered_host.into_iter().chain(in_sync).chain(out_of_sync) {
        let Some(copy) = fetch_replica_report(context, host, vm).await else { continue };
        if copy.points.is_empty() && copy.fault.is_some() && host != replica.host && replica.in_sync.contains(&host) {
            unreadable_on = Some(host);
        }
        let newest_own_point = newest_reachable(&copy.points).filter(is_since_failover);
        let start = state
            .vm(vm)
            .runs_from()
            .filter(|_| newest_own_point.is_none() || !(state.vm(vm).has_forked() || recovered_host.is_some()));
        let start = start.map(|start| copy.points.iter().find(|point| arrival_times::point_name(point) == start));
        let Some(point) = start.unwrap_or(newest_own_point) else { continue };
        if replica.in_sync.contains(&host) {
            return Ok((host, point.clone()));
        }
        if best.as_ref().is_none_or(|(_, other)| other.sequence < point.sequence) {
            best = Some((host, point.clone()));
        }
    }
    best.ok_or_else(|| no_copy_error(vm, unreadable_on.map(|host| member_name(state, host))))
}

/// Returns the error for a VM that no host can restart. A copy that is only unreadable must be named, because the last
/// resort discards the writes that it holds.
fn no_copy_error(vm: VmId, unreadable_on: Option<NodeName>) -> Refusal {
    let (message, first_step) = match unreadable_on {
        Some(host) => (
            format!("{host} has a copy of the VM, but cannot read it"),
            "mount or repair that host's storage, and repeat this command",
        ),
        None => ("no other reachable host has a copy of the VM".to_owned(), "start the hosts that are down"),
    };
    Refusal::new(Class::Refused, codes::NO_COPY, message)
        .remedy(format!("{first_step}; if no copy is left, {}", force_cancel_remedy(vm)))
}

async fn plan_row(context: &AgentContext, state: &State, replica: &Replica, selection: &Selection) -> RunVm {
    let (vm, mut row) = (replica.vm.id, selection.row(state, &replica.vm));
    if row.progress.step == RunStep::LeftOut {
        return row;
    }
    let is_after_fork = |point: &Point| state.vm(vm).fork().is_some_and(|fork| point.sequence > fork.number);
    let was_off = |point: &Point| point.consistency == Consistency::Off && is_after_fork(point);
    match choose_host_and_point(context, state, replica).await {
        Ok((_, point)) if was_off(&point) && selection.only.is_empty() && !state.vm(vm).stays_off() => {
            let host = state.vm(vm).left_behind_on().cloned().unwrap_or_else(|| member_name(state, replica.host));
            let start = format!("run {} to start it", state.vm(vm).advise(Action::Unplanned).lost_host(host));
            // Repeat the remedy in the message, because the run's table shows only the message.
            leave_out(
                &mut row,
                Refusal::new(Class::Refused, codes::VM_OFF, format!("the VM was shut off; {start}")).remedy(start),
            );
        }
        Ok((host, point)) => {
            // A row that starts out with a failover ID makes the run move the VM to the host named in the row.
            row.progress.failover = state.vm(vm).failover().map(|failover| failover.id);
            row.progress.node = Some(member_name(state, host));
            row.progress.stays_off = state.vm(vm).stays_off() && selection.only.is_empty();
            row.progress.point = Some(arrival_times::point_name(&point));
            row.progress.taken_at = Some(arrival_times::capture_time(state, vm, &point));
        }
        Err(why) => (row.progress.step, row.progress.fault) = (RunStep::Failed, Some(why)),
    }
    row
}

/// Restarts the failed-over `vm` on the host `to`, after the VM's host or storage was lost.
pub(in crate::site) async fn restart(context: &AgentContext, vm: VmId, to: MemberId) -> Result<(), Refusal> {
    let node = &context.node;
    let state = node.state();
    let replica = state.vm(vm).replica().ok_or_else(|| no_replica_error(vm))?;
    if member_view::liveness(node).get(&replica.host) == Some(&true) {
        return ask_to_release(context, replica.host, vm, Some(to)).await;
    }
    if replica.host == to {
        return Ok(());
    }
    let step = StayStep::Restart { epoch: replica.epoch, id: FailoverId(node.outside.random.u128()), to };
    node.proposer.commit(stay_command(vm, step)).await.map(drop)
}

/// Skips the VMs that `host` refuses to release. Fails if the host refuses all of them.
async fn skip_unreleased_vms(context: &AgentContext, host: MemberId, rows: &mut [RunVm]) -> Result<(), Refusal> {
    let state = context.node.state();
    let selected = rows.iter_mut().filter(|row| row.progress.step != RunStep::LeftOut);
    let check = async |row: &mut RunVm| {
        if state.vm(row.vm).left_behind_on().is_some() {
            return Ok(());
        }
        ask_to_release(context, host, row.vm, None).await.inspect_err(|why| leave_out(row, why.clone()))
    };
    join_bounded(selected.map(check).collect()).await.into_iter().reduce(Result::or).unwrap_or(Ok(()))
}

/// Plans the restart of the lost host's VMs and, unless this is a dry run, starts it.
pub async fn fail_over(context: &AgentContext, request: LostHost, by: String) -> Result<RunStatus, Refusal> {
    let (node, state, host) = (&context.node, context.node.state(), &request.host);
    let selection = Selection {
        only: resolve_all(node, &request.vms, None).await?,
        except: resolve_all(node, &request.except, None).await?,
    };
    let member = state.cluster.member_named(host).map(|member| member.id);
    let mut replicas: Vec<&Replica> =
        state.vms.replicas.values().filter(|replica| ran_on_host(&state, replica.vm.id, host)).collect();
    replicas.retain(|replica| selection.considers(replica.vm.id));
    replicas.sort_by_key(|replica| (state.vm(replica.vm.id).boot().order, replica.vm.name.clone()));
    let Some(first) = replicas.iter().find(|entry| selection.row(&state, &entry.vm).progress.step != RunStep::LeftOut)
    else {
        return Err(Refusal::new(
            Class::NotFound,
            codes::NO_FAILOVER,
            format!("no matching VM is failed over to {host}"),
        )
        .field("host")
        .remedy("run `landfall vm list` to see each VM's host, or `landfall site status` to see the latest failover"));
    };
    let mut rows =
        join_bounded(replicas.iter().map(|replica| plan_row(context, &state, replica, &selection)).collect()).await;
    let warning = match member.filter(|member| replicas.iter().any(|replica| replica.host == *member)) {
        Some(member) if is_reachable(node, &state, member).await => {
            skip_unreleased_vms(context, member, &mut rows).await?;
            format!(
                "{host} is reachable, but the disk images of these VMs are missing. If the storage is merely \
                 unmounted, mount it instead of failing over."
            )
        }
        _ => format!(
            "Make sure that {host} is powered off and stays off. If it has only lost its network, these VMs will \
             run on two hosts at once (split brain)."
        ),
    };
    confirm_host(&request)?;
    let (token, now) = (FailoverId(node.outside.random.u128()), node.outside.clock.wall());
    let run = SiteRun { vms: rows, ..empty_run(token, Goal::Failover, first.primary.clone(), by, now) };
    let blockers = Vec::from_iter(nothing_starts_error(&run));
    let shortages = host_warnings(context, &state, &run).await;
    let plan = RunPlan { warnings: [vec![warning], shortages.clone()].concat(), blockers, ..bare_plan(run) };
    if request.dry_run {
        return Ok(plan_status(context, &state, plan));
    }
    let mut started = execute_plan(context, &state, plan).await?;
    started.warnings.extend(shortages);
    Ok(started)
}

/// Returns an error if `run` has no VM left to start and at least one VM has a fault.
fn nothing_starts_error(run: &SiteRun) -> Option<Refusal> {
    let failed = run
        .vms
        .iter()
        .filter(|row| row.progress.fault.is_some())
        .max_by_key(|row| row.progress.step == RunStep::Failed);
    let row = failed.filter(|_| run.vms.iter().all(|row| row.progress.step.is_over()))?;
    let why = row.progress.fault.clone()?;
    Some(Refusal { message: format!("no VM would start; {}: {}", row.name, why.message), ..why })
}

/// Returns warnings about resources that the new hosts lack. The warnings do not prevent the VMs from starting.
async fn host_warnings(context: &AgentContext, state: &State, run: &SiteRun) -> Vec<String> {
    let warnings =
        context.failover.admissions.cached_warnings(&super::failover::planned_starts(state, run), false).await;
    warnings.into_iter().filter_map(|(vm, text)| Some(format!("{} {text}.", run.row(vm)?.name))).collect()
}

async fn execute_plan(context: &AgentContext, state: &State, mut plan: RunPlan) -> Result<RunStatus, Refusal> {
    plan.blockers.pop().map_or(Ok(()), Err)?;
    let peer = plan.run.peer.clone();
    if let Some(failback) = plan.run.taking_part().find_map(|row| state.vm(row.vm).failback_run()) {
        context.node.proposer.commit_change(SiteChange::Cancel(failback, None)).await?;
    }
    let state = &context.node.state();
    let active = state.vm_records().active_real_runs().find(|(_, run)| run.peer == peer && run.goal != Goal::Drill);
    let active =
        active.filter(|_| state.vm_records().refuse_run(&peer, Goal::Failover).is_err()).map(|(number, _)| number);
    let is_of_peer = |row: &RunVm| state.vm(row.vm).peer() == Some(&peer);
    for row in plan.run.vms.iter().filter(|row| row.progress.step == RunStep::Waiting) {
        let host = row.progress.node.as_ref().and_then(|host| state.cluster.member_named(host));
        set_stays_off(&context.node, row.vm, row.progress.stays_off).await?;
        let is_replica_host = |host: MemberId| state.vm(row.vm).replica().is_some_and(|replica| replica.host == host);
        if state.vm(row.vm).is_right_unknown() {
            let keep = FailoverRequest { keep: Some(Side::Here), yes: true, ..FailoverAction::Resolve.into() };
            Box::pin(failover::run_action(context, &row.vm.into(), keep)).await?;
        } else if let Some(host) = host.filter(|host| active.is_some() || !is_of_peer(row) || is_replica_host(host.id))
        {
            restart(context, row.vm, host.id).await?;
        }
    }
    match active {
        Some(number) => {
            let mut run = status(context, RunSelector(Some(number)))?;
            run.warnings.extend(plan.run.vms.iter().filter_map(|row| {
                let (host, taken_at) = row.progress.node.as_ref().zip(row.progress.taken_at)?;
                Some(format!("{} will start on {host} with its data as of {}.", row.name, Utc(taken_at)))
            }));
            Ok(run)
        }
        None => commit_plan(context, plan, &RunChoices::default()).await,
    }
}
