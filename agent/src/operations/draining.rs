//! Implements `node drain`, which moves replicas and leadership off a host, and `node restore`, which ends a drain.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::node::{NodeDrained, RemainingReplica};
use landfall_api::shapes::vm::NamedVm;
use landfall_api::shapes::wait::{WaitSeconds, timed_out};
use landfall_proto::id::{MemberId, NodeName, VmId};
use landfall_proto::model::{Command, Member};
use landfall_proto::{Class, Refusal};
use tokio::time::{Instant, sleep};

use super::clusters::{find, standing};
use crate::cluster::owner::draining;
use crate::codes;
use crate::decide::cluster::drain::{self, Tie};
use crate::node::{Node, member_view};
use crate::vms::status::census;

/// Polling interval while waiting for a drain.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// How long all remaining replicas must be unmovable before the wait ends. Allows for a target host that reports late.
const STAYS_FOR: Duration = Duration::from_secs(5);

/// Maximum number of names listed in an error message. `node drain` without `--wait` lists all replicas.
const NAMED_MAX: usize = 8;

/// Drains a host. With `wait`, returns once no more replicas can be moved.
pub async fn drain(node: &Node, name: &NodeName, wait: Option<WaitSeconds>) -> Result<NodeDrained, Refusal> {
    let member = set(node, name, true).await?;
    let Some(wait) = wait else { return Ok(complete(node, &member).await) };
    let deadline = Instant::now() + wait.duration();
    let mut only_stays: Option<Instant> = None;
    loop {
        let now = answer(node, &member);
        let staying = now.remaining.iter().all(|replica| replica.stays.is_some());
        if now.remaining.is_empty() && !now.owner {
            return Ok(complete(node, &member).await);
        }
        if !staying || (now.remaining.is_empty() && now.owner) {
            only_stays = None;
        } else if only_stays.get_or_insert_with(Instant::now).elapsed() >= STAYS_FOR {
            // The host is not needed if each replica that cannot be moved also has a copy elsewhere.
            let spare = !now.owner && now.remaining.iter().all(|replica| replica.kept_by.is_some());
            return match spare && decides_without(node, member.id) {
                true => Ok(complete(node, &member).await),
                false => Err(not_empty(&now, spare)),
            };
        }
        if Instant::now() >= deadline {
            let owns = if now.owner { " and the leader role" } else { "" };
            let missing = format!("{} replicas{owns} have not moved to another host yet", now.remaining.len());
            return Err(timed_out(&format!("{name} is drained"), &missing, wait));
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Ends a drain. Replicas that were moved away are not moved back.
pub async fn restore(node: &Node, name: &NodeName) -> Result<NodeDrained, Refusal> {
    let member = set(node, name, false).await?;
    Ok(complete(node, &member).await)
}

async fn set(node: &Node, name: &NodeName, on: bool) -> Result<Member, Refusal> {
    let state = node.state();
    let member = find(&state, name)?;
    node.proposer.commit(Command::Drain { member: member.id, on }).await?;
    if state.drained.contains(&member.id) != on {
        let (kind, what) = match on {
            true => ("node_drained", "is drained; its replicas are moving to other hosts, and it receives no new ones"),
            false => ("node_restored", "is no longer drained and can receive new replicas"),
        };
        node.events.record(Happening::info(kind, format!("{name} {what}")).node(name));
    }
    Ok(member)
}

fn answer(node: &Node, member: &Member) -> NodeDrained {
    let state = node.state();
    let drained = state.drained.contains(&member.id);
    let ties = if drained { draining::ties(node, &state, member.id) } else { Vec::new() };
    let (candidates, down) = (member_view::candidates(node, VmId(uuid::Uuid::nil())), node.down.borrow().clone());
    let down = down.keys().copied().collect();
    let remaining = ties.into_iter().map(|(replica, tie)| RemainingReplica {
        uuid: replica.vm.id,
        name: replica.vm.name.to_string(),
        stays: if let Tie::Stays(why) = tie { Some(why) } else { None },
        kept_by: drain::kept_by(replica, member.id, &candidates, &down).map(|at| census::name(&state, at)),
    });
    NodeDrained {
        node: member.node.clone(),
        id: member.id,
        state: standing(node, member.id),
        owner: state.claim.is_some_and(|claim| claim.member == member.id),
        remaining: remaining.collect(),
        may_be_off: false,
        running: None,
    }
}

/// Returns the drain status, including the host's running VMs and whether the host can be shut down.
async fn complete(node: &Node, member: &Member) -> NodeDrained {
    let running = census::of_node(node, member).await.map(|vms| {
        let running = vms.into_iter().filter(|vm| vm.running && !vm.replica);
        running.map(|vm| NamedVm { uuid: vm.vm.id, name: vm.vm.name.to_string() }).collect::<Vec<_>>()
    });
    let now = answer(node, member);
    let spare = !now.owner && now.remaining.iter().all(|replica| replica.kept_by.is_some());
    let idle = running.as_ref().is_some_and(Vec::is_empty);
    let may_be_off = spare && idle && node.state().drained.contains(&member.id) && decides_without(node, member.id);
    NodeDrained { may_be_off, running, ..now }
}

fn decides_without(node: &Node, member: MemberId) -> bool {
    let live = member_view::live(node);
    let voters = node.consensus.status().voters;
    let voters: Vec<_> = voters.iter().map(|voter| (*voter, live.get(voter) == Some(&true))).collect();
    drain::decides_without(member, &voters)
}

/// Joins the first few `names` with commas, followed by the number omitted.
pub(super) fn named(names: &[String]) -> String {
    let more = names.len().saturating_sub(NAMED_MAX);
    let shown = names.iter().take(NAMED_MAX).cloned().collect::<Vec<_>>().join(", ");
    if more > 0 { format!("{shown} and {more} more") } else { shown }
}

/// Builds the error for an incomplete drain. If `redundant`, every VM has a copy elsewhere, and the host is needed only
/// for the quorum.
fn not_empty(left: &NodeDrained, spare: bool) -> Refusal {
    if spare {
        let message = format!(
            "{} is drained and every VM has a copy on another host, but shutting down {} would leave the site \
             without quorum and stop replication",
            left.node, left.node
        );
        return Refusal::new(Class::Failed, codes::VOTE_NEEDED, message)
            .field("node")
            .remedy("start the voting hosts that are down, or add a witness: landfall token create --witness");
    }
    let reasons = left.remaining.iter().filter_map(|replica| Some((&replica.name, replica.stays.as_ref()?)));
    let kept: Vec<String> = reasons.map(|(name, why)| format!("{name} ({why})")).collect();
    let message = format!("{} is drained, but still stores the replicas of {}", left.node, named(&kept));
    Refusal::new(Class::Failed, codes::NOT_EMPTY, message).field("node").remedy(format!(
        "Landfall moves the remaining replicas automatically as soon as it can; to cancel the drain, run \
         `landfall node restore {}`",
        left.node
    ))
}
