//! `vm set`: changes the options and the disk selection of a replicated VM.

use std::collections::BTreeSet;

use landfall_api::shapes::disks::DiskSelection;
use landfall_api::shapes::vm::{VmDetail, VmSelector};
use landfall_api::shapes::vm_set::VmSet;
use landfall_proto::id::DiskTarget;
use landfall_proto::model::{Command, SiteChange};
use landfall_proto::{Class, Refusal};
use landfall_vm::launching::is_disk_of_guest;

use super::replication_control::{record_event, sending_record};
use crate::codes;
use crate::vms::context::AgentContext;
use crate::vms::status::census::collect_inventory;
use crate::vms::status::show;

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
