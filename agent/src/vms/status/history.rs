//! Asks every node for the history of a VM: the points of a former replica, and branches.

use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::shapes::branch::BranchStatus;
use landfall_proto::Refusal;
use landfall_proto::id::{Epoch, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::control::{Point, PointState};
use landfall_proto::message::site::{KeptBranch, MemberAnswer, MemberRequest};
use landfall_proto::model::{Member, Replica};

use super::census::ask;
use crate::decide::replica_host::former::stand_in;
use crate::decide::vms::verb::no_replica;
use crate::node::question;
use crate::vms::context::AgentContext;

/// How long a node may take to list its points, including the time to open their directory.
const POINTS_DEADLINE: Duration = Duration::from_secs(10);
/// How long a node may take to list its branches. Short, because `failover status` waits for it.
const BRANCHES_DEADLINE: Duration = Duration::from_millis(1_500);

/// Returns the points that former replicas of `vm` have left on each node, with a placeholder `Replica` record for each
/// node. The VM's own host comes first.
pub(crate) async fn former(context: &AgentContext, vm: VmId) -> Vec<(Replica, Vec<Point>)> {
    let (node, state) = (&context.node, context.node.state());
    let at = async |member: &Member| {
        let (storage, mut points) = if member.id == node.me {
            context.replicas.former_points(vm).await.ok()?
        } else {
            match ask(node, member, &question::member(MemberRequest::Former(Form, vm)), POINTS_DEADLINE).await.ok()? {
                MemberAnswer::Former(_, storage, points) => (storage, points),
                _ => return None,
            }
        };
        points.retain(|point| point.state != PointState::Unreachable);
        Some((stand_in(&state, vm, member.id, storage, Epoch::default())?, points))
    };
    let asked: Vec<_> = state.members.values().filter(|member| !member.witness).map(at).collect();
    let mut found: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
    let sender = state.primaries.get(&vm).and_then(|primary| primary.sender);
    found.sort_by_key(|(replica, _)| Some(replica.holder) != sender);
    found
}

/// Returns the first former replica that has the `requested` point. There is no default point, because even the newest
/// may be months old.
pub(crate) async fn former_with(
    context: &AgentContext,
    vm: VmId,
    asked: Option<u64>,
) -> Result<(Replica, Vec<Point>), Refusal> {
    let mut found = former(context, vm).await;
    if found.is_empty() {
        return Err(no_replica(vm));
    }
    let has = |(_, points): &(Replica, Vec<Point>)| points.iter().any(|point| Some(point.sequence) == asked);
    let listed = format!("run `landfall point list {vm}` to see the recovery points that this site still has");
    match (found.iter().position(has), asked) {
        (Some(at), _) => Ok(found.swap_remove(at)),
        (None, Some(asked)) => Err(Refusal::not_found("point", &asked.to_string()).remedy(listed)),
        (None, None) => {
            Err(no_replica(vm).remedy(format!("run the command at the replica site, or add --point; {listed}")))
        }
    }
}

/// Returns the stored branches of `vm` from all reachable nodes.
pub(crate) async fn branches(context: &AgentContext, vm: VmId) -> Vec<BranchStatus> {
    let (node, state) = (&context.node, context.node.state());
    let at = async |member: &Member| {
        let kept = if member.id == node.me {
            tokio::time::timeout(BRANCHES_DEADLINE, context.replicas.branches_of(vm)).await.ok()?.ok()?
        } else {
            match ask(node, member, &question::member(MemberRequest::Branches(Form, vm)), BRANCHES_DEADLINE)
                .await
                .ok()?
            {
                MemberAnswer::Branches(_, kept) => kept,
                _ => return None,
            }
        };
        Some(kept.into_iter().map(|one: KeptBranch| BranchStatus::of(one, member.node.clone())).collect::<Vec<_>>())
    };
    let asked: Vec<_> = state.members.values().filter(|member| !member.witness).map(at).collect();
    join_all(asked).await.into_iter().flatten().flatten().collect()
}
