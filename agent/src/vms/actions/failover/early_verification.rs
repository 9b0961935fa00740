//! Verifies the recovery point of an unplanned failover while the primary site does not answer.
//!
//! This is only what `point verify` does. A handover to an intact copy and the failover itself wait for the verdict.

use landfall_api::shapes::failover::FailoverAction;
use landfall_api::shapes::values::WaitSeconds;
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::message::control::PointState;
use landfall_proto::model::Replica;
use landfall_store::State;

use super::{FailoverRequest, PreparedAction, empty_plan, prepare_replica, primary};
use crate::node::network::peer_contact::while_unanswered;
use crate::vms::actions::verification::{START_FIRST_SECONDS, verify_on_member};
use crate::vms::context::AgentContext;

/// Returns the node and the point to verify, unless the failover is blocked or the point needs a repair.
fn verification_target(prepared: &PreparedAction) -> Option<(MemberId, u64)> {
    let point = prepared.chosen_point.as_ref().filter(|point| point.state != PointState::Damaged)?;
    prepared.verify_on.filter(|_| prepared.blockers.is_empty()).map(|member| (member, point.sequence))
}

/// Checks the primary site. If that takes a while and `request` is confirmed, verifies the chosen point meanwhile.
pub(super) async fn check_primary_and_verify(
    context: &AgentContext,
    state: &State,
    replica: &Replica,
    request: &FailoverRequest,
    prepared: &mut PreparedAction,
) {
    let is_confirmed = !request.dry_run && (request.yes || request.name.is_some());
    let target = verification_target(prepared).filter(|_| is_confirmed);
    let verification = async move {
        let ((member, point), wait) = (target?, WaitSeconds::try_from(START_FIRST_SECONDS).ok()?);
        verify_on_member(context, replica.vm.id, member, point, Some(wait)).await.ok()
    };
    let check = primary::check_primary_site(context, state, replica, request.force, prepared);
    let ((), progress) = while_unanswered(Box::pin(check), Box::pin(verification)).await;
    let Some(progress) = progress.flatten() else { return };
    if progress.damage.is_some() {
        // A point with known damage is never started early.
        prepared.chosen_point.iter_mut().for_each(|point| point.state = PointState::Damaged);
    } else if progress.verified_at.is_some() || (request.action == FailoverAction::Unplanned && !progress.touched.0) {
        prepared.verify_on = None;
    }
}

/// Starts verifying `point` if a failover of `vm` would. Errors are ignored, because the failover meets them again.
pub(crate) async fn start_verification(context: &AgentContext, vm: VmId, point: u64) {
    let state = context.node.state();
    let request = FailoverRequest { point: Some(point), ..FailoverAction::Unplanned.into() };
    let mut prepared = empty_plan(context, &state, vm, &request);
    Box::pin(prepare_replica(context, &state, vm, &request, &mut prepared)).await;
    if let Some((member, point)) = verification_target(&prepared) {
        drop(verify_on_member(context, vm, member, point, None).await);
    }
}
