//! Fixes the point from which a failover starts by default, while the primary site may still replace it.

use std::time::Duration;

use landfall_api::shapes::failover::FailoverAction;
use landfall_proto::id::VmId;
use landfall_proto::message::site::{MemberAnswer, MemberRequest};
use landfall_store::State;
use tokio::time::timeout;

use crate::decide::replica_host::reported_restores::preferred_point;
use crate::node::network::rpc;
use crate::vms::context::AgentContext;
use crate::vms::peer::release;

/// How long a replica host may take to choose a point. It first finishes the change set that it is applying.
const CHOOSE_DEADLINE: Duration = Duration::from_secs(5);

/// Pins the newest point if the primary may still be sending, and returns its number. `None` if that is unnecessary,
/// or the replica host is unreachable, busy or too old; the newest listed point is then used.
pub(crate) async fn pin_newest_point(
    context: &AgentContext,
    vm: VmId,
    action: FailoverAction,
    force: bool,
) -> Option<u64> {
    let primary_may_send = action == FailoverAction::Test || (action == FailoverAction::Unplanned && force);
    let state = context.node.state();
    let is_receiving = !state.vm(vm).is_pinned() || (action == FailoverAction::Test && state.vm(vm).makes_own_points());
    let host = state.vm(vm).replica().filter(|_| primary_may_send && is_receiving)?.host;
    // The default is then the restore's target, which is pinned already.
    if is_restored(context, &state, vm).await {
        return None;
    }
    if host == context.node.me {
        return timeout(CHOOSE_DEADLINE, context.replicas.points.pin_newest(vm)).await.ok()?.ok();
    }
    match rpc::member(MemberRequest::Choose(vm)).try_ask_member(&context.node, host, CHOOSE_DEADLINE).await? {
        MemberAnswer::Chosen(sequence) => Some(sequence),
        _ => None,
    }
}

/// Returns true if `vm` starts from the target of a restore by default, instead of from its newest point.
async fn is_restored(context: &AgentContext, state: &State, vm: VmId) -> bool {
    let is_reported = state.vm(vm).reported_restore().is_some() || state.vm(vm).behind_report().is_some();
    let Some(replica) = state.vm(vm).replica().filter(|_| is_reported) else { return false };
    let report = release::replica_report(context, state, replica).await;
    report.is_ok_and(|host| preferred_point(state, vm, &host.points, None).is_some())
}
