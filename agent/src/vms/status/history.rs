//! Asks every node for the history of a VM: the points of a former replica (one whose replication has ended), and
//! branches (saved, diverged versions of its disks).

use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::shapes::failover::BranchStatus;
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::id::{Epoch, VmId};
use landfall_proto::message::control::{Point, PointState};
use landfall_proto::message::site::{KeptBranch, MemberAnswer, MemberRequest};
use landfall_proto::model::{Member, Replica};
use landfall_proto::{Class, Refusal};

use crate::decide::replica_host::former_replica::placeholder_replica;
use crate::decide::vms::verb::no_replica_error;
use crate::node::network::rpc;
use crate::vms::census::{query_live_member, resolve};
use crate::vms::context::AgentContext;

/// How long a node may take to list its points, including the time to open their directory.
const POINTS_DEADLINE: Duration = Duration::from_secs(10);
/// How long a node may take to list its branches. Short, because `failover status` waits for it.
const BRANCHES_DEADLINE: Duration = Duration::from_millis(1_500);

/// Returns the points that former replicas of `vm` have left on each node, with a placeholder `Replica` record for each
/// node. The VM's own host comes first.
pub(crate) async fn former_replicas(context: &AgentContext, vm: VmId) -> Vec<(Replica, Vec<Point>)> {
    let (node, state) = (&context.node, context.node.state());
    let query_member = async |member: &Member| {
        let (storage, mut points) = if member.id == node.me {
            context.replicas.points.former_points(vm).await.ok()?
        } else {
            match query_live_member(node, member, &rpc::member(MemberRequest::Former(vm)), POINTS_DEADLINE)
                .await
                .ok()?
            {
                MemberAnswer::Former(storage, points) => (storage, points),
                _ => return None,
            }
        };
        points.retain(|point| point.state != PointState::Unreachable);
        Some((placeholder_replica(&state, vm, member.id, storage, Epoch::default())?, points))
    };
    let queries: Vec<_> = state.cluster.members.values().filter(|member| !member.witness).map(query_member).collect();
    let mut replicas: Vec<_> = join_all(queries).await.into_iter().flatten().collect();
    let sender = state.vm(vm).primary().and_then(|primary| primary.sender);
    replicas.sort_by_key(|(replica, _)| Some(replica.host) != sender);
    replicas
}

/// Returns the first former replica that has the `requested` point. There is no default point, because even the newest
/// may be months old.
pub(crate) async fn former_replica_with(
    context: &AgentContext,
    vm: VmId,
    requested: Option<u64>,
) -> Result<(Replica, Vec<Point>), Refusal> {
    let mut replicas = former_replicas(context, vm).await;
    if replicas.is_empty() {
        return Err(no_replica_error(vm));
    }
    let has_point = |(_, points): &(Replica, Vec<Point>)| points.iter().any(|point| Some(point.sequence) == requested);
    let remedy = format!("run `landfall point list {vm}` to see the recovery points that this site still has");
    match (replicas.iter().position(has_point), requested) {
        (Some(index), _) => Ok(replicas.swap_remove(index)),
        (None, Some(requested)) => Err(Refusal::not_found("point", &requested.to_string()).remedy(remedy)),
        (None, None) => {
            Err(no_replica_error(vm).remedy(format!("run the command at the replica site, or add --point; {remedy}")))
        }
    }
}

/// Resolves `vm`, which may also be a VM of which this site has nothing but files, if those include branches. Such a VM
/// is known by name only on the host that stores its former replica.
pub(crate) async fn resolve_with_branches(context: &AgentContext, vm: &VmSelector) -> Result<VmId, Refusal> {
    let refusal = match resolve(&context.node, vm).await {
        Err(refusal) if refusal.class == Class::NotFound => refusal,
        resolved => return resolved,
    };
    let names = stored_names(context).await;
    let stored = vm.resolve(names.iter().map(|(id, name)| (*id, name.as_str()))).ok();
    let Some(id) = stored.or_else(|| vm.to_string().parse().ok()) else { return Err(refusal) };
    if list_branches(context, id).await.is_empty() { Err(refusal) } else { Ok(id) }
}

/// Returns the name in this host's folder of `vm`, or else the UUID.
pub(crate) async fn stored_name(context: &AgentContext, vm: VmId) -> String {
    let names = stored_names(context).await;
    names.into_iter().find(|(id, _)| *id == vm).map_or_else(|| vm.to_string(), |(_, name)| name)
}

async fn stored_names(context: &AgentContext) -> Vec<(VmId, String)> {
    let folders = context.replicas.inventory.list_stored().await.unwrap_or_default();
    folders.into_iter().filter_map(|(folder, _)| Some((folder.vm, folder.name?))).collect()
}

/// Returns the stored branches of `vm` from all reachable nodes.
pub(crate) async fn list_branches(context: &AgentContext, vm: VmId) -> Vec<BranchStatus> {
    let (node, state) = (&context.node, context.node.state());
    let query_member = async |member: &Member| {
        let stored = if member.id == node.me {
            tokio::time::timeout(BRANCHES_DEADLINE, context.replicas.points.list_branches(vm)).await.ok()?.ok()?
        } else {
            match query_live_member(node, member, &rpc::member(MemberRequest::Branches(vm)), BRANCHES_DEADLINE)
                .await
                .ok()?
            {
                MemberAnswer::Branches(stored) => stored,
                _ => return None,
            }
        };
        Some(
            stored
                .into_iter()
                .map(|branch: KeptBranch| BranchStatus::of(branch, member.node.clone()))
                .collect::<Vec<_>>(),
        )
    };
    let queries: Vec<_> = state.cluster.members.values().filter(|member| !member.witness).map(query_member).collect();
    join_all(queries).await.into_iter().flatten().flatten().collect()
}
