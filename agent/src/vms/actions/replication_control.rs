//! `vm set`, `vm resume`, `vm resync`, `vm acknowledge` and `vm reset-statistics`: control the replication of a VM.
//! Other sites cannot trigger `vm acknowledge`.

use std::collections::BTreeSet;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::vm::{DiskSelection, VmAcknowledged, VmDetail, VmSelector, VmSet};
use landfall_proto::id::{DiskTarget, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::rewind::RewindRequest;
use landfall_proto::model::{Command, Primary, SiteChange};
use landfall_proto::unusual_change::ChangeStep;
use landfall_proto::{Class, Refusal, feature};
use landfall_store::State;
use landfall_vm::launching::is_disk_of_guest;

use super::rewind_points::send_to_member;
use crate::codes;
use crate::decide::replica_host::unusual_change::finding;
use crate::node::network::targets::control_target;
use crate::node::network::{peers, rpc};
use crate::node::workers::blocking::blocking;
use crate::vms::census::{collect_inventory, committed_names, member_name, not_replicated_error, resolve};
use crate::vms::context::AgentContext;
use crate::vms::status::show;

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
        && (replica.host == context.node.me || state.cluster.level >= feature::DESCENT)
    {
        send_to_member(context, replica.host, id, RewindRequest::ForwardOlder(Form)).await?;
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

/// Changes a VM's replication interval, number of recovery points or bandwidth limit.
///
/// The replica site is updated first, so that a rejection changes nothing locally. If saving them here then fails,
/// repeating the command completes the change.
pub async fn set_options(context: &AgentContext, vm: &VmSelector, request: VmSet) -> Result<VmDetail, Refusal> {
    let VmSet { frequency_seconds, recovery_points, limit } = request;
    if frequency_seconds.is_none() && recovery_points.is_none() && limit.is_none() {
        return Err(Refusal::new(Class::Usage, codes::NOTHING_TO_SET, "no setting to change was specified")
            .field("limit")
            .remedy("specify --limit, --frequency, --recovery-points, --order or --port"));
    }
    let primary = sending_record(context, vm).await?;
    let id = primary.vm.id;
    let state = context.node.state();
    let frequency = frequency_seconds.unwrap_or(primary.frequency);

    let points = recovery_points.map_or(primary.recovery_points, |points| points.get());
    if (frequency_seconds.is_some() || recovery_points.is_some()) && !state.vm(id).is_failed_over() {
        // Send the options even if they are unchanged: a replica made from the VM's old disks has its old options.
        let placed = context.senders.place(&primary.to, &primary.vm, frequency, points).await;
        if (frequency, points) != (primary.frequency, primary.recovery_points) {
            placed?;
        }
    }
    let recovery_points = recovery_points.map(|points| points.get());
    let command = Command::Adjust { vm: id, frequency: frequency_seconds, recovery_points, limit };
    context.node.proposer.commit(command).await?;
    record_event(context, id, "replication_changed", "has new replication options");
    show(context, &id.into()).await
}

/// Changes which disks are replicated. The sender then treats them like disks that were detached or attached.
pub async fn select_disks(
    context: &AgentContext,
    vm: &VmSelector,
    request: DiskSelection,
) -> Result<VmDetail, Refusal> {
    let primary = sending_record(context, vm).await?;
    let id = primary.vm.id;
    // Use the host's own report, since only that includes a new disk that cannot be replicated.
    let spec = collect_inventory(&context.node).await.vms.remove(&id).map_or(primary.vm, |(_, local)| local.vm);
    let disks: Vec<_> =
        spec.disks.into_iter().map(|disk| disk.target).filter(|disk| is_disk_of_guest(disk.as_str())).collect();
    let names = disks.iter().map(DiskTarget::as_str).collect::<Vec<_>>().join(", ");
    let mut excluded = BTreeSet::from_iter(primary.excluded);
    if let Some(unknown) =
        request.exclude.iter().chain(&request.include).find(|disk| !disks.contains(disk) && !excluded.contains(*disk))
    {
        return Err(Refusal::invalid("disk", unknown.as_str(), &format!("the VM's disks are: {names}")));
    }
    if let Some(conflict) = request.exclude.iter().find(|disk| request.include.contains(disk)) {
        return Err(Refusal::invalid("disk", conflict.as_str(), "either exclude the disk or include it"));
    }
    excluded.extend(request.exclude);
    excluded.retain(|disk| !request.include.contains(disk));
    if disks.iter().all(|disk| excluded.contains(disk)) {
        return Err(Refusal::invalid("exclude", &names, "leave at least one disk to replicate"));
    }
    let change = SiteChange::Exclude(id, excluded.into_iter().collect());
    context.node.proposer.commit_change(change).await?;
    record_event(context, id, "replication_changed", "has a new list of excluded disks");
    show(context, &id.into()).await
}

/// Ends the warning about a VM. Its held points stay.
pub async fn acknowledge(context: &AgentContext, selector: &VmSelector) -> Result<VmAcknowledged, Refusal> {
    let node = &context.node;
    let vm = resolve(node, selector).await?;
    let (state, now) = (node.state(), node.retention_clock.now());
    let Some(warning) = finding(&state, vm, now) else {
        let remedy =
            "run `landfall doctor` to list this site's warnings; only the replica site warns of unusual changes";
        return Err(Refusal::not_found("warning for the VM", &selector.to_string()).field("vm").remedy(remedy));
    };
    node.proposer.commit_change(SiteChange::Changes(vm, ChangeStep::Acknowledge)).await?;
    let message = format!("an operator acknowledged this warning: {}", warning.message);
    node.events.record(Happening::info("change_acknowledged", message).vm(vm));
    Ok(VmAcknowledged::new(vm, state.vm(vm).change_holds(now).iter().map(|hold| hold.point.sequence).collect()))
}
