//! `vm set`: what is changed of a running replication.

use landfall_proto::model::Command;
use landfall_proto::{Class, Refusal};

use super::pausing::{record_event, sending};
use crate::codes;
use crate::node::levels::check_frequency;
use crate::vms::context::AgentContext;
use crate::vms::status::show;
use landfall_api::shapes::vm::{VmDetail, VmSelector};
use landfall_api::shapes::vm_set::VmSet;

/// Changes the interval, points or limit of a VM. The other side is asked first, so that its refusal changes nothing
/// here. If the local change then fails, repeating the command completes it.
pub async fn set(context: &AgentContext, vm: &VmSelector, request: VmSet) -> Result<VmDetail, Refusal> {
    let VmSet { frequency_seconds, recovery_points, limit } = request;
    if frequency_seconds.is_none() && recovery_points.is_none() && limit.is_none() {
        return Err(Refusal::new(Class::Usage, codes::NOTHING_TO_SET, "no option to change is given")
            .field("limit")
            .remedy("give --limit, --frequency, --recovery-points, --order or --port"));
    }
    let primary = sending(context, vm).await?;
    let id = primary.vm.id;
    let state = context.node.state();
    let frequency = frequency_seconds.unwrap_or(primary.frequency);
    // A failed-over VM takes its frequency home.
    check_frequency(&context.node, state.vm(id).peer().unwrap_or(&primary.to), frequency)?;
    let points = recovery_points.map_or(primary.recovery_points, |points| points.get());
    if (frequency_seconds.is_some() || recovery_points.is_some()) && !state.vm(id).is_failed_over() {
        // Also if nothing changes here: a replica that was made of an old copy has that copy's options.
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
