//! Detects a failed-over VM whose host or images are lost.
//!
//! Such a VM (a *lost run*) must be restarted before it is adopted, detached or moved, since ending its failover drops
//! its second copy.

use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_store::State;

use crate::codes;
use crate::decide::vms::next_step::lost_host_remedy;
use crate::node::vm_service::vm_locations;
use crate::vms::context::AgentContext;
use crate::vms::peer::release::failover_progress;
use crate::vms::status::reports::remedy_if_down;

/// Fails if `vm` is failed over and its host is declared lost, is unreachable, or lacks the VM's images.
pub(crate) async fn ensure_instance_intact(context: &AgentContext, state: &State, vm: VmId) -> Result<(), Refusal> {
    let Some(failover) = state.vm(vm).failover() else { return Ok(()) };
    if let Err(unknown) = state.vm(vm).refuse_unknown() {
        return Err(Refusal { remedy: Box::pin(remedy_if_down(context, vm)).await, ..unknown });
    }
    let progress = failover_progress(context, state, failover.host, vm).await;
    let error = progress
        .map_err(|unreachable| unreachable.remedy(lost_host_remedy(state, vm)))?
        .and_then(|progress| progress.fault);
    error.filter(|error| error.code == codes::RUN_LOST).map_or(Ok(()), Err)
}

/// Returns true if the host of the failed-over `vm` reports its images as lost, and no reachable host runs the VM.
pub(crate) async fn is_lost_and_off(context: &AgentContext, state: &State, vm: VmId) -> bool {
    let is_lost =
        Box::pin(ensure_instance_intact(context, state, vm)).await.is_err_and(|why| why.code == codes::RUN_LOST);
    let Some(failover) = state.vm(vm).failover().filter(|_| is_lost) else { return false };
    let survey = vm_locations::recent_survey(&context.node, Duration::ZERO).await;
    !survey.unreachable.contains(&failover.host) && survey.locate(vm).runs_on.is_empty()
}
