//! A failed-over VM whose run may be lost must start again before its failover ends: that would end its second copy.

use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_store::State;

use crate::codes;
use crate::decide::vms::next_step::without_host;
use crate::node::vm_locations;
use crate::vms::context::AgentContext;
use crate::vms::peer::release::run_figures;
use crate::vms::status::reports::if_down;

/// Refuses a failed-over `vm` whose host is given up, does not answer, or lacks its images. Any other VM passes.
pub(crate) async fn require_run(context: &AgentContext, state: &State, vm: VmId) -> Result<(), Refusal> {
    let Some(promotion) = state.vm(vm).promotion else { return Ok(()) };
    if let Err(unknown) = state.refuse_unknown(vm) {
        return Err(Refusal { remedy: Box::pin(if_down(context, vm)).await, ..unknown });
    }
    let figures = run_figures(context, state, promotion.holder, vm).await;
    let fault = figures.map_err(|silent| silent.remedy(without_host(state, vm)))?.and_then(|figures| figures.fault);
    fault.filter(|fault| fault.code == codes::RUN_LOST).map_or(Ok(()), Err)
}

/// Whether the host of the failed-over `vm` says that it lacks its images, and that it does not run the VM.
pub(crate) async fn is_lost_and_off(context: &AgentContext, state: &State, vm: VmId) -> bool {
    let is_lost = Box::pin(require_run(context, state, vm)).await.is_err_and(|why| why.code == codes::RUN_LOST);
    let Some(promotion) = state.vm(vm).promotion.filter(|_| is_lost) else { return false };
    let round = vm_locations::recent(&context.node, Duration::ZERO).await;
    !round.silent.contains(&promotion.holder) && round.of(vm).runs_on.is_empty()
}
