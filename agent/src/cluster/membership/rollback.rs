//! After a start, asks the others how far this node's log had come. The node takes no part in consensus until that is
//! known.
//!
//! The log does not grow meanwhile: the node does not vote, acknowledge, stand or keep leading. So a rolled-back node
//! never has more than its disk kept, however often it starts, and the others remember more. Nodes that start together
//! answer one another from their applied state.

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
use crate::decide::cluster::rollback::{self, Asking, Loss, Remembered, Verdict};
use crate::node::Node;
use crate::node::question;
use crate::node::targets::control_target;
use landfall_api::events::Happening;

/// How many times per lease the members that have not answered are asked again.
const ROUNDS_PER_LEASE: u32 = 8;

/// Keeps this node out for good, and says so once.
fn shut(node: &Node, loss: Loss) {
    if node.gate.shut(loss) {
        let message = rollback::told(&node.name, &loss);
        tracing::error!("{message}");
        node.events.record(Happening::critical(codes::ROLLED_BACK, message).node(&node.name));
    }
}

/// Asks until it is known whether this node has everything that the others remember of it; `listed` are the members
/// that it had applied last.
pub async fn ask_after_start(node: Node, listed: MemberList) {
    if !node.gate.awaits_log_check() {
        return;
    }
    let (lease, begun) = (node.owner.lease(), node.outside.clock.now());
    let mut answers = BTreeMap::new();
    loop {
        let mut asking = asking(&node, &listed);
        if asking.members.is_empty() {
            // The founding was interrupted, so no other node can remember anything.
            node.gate.open();
            return;
        }
        asking.answers = std::mem::take(&mut answers);
        let verdict = one_round(&node, &listed, &mut asking, lease, begun).await;
        answers = asking.answers;
        match verdict {
            Verdict::Open => sleep(lease / ROUNDS_PER_LEASE).await,
            Verdict::Whole => {
                tracing::info!(answers = answers.len(), kept = %asking.kept, "startup check passed: no other host reports that this host's consensus log was rolled back");
                node.gate.open();
                return;
            }
            Verdict::RolledBack(had) => {
                return shut(&node, Loss { kept: asking.kept, had: Some(had) });
            }
        }
    }
}

/// Whom this node asks, by what it knows now.
fn asking(node: &Node, listed: &MemberList) -> Asking {
    let (status, state) = (node.consensus.status(), node.state());
    let known = state.members.keys().copied().chain(listed.members.iter().map(|member| member.id));
    let members: BTreeSet<MemberId> =
        known.chain(status.voters.clone()).chain(status.learners).filter(|member| *member != node.me).collect();
    let votes = status.voters.contains(&node.me);
    let mut voters = status.voters;
    voters.remove(&node.me);
    if voters.is_empty() && !votes {
        // It has no log yet; the voters are among these members.
        voters.clone_from(&members);
    }
    Asking { kept: node.consensus.kept(), votes, voters, members, ..Asking::default() }
}

/// Asks those who have not answered yet, until the answers decide or all have had their time.
async fn one_round(
    node: &Node,
    listed: &MemberList,
    asking: &mut Asking,
    lease: Duration,
    begun: landfall_proto::seam::Time,
) -> Verdict {
    let missing = asking.members.iter().filter(|member| !asking.answers.contains_key(member));
    let targets = missing.filter_map(|member| Some((*member, target(node, listed, *member)?)));
    let mut asked: FuturesUnordered<_> = targets
        .map(|(member, target)| async move { (member, question::recall().ask(&node.calls, &target, lease / 2).await) })
        .collect();
    loop {
        asking.asked_for = node.outside.clock.now().since(begun);
        let verdict = rollback::judge(asking, lease);
        if verdict != Verdict::Open {
            return verdict;
        }
        match asked.next().await {
            Some((member, Ok(Ok((noted, led))))) => {
                asking.answers.insert(member, Remembered { noted, led });
            }
            Some((member, other)) => {
                tracing::debug!(%member, ?other, "a member did not answer the startup check of this host's consensus log")
            }
            None => {
                asking.asked_for = node.outside.clock.now().since(begun);
                return rollback::judge(asking, lease);
            }
        }
    }
}

fn target(node: &Node, listed: &MemberList, member: MemberId) -> Option<Target> {
    control_target(&node.state(), member).or_else(|| {
        let member = listed.by_id(member)?;
        Some(Target { cap: listed.cap.clone(), address: member.control, key: Some(member.key) })
    })
}

/// What this node remembers of `member`.
pub fn answer(node: &Node, member: MemberId) -> ControlAnswer {
    let noted: Option<LogMark> = node.state().marks.get(&member).copied();
    ControlAnswer::Recalled { noted, led: node.consensus.status().led(member) }
}

/// The answer of a node that takes no part yet, or never again, when another one asks what it knows.
pub fn takes_no_part() -> Refusal {
    Refusal::new(Class::Failed, codes::TAKES_NO_PART, "this host is not taking part in the site's quorum")
}

/// Whether a consensus call is to be answered. If a node has had no followers since its start and is called anyway, its
/// log predates the other members, and it stops.
pub async fn may_serve(node: &Node) -> bool {
    if !node.gate.is_open() {
        return false;
    }
    let status = node.consensus.status();
    let alone = status.learners.is_empty() && status.voters == BTreeSet::from([node.me]);
    if !alone || !node.consensus.began_alone() {
        return true;
    }
    shut(node, Loss { kept: node.consensus.kept(), had: None });
    node.consensus.shutdown().await;
    false
}

/// The nodes that were rolled back, as far as this one knows.
pub fn known(node: &Node) -> Vec<(NodeName, Loss)> {
    let (state, view) = (node.state(), node.view.borrow().clone());
    let loss = |member: MemberId| match member == node.me {
        true => node.gate.loss(),
        false => view.get(&member).filter(|seen| seen.live)?.facts.as_ref()?.rolled_back,
    };
    state.members.values().filter_map(|member| Some((member.node.clone(), loss(member.id)?))).collect()
}
