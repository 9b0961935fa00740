//! Announces this node's addresses when its configuration file and the member list disagree.
//!
//! The other members still dial the old address, so this node contacts them. They identify it by its key, and the
//! leader commits the new addresses. Members dial the new addresses even before that commit ([`Calls::redirect`]), so
//! the cluster can elect a leader after a majority has moved.
//!
//! [`Calls::redirect`]: landfall_proto::calls::Calls::redirect

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_proto::Refusal;
use landfall_proto::calls::redirects::NodeAddresses;
use landfall_proto::endpoint::Target;
use landfall_proto::level::Since;
use landfall_proto::model::{Command, External, Member, MemberList};
use landfall_store::State;
use tokio::time::timeout;

use crate::node::Node;
use crate::node::network::rpc;
use crate::node::quorum::no_quorum::no_quorum_error;
use crate::node::workers::Wake;
use landfall_api::events::Happening;

/// How often this node compares its addresses with the member list and repeats the announcement.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The timeout for an announcement. Allows for a failed handshake at a member's announced address, followed by a
/// handshake at its listed address.
const ANNOUNCE_DEADLINE: Duration = Duration::from_secs(7);

/// How long a starting node waits for a leader before it announces addresses that match its own member list. That list
/// may be stale, because the node may have moved twice.
const LEADER_WAIT: Duration = Duration::from_secs(10);

/// Returns the addresses advertised in this node's configuration file.
pub fn own_addresses(node: &Node) -> NodeAddresses {
    NodeAddresses { control: node.config.advertise, data: node.config.data_advertise }
}

/// Returns the addresses of `member` according to the member list.
pub fn listed_addresses(member: &Member) -> NodeAddresses {
    NodeAddresses { control: member.control, data: member.data }
}

/// Returns a warning if an advertised address is not assigned to this machine. This is valid behind NAT.
pub fn nonlocal_address_warning(node: &Node) -> Option<String> {
    let local_ips = node.outside.net.addresses();
    let is_nonlocal =
        |(_, address): &(&str, SocketAddr)| !address.ip().is_loopback() && !local_ips.contains(&address.ip());
    let advertised = own_addresses(node);
    let (field, address) = [("advertise", advertised.control), ("data_advertise", advertised.data)]
        .into_iter()
        .find(is_nonlocal)
        .filter(|_| !local_ips.is_empty())?;
    let local_ips: Vec<String> = local_ips.iter().filter(|ip| !ip.is_loopback()).map(ToString::to_string).collect();
    Some(format!(
        "{field} is {address}, but this machine has {}; unless you use NAT, correct the address in the \
         configuration file and restart the agent",
        if local_ips.is_empty() { "no network address".to_owned() } else { local_ips.join(", ") }
    ))
}

/// The state that the worker keeps between iterations.
#[derive(Default)]
struct WorkerState {
    /// This node's old addresses in the member list, while the change is pending.
    old_addresses: Option<NodeAddresses>,
    last_error: Option<Refusal>,
}

/// Starts the worker that announces this node's addresses whenever they differ from the member list.
pub fn start(node: &Node) {
    if let Some(message) = nonlocal_address_warning(node) {
        node.events.record(Happening::info("address_not_here", message).node(&node.name));
    }
    let addresses = own_addresses(node);
    node.start_worker("readdressing", Wake::every(CHECK_INTERVAL), node, move |node, worker_state| {
        Box::pin(announce_if_due(node, addresses, worker_state))
    });
}

async fn announce_if_due(node: &Node, advertised: NodeAddresses, worker_state: &mut WorkerState) {
    let WorkerState { old_addresses, last_error } = worker_state;
    let view = node.trust.view();
    let Some(list) = view.own.as_ref().map(|cluster| &cluster.list) else { return };
    // A node that has just joined, or was removed, is not in the list.
    let Some(member) = list.by_id(node.me) else { return };
    let (committed, outside) = (listed_addresses(member), node.external.clone());
    if committed == advertised {
        if let Some(old_addresses) = old_addresses.take() {
            record_move(node, old_addresses, advertised);
        }
        let outside_changed = node.consensus.has_caught_up() && member.outside.0 != outside;
        if !outside_changed && (node.consensus.has_caught_up() || node.started_at.elapsed() < LEADER_WAIT) {
            return;
        }
    } else {
        *old_addresses = Some(committed);
    }
    let rejection = announce(node, list, advertised, outside).await;
    if rejection.is_some() && rejection != *last_error {
        *last_error = rejection;
        if let Some(refusal) = last_error {
            let message = format!(
                "{} cannot register its new address {} with the site: {refusal}",
                node.name, advertised.control
            );
            node.events.record(Happening::critical("address_refused", message).node(&node.name));
        }
    }
}

/// Waits until the member list has this node's `outside` and `tcp_listen`, which takes a moment in a new cluster.
pub async fn wait_until_announced(node: &Node) -> Result<(), Refusal> {
    let is_listed =
        |state: &Arc<State>| state.cluster.members.get(&node.me).is_none_or(|own| own.outside.0 == node.external);
    let mut states = node.consensus.watch_state();
    if node.external.is_empty() || timeout(ANNOUNCE_DEADLINE, states.wait_for(is_listed)).await.is_ok() {
        return Ok(());
    }
    Err(no_quorum_error())
}

fn record_move(node: &Node, before: NodeAddresses, now: NodeAddresses) {
    let message = format!(
        "{} changed its address to {} (data {}) from {} (data {})",
        node.name, now.control, now.data, before.control, before.data
    );
    node.events.record(Happening::info("node_readdressed", message).node(&node.name));
}

/// Asks the leader to commit this node's addresses. Returns the error if the leader rejects them.
async fn announce(node: &Node, list: &MemberList, own: NodeAddresses, outside: External) -> Option<Refusal> {
    let NodeAddresses { control, data } = own;
    let command = Command::Readdress { member: node.me, control, data, outside: Since(outside) };
    if let Some(term) = node.owner.active_term() {
        return match node.proposer.commit_as_leader(None, term, command).await {
            Ok((answer, _)) => answer.err(),
            Err(refusal) => {
                tracing::debug!(%refusal, "this host's new address is not committed yet");
                None
            }
        };
    }
    // A node that has moved does not know the leader, so ask every member. Followers remember the addresses.
    let question = rpc::propose(None, command);
    let others = list.members.iter().filter(|member| member.id != node.me);
    let requests = others.map(|member| async {
        let target = Target { cap: list.cap.clone(), address: member.control, key: Some(member.key) };
        match question.ask(&node.calls, &target, ANNOUNCE_DEADLINE).await {
            Ok(reply) => reply.ok()?.0.err(),
            Err(error) => {
                tracing::debug!(node = %member.node, %error, "failed to send this host's new address to another host");
                None
            }
        }
    });
    join_all(requests).await.into_iter().flatten().next()
}

/// Records the new addresses of `from`, if `command` announces them.
pub fn record_announcement(node: &Node, from: &Member, command: &Command) {
    if let Command::Readdress { member, control, data, .. } = command
        && *member == from.id
    {
        redirect(node, from, NodeAddresses { control: *control, data: *data });
    }
}

/// Dials `member` at the addresses `to` from now on, unless the member list already has these addresses.
pub fn redirect(node: &Node, member: &Member, to: NodeAddresses) {
    if listed_addresses(member) != to && node.calls.redirected(&member.key) != Some(to) {
        tracing::info!(node = %member.node, control = %to.control, "a host announced an address that differs from the member list; using the new address");
        node.calls.redirect(member.key, to);
    }
}

/// Drops the redirects that `list` makes obsolete, because the address is committed or the member was removed.
pub fn prune_redirects(node: &Node, list: &MemberList) {
    let moved = |member: &Member, to: &NodeAddresses| listed_addresses(member) != *to;
    node.calls.retain_redirects(|key, to| list.by_key(key).is_some_and(|member| moved(member, to)));
}

/// Returns `member` with its latest known addresses, which may not be committed yet.
pub fn with_current_addresses(node: &Node, member: &Member) -> Member {
    let addresses = match member.id == node.me {
        true => Some(own_addresses(node)),
        false => node.calls.redirected(&member.key),
    };
    let NodeAddresses { control, data } = addresses.unwrap_or_else(|| listed_addresses(member));
    Member { control, data, ..member.clone() }
}
