//! `vm resume`, `vm resync` and `vm reset-statistics`, and the lookups that replication commands share.

use std::time::Duration;

use landfall_proto::feature;
use landfall_proto::id::VmId;
use landfall_proto::model::Command;
use landfall_proto::model::Primary;
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::node::members::levels::require_level;
use crate::node::network::peers;
use crate::node::network::rpc;
use crate::node::network::targets::control_target;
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

/// Makes the sender resync with the replica before it sends further changes.
pub async fn resync(context: &AgentContext, vm: &VmSelector) -> Result<VmDetail, Refusal> {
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
    if state.primaries.contains(&id) || state.replicas.contains(&id) {
        return Ok(id);
    }
    Err(not_replicated_error(vm))
}

/// Returns the committed record of how this site replicates `vm`, which may be failed over to this site. Fails if this
/// site only has a replica.
pub(crate) async fn sending_record(context: &AgentContext, vm: &VmSelector) -> Result<Primary, Refusal> {
    let id = resolve_replicated(context, vm).await?;
    let state = context.node.state();
    check_failed_over_support(context, id)?;
    state.sending(id).ok_or_else(|| {
        let site = state.vm(id).peer().map(ToString::to_string).unwrap_or_default();
        Refusal::new(Class::Refused, codes::IS_REPLICA_HERE, format!("this site has only a replica of {vm}"))
            .field("vm")
            .remedy(format!("run the command at the primary site, {site}"))
    })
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
    if record.is_released() || record.rival.is_some() {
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

/// Fails for a failed-over VM if the site has older hosts, which would ignore changes to its replication.
pub(crate) fn check_failed_over_support(context: &AgentContext, vm: VmId) -> Result<(), Refusal> {
    if !context.node.state().vm(vm).is_failed_over() {
        return Ok(());
    }
    require_level(&context.node, "this command for a failed-over VM", feature::FAILED_OVER_RECORDS)
}
