//! Announces this node's addresses if its file has others than the member list.
//!
//! The others still call its old address, so it calls them. Its key identifies it, and the owner commits the new
//! addresses. Until then the others dial them directly ([`Calls::redirect`]), so a moved majority can elect an owner.
//!
//! [`Calls::redirect`]: landfall_proto::calls::Calls::redirect

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_proto::Refusal;
use landfall_proto::endpoint::Target;
use landfall_proto::feature;
use landfall_proto::level::Since;
use landfall_proto::model::{Command, External, Member, MemberList};
use landfall_proto::redirects::NodeAddresses;
use landfall_store::State;
use tokio::time::timeout;

use crate::node::Node;
use crate::node::levels::known_everywhere;
use crate::node::no_quorum::no_quorum;
use crate::node::question;
use crate::node::workers::Wake;
use landfall_api::events::Happening;

/// How often this node compares its addresses with the list, and announces them again.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long another node may take to answer: a handshake that fails at the announced address and one at the listed.
const ANNOUNCE_DEADLINE: Duration = Duration::from_secs(7);

/// How long a node that was started waits for a leader before it announces addresses that the list has already. The
/// list may be older than what the others have: the node may have moved twice.
const LEADER_PATIENCE: Duration = Duration::from_secs(10);

/// The addresses that this node's file announces.
pub fn own_addresses(node: &Node) -> NodeAddresses {
    NodeAddresses { control: node.config.advertise, data: node.config.data_advertise }
}

/// The addresses that a member list has for a member.
pub fn listed(member: &Member) -> NodeAddresses {
    NodeAddresses { control: member.control, data: member.data }
}

/// A warning if the node's file announces an address that this machine lacks. A router may translate the address, so it
/// is no error.
pub fn not_here(node: &Node) -> Option<String> {
    let here = node.outside.net.addresses();
    let absent = |(_, address): &(&str, SocketAddr)| !address.ip().is_loopback() && !here.contains(&address.ip());
    let own = own_addresses(node);
    let (field, address) = [("advertise", own.control), ("data_advertise", own.data)]
        .into_iter()
        .find(absent)
        .filter(|_| !here.is_empty())?;
    let here: Vec<String> = here.iter().filter(|ip| !ip.is_loopback()).map(ToString::to_string).collect();
    Some(format!(
        "{field} is {address}, but this machine has {}; unless you use NAT, correct the address in the \
         configuration file and restart the agent",
        if here.is_empty() { "no network address".to_owned() } else { here.join(", ") }
    ))
}

/// What the worker remembers between its steps.
#[derive(Default)]
struct Memory {
    /// The addresses that the list had.
    before: Option<NodeAddresses>,
    refused: Option<Refusal>,
}

/// Announces this node's addresses whenever the list has others.
pub fn start(node: &Node) {
    if let Some(message) = not_here(node) {
        node.events.record(Happening::info("address_not_here", message).node(&node.name));
    }
    let own = own_addresses(node);
    node.start_worker("readdressing", Wake::every(CHECK_INTERVAL), node, move |node, memory| {
        Box::pin(announce_if_due(node, own, memory))
    });
}

async fn announce_if_due(node: &Node, own: NodeAddresses, memory: &mut Memory) {
    let Memory { before, refused } = memory;
    let view = node.trust.view();
    let Some(list) = view.own.as_ref().map(|own| &own.list) else { return };
    // One that has just joined, or was removed, is not listed.
    let Some(member) = list.by_id(node.me) else { return };
    let (present, outside) = (listed(member), announced_outside(node));
    if present == own {
        if let Some(before) = before.take() {
            record_move(node, before, own);
        }
        let is_news = node.consensus.has_caught_up() && member.outside.0 != outside;
        if !is_news && (node.consensus.has_caught_up() || node.since.elapsed() < LEADER_PATIENCE) {
            return;
        }
    } else {
        *before = Some(present);
    }
    let answer = announce(node, list, own, outside).await;
    if answer.is_some() && answer != *refused {
        *refused = answer;
        if let Some(refusal) = refused {
            let message =
                format!("{} cannot register its new address {} with the site: {refusal}", node.name, own.control);
            node.events.record(Happening::critical("address_refused", message).node(&node.name));
        }
    }
}

/// The keys `outside` and `tcp_listen` of this node's file, once its cluster can commit them.
fn announced_outside(node: &Node) -> External {
    if node.state().level >= feature::OUTSIDE_ADDRESSES { node.external.clone() } else { External::default() }
}

/// Waits until the member list has this node's `outside` and `tcp_listen`: a new cluster needs a moment for that.
pub async fn until_announced(node: &Node) -> Result<(), Refusal> {
    let is_listed = |state: &Arc<State>| state.members.get(&node.me).is_none_or(|own| own.outside.0 == node.external);
    let mut states = node.consensus.watch_state();
    if node.external.is_empty() || timeout(ANNOUNCE_DEADLINE, states.wait_for(is_listed)).await.is_ok() {
        return Ok(());
    }
    known_everywhere(node, "`outside` or `tcp_listen` in this host's configuration file", feature::OUTSIDE_ADDRESSES)
        .and(Err(no_quorum()))
}

fn record_move(node: &Node, before: NodeAddresses, now: NodeAddresses) {
    let message = format!(
        "{} changed its address to {} (data {}) from {} (data {})",
        node.name, now.control, now.data, before.control, before.data
    );
    node.events.record(Happening::info("node_readdressed", message).node(&node.name));
}

/// Has the owner commit the addresses. Returns its refusal, if any.
async fn announce(node: &Node, list: &MemberList, own: NodeAddresses, outside: External) -> Option<Refusal> {
    let NodeAddresses { control, data } = own;
    let command = Command::Readdress { member: node.me, control, data, outside: Since(outside) };
    if let Some(term) = node.owner.acting() {
        return match node.proposer.commit_here(None, term, command).await {
            Ok((answer, _)) => answer.err(),
            Err(refusal) => {
                tracing::debug!(%refusal, "this host's new address is not committed yet");
                None
            }
        };
    }
    // A node that has moved has no leader, so all are asked. Those that are not the owner remember the addresses.
    let question = question::propose(None, command);
    let others = list.members.iter().filter(|member| member.id != node.me);
    let asked = others.map(|member| async {
        let target = Target { cap: list.cap.clone(), address: member.control, key: Some(member.key) };
        match question.ask(&node.calls, &target, ANNOUNCE_DEADLINE).await {
            Ok(reply) => reply.ok()?.0.err(),
            Err(error) => {
                tracing::debug!(node = %member.node, %error, "failed to send this host's new address to another host");
                None
            }
        }
    });
    join_all(asked).await.into_iter().flatten().next()
}

/// Records the new addresses of `from`, if `command` announces them.
pub fn take_in(node: &Node, from: &Member, command: &Command) {
    if let Command::Readdress { member, control, data, .. } = command
        && *member == from.id
    {
        redirect(node, from, NodeAddresses { control: *control, data: *data });
    }
}

/// Dials `member` at `to` from now on, unless the list has it there.
pub fn redirect(node: &Node, member: &Member, to: NodeAddresses) {
    if listed(member) != to && node.calls.redirected(&member.key) != Some(to) {
        tracing::info!(node = %member.node, control = %to.control, "a host announced an address that differs from the member list; using the new address");
        node.calls.redirect(member.key, to);
    }
}

/// Forgets the announced addresses that `list` has by now, and those of members that it does not have.
pub fn forget_listed(node: &Node, list: &MemberList) {
    let moved = |member: &Member, to: &NodeAddresses| listed(member) != *to;
    node.calls.retain_redirects(|key, to| list.by_key(key).is_some_and(|member| moved(member, to)));
}

/// How `member` is known to this node, for a node that has other addresses of the members.
pub fn present(node: &Node, member: &Member) -> Member {
    let at = match member.id == node.me {
        true => Some(own_addresses(node)),
        false => node.calls.redirected(&member.key),
    };
    let NodeAddresses { control, data } = at.unwrap_or_else(|| listed(member));
    Member { control, data, ..member.clone() }
}
