//! Whether another agent's ports can be reached from here, tried by a connection of its own.

use std::time::Duration;

use landfall_proto::alpn::Alpn;
use landfall_proto::close::Close;
use landfall_proto::endpoint::{Link, Target};
use landfall_proto::id::{Fqdn, MemberId};
use landfall_proto::level::Since;
use landfall_proto::message::control::{ControlAnswer, FAULT_TEXT_MAX, Reach};
use landfall_proto::model::Member;
use landfall_proto::routes::Route;
use landfall_proto::trust::Caller;
use landfall_proto::{Class, Refusal};
use tokio::time::{Instant, sleep};

use crate::codes;
use crate::node::Node;
use crate::node::question;

/// How long a path may take to show how large its packets may be: some ten probes, each a round trip.
const MTU_DEADLINE: Duration = Duration::from_millis(800);

/// The round trips after which a path that carries larger packets has shown it.
const MTU_ROUND_TRIPS: u32 = 5;

/// How long another node may take to try this one: TCP begins after a second, and a handshake that fails takes three.
const BACK_DEADLINE: Duration = Duration::from_secs(6);

/// How often the size is polled.
const MTU_INTERVAL: Duration = Duration::from_millis(50);

/// What plain Ethernet carries: more is not looked for.
const MTU_FULL: u16 = 1452;

/// How long a probe on another node's behalf may take.
const PROBE_DEADLINE: Duration = Duration::from_millis(800);

/// One port of an agent.
#[derive(Clone, Debug)]
pub struct Way {
    /// Where.
    pub target: Target,
    /// By which protocol.
    pub alpn: Alpn,
}

impl Way {
    /// The port of `member` that speaks `alpn`.
    pub fn to(cap: &Fqdn, member: &Member, alpn: Alpn) -> Self {
        let address = if alpn == Alpn::Data { member.data } else { member.control };
        Self { target: Target { cap: cap.clone(), address, key: Some(member.key) }, alpn }
    }
}

/// Whether `member` answers a probe of this node.
pub async fn probe(node: &Node, member: MemberId) -> bool {
    question::probe().answer_of(node, member, PROBE_DEADLINE).await.is_some()
}

/// A connection that works.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Line {
    /// The size of its packets, if there was time to find that out.
    pub mtu: Option<u16>,
    /// How it was made.
    pub route: Route,
}

/// Opens a connection that way and closes it again, or says why there is none.
pub async fn dial(node: &Node, way: &Way) -> Result<Line, String> {
    let (link, route) = node.calls.dial(&way.target, way.alpn).await.map_err(|error| error.to_string())?;
    let mtu = settled_mtu(&link).await;
    link.close(Close::Done, "this connection only tested whether the host is reachable");
    Ok(Line { mtu, route })
}

/// The size of a connection's packets, once it has had time to find out how large they may be. `None` on a line that is
/// too slow for that.
pub async fn settled_mtu(link: &Link) -> Option<u16> {
    let end = Instant::now() + MTU_DEADLINE;
    loop {
        let path = link.connection().stats().path;
        if path.current_mtu < MTU_FULL && path.rtt * MTU_ROUND_TRIPS > MTU_DEADLINE {
            return None;
        }
        if path.current_mtu >= MTU_FULL || Instant::now() >= end {
            return Some(path.current_mtu);
        }
        sleep(MTU_INTERVAL).await;
    }
}

/// `deadline` and what a slow line to `target` adds to it, as far as that is known.
pub fn allowing(node: &Node, target: &Target, deadline: Duration) -> Duration {
    deadline + node.calls.open_link(target, Alpn::Control).map_or(Duration::ZERO, |link| 2 * link.connection().rtt())
}

/// Has the node at `target` try the control and the data port of this one.
pub async fn ask_back(node: &Node, target: &Target) -> Result<(Reach, Reach), String> {
    node.calls.link(target, Alpn::Control).await.map_err(|error| error.to_string())?;
    let answer = question::reach_back().ask(&node.calls, target, allowing(node, target, BACK_DEADLINE)).await;
    answer.map_err(|error| error.to_string())?.map_err(|_| "the other host could not test the connection".to_owned())
}

/// Tries both ports of the node that asks, and of no other, so that no agent can be made to connect to strangers.
pub async fn back(node: &Node, caller: &Caller) -> ControlAnswer {
    let state = node.state();
    let (cap, member) = match (caller, state.cap()) {
        (Caller::Member { member }, Some(cap)) => (cap, member),
        (Caller::PeerNode { cap, member }, _) => (cap, member),
        _ => {
            let message = "only hosts of this site or of a paired site may request a connection test";
            return ControlAnswer::Refused(Refusal::new(Class::Refused, codes::NOT_ALLOWED, message));
        }
    };
    let ways = [Alpn::Control, Alpn::Data].map(|alpn| Way::to(cap, member, alpn));
    let (control, data) = tokio::join!(dial(node, &ways[0]), dial(node, &ways[1]));
    ControlAnswer::ReachedBack { control: said(control), data: said(data) }
}

fn said(outcome: Result<Line, String>) -> Reach {
    match outcome {
        Ok(Line { mtu, route }) => Reach { mtu, fault: None, route: Since(route) },
        Err(why) => Reach { fault: Some(why.chars().take(FAULT_TEXT_MAX / 4).collect()), ..Reach::default() },
    }
}
