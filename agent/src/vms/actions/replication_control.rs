//! `vm resume`, `vm resync` and `vm reset-statistics`, and the lookups that replication commands share.

use std::time::Duration;

use landfall_proto::feature;
use landfall_proto::id::VmId;
use landfall_proto::level::Form;
use landfall_proto::message::rewind::RewindRequest;
use landfall_proto::model::Command;
use landfall_proto::model::Primary;
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use super::rewind_points::send_to_member;
use crate::codes;
use crate::node::network::peers;
use crate::node::network::rpc;
use crate::node::network::targets::control_target;
use crate::node::workers::blocking::blocking;
use crate::vms::context::AgentContext;
use crate::vms::status::census::{committed_names, member_name, not_replicated_error, resolve};
use crate::vms::status::show;
use landfall_api::events::Happening;
use landfall_api::shapes::vm::{VmDetail, VmSelector};

/// How long the sending node may take to answer.
const SENDER_DEADLINE: Duration = Duration::from_secs(3);

/// Resumes a VM's replication. A remote primary is notified so that it can skip its retry delay; a lost notice costs
/// only that delay.
pub async fn resume(context: &AgentContext, vm: &VmSelector) -> Result<VmDetail, Refusal> {
    let id = resolve_replicated(context, vm).await?;
    let node = &context.node;
    node.proposer.commit(Command::Resume(id)).await?;
    record_event(context, id, "replication_resumed", "had its replication resumed at this site");
    peers::announce_resumed(node, id);
    show(context, &id.into()).await
}

/// Makes the sender resync with the replica before it sends further changes. At a replica site, ends the wait of a
/// forwarder whose points may be older than the third site's.
pub async fn resync(context: &AgentContext, vm: &VmSelector) -> Result<VmDetail, Refusal> {
    let (id, state) = (resolve_replicated(context, vm).await?, context.node.state());
    if let Some(far) = state.vm(id).forwarding_target().filter(|_| state.vm(id).sending().is_none())
        && let Some(replica) = state.vm(id).replica()
        && (replica.holder == context.node.me || state.cluster.level >= feature::DESCENT)
    {
        send_to_member(context, replica.holder, id, RewindRequest::ForwardOlder(Form)).await?;
        record_event(context, id, "resync_asked", &format!("will be forwarded, although {far} may have newer data"));
        return show(context, &id.into()).await;
    }
    let id = active_sending_record(context, vm).await?.vm.id;
    context.node.proposer.commit(Command::Resync(id)).await?;
    record_event(context, id, "resync_asked", "will be resynced with its replica");
    show(context, &id.into()).await
}

/// Resets the sender's statistics for a VM.
pub async fn reset_statistics(context: &AgentContext, vm: &VmSelector) -> Result<VmDetail, Refusal> {
    let sending = active_sending_record(context, vm).await?;
    let id = sending.vm.id;
    let (node, state) = (&context.node, context.node.state());
    let sender = sending.sender.ok_or_else(|| {
        Refusal::new(Class::Failed, codes::NO_SENDER, "no host of this site is currently replicating the VM")
            .field("vm")
            .remedy(format!("run `landfall vm show {vm}` to see why"))
    })?;
    if sender == node.me {
        context.senders.reset_statistics(id)?;
    } else {
        let target = control_target(&state, sender).ok_or_else(|| Refusal::not_found("node", &sender.to_string()))?;
        rpc::reset_statistics(id).ask(&node.calls, &target, SENDER_DEADLINE).await.map_err(|error| {
            let message = format!("{}, which replicates the VM, does not answer: {error}", member_name(&state, sender));
            Refusal::new(Class::Unreachable, codes::SENDER_UNREACHABLE, message)
                .remedy("check the host with `landfall node list`")
        })??;
    }
    record_event(context, id, "statistics_reset", "had its replication statistics reset");
    show(context, &id.into()).await
}

pub(crate) fn record_event(context: &AgentContext, vm: VmId, kind: &'static str, text: &str) {
    let node = &context.node;
    let vm_name = committed_names(&node.state()).remove(&vm).unwrap_or_default();
    node.events.record(Happening::info(kind, format!("{vm_name} {text}")).vm(vm).node(&node.name));
}

/// Resolves `vm` to its ID. Fails unless the VM is replicated from or to this site.
pub(crate) async fn resolve_replicated(context: &AgentContext, vm: &VmSelector) -> Result<VmId, Refusal> {
    let id = resolve(&context.node, vm).await?;
    let state = context.node.state();
    if state.vm(id).primary().is_some() || state.vm(id).replica().is_some() {
        return Ok(id);
    }
    Err(not_replicated_error(vm))
}

/// Returns the committed record of how this site replicates `vm`, which may be failed over to this site. Fails if this
/// site only has a replica.
pub(crate) async fn sending_record(context: &AgentContext, vm: &VmSelector) -> Result<Primary, Refusal> {
    let id = resolve_replicated(context, vm).await?;
    let state = context.node.state();
    state.vm(id).sending().ok_or_else(|| replica_only_error(&state, id))
}

fn replica_only_error(state: &State, vm: VmId) -> Refusal {
    let record = state.vm(vm);
    let name = record.spec().map_or_else(|| vm.to_string(), |spec| spec.name.to_string());
    let site = record.peer().map(ToString::to_string).unwrap_or_default();
    Refusal::new(Class::Refused, codes::IS_REPLICA_HERE, format!("this site has only a replica of {name}"))
        .field("vm")
        .remedy(format!("run the command at the primary site, {site}"))
}

/// Lets the points of this host's replica of `vm` replace the third site's. Fails if its forwarder is not waiting.
pub(super) async fn forward_older_points(context: &AgentContext, vm: VmId) -> Result<(), Refusal> {
    let state = context.node.state();
    let forwarded = state.vm(vm).forwarding_target().zip(state.vm(vm).replica());
    let (far, replica) = forwarded.ok_or_else(|| replica_only_error(&state, vm))?;
    let store = context.replicas.lock_with_fork(replica).await?;
    if !blocking(move || store.allow_forwarding()).await? {
        return Err(replica_only_error(&state, vm));
    }
    context.senders.retry_forwarding(far, vm);
    Ok(())
}

/// Like `sending_record`, for a command that needs an active sender. Fails if the VM is failed over to the
/// other site, or if replication has not resumed since `cluster recover`.
async fn active_sending_record(context: &AgentContext, vm: &VmSelector) -> Result<Primary, Refusal> {
    let sending = sending_record(context, vm).await?;
    let state = context.node.state();
    let record = state.vm(sending.vm.id);
    if record.is_right_unknown() && sending.sender.is_none() {
        return Err(Refusal::new(
            Class::Refused,
            codes::NO_SENDER,
            format!("replication of {vm} has not resumed since `cluster recover`"),
        )
        .field("vm")
        .remedy(format!("run `landfall failover status {vm}` to see the next step")));
    }
    if record.is_released() || record.rival().is_some() {
        return Err(Refusal::new(
            Class::Refused,
            codes::NO_SENDER,
            format!("{vm} is failed over to the other site, so this site is not replicating it"),
        )
        .field("vm")
        .remedy(format!("run the command at {}", sending.to)));
    }
    Ok(sending)
}
