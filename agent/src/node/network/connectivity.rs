//! Connectivity tests: opens a dedicated connection to another agent's port and measures the path MTU.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_proto::alpn::Alpn;
use landfall_proto::calls::Calls;
use landfall_proto::calls::routes::Route;
use landfall_proto::endpoint::close::Close;
use landfall_proto::endpoint::{DialError, Link, Target};
use landfall_proto::id::{Fqdn, MemberId};
use landfall_proto::level::Since;
use landfall_proto::message::control::{ControlAnswer, FAULT_TEXT_MAX, Reach};
use landfall_proto::model::Member;
use landfall_proto::trust::Caller;
use landfall_proto::{Class, Refusal};
use tokio::time::{Instant, sleep};

use crate::codes;
use crate::decide::cluster::node_loss::choose_proxies;
use crate::node::Node;
use crate::node::network::rpc;
use crate::node::network::targets::control_target;

/// How long to wait for path MTU discovery, which takes about ten probes of one round trip each.
const MTU_DEADLINE: Duration = Duration::from_millis(800);

/// The number of round trips that discovery needs to detect a larger MTU.
const MTU_ROUND_TRIPS: u32 = 5;

/// How long a remote node may take to connect back. TCP fallback starts after 1 s, and a failing handshake takes 3 s.
const REVERSE_TEST_TIMEOUT: Duration = Duration::from_secs(6);

/// How often the discovered MTU is polled.
const MTU_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The UDP payload size of standard Ethernet. Larger MTUs are not probed.
const ETHERNET_MTU: u16 = 1452;

/// How long a probe on another node's behalf may take.
const PROBE_DEADLINE: Duration = Duration::from_millis(800);

/// How long another node may take to report the result of its probe.
const INDIRECT_PROBE_DEADLINE: Duration = Duration::from_millis(1_000);

/// One port of an agent.
#[derive(Clone, Debug)]
pub struct AgentPort {
    /// The address and expected identity of the agent.
    pub target: Target,
    /// The protocol to negotiate.
    pub alpn: Alpn,
}

impl AgentPort {
    /// Returns the port on which `member` serves `alpn`.
    pub fn for_member(cap: &Fqdn, member: &Member, alpn: Alpn) -> Self {
        let address = if alpn == Alpn::Data { member.data } else { member.control };
        Self { target: Target { cap: cap.clone(), address, key: Some(member.key) }, alpn }
    }
}

/// Returns true if `member` responds to a probe from this node.
pub async fn probe(node: &Node, member: MemberId) -> bool {
    rpc::probe().try_ask_member(node, member, PROBE_DEADLINE).await.is_some()
}

/// Returns true if `suspect` is reachable, directly or through one of up to two other nodes.
pub(crate) async fn probe_suspect(node: &Node, suspect: MemberId, live: &BTreeMap<MemberId, bool>) -> bool {
    let state = node.state();
    let direct = probe(node, suspect);
    let proxies = choose_proxies(node.me, suspect, live);
    let others = proxies.into_iter().filter_map(|proxy| control_target(&state, proxy)).map(|target| async move {
        matches!(rpc::probe_for(suspect).ask(&node.calls, &target, INDIRECT_PROBE_DEADLINE).await, Ok(Ok(true)))
    });
    let (direct, others) = tokio::join!(direct, join_all(others));
    direct || others.contains(&true)
}

/// The result of a successful connection test.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkInfo {
    /// The path MTU, or `None` if the link is too slow to discover it in time.
    pub mtu: Option<u16>,
    /// The route that the connection took.
    pub route: Route,
}

/// Opens a connection to `port`, measures its MTU and closes it.
pub async fn test_connection(node: &Node, port: &AgentPort) -> Result<LinkInfo, DialError> {
    let (link, route) = node.calls.dial(&port.target, port.alpn).await?;
    let mtu = discover_mtu(&link).await;
    link.close(Close::Done, "this connection only tested whether the host is reachable");
    Ok(LinkInfo { mtu, route })
}

/// Waits for path MTU discovery and returns the MTU. Returns `None` if the link closes, or is too slow to finish in time.
pub async fn discover_mtu(link: &Link) -> Option<u16> {
    let end = Instant::now() + MTU_DEADLINE;
    loop {
        let path = link.connection().stats().path;
        // A host rejects a certificate only after the handshake has ended here, and then answers no probes.
        if path.current_mtu < ETHERNET_MTU && (link.is_closed() || path.rtt * MTU_ROUND_TRIPS > MTU_DEADLINE) {
            return None;
        }
        if path.current_mtu >= ETHERNET_MTU || Instant::now() >= end {
            return Some(path.current_mtu);
        }
        sleep(MTU_POLL_INTERVAL).await;
    }
}

/// Returns `deadline` plus two round trips to `target`, if an open connection provides the round-trip time.
pub fn deadline_with_rtt(calls: &Calls, target: &Target, deadline: Duration) -> Duration {
    deadline + calls.open_link(target, Alpn::Control).map_or(Duration::ZERO, |link| 2 * link.connection().rtt())
}

/// Asks the node at `target` to test this node's control and data ports.
pub async fn request_reverse_test(node: &Node, target: &Target) -> Result<(Reach, Reach), String> {
    node.calls.link(target, Alpn::Control).await.map_err(|error| error.to_string())?;
    let answer =
        rpc::reach_back().ask(&node.calls, target, deadline_with_rtt(&node.calls, target, REVERSE_TEST_TIMEOUT)).await;
    answer.map_err(|error| error.to_string())?.map_err(|_| "the other host could not test the connection".to_owned())
}

/// Tests both ports of the calling node. The caller cannot name a target, so it cannot make this agent connect to
/// arbitrary hosts.
pub async fn handle_reverse_test(node: &Node, caller: &Caller) -> ControlAnswer {
    let state = node.state();
    let (cap, member) = match (caller, state.cap()) {
        (Caller::Member { member }, Some(cap)) => (cap, member),
        (Caller::PeerNode { cap, member }, _) => (cap, member),
        _ => {
            let message = "only hosts of this site or of a paired site may request a connection test";
            return ControlAnswer::Refused(Refusal::new(Class::Refused, codes::NOT_ALLOWED, message));
        }
    };
    let ports = [Alpn::Control, Alpn::Data].map(|alpn| AgentPort::for_member(cap, member, alpn));
    let (control, data) = tokio::join!(test_connection(node, &ports[0]), test_connection(node, &ports[1]));
    ControlAnswer::ReachedBack { control: to_reach(control), data: to_reach(data) }
}

fn to_reach(outcome: Result<LinkInfo, DialError>) -> Reach {
    match outcome.map_err(|error| error.to_string()) {
        Ok(LinkInfo { mtu, route }) => Reach { mtu, fault: None, route: Since(route) },
        Err(why) => {
            Reach { fault: Some(why[..why.floor_char_boundary(FAULT_TEXT_MAX)].to_owned()), ..Reach::default() }
        }
    }
}
