//! `broker move`: who owns the CAP, as an operator wants it.

use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::{MemberId, Term};

use super::clusters::find;
use crate::cluster::owner;
use crate::node::Node;
use crate::node::confirm;
use crate::node::no_quorum::no_quorum;
use crate::node::question;
use landfall_api::shapes::broker::{BrokerMove, BrokerMoved};

/// How long the owner may take to hand the CAP over: its first lease, the start of the change, another election if the
/// named node fails, and the final query.
const MOVE_DEADLINE: Duration = Duration::from_secs(25);

/// Gives the CAP to another node.
pub async fn broker_move(node: &Node, request: BrokerMove) -> Result<BrokerMoved, Refusal> {
    let state = node.state();
    let to = find(&state, &request.to).map_err(|refusal| refusal.field("to"))?;
    let cap = state.cap().ok_or_else(no_quorum)?.clone();
    let (owner, term, gap_ms) = change_owner(node, Some(to.id)).await?;
    let owner = node.state().members.get(&owner).map_or(to.node, |member| member.node.clone());
    Ok(BrokerMoved { cap, owner, term, gap_ms })
}

/// Has the owner hand the CAP over. Returns the new owner, its term, and the gap in milliseconds.
pub async fn change_owner(node: &Node, to: Option<MemberId>) -> Result<(MemberId, Term, u64), Refusal> {
    let gap_ms = |gap: Duration| u64::try_from(gap.as_millis()).unwrap_or(u64::MAX);
    confirm::catch_up(node).await?;
    if node.owner.acting().is_some() {
        let done = owner::order(node, to).await?;
        return Ok((done.owner, done.term, gap_ms(done.gap)));
    }
    let target = node.owner_target()?;
    question::change_owner(to).ask(&node.calls, &target, MOVE_DEADLINE).await?
}
