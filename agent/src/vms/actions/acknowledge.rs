//! `vm acknowledge`: ends the warning about an unusual change. Other sites cannot trigger it.

use landfall_api::events::Happening;
use landfall_api::shapes::unusual_change::VmAcknowledged;
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::Refusal;
use landfall_proto::model::SiteChange;
use landfall_proto::unusual_change::ChangeStep;

use crate::decide::replica_host::unusual_change::finding;
use crate::vms::context::AgentContext;
use crate::vms::status::census::resolve;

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
