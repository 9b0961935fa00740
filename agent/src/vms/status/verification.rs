//! Asks a replica host how far it has verified a recovery point.

use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::message::control::ProofFigures;
use landfall_store::state::VmRecord;
use tokio::time::timeout;

use crate::codes;
use crate::node::network::rpc;
use crate::vms::context::AgentContext;

/// How long the replica host may take to report progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);

/// The shorter progress timeout that `vm list` uses.
const LIST_PROGRESS_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Returns true if verification has finished, with or without damage.
pub(crate) fn is_finished(progress: &ProofFigures) -> bool {
    progress.verified_at.is_some() || progress.damage.is_some()
}

pub(crate) async fn request_progress(
    context: &AgentContext,
    vm: VmId,
    member: MemberId,
    point: u64,
    begin: bool,
) -> Result<ProofFigures, Refusal> {
    let node = &context.node;
    if member == node.me {
        return Box::pin(context.replicas.integrity.verify_point(vm, Some(point), begin)).await;
    }
    rpc::prove(vm, point, begin).ask_member(node, member, PROGRESS_TIMEOUT, codes::HOLDER_UNREACHABLE).await
}

/// Returns the percentage verified of the point that a failed-over VM runs from, while verification is in progress.
pub(crate) async fn background_percent(context: &AgentContext, vm: &VmRecord<'_>) -> Option<u8> {
    let failover = vm.failover()?;
    let query =
        request_progress(context, vm.id, failover.host, context.node.state().vm(vm.id).runs_from()?.sequence, false);
    let progress = timeout(LIST_PROGRESS_TIMEOUT, query).await.ok()?.ok().filter(|progress| !is_finished(progress))?;
    u8::try_from(progress.read_bytes.saturating_mul(100) / progress.bytes.max(1)).ok().map(|percent| percent.min(99))
}
