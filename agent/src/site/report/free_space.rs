//! Checks that the replica hosts have enough free space for VMs to write to after a failover.

use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::shapes::doctor::Finding;
use landfall_proto::feature;
use landfall_proto::id::MemberId;
use landfall_proto::level::Form;
use landfall_proto::message::site::{MemberAnswer, MemberRequest};
use tokio::time::timeout;

use crate::decide::replica_host::reserve;
use crate::node::member_view;
use crate::site::ask_node;
use crate::vms::context::AgentContext;

/// Timeout for a host's reply. Unreachable hosts and hung disks are reported by other checks.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a finding for each storage location whose free space is below its reserve.
pub async fn findings(context: &AgentContext) -> Vec<Finding> {
    let state = context.node.state();
    let should_query = |member: MemberId| {
        (member == context.node.me || state.level >= feature::HISTORY)
            && state.replicas.values().any(|replica| replica.is_kept_at(member))
    };
    let query_host = async |member: MemberId| match timeout(
        REQUEST_TIMEOUT,
        ask_node(context, member, MemberRequest::Room(Form), REQUEST_TIMEOUT),
    )
    .await
    {
        Ok(Ok(MemberAnswer::Room(_, locations))) => {
            locations.iter().filter_map(|location| reserve::low_space_finding(&state, member, location)).collect()
        }
        _ => Vec::new(),
    };
    let live =
        member_view::liveness(&context.node).into_iter().filter(|(member, is_live)| *is_live && should_query(*member));
    let requests: Vec<_> = live.map(|(member, _)| query_host(member)).collect();
    join_all(requests).await.concat()
}
