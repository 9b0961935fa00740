//! Implements `cluster leave` on the departing host.
//!
//! Without `--force`, fails if the site would lose its quorum, a replica that cannot be moved, or the sender of a VM.
//! Otherwise the host is drained, the leader commits its removal, and its membership files are moved aside. The
//! enrolment file is moved first, so that after a crash the host is not a member, whichever other files remain.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::WaitSeconds;
use landfall_api::shapes::cluster::{ClusterLeave, ClusterLeft};
use landfall_proto::calls::CallError;
use landfall_proto::endpoint::DialError;
use landfall_proto::endpoint::close::Close;
use landfall_proto::id::RequestId;
use landfall_proto::model::Command;
use landfall_proto::{Class, Refusal};
use tokio::time::{Instant, sleep};

use super::{broker_move, clusters, drain};
use crate::decide::cluster::drain::DrainAction;
use crate::node::{Node, network::rpc};
use crate::{Agent, codes};

/// Timeout for committing the removal, long enough for an election.
const REMOVE_DEADLINE: Duration = Duration::from_secs(15);

/// Timeout for one removal request to the leader.
const ATTEMPT_DEADLINE: Duration = Duration::from_secs(5);

/// Pause between removal attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Default timeout for moving the host's replicas away.
const DRAIN_TIMEOUT_SECONDS: u64 = 3600;

/// Removes this host from its site and moves its membership files aside.
pub async fn leave(agent: &Agent, request: ClusterLeave) -> Result<ClusterLeft, Refusal> {
    let membership = agent.member()?;
    let node = &membership.control.node;
    let (cluster, name) = (membership.enrolment.found.cluster.clone(), node.name.clone());
    ensure_not_last_host(node)?;
    let mut warnings = Vec::new();
    let blockers = leave_blockers(node);
    match (request.force, blockers.into_iter().next()) {
        (false, Some(refusal)) => return Err(refusal),
        (false, None) => {
            drain_self(node, request.wait_seconds).await?;
            remove_self(node).await?;
        }
        (true, _) => {
            // With `--force`, failing to hand over or to commit the removal is only a warning.
            if node.owner.active_term().is_some()
                && let Err(refusal) = broker_move::change_owner(node, None).await
            {
                warnings.push(format!("could not transfer the leader role to another host: {refusal}"));
            }
            if let Err(refusal) = remove_self(node).await {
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

/// Fails, even with `--force`, if no other member could lead the site.
fn ensure_not_last_host(node: &Node) -> Result<(), Refusal> {
    let state = node.state();
    let witness_flags: Vec<bool> =
        state.cluster.members.values().filter(|member| member.id != node.me).map(|member| member.witness).collect();
    // A host whose log was rolled back may not know the other members, and is excluded from consensus anyway.
    if node.config.witness || witness_flags.contains(&false) || node.gate.loss().is_some() {
        return Ok(());
    }
    let what = if witness_flags.is_empty() {
        "the last member of its site"
    } else {
        "the only host that can be the site's leader"
    };
    Err(Refusal::new(Class::Refused, codes::LAST_NODE, format!("{} cannot leave because it is {what}", node.name))
        .remedy(
            "to replace this host, join another host first. To dissolve the site, stop its agents and run \
         `landfall cluster reset` on each host",
        ))
}

/// Returns the reasons why this host cannot leave without `--force`.
fn leave_blockers(node: &Node) -> Vec<Refusal> {
    let state = node.state();
    let refused =
        |code: &str, message: String, remedy: &str| Refusal::new(Class::Refused, code, message).remedy(remedy);
    let mut blockers = Vec::new();
    if !clusters::has_quorum_without(node, node.me) {
        blockers.push(refused(
            codes::VOTE_NEEDED,
            "the site would lose quorum without this host".to_owned(),
            "first start or remove the hosts that are down (see `landfall node list`), or add --force to leave \
             anyway",
        ));
    }
    let sent = state.vms.primaries.values().filter(|primary| primary.sender == Some(node.me));
    let sent_vms: Vec<String> = sent.map(|primary| primary.vm.name.to_string()).collect();
    if !sent_vms.is_empty() {
        blockers.push(refused(
            codes::SENDS_VMS,
            format!("this host is still replicating {}", drain::format_names(&sent_vms)),
            "first migrate these VMs to another host or stop replicating them with `landfall vm disable`, or add \
             --force to leave anyway",
        ));
    }
    let unmovable: Vec<String> = crate::cluster::owner::drain_worker::remaining_replicas(node, &state, node.me)
        .into_iter()
        .filter(|(replica, _)| replica.in_sync.iter().all(|member| *member == node.me) || replica.receiver() == node.me)
        .filter_map(|(replica, action)| match action {
            DrainAction::Stays(why) => Some(format!("{}: {why}", replica.vm.name)),
            _ => None,
        })
        .collect();
    if !unmovable.is_empty() {
        blockers.push(refused(
            codes::ONLY_COPY,
            format!("these replicas cannot be moved to another host: {}", drain::format_names(&unmovable)),
            "make sure that another host can store the replicas, or add --force to leave anyway and risk losing \
             their recovery points",
        ));
    }
    blockers
}

/// Moves all replicas and the leader role off this host. On failure, restores the previous drain state.
async fn drain_self(node: &Node, wait: Option<WaitSeconds>) -> Result<(), Refusal> {
    if node.config.witness {
        return Ok(());
    }
    let was_drained = node.state().cluster.drained.contains(&node.me);
    let wait = wait.map_or_else(|| WaitSeconds::try_from(DRAIN_TIMEOUT_SECONDS), Ok)?;
    if let Err(refusal) = drain::drain(node, &node.name, Some(wait)).await {
        if !was_drained {
            drop(drain::restore(node, &node.name).await);
        }
        return Err(refusal);
    }
    Ok(())
}

/// Asks the leader to remove this host, with retries. A removed host is disconnected at once, so a connection that
/// closes with the code `Removed` also counts as success.
async fn remove_self(node: &Node) -> Result<(), Refusal> {
    let request = RequestId { session: node.outside.random.u128(), sequence: 1 };
    let deadline = Instant::now() + REMOVE_DEADLINE;
    loop {
        let failure = match request_removal(node, request).await {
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

/// Sends one removal request. The outer `Err` means that the outcome is unknown.
async fn request_removal(node: &Node, request: RequestId) -> Result<Result<(), Refusal>, Refusal> {
    let target = node.owner_target()?;
    match rpc::propose(Some(request), Command::Remove(node.me)).ask(&node.calls, &target, ATTEMPT_DEADLINE).await {
        Ok(reply) => reply.map(|(answer, _)| answer.map(drop)),
        Err(
            CallError::Closed { close: Close::Removed, .. }
            | CallError::Dial(DialError::Refused { close: Close::Removed, .. }),
        ) => Ok(Ok(())),
        Err(error) => Err(Refusal::new(Class::Unreachable, codes::OWNER_UNREACHABLE, error.to_string())
            .remedy("check the leader with `landfall cluster status`, then try again")),
    }
}
