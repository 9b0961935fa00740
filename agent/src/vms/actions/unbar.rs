//! `vm unbar`: the only way to lift the start block on half-written images whose restore or failback will never finish.

use landfall_api::events::Happening;
use landfall_api::shapes::point::{VmUnbar, VmUnbarred};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::model::SiteChange;
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::node::replication::half_written::is_half_written;
use crate::vms::census::resolve;
use crate::vms::context::AgentContext;

/// Abandons the unfinished write to a VM's images and lifts its start block.
pub async fn unbar(context: &AgentContext, selector: &VmSelector, request: VmUnbar) -> Result<VmUnbarred, Refusal> {
    let node = &context.node;
    // A VM that has left this site and is not replicated can only be named by its UUID.
    let vm = match selector.to_string().parse() {
        Ok(vm) => vm,
        Err(_) => resolve(node, selector).await?,
    };
    let state = node.state();
    let outcome = if state.vm(vm).is_half_restored() || state.vm(vm).refuse_torn().is_err() || is_half_written(node, vm)
    {
        "can be started and replicated even though its images are only partly written. Run `landfall vm restore` \
         again before you start it"
    } else if state.vm(vm).awaits_unreplicated() || (state.vm(vm).replica().is_some() && state.vm(vm).is_home()) {
        "is no longer expected to fail back. Incomplete image files get the suffix .half-written; do not start a \
         VM from a half written volume"
    } else {
        let message = format!("VM {vm} is not blocked by a half written disk image on this host");
        return Err(Refusal::new(Class::NotFound, codes::NOT_FOUND, message)
            .field("vm")
            .remedy("run the command on the host that `landfall doctor` reports"));
    };
    if !request.yes {
        let message = format!("this command needs confirmation. Afterwards, VM {vm} {outcome}");
        return Err(Refusal::new(Class::Refused, codes::NOT_CONFIRMED, message).remedy("confirm with --yes"));
    }
    node.proposer.commit_change(SiteChange::Unbar(vm)).await?;
    context.failover.restores.abandon_restore(vm).await?;
    let summary = format!("VM {vm} {outcome}.");
    node.events.record(Happening::warning("image_abandoned", summary.clone()).vm(vm).node(&node.name));
    Ok(VmUnbarred { uuid: vm, summary })
}
