//! Checks that a VM's disk images are usable before a plan relies on them.

use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::message::site::{MemberRequest, SiteRequest};

use crate::codes;
use crate::node::{Node, members::member_view, network::peers, network::rpc};
use crate::vms::context::AgentContext;

/// How long a host may take to read the headers of a VM's images.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs a storage check on the host of `vm`, and returns its error if that has the given `code`.
pub(crate) async fn host_storage_error(context: &AgentContext, vm: VmId, code: &str) -> Option<Refusal> {
    let node = &context.node;
    let host =
        node.state().vm(vm).sending()?.sender.filter(|host| member_view::liveness(node).get(host) == Some(&true))?;
    let error = if host == node.me {
        Box::pin(context.failover.disks.check_storage(vm)).await.err()
    } else {
        rpc::member(MemberRequest::CheckStorage(vm))
            .ask_member(node, host, CHECK_TIMEOUT, codes::NODE_UNREACHABLE)
            .await
            .err()
    };
    error.filter(|why| why.code == code)
}

/// Returns the error for an unreadable disk of `vm`, whose primary site is this one.
pub(crate) async fn local_disk_damage(context: &AgentContext, vm: VmId) -> Option<Refusal> {
    host_storage_error(context, vm, codes::DISK_DAMAGED).await
}

/// Returns the error for an unreadable disk of `vm` at its remote primary `site`.
pub(crate) async fn remote_disk_damage(node: &Node, site: &Fqdn, vm: VmId) -> Option<Refusal> {
    let state = node.state();
    let peer = state.peers.get(site)?;
    let query = rpc::site_done(SiteRequest::CheckStorage(vm));
    peers::ask_peer_within(node, peer, &query, 2 * CHECK_TIMEOUT)
        .await
        .ok()?
        .err()
        .filter(|why| why.code == codes::DISK_DAMAGED)
}
