//! What the node says of a VM that is failed over to this cluster.

use landfall_proto::id::VmId;
use landfall_proto::message::control::RunFigures;
use landfall_proto::model::PromotionState;
use landfall_store::State;

use crate::vms::parts::Parts;
use crate::vms::peer::release::run_figures;

/// What the VM does, where it is to run here; `None` where it is not, or its node does not answer.
pub(crate) async fn run(control: &Parts, state: &State, vm: VmId) -> Option<RunFigures> {
    let runs = |state| matches!(state, PromotionState::Running | PromotionState::Completed | PromotionState::Reversing);
    let holder = state.promotions.get(&vm).filter(|promotion| runs(promotion.state))?.holder;
    run_figures(control, state, holder, vm).await.ok().flatten()
}
