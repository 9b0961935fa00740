//! Client for rewind and restore requests to the site that stores a VM's recovery points.

use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::Root;
use landfall_proto::message::control::Point;
use landfall_proto::message::rewind::{RestoreRequest, RewindAnswer, RewindRequest, Which};
use landfall_proto::message::site::{SiteAnswer, SiteRequest};
use landfall_proto::model::{DiskSpec, Primary};
use tokio::time::sleep;

use crate::node::network::answers::unexpected_response_error;
use crate::node::{Node, network::peers, network::rpc};

/// The timeout for one request.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between polls for a point that is being built. It is short because the replica host also waits.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A recovery point, with its disks and their root hashes.
pub type BuiltPoint = (Point, Vec<(DiskSpec, Root)>);

pub async fn ask_replica_site(node: &Node, primary: &Primary, request: RewindRequest) -> Result<RewindAnswer, Refusal> {
    let (state, to) = (node.state(), &primary.to);
    let peer = state.peers.get(to).ok_or_else(|| Refusal::not_found("peer", to.as_str()))?;
    let question = rpc::site(SiteRequest::Rewind(primary.vm.id, request));
    let unreachable_error = |why: Refusal| {
        let message = format!("{to}, which stores the VM's recovery points, does not answer: {}", why.message);
        Refusal { message, ..why }.remedy("try again once `landfall status` shows that the site is reachable")
    };
    match peers::ask_peer_within(node, peer, &question, REQUEST_TIMEOUT).await.map_err(unreachable_error)?? {
        SiteAnswer::Rewind(answer) => Ok(answer),
        _ => Err(unexpected_response_error(to.as_str())),
    }
}

/// Requests the recovery point `which` through `send`, and polls until the replica host has built it.
pub async fn build_point<F>(which: Which, send: impl Fn(RewindRequest) -> F) -> Result<BuiltPoint, Refusal>
where
    F: Future<Output = Result<RewindAnswer, Refusal>>,
{
    loop {
        match send(RewindRequest::Make(which)).await? {
            RewindAnswer::Making => sleep(POLL_INTERVAL).await,
            RewindAnswer::Point(point, disks) if !matches!(which, Which::Number(requested) if requested != point.sequence) =>
            {
                return Ok((point, disks));
            }
            _ => return Err(unexpected_response_error("the replica host")),
        }
    }
}

/// Notifies the replica site of a step in the VM's restore.
pub async fn notify_restore_step(node: &Node, primary: &Primary, step: RestoreRequest) -> Result<(), Refusal> {
    ask_replica_site(node, primary, RewindRequest::Restore(step)).await.map(drop)
}
