//! Checks that the replica hosts have enough free space for VMs to write to after a failover.

use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::shapes::doctor::Problem;
use landfall_api::shapes::storage::StorageSpace;
use landfall_proto::id::MemberId;
use landfall_proto::message::site::{FreeSpace, MemberAnswer, MemberRequest};
use tokio::time::timeout;

use crate::decide::replica_host::reserve;
use crate::node::members::member_view;
use crate::site::ask_node;
use crate::vms::census::member_name;
use crate::vms::context::AgentContext;

/// Timeout for a host's reply. Unreachable hosts and hung disks are reported by other checks.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a finding for each storage location whose free space is below its reserve.
pub async fn findings(context: &AgentContext) -> Vec<Problem> {
    let state = context.node.state();
    let locations =
        measure(context, |member| state.vms.replicas.values().any(|replica| replica.is_kept_at(member))).await;
    locations.iter().filter_map(|(member, location)| reserve::low_space_finding(&state, *member, location)).collect()
}

/// Returns the free space and the reserve at the storage locations of all hosts that answer.
pub async fn list(context: &AgentContext) -> Vec<StorageSpace> {
    let state = context.node.state();
    let locations =
        measure(context, |member| state.cluster.members.get(&member).is_some_and(|member| !member.witness)).await;
    let describe = |(member, location): (MemberId, FreeSpace)| {
        StorageSpace::new(member_name(&state, member), location.storage, location.free, location.reserve)
    };
    locations.into_iter().map(describe).collect()
}

/// Asks each live host for which `is_wanted` holds about its storage locations.
async fn measure(context: &AgentContext, is_wanted: impl Fn(MemberId) -> bool) -> Vec<(MemberId, FreeSpace)> {
    let query_host = async |member: MemberId| match timeout(
        REQUEST_TIMEOUT,
        ask_node(context, member, MemberRequest::Space, REQUEST_TIMEOUT),
    )
    .await
    {
        Ok(Ok(MemberAnswer::Space(locations))) => locations.into_iter().map(|location| (member, location)).collect(),
        _ => Vec::new(),
    };
    let live =
        member_view::liveness(&context.node).into_iter().filter(|(member, is_live)| *is_live && is_wanted(*member));
    let requests: Vec<_> = live.map(|(member, _)| query_host(member)).collect();
    join_all(requests).await.concat()
}
