//! `vm move --restart` and `node drain --restart`: failed-over VMs move to the hosts of their second copies.

use std::collections::BTreeSet;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::failover::{Restart, RestartedVm};
use landfall_api::shapes::values::{Step, WaitSeconds, timed_out};
use landfall_proto::id::{MemberId, NodeName, VmId};
use landfall_proto::model::{FailoverId, HistoryStep, Replica, StayStep};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use tokio::time::{sleep, timeout};

use crate::codes;
use crate::decide::failover::own_points::restart_candidates;
use crate::decide::failover::{admission, paused_error};
use crate::decide::vms::next_step::lost_host_remedy;
use crate::decide::vms::verb::stay_command;
use crate::failover::admission::Start;
use crate::node::{members::member_view, vm_service::vm_locations};
use crate::vms::actions::lost_instances::ensure_instance_intact;
use crate::vms::census::{member_name, resolve};
use crate::vms::context::AgentContext;
use crate::vms::peer::release::failover_progress;

/// How often a waiting caller polls.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A planned restart of one VM on another host.
struct VmRestart {
    vm: VmId,
    to: MemberId,
    step: StayStep,
}

fn find_member(state: &State, host: &NodeName, field: &str) -> Result<MemberId, Refusal> {
    let not_found_error =
        || Refusal::not_found("node", host.as_str()).field(field).remedy("run `landfall node list` to see the hosts");
    state.cluster.member_named(host).map(|member| member.id).ok_or_else(not_found_error)
}

/// Returns the replicas of the failed-over VMs that `request` selects.
async fn selected_replicas<'a>(
    context: &AgentContext,
    state: &'a State,
    request: &Restart,
) -> Result<Vec<&'a Replica>, Refusal> {
    let failed_over = || state.vms.replicas.values().filter(|replica| state.vm(replica.vm.id).is_failed_over());
    match (&request.vm, &request.from) {
        (Some(vm), None) => {
            let id = resolve(&context.node, &vm.parse()?).await?;
            let replica = failed_over().find(|replica| replica.vm.id == id).ok_or_else(|| {
                Refusal::new(Class::Refused, codes::NOT_FAILED_OVER, format!("VM {id} is not failed over to this site"))
                    .field("vm")
                    .remedy("omit --restart to move a replica; to move an ordinary VM, migrate it with libvirt")
            })?;
            Ok(vec![replica])
        }
        (None, Some(from)) => {
            let from = find_member(state, from, "from")?;
            Ok(failed_over().filter(|replica| replica.host == from).collect())
        }
        _ => Err(Refusal::invalid("vm", "", "specify either vm or from")),
    }
}

async fn plan_move(
    context: &AgentContext,
    state: &State,
    replica: &Replica,
    to: Option<MemberId>,
) -> Result<VmRestart, Refusal> {
    let (vm, vm_name) = (replica.vm.id, &replica.vm.name);
    let live: BTreeSet<MemberId> =
        member_view::liveness(&context.node).into_iter().filter(|(_, is_live)| *is_live).map(|(id, _)| id).collect();
    if !live.contains(&replica.host) {
        let host = member_name(state, replica.host);
        return Err(Refusal::new(
            Class::Refused,
            codes::NODE_SILENT,
            format!("{host}, which runs {vm_name}, does not answer"),
        )
        .remedy(lost_host_remedy(state, vm)));
    }
    state.vm(vm).sending().as_ref().and_then(paused_error).map_or(Ok(()), Err)?;
    ensure_instance_intact(context, state, vm).await?;
    let hosts = restart_candidates(state, replica, &live);
    let came_from = state.vm(vm).running().and_then(|run| run.handed_over_by).filter(|_| !state.vm(vm).has_forked());
    let Some(&to) = hosts.iter().find(|host| to.or(came_from).is_none_or(|to| to == **host)) else {
        let message = match to {
            Some(to) => format!("{} has no copy of {vm_name}, or does not answer", member_name(state, to)),
            None => format!("no other reachable host has a copy of {vm_name}"),
        };
        let remedy = match hosts.first() {
            Some(other) => format!(
                "run `landfall vm move {vm} --to {} --restart` to move the VM to the host that has a copy",
                member_name(state, *other)
            ),
            None => format!(
                "wait until a second host has a copy of the VM; run `landfall vm show {vm}` to see the progress"
            ),
        };
        return Err(Refusal::new(Class::Refused, codes::NO_COPY, message).field("to").remedy(remedy));
    };
    let host = member_name(state, to);
    if state.cluster.drained.contains(&to) {
        return Err(Refusal::new(
            Class::Refused,
            codes::DRAINED,
            format!("{host}, which has the copy of {vm_name}, is drained"),
        )
        .field("to")
        .remedy(format!("run `landfall node restore {host}` to return the host to service")));
    }
    let step = StayStep::PlanRestart { id: FailoverId(context.node.outside.random.u128()), to };
    state.check_history(vm, &HistoryStep::Stay(step.clone()))?;
    Ok(VmRestart { vm, to, step })
}

/// Fails unless every VM passes the preflight check on its new host. Records warnings as events, since the command
/// shows no plan.
async fn check_target_hosts(
    context: &AgentContext,
    state: &State,
    moves: &[VmRestart],
    overcommit: bool,
) -> Result<(), Refusal> {
    let survey = vm_locations::recent_survey(&context.node, Duration::ZERO).await;
    let is_off = |vm: VmId| {
        let host = state.vm(vm).failover().map(|failover| failover.host);
        state.vm(vm).has_forked()
            && !state.vm(vm).pending_start().is_some()
            && survey.locate(vm).is_running(host) == Some(false)
    };
    let starts: Vec<Start> = moves
        .iter()
        .map(|vm_move| Start { stays_off: is_off(vm_move.vm), ..Start::on(vm_move.to, vm_move.vm) })
        .collect();
    let mut events = Vec::new();
    for (vm_move, admitted) in
        moves.iter().zip(context.failover.admissions.admit_with_scaled_timeout(&starts, overcommit).await)
    {
        let name = state.vm(vm_move.vm).spec().map_or_else(|| vm_move.vm.to_string(), |spec| spec.name.to_string());
        events.extend(
            admitted
                .warnings
                .iter()
                .map(|text| Happening::warning("failover", format!("{name} restarts {text}")).vm(vm_move.vm)),
        );
        admission::require_admitted(admitted)
            .map_err(|why| Refusal { message: format!("cannot move {name}: {}", why.message), ..why })?;
    }
    for event in events {
        context.node.events.record(event);
    }
    Ok(())
}

/// Restarts failed-over VMs on other hosts. Checks all VMs first, so that none is stopped if any cannot move.
pub async fn restart(context: &AgentContext, request: Restart) -> Result<Vec<RestartedVm>, Refusal> {
    let state = context.node.state();
    let to = request.to.as_ref().map(|to| find_member(&state, to, "to")).transpose()?;
    let replicas = selected_replicas(context, &state, &request).await?;
    let mut moves = Vec::new();
    for replica in replicas.iter().filter(|replica| Some(replica.host) != to) {
        moves.push(plan_move(context, &state, replica, to).await?);
    }
    for replica in replicas.iter().filter(|replica| Some(replica.host) == to) {
        cancel_move(context, &state, replica).await?;
    }
    check_target_hosts(context, &state, &moves, request.overcommit).await?;
    for vm_move in &moves {
        context.node.proposer.commit(stay_command(vm_move.vm, vm_move.step.clone())).await?;
    }
    if let Some(wait) = request.wait_seconds {
        wait_for_moves(context, &moves, wait).await?;
    }
    let to_result = |replica: &Replica| {
        let host = moves.iter().find(|vm_move| vm_move.vm == replica.vm.id).map_or(replica.host, |vm_move| vm_move.to);
        RestartedVm { uuid: replica.vm.id, name: replica.vm.name.to_string(), node: member_name(&state, host) }
    };
    Ok(replicas.into_iter().map(to_result).collect())
}

/// Cancels a planned move of the VM of `replica`. If the guest has already shut down, its host starts it again.
async fn cancel_move(context: &AgentContext, state: &State, replica: &Replica) -> Result<(), Refusal> {
    let vm = replica.vm.id;
    let Some(planned) = state.vm(vm).planned_restart() else { return Ok(()) };
    context.node.proposer.commit(stay_command(vm, StayStep::RecallRestart(planned.id))).await?;
    if context.node.state().vm(vm).running().is_none_or(|running| running.id != planned.id) {
        return Ok(());
    }
    let message = format!(
        "it is too late to cancel the move, because {} has just moved to {}",
        replica.vm.name,
        member_name(state, planned.to)
    );
    Err(Refusal::new(Class::Refused, codes::RUN_MOVED_ON, message).remedy("repeat the command to move the VM back"))
}

async fn wait_for_moves(context: &AgentContext, moves: &[VmRestart], wait: WaitSeconds) -> Result<(), Refusal> {
    let mut waiting_for = "a guest is still shutting down".to_owned();
    let all_moved = async {
        for vm_move in moves {
            while let Some(why) = wait_reason(context, vm_move).await? {
                waiting_for = why;
                sleep(CHECK_INTERVAL).await;
            }
        }
        Ok(())
    };
    let result = timeout(wait.duration(), all_moved).await;
    result.unwrap_or_else(|_| Err(timed_out("the move has started", &waiting_for, wait)))
}

/// Returns what the move is waiting for, or `None` once the VM is on its new host and creating recovery points.
async fn wait_reason(context: &AgentContext, &VmRestart { vm, to, .. }: &VmRestart) -> Result<Option<String>, Refusal> {
    let state = context.node.state();
    let vm_name = state.vm(vm).spec().map_or_else(|| vm.to_string(), |spec| spec.name.to_string());
    if state.vm(vm).planned_restart().is_some() {
        return Ok(Some(format!("{vm_name} is still shutting down, or its last writes are being sent")));
    }
    if state.vm(vm).failover().is_none_or(|failover| failover.host != to) {
        if let Some(why) = state.vm(vm).given_back() {
            return Err(Refusal { message: format!("{vm_name}: {}", why.message), ..why.clone() });
        }
        return Err(Refusal::new(Class::Failed, codes::HANDOVER_ENDED, format!("the move of {vm_name} was aborted"))
            .remedy(
                "the VM remains on its previous host; run `landfall event tail --no-follow` on that host to see \
                 the reason",
            ));
    }
    let run = failover_progress(context, &state, to, vm).await.ok().flatten().unwrap_or_default();
    let is_up = state.vm(vm).has_forked() && matches!(Step::of(&run.step), Some(Step::Running | Step::Stopped));
    let why = run.fault.map(|error| format!(": {}", error.message)).unwrap_or_default();
    Ok((!is_up).then(|| format!("{vm_name} has not started on {}{why}", member_name(&state, to))))
}
