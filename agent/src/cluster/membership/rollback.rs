//! Detects at startup whether this node's consensus log was rolled back, for example by restoring a backup.
//!
//! The node asks the other members how far its log had reached. Until it knows, it does not vote, acknowledge entries,
//! start elections or lead, so its log cannot grow. A rolled-back log therefore stays shorter than the others remember,
//! however often the node restarts. Nodes that start together answer each other from their applied state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use landfall_proto::endpoint::Target;
use landfall_proto::id::{MemberId, NodeName};
use landfall_proto::message::control::ControlAnswer;
use landfall_proto::model::{LogMark, MemberList};
use landfall_proto::{Class, Refusal};
use tokio::time::sleep;

use crate::codes;
use crate::decide::cluster::rollback::{self, LogLoss, RecordedPosition, RollbackCheck, Verdict};
use crate::latest::Latest;
use crate::node::Node;
use crate::node::network::rpc;
use crate::node::network::targets::control_target;
use landfall_api::events::Happening;

/// How many times per leader lease period the members that have not answered are asked again.
const ROUNDS_PER_LEASE: u32 = 8;

/// Permanently excludes this node from consensus, and reports the rollback once.
fn exclude_self(node: &Node, loss: LogLoss) {
    if node.gate.close(loss) {
        let message = rollback::message_with_remedy(&node.name, &loss);
        tracing::error!("{message}");
        node.events.record(Happening::critical(codes::ROLLED_BACK, message).node(&node.name));
    }
}

/// Queries the other members until it is clear whether this node's log was rolled back. `saved_members` is the member
/// list from before the restart.
pub async fn check_at_startup(node: Node, saved_members: MemberList) {
    if !node.gate.awaits_log_check() {
        return;
    }
    let (lease, started_at) = (node.owner.lease(), node.outside.clock.now());
    let mut answers = BTreeMap::new();
    loop {
        let mut check = new_log_check(&node, &saved_members);
        if check.members.is_empty() {
            // Cluster creation was interrupted, so there is no other member to ask.
            node.gate.open();
            return;
        }
        check.answers = std::mem::take(&mut answers);
        let verdict = query_members(&node, &saved_members, &mut check, lease, started_at).await;
        answers = check.answers;
        match verdict {
            Verdict::Open => sleep(lease / ROUNDS_PER_LEASE).await,
            Verdict::Whole => {
                tracing::info!(answers = answers.len(), kept = %check.kept, "startup check passed: no other host reports that this host's consensus log was rolled back");
                node.gate.open();
                return;
            }
            Verdict::RolledBack(had) => {
                return exclude_self(&node, LogLoss { kept: check.kept, had: Some(had) });
            }
        }
    }
}

/// Returns the inputs of the rollback check: the end of this node's log, and the members to query.
fn new_log_check(node: &Node, saved_members: &MemberList) -> RollbackCheck {
    let (status, state) = (node.consensus.status(), node.state());
    let member_ids = state.cluster.members.keys().copied().chain(saved_members.members.iter().map(|member| member.id));
    let members: BTreeSet<MemberId> =
        member_ids.chain(status.voters.clone()).chain(status.learners).filter(|member| *member != node.me).collect();
    let is_voter = status.voters.contains(&node.me);
    let mut voters = status.voters;
    voters.remove(&node.me);
    if voters.is_empty() && !is_voter {
        // This node has no log yet, so treat every member as a possible voter.
        voters.clone_from(&members);
    }
    RollbackCheck { kept: node.consensus.kept(), is_voter, voters, members, ..RollbackCheck::default() }
}

/// Queries the members that have not answered yet, until there is a verdict or all requests have finished.
async fn query_members(
    node: &Node,
    saved_members: &MemberList,
    check: &mut RollbackCheck,
    lease: Duration,
    started_at: landfall_proto::seam::Time,
) -> Verdict {
    let unanswered_members = check.members.iter().filter(|member| !check.answers.contains_key(member));
    let targets = unanswered_members.filter_map(|member| Some((*member, member_target(node, saved_members, *member)?)));
    let mut requests: FuturesUnordered<_> = targets
        .map(|(member, target)| async move { (member, rpc::recall().ask(&node.calls, &target, lease / 2).await) })
        .collect();
    loop {
        check.waited = node.outside.clock.now().since(started_at);
        let verdict = rollback::detect_rollback(check, lease);
        if verdict != Verdict::Open {
            return verdict;
        }
        match requests.next().await {
            Some((member, Ok(Ok((committed, seen_as_leader))))) => {
                check.answers.insert(member, RecordedPosition { committed, seen_as_leader });
            }
            Some((member, other)) => {
                tracing::debug!(%member, ?other, "a member did not answer the startup check of this host's consensus log")
            }
            None => {
                check.waited = node.outside.clock.now().since(started_at);
                return rollback::detect_rollback(check, lease);
            }
        }
    }
}

fn member_target(node: &Node, saved_members: &MemberList, member: MemberId) -> Option<Target> {
    control_target(&node.state(), member).or_else(|| {
        let member = saved_members.by_id(member)?;
        Some(Target { cap: saved_members.cap.clone(), address: member.control, key: Some(member.key) })
    })
}

/// Answers a rollback check with the log positions that this node has recorded for `member`.
pub fn handle_query(node: &Node, member: MemberId) -> ControlAnswer {
    let noted: Option<LogMark> = node.state().cluster.marks.get(&member).copied();
    ControlAnswer::Recalled { noted, led: node.consensus.status().led(member) }
}

/// Returns the error with which a node answers queries while it is excluded from consensus.
pub fn not_participating_error() -> Refusal {
    Refusal::new(Class::Failed, codes::TAKES_NO_PART, "this host is not taking part in the site's quorum")
}

/// Returns true if this node may answer Raft RPCs.
///
/// If the log has listed no other member since startup, an incoming RPC shows that the log was rolled back to before
/// the others joined. In that case this function stops consensus.
pub async fn may_serve(node: &Node) -> bool {
    if !node.gate.is_open() {
        return false;
    }
    let status = node.consensus.status();
    let is_sole_member = status.learners.is_empty() && status.voters == BTreeSet::from([node.me]);
    if !is_sole_member || !node.consensus.began_alone() {
        return true;
    }
    exclude_self(node, LogLoss { kept: node.consensus.kept(), had: None });
    node.consensus.shutdown().await;
    false
}

/// Returns the nodes known to be rolled back, from local state and gossip.
pub fn rolled_back_nodes(node: &Node) -> Vec<(NodeName, LogLoss)> {
    let (state, view) = (node.state(), node.view.latest());
    let loss = |member: MemberId| match member == node.me {
        true => node.gate.loss(),
        false => view.get(&member).filter(|status| status.live)?.facts.as_ref()?.rolled_back,
    };
    state.cluster.members.values().filter_map(|member| Some((member.node.clone(), loss(member.id)?))).collect()
}
