//! Implements `broker move`, which makes another host the leader. The site's floating IP address moves with the role.

use std::time::Duration;

use landfall_api::shapes::cluster::{BrokerMove, BrokerMoved};
use landfall_proto::Refusal;
use landfall_proto::id::{MemberId, Term};
use tokio::time::{Instant, timeout};

use super::clusters::find_member;
use crate::cluster::owner;
use crate::codes;
use crate::node::quorum::no_quorum::no_quorum_error;
use crate::node::{Node, network::rpc, quorum::confirm};

/// Timeout for a leadership transfer. Covers the leader's first lease, starting the transfer, another election if the
/// target fails, and the final query.
const MOVE_DEADLINE: Duration = Duration::from_secs(25);

/// Transfers leadership to the requested host.
pub async fn broker_move(node: &Node, request: BrokerMove) -> Result<BrokerMoved, Refusal> {
    confirm::catch_up(node).await?;
    let state = node.state();
    let to = find_member(&state, &request.to).map_err(|refusal| refusal.field("to"))?;
    let cap = state.cap().ok_or_else(no_quorum_error)?.clone();
    let (owner, term, gap_ms) = match change_owner(node, Some(to.id)).await {
        // A request is resent if its connection closes, as after a CA rotation, and may find its first attempt running.
        Err(busy) if busy.code == codes::BUSY => wait_for_new_leader(node, to.id).await.ok_or(busy)?,
        changed => changed?,
    };
    let owner = node.state().cluster.members.get(&owner).map_or(to.node, |member| member.node.clone());
    Ok(BrokerMoved { cap, owner, term, gap_ms })
}

/// Asks the leader to hand over. Returns the new leader, its term, and the time without a leader in milliseconds.
pub async fn change_owner(node: &Node, to: Option<MemberId>) -> Result<(MemberId, Term, u64), Refusal> {
    let gap_ms = |gap: Duration| u64::try_from(gap.as_millis()).unwrap_or(u64::MAX);
    confirm::catch_up(node).await?;
    if node.owner.active_term().is_some() {
        let transfer = owner::transfer_leadership(node, to).await?;
        return Ok((transfer.owner, transfer.term, gap_ms(transfer.gap)));
    }
    let target = node.owner_target()?;
    rpc::change_owner(to).ask(&node.calls, &target, MOVE_DEADLINE).await?
}

/// Waits for a leadership transfer in progress. Returns `None` unless `member` becomes the leader.
async fn wait_for_new_leader(node: &Node, member: MemberId) -> Option<(MemberId, Term, u64)> {
    let started = Instant::now();
    let mut states = node.consensus.watch_state();
    let claimed = states.wait_for(|state| state.cluster.leadership.is_some_and(|leader| leader.member == member));
    let leader = timeout(MOVE_DEADLINE / 2, claimed).await.ok()?.ok()?.cluster.leadership?;
    confirm::catch_up(node).await.ok()?;
    Some((member, leader.term, started.elapsed().as_millis() as u64))
}
