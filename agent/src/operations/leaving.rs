//! `cluster leave`, at the node that leaves.
//!
//! Refused if the cluster would lose its quorum, a replica that no other node can take, or the sender of a VM.
//! Otherwise the node is drained, the owner commits its removal, and its member files are set aside. The enrolment goes
//! first: without it the node is no member, whatever else a crash has left.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::WaitSeconds;
use landfall_api::shapes::cluster::{ClusterLeave, ClusterLeft};
use landfall_proto::calls::CallError;
use landfall_proto::close::Close;
use landfall_proto::endpoint::DialError;
use landfall_proto::id::RequestId;
use landfall_proto::model::Command;
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use tokio::time::{Instant, sleep};

use super::{broker_move, clusters, draining};
use crate::decide::cluster::drain::Tie;
use crate::node::{Node, question};
use crate::{Agent, codes};

/// How long the removal may take: an election fits.
const REMOVE_DEADLINE: Duration = Duration::from_secs(15);

/// How long one owner may take to answer.
const ATTEMPT_DEADLINE: Duration = Duration::from_secs(5);

/// The pause between two tries.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// How long replicas may take to be moved away by default.
const DRAIN_SECONDS: u64 = 3600;

/// Takes this node out of its cluster and sets its state aside.
pub async fn leave(agent: &Agent, request: ClusterLeave) -> Result<ClusterLeft, Refusal> {
    let membership = agent.member()?;
    let node = &membership.control.node;
    let (cluster, name) = (membership.enrolment.found.cluster.clone(), node.name.clone());
    may_go_at_all(node)?;
    let mut warnings = Vec::new();
    let blocked = blockers(node);
    match (request.force, blocked.into_iter().next()) {
        (false, Some(refusal)) => return Err(refusal),
        (false, None) => {
            empty(node, request.wait_seconds).await?;
            removed(node).await?;
        }
        (true, _) => {
            // Best effort: an operator who forces this knows that the rest may have to do without this node.
            if node.owner.acting().is_some()
                && let Err(refusal) = broker_move::change_owner(node, None).await
            {
                warnings.push(format!("could not transfer the leader role to another host: {refusal}"));
            }
            if let Err(refusal) = removed(node).await {
                warnings.push(format!(
                    "the site still lists {name} as a member ({refusal}); once that is fixed, run `landfall node \
                     remove {name}` on a remaining host"
                ));
            }
        }
    }
    let set_aside = agent.forget().await?;
    agent.events().record(Happening::info("cluster_left", format!("{name} left the site {cluster}")).node(&name));
    Ok(ClusterLeft { node: name, cluster, set_aside, warnings })
}

/// Refuses, even with force, if there would be no cluster without this node.
fn may_go_at_all(node: &Node) -> Result<(), Refusal> {
    let state = node.state();
    let others: Vec<bool> =
        state.members.values().filter(|member| member.id != node.me).map(|member| member.witness).collect();
    // One that was rolled back may know of no others, and takes no part.
    if node.config.witness || others.contains(&false) || node.gate.loss().is_some() {
        return Ok(());
    }
    let what =
        if others.is_empty() { "the last member of its site" } else { "the only host that can be the site's leader" };
    Err(Refusal::new(Class::Refused, codes::LAST_NODE, format!("{} cannot leave because it is {what}", node.name))
        .remedy(
            "to replace this host, join another host first. To dissolve the site, stop its agents and move only \
         `enrolment` and `node.key` out of each data_dir, which may also contain VM disks",
        ))
}

/// What the cluster would lose.
fn blockers(node: &Node) -> Vec<Refusal> {
    let state = node.state();
    let refused =
        |code: &str, message: String, remedy: &str| Refusal::new(Class::Refused, code, message).remedy(remedy);
    let mut blockers = Vec::new();
    if !clusters::quorate_without(node, node.me) {
        blockers.push(refused(
            codes::VOTE_NEEDED,
            "the site would lose quorum without this host".to_owned(),
            "first start or remove the hosts that are down (see `landfall node list`), or add --force to leave \
             anyway",
        ));
    }
    let sends = sent_here(&state, node);
    if !sends.is_empty() {
        blockers.push(refused(
            codes::SENDS_VMS,
            format!("this host is still replicating {}", draining::named(&sends)),
            "first migrate these VMs to another host or stop replicating them with `landfall vm disable`, or add \
             --force to leave anyway",
        ));
    }
    let stays: Vec<String> = crate::cluster::owner::draining::ties(node, &state, node.me)
        .into_iter()
        .filter(|(replica, _)| replica.in_sync.iter().all(|member| *member == node.me) || replica.receiver() == node.me)
        .filter_map(|(replica, tie)| match tie {
            Tie::Stays(why) => Some(format!("{}: {why}", replica.vm.name)),
            _ => None,
        })
        .collect();
    if !stays.is_empty() {
        blockers.push(refused(
            codes::ONLY_COPY,
            format!("these replicas cannot be moved to another host: {}", draining::named(&stays)),
            "make sure that another host can store the replicas, or add --force to leave anyway and risk losing \
             their recovery points",
        ));
    }
    blockers
}

fn sent_here(state: &State, node: &Node) -> Vec<String> {
    let sent = state.primaries.values().filter(|primary| primary.sender == Some(node.me));
    sent.map(|primary| primary.vm.name.to_string()).collect()
}

/// Moves everything away, the CAP too. On failure the node's earlier drain state is restored.
async fn empty(node: &Node, wait: Option<WaitSeconds>) -> Result<(), Refusal> {
    if node.config.witness {
        return Ok(());
    }
    let before = node.state().drained.contains(&node.me);
    let wait = match wait {
        Some(wait) => wait,
        None => WaitSeconds::try_from(DRAIN_SECONDS)?,
    };
    if let Err(refusal) = draining::drain(node, &node.name, Some(wait)).await {
        if !before {
            drop(draining::restore(node, &node.name).await);
        }
        return Err(refusal);
    }
    Ok(())
}

/// Has the owner remove this node. The answer may be a closed connection: removal disconnects immediately.
async fn removed(node: &Node) -> Result<(), Refusal> {
    let request = RequestId { session: node.outside.random.u128(), sequence: 1 };
    let deadline = Instant::now() + REMOVE_DEADLINE;
    loop {
        let failure = match ask(node, request).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(refusal)) => return Err(refusal),
            Err(failure) => failure,
        };
        if Instant::now() + RETRY_PAUSE >= deadline {
            return Err(failure);
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// One try: `Err` if it is not known whether the node is removed.
async fn ask(node: &Node, request: RequestId) -> Result<Result<(), Refusal>, Refusal> {
    let target = node.owner_target()?;
    match question::propose(Some(request), Command::Remove(node.me)).ask(&node.calls, &target, ATTEMPT_DEADLINE).await {
        Ok(reply) => reply.map(|(answer, _)| answer.map(drop)),
        Err(
            CallError::Closed { close: Close::Removed, .. }
            | CallError::Dial(DialError::Refused { close: Close::Removed, .. }),
        ) => Ok(Ok(())),
        Err(error) => Err(Refusal::new(Class::Unreachable, codes::OWNER_UNREACHABLE, error.to_string())),
    }
}
