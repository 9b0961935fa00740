//! Transfers leadership to another node without waiting for failure detection. The *owner* is the acting leader, which
//! has committed a claim to the site's client access point (CAP).
//!
//! The owner stops acting, releases its resources, and waits for its in-flight actions to drain. It commits its
//! resignation, so no further command of its term is executed. It then transfers Raft leadership to the successor,
//! which claims the CAP. Two owners never act at once: the old owner stops first, and resumes only after a new claim.
//!
//! The cluster has no owner for about 0.1 s, compared with 2.5 to 3 s for an election. If the successor fails to claim
//! the CAP, the old owner stays out of elections for one lease so that another node can win, and the command reports
//! the resulting owner.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::id::{MemberId, Term};
use landfall_proto::seam::Time;
use landfall_proto::{Class, Refusal};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::codes;
use crate::decide::cluster::leader_transfer::{self, LeaderCandidate};
use crate::decide::cluster::voters;
use crate::latest::Latest;
use crate::node::lease::handover::HandoverRequest;
use crate::node::network::targets::control_target;
use crate::node::quorum::no_quorum::no_quorum_error;
use crate::node::{Node, members::member_view, network::rpc};

/// How long to wait for the new leader to confirm that it is active, once it has committed its leadership claim.
const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(2);

/// The interval for polling whether the new leader is active.
const ACTIVATION_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long to wait for the successor to catch up with the log.
const CATCH_UP_DEADLINE: Duration = Duration::from_secs(3);

/// The result of a completed leadership transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnerChanged {
    /// The new leader.
    pub owner: MemberId,
    /// The new leader's term.
    pub term: Term,
    /// An upper bound on the time without a leader, measured until the new leader confirmed that it is active.
    pub gap: Duration,
}

/// Transfers leadership from this node to `to`, or by default to the best candidate. Fails without changing anything if
/// `to` is not an eligible successor.
pub async fn transfer_leadership(node: &Node, to: Option<MemberId>) -> Result<OwnerChanged, Refusal> {
    if let Some(to) = to {
        wait_while_behind(node, to).await;
    }
    let own_term = node.owner.active_term().ok_or_else(no_quorum_error)?;
    if to == Some(node.me) {
        return Ok(OwnerChanged { owner: node.me, term: own_term, gap: Duration::ZERO });
    }
    let candidates = successor_candidates(node);
    let successor = match to {
        Some(to) => {
            let candidate = candidates.iter().find(|successor| successor.member == to);
            let candidate = candidate.ok_or_else(|| Refusal::not_found("node", &to.to_string()))?;
            leader_transfer::check_successor(candidate)?;
            candidate
        }
        None => leader_transfer::best_successor(&candidates).ok_or_else(no_successor_error)?,
    };
    transfer_to(node, successor, &candidates).await
}

/// Waits briefly for `member` to catch up with the log, for example after the previous leadership transfer.
async fn wait_while_behind(node: &Node, member: MemberId) {
    let is_behind = |candidate: &LeaderCandidate| {
        candidate.member == member
            && leader_transfer::check_can_lead(candidate).is_err_and(|refusal| refusal.code == codes::NODE_BEHIND)
    };
    let mut status = node.consensus.watch_status();
    let caught_up = async {
        while node.owner.active_term().is_some()
            && successor_candidates(node).iter().any(is_behind)
            && status.changed().await.is_ok()
        {}
    };
    _ = timeout(CATCH_UP_DEADLINE, caught_up).await;
}

/// Transfers leadership to `successor`, one of `candidates`, promoting it to voter if needed. Fails without changing
/// anything if that node cannot lead.
pub async fn transfer_to(
    node: &Node,
    successor: &LeaderCandidate,
    candidates: &[LeaderCandidate],
) -> Result<OwnerChanged, Refusal> {
    leader_transfer::check_can_lead(successor)?;
    let to = successor.member;
    if !successor.is_voter {
        let _guard = node.proposer.voter_lock().lock().await;
        let new_voters = voters::replace_voter(&node.consensus.status().voters, node.me, to, candidates);
        node.consensus.change_voters(new_voters).await.map_err(|error| error.refusal())?;
    }
    let (answer, answer_rx) = oneshot::channel();
    node.owner.handover.submit(HandoverRequest { to, requested_at: node.outside.clock.now(), reply: answer })?;
    let (owner, term, stopped_at) = answer_rx.await.map_err(|_| no_quorum_error())??;
    let gap = wait_until_active(node, owner, term).await.since(stopped_at);
    let name =
        |member| node.state().cluster.members.get(&member).map(|member| member.node.to_string()).unwrap_or_default();
    if owner != to {
        let message = format!(
            "{} did not take over as the site's leader; the leader is now {} (term {term})",
            name(to),
            name(owner)
        );
        return Err(Refusal::new(Class::Failed, codes::NOT_TAKEN_OVER, message)
            .field("node")
            .remedy("try again, or choose another host from `landfall node list`"));
    }
    let message =
        format!("{} is now the site's leader; the site had no leader for at most {} ms", name(owner), gap.as_millis());
    node.events
        .record(Happening::info("cap_handed_over", message).with("term", &term).with("gap_ms", &gap.as_millis()));
    Ok(OwnerChanged { owner, term, gap })
}

/// Waits until `owner` is the active leader of `term` or the wait times out. Returns the time at which the wait ended.
async fn wait_until_active(node: &Node, owner: MemberId, term: Term) -> Time {
    let deadline = Instant::now() + ACTIVATION_TIMEOUT;
    let target = control_target(&node.state(), owner).filter(|_| owner != node.me);
    while Instant::now() < deadline {
        let is_active = match &target {
            None => node.owner.active_term() >= Some(term),
            Some(target) => {
                let response = rpc::confirm().ask(&node.calls, target, ACTIVATION_TIMEOUT).await;
                matches!(response, Ok(Ok((active_term, _))) if active_term >= term)
            }
        };
        if is_active {
            break;
        }
        sleep(ACTIVATION_POLL_INTERVAL).await;
    }
    node.outside.clock.now()
}

fn no_successor_error() -> Refusal {
    Refusal::new(Class::Refused, codes::NO_HEIR, "no other host can take over as the site's leader").remedy(
        "run `landfall node list` and check that another host is up, is a voter, and is neither drained nor \
             a witness",
    )
}

/// Returns every other member as a candidate for a leadership transfer, whether eligible or not.
pub fn successor_candidates(node: &Node) -> Vec<LeaderCandidate> {
    let (state, status, live) = (node.state(), node.consensus.status(), member_view::liveness(node));
    let (down, quarantined) = (node.down.latest(), node.quarantines.snapshot());
    state
        .cluster
        .members
        .values()
        .filter(|member| member.id != node.me)
        .map(|member| LeaderCandidate {
            member: member.id,
            node: member.node.clone(),
            witness: member.witness,
            drained: state.cluster.drained.contains(&member.id),
            quarantined: quarantined.contains_key(&member.id),
            up: live.get(&member.id) == Some(&true) && !down.contains_key(&member.id),
            is_voter: status.voters.contains(&member.id),
            lag: status
                .followers
                .get(&member.id)
                .filter(|progress| progress.matched.is_some())
                .map(|progress| progress.lag),
        })
        .collect()
}
