//! Implements `node drain`, which moves replicas and leadership off a host, and `node restore`, which ends a drain.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::node::{NodeDrained, RemainingReplica};
use landfall_api::shapes::values::{WaitSeconds, timed_out};
use landfall_api::shapes::vm::NamedVm;
use landfall_proto::id::{MemberId, NodeName, VmId};
use landfall_proto::model::{Command, Member};
use landfall_proto::{Class, Refusal};
use tokio::time::{Instant, sleep};

use super::clusters::{find_member, member_state};
use crate::cluster::owner::drain_worker;
use crate::codes;
use crate::decide::cluster::drain::{self, DrainAction};
use crate::latest::Latest;
use crate::node::{Node, members::member_view};
use crate::vms::census;

/// Polling interval while waiting for a drain.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// How long all remaining replicas must be unmovable before the wait ends. Allows for a target host that reports late.
const STUCK_AFTER: Duration = Duration::from_secs(5);

/// Maximum number of names listed in an error message. `node drain` without `--wait` lists all replicas.
const LISTED_NAMES_MAX: usize = 8;

/// Drains a host. With `wait`, returns once no more replicas can be moved.
pub async fn drain(node: &Node, name: &NodeName, wait: Option<WaitSeconds>) -> Result<NodeDrained, Refusal> {
    let member = set_drained(node, name, true).await?;
    let Some(wait) = wait else { return Ok(full_drain_status(node, &member).await) };
    let deadline = Instant::now() + wait.duration();
    let mut stuck_since: Option<Instant> = None;
    loop {
        let status = drain_status(node, &member);
        let all_stuck = status.remaining.iter().all(|replica| replica.stays.is_some());
        if status.remaining.is_empty() && !status.owner {
            return Ok(full_drain_status(node, &member).await);
        }
        if !all_stuck || (status.remaining.is_empty() && status.owner) {
            stuck_since = None;
        } else if stuck_since.get_or_insert_with(Instant::now).elapsed() >= STUCK_AFTER {
            // The host is not needed if each replica that cannot be moved also has a copy elsewhere.
            let is_redundant = !status.owner && status.remaining.iter().all(|replica| replica.kept_by.is_some());
            return match is_redundant && has_quorum_without(node, member.id) {
                true => Ok(full_drain_status(node, &member).await),
                false => Err(incomplete_drain_error(&status, is_redundant)),
            };
        }
        if Instant::now() >= deadline {
            let leader_note = if status.owner { " and the leader role" } else { "" };
            let missing =
                format!("{} replicas{leader_note} have not moved to another host yet", status.remaining.len());
            return Err(timed_out(&format!("{name} is drained"), &missing, wait));
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Ends a drain. Replicas that were moved away are not moved back.
pub async fn restore(node: &Node, name: &NodeName) -> Result<NodeDrained, Refusal> {
    let member = set_drained(node, name, false).await?;
    Ok(full_drain_status(node, &member).await)
}

async fn set_drained(node: &Node, name: &NodeName, is_drained: bool) -> Result<Member, Refusal> {
    let state = node.state();
    let member = find_member(&state, name)?;
    node.proposer.commit(Command::Drain { member: member.id, on: is_drained }).await?;
    if state.cluster.drained.contains(&member.id) != is_drained {
        let (kind, what) = match is_drained {
            true => ("node_drained", "is drained; its replicas are moving to other hosts, and it receives no new ones"),
            false => ("node_restored", "is no longer drained and can receive new replicas"),
        };
        node.events.record(Happening::info(kind, format!("{name} {what}")).node(name));
    }
    Ok(member)
}

fn drain_status(node: &Node, member: &Member) -> NodeDrained {
    let state = node.state();
    let drained = state.cluster.drained.contains(&member.id);
    let replica_actions = if drained { drain_worker::remaining_replicas(node, &state, member.id) } else { Vec::new() };
    let (candidates, down) = (member_view::placement_candidates(node, VmId(uuid::Uuid::nil())), node.down.latest());
    let down = down.keys().copied().collect();
    let remaining = replica_actions.into_iter().map(|(replica, action)| RemainingReplica {
        uuid: replica.vm.id,
        name: replica.vm.name.to_string(),
        stays: if let DrainAction::Stays(why) = action { Some(why) } else { None },
        kept_by: drain::other_healthy_host(replica, member.id, &candidates, &down)
            .map(|at| census::member_name(&state, at)),
    });
    NodeDrained {
        node: member.node.clone(),
        id: member.id,
        state: member_state(node, member.id),
        owner: state.cluster.leadership.is_some_and(|leader| leader.member == member.id),
        remaining: remaining.collect(),
        may_be_off: false,
        running: None,
    }
}

/// Returns the drain status, including the host's running VMs and whether the host can be shut down.
async fn full_drain_status(node: &Node, member: &Member) -> NodeDrained {
    let running = census::list_member_vms(node, member).await.map(|vms| {
        let running = vms.into_iter().filter(|vm| vm.running && !vm.replica);
        running.map(|vm| NamedVm { uuid: vm.vm.id, name: vm.vm.name.to_string() }).collect::<Vec<_>>()
    });
    let status = drain_status(node, member);
    let is_redundant = !status.owner && status.remaining.iter().all(|replica| replica.kept_by.is_some());
    let is_idle = running.as_ref().is_some_and(Vec::is_empty);
    let may_be_off = is_redundant
        && is_idle
        && node.state().cluster.drained.contains(&member.id)
        && has_quorum_without(node, member.id);
    NodeDrained { may_be_off, running, ..status }
}

fn has_quorum_without(node: &Node, member: MemberId) -> bool {
    let live = member_view::liveness(node);
    let voters = node.consensus.status().voters;
    let voters: Vec<_> = voters.iter().map(|voter| (*voter, live.get(voter) == Some(&true))).collect();
    drain::has_quorum_without(member, &voters)
}

/// Joins the first few `names` with commas, followed by the number omitted.
pub(super) fn format_names(names: &[String]) -> String {
    let omitted_count = names.len().saturating_sub(LISTED_NAMES_MAX);
    let shown = names.iter().take(LISTED_NAMES_MAX).cloned().collect::<Vec<_>>().join(", ");
    if omitted_count > 0 { format!("{shown} and {omitted_count} more") } else { shown }
}

/// Builds the error for an incomplete drain. If `is_redundant`, every VM has a copy elsewhere, and the host is needed
/// only for the quorum.
fn incomplete_drain_error(status: &NodeDrained, is_redundant: bool) -> Refusal {
    if is_redundant {
        let message = format!(
            "{} is drained and every VM has a copy on another host, but shutting down {} would leave the site \
             without quorum and stop replication",
            status.node, status.node
        );
        return Refusal::new(Class::Failed, codes::VOTE_NEEDED, message)
            .field("node")
            .remedy("start the voting hosts that are down, or add a witness: landfall token create --witness");
    }
    let reasons = status.remaining.iter().filter_map(|replica| Some((&replica.name, replica.stays.as_ref()?)));
    let unmovable: Vec<String> = reasons.map(|(name, why)| format!("{name} ({why})")).collect();
    let message = format!("{} is drained, but still stores the replicas of {}", status.node, format_names(&unmovable));
    Refusal::new(Class::Failed, codes::NOT_EMPTY, message).field("node").remedy(format!(
        "Landfall moves the remaining replicas automatically as soon as it can; to cancel the drain, run \
         `landfall node restore {}`",
        status.node
    ))
}
