//! `vm start` and `vm stop`.

use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::events::Happening;
use landfall_api::shapes::vm::{VmPower, VmSelector, VmStart, VmState};
use landfall_proto::id::VmId;
use landfall_proto::level::Form;
use landfall_proto::message::control::LocalVm;
use landfall_proto::model::{Member, SiteChange};
use landfall_proto::{Class, Refusal, feature};
use landfall_vm::bars::locked_remedy;
use landfall_vm::service::STOP_DEADLINE;

use crate::codes;
use crate::decide::failover::hosts::is_barred;
use crate::failover::end_pending_start;
use crate::failover::set_stays_off;
use crate::node::Node;
use crate::node::network::rpc;
use crate::node::network::targets::control_target;
use crate::node::vm_service::vm_locations;
use crate::vms::census::{list_member_vms, member_name, resolve};
use crate::vms::context::AgentContext;
use crate::vms::extension::claims;
use crate::vms::status::reports::remedy_if_down;

/// How long another node may take to start or stop a VM: its VM service's timeout plus a margin.
const POWER_TIMEOUT: Duration = Duration::from_secs(STOP_DEADLINE.as_secs() + 10);

/// Starts a VM on the node that has it, or stops it if `start` is `None`.
pub(crate) async fn set_power(
    context: &AgentContext,
    vm: &VmSelector,
    start: Option<VmStart>,
) -> Result<Vec<VmPower>, Refusal> {
    let (node, on) = (&context.node, start.is_some());
    let (id, state) = (resolve(node, vm).await?, node.state());
    let queries = state.cluster.members.values().filter(|member| !member.witness).map(|member| async move {
        Some((
            member,
            list_member_vms(node, member).await?.into_iter().find(|local| local.vm.id == id && !local.replica)?,
        ))
    });
    let mut hosts: Vec<(&Member, LocalVm)> = join_all(queries).await.into_iter().flatten().collect();
    // libvirt may define the VM on several nodes. A second node must never start it on the same disks.
    if hosts.iter().any(|(_, local)| local.running) {
        hosts.retain(|(_, local)| local.running);
    } else if on && state.vm(id).returning().is_some() {
        hosts.clear();
    } else if let Some(sender) = state.vm(id).sending().and_then(|sending| sending.sender) {
        hosts.retain(|(member, _)| member.id == sender);
    }
    let refused = |code, why: &str, remedy: String| {
        Err(Refusal::new(Class::Refused, code, format!("{vm} {why}")).field("vm").remedy(remedy))
    };
    match hosts.as_slice() {
        [(member, local)] => {
            if !on {
                end_pending_start(node, id).await?;
            } else if !local.running && is_barred(&state, id, member.id) {
                // The host sets its bar only after the commit, and may fail to.
                let remedy = locked_remedy(id);
                return refused(codes::VM_LOCKED, &format!("is blocked from starting on {}", member.node), remedy);
            } else if !local.running && start.is_some_and(|start| !start.force) {
                Box::pin(refuse_second_instance(context, vm, local)).await?;
            }
            let result = set_power_on_member(node, member, local, on).await?;
            if state.vm(id).failover().is_some_and(|failover| failover.host == member.id) {
                record_desired_state(node, &result).await;
            } else if !on && !local.running {
                keep_off(node, id).await;
            }
            Ok(vec![result])
        }
        [] if state.vm(id).replica().is_some() && !state.vm(id).is_failed_over() => {
            let site = state.vm(id).peer().map(ToString::to_string).unwrap_or_default();
            let hint =
                remedy_if_down(context, id).await.filter(|_| on).map(|step| format!("; {step}")).unwrap_or_default();
            refused(codes::VM_IS_REPLICA, "is a replica at this site", format!("run the command at {site}{hint}"))
        }
        [] if state.vm(id).is_failed_over() => refused(
            codes::NO_NODE,
            "was not found on any reachable host",
            remedy_if_down(context, id).await.unwrap_or_default(),
        ),
        [] => refused(
            codes::NO_NODE,
            "was not found on any reachable host",
            "run `landfall node list` to see which host is down".to_owned(),
        ),
        several => {
            let nodes: Vec<&str> = several.iter().map(|(member, _)| member.node.as_str()).collect();
            refused(
                codes::ON_SEVERAL_NODES,
                &format!("exists on more than one host: {}", nodes.join(" and ")),
                "remove the VM's definition from all but one of these hosts".to_owned(),
            )
        }
    }
}

/// Fails if the stopped VM `local` may be running elsewhere (invariant R18).
async fn refuse_second_instance(context: &AgentContext, vm: &VmSelector, local: &LocalVm) -> Result<(), Refusal> {
    claims::refuse_claimed(context, &local.vm).await?;
    let (hosts, silent) = vm_locations::observe(&context.node, local.vm.id, Duration::ZERO).await;
    let name = |host: &_| member_name(&context.node.state(), *host);
    let (code, message, remedy) = match (hosts.runs_on.first().map(name), silent.first().map(name)) {
        (Some(host), _) => {
            (codes::STILL_RUNNING, format!("{vm} is already running on {host}"), "no action is needed".to_owned())
        }
        (None, Some(host)) => (
            codes::NODE_SILENT,
            format!("{vm} may be running on {host}, which does not answer"),
            format!("if {host} is powered off or does not run the VM, run `landfall vm start {vm} --force`"),
        ),
        (None, None) => return Ok(()),
    };
    Err(Refusal::new(Class::Refused, code, message).field("vm").remedy(remedy))
}

/// Commits whether a failed-over VM should stay off. Never fails, since a site without a quorum must still be able to
/// stop VMs; an unrecorded stop only produces a warning event.
async fn record_desired_state(node: &Node, result: &VmPower) {
    let is_off = result.vm_state == VmState::Stopped;
    if let Err(refusal) = set_stays_off(node, result.uuid, is_off).await
        && is_off
    {
        let message = format!(
            "{} was stopped, but will start again when its host reboots ({}); repeat `landfall vm stop` later to \
             keep it off",
            result.name, refusal.message
        );
        node.events.record(Happening::warning("vm_power", message).vm(result.uuid).node(&result.node));
    }
}

/// Commits that the primary `vm` is off on purpose, which ends `left_off`. Without a quorum, that problem remains.
async fn keep_off(node: &Node, vm: VmId) {
    let state = node.state();
    if state.vm(vm).primary().is_some() && state.cluster.level >= feature::IDLE_VMS {
        drop(node.proposer.commit_change(SiteChange::KeepOff(Form, vm)).await);
    }
}

/// Stops all VMs on this node concurrently; one failure does not affect the others. Used before a reboot, after which
/// failed-over VMs start again.
pub(crate) async fn stop_all(node: &Node) -> Result<Vec<VmPower>, Refusal> {
    // Query the service directly and fail if it is down. An empty cached list would suggest that nothing is running.
    let (reports, state) = (node.vms.service()?.list().await?, node.state());
    let me = state.cluster.members.get(&node.me).ok_or_else(|| Refusal::not_found("node", node.name.as_str()))?;
    let running = reports.into_iter().filter(|report| report.state == VmState::Running);
    let running: Vec<_> =
        running.map(|report| LocalVm { vm: report.vm, replica: false, running: true, fault: None }).collect();
    // Ignore errors: a node that is about to be powered off may have no quorum.
    join_all(running.iter().map(|local| end_pending_start(node, local.vm.id))).await;
    join_all(running.iter().map(|local| set_power_on_member(node, me, local, false))).await.into_iter().collect()
}

async fn set_power_on_member(node: &Node, member: &Member, local: &LocalVm, on: bool) -> Result<VmPower, Refusal> {
    let (uuid, name) = (local.vm.id, local.vm.name.to_string());
    if member.id == node.me {
        node.vms.set_power(uuid, on).await?;
    } else {
        let target =
            control_target(&node.state(), member.id).ok_or_else(|| Refusal::not_found("node", member.node.as_str()))?;
        rpc::power(uuid, on).ask(&node.calls, &target, POWER_TIMEOUT).await??;
    }
    let (vm_state, word) = if on { (VmState::Running, "started") } else { (VmState::Stopped, "stopped") };
    node.events
        .record(Happening::info("vm_power", format!("{name} was {word} on request")).vm(uuid).node(&member.node));
    Ok(VmPower { uuid, name, node: member.node.clone(), vm_state })
}
