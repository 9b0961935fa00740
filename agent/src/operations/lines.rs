//! Probes connectivity between this host and every other host, in both directions, for `doctor`.

use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use landfall_api::shapes::doctor::{self, RouteInUse};
use landfall_proto::alpn::Alpn;
use landfall_proto::calls::CallError;
use landfall_proto::endpoint::{Link, Target};
use landfall_proto::id::{Fqdn, UnixMillis};
use landfall_proto::message::control::Reach;
use landfall_proto::model::{Member, MemberList};
use landfall_proto::routes::Route;
use landfall_store::State;
use tokio::time::{Instant, timeout_at};

use crate::decide::operations::doctor::LineFact;
use crate::node::reach::{self, Line, Way};
use crate::node::{Node, question};

/// Maximum number of hosts probed concurrently. Each probe uses three connections.
const AT_ONCE: usize = 16;

/// Timeout for reading another host's clock.
const CLOCK_DEADLINE: Duration = Duration::from_secs(3);

/// The results of probing one host.
#[derive(Default)]
pub(super) struct Tried {
    pub lines: Vec<LineFact>,
    /// The working connections that use a route other than the address in the member list.
    pub routes: Vec<RouteInUse>,
    pub clock: Option<(String, i64)>,
    pub certificate: Option<(String, UnixMillis)>,
    pub round_trip: Option<(String, Duration)>,
}

impl Tried {
    fn line(&mut self, [from, to]: [&str; 2], port: &'static str, address: String, outcome: Result<Line, String>) {
        let (from, to) = (from.to_owned(), to.to_owned());
        if let Some(route) = outcome.as_ref().ok().map(|line| line.route).filter(|route| *route != Route::Listed) {
            self.routes.push(RouteInUse { from: from.clone(), to: to.clone(), port: port.to_owned(), route });
        }
        self.lines.push(LineFact { from, to, port, address, outcome: outcome.map(|line| line.mtu) });
    }
}

/// Probes all other hosts of this site and of its peers. The result is `None` for a host whose probe timed out.
pub(super) async fn try_all(node: &Node, state: &State, end: Instant) -> Vec<(String, Fqdn, Option<Tried>)> {
    let own = state.member_list();
    let peers = state.peers.values().map(|peer| (&peer.list, true));
    let lists: Vec<(&MemberList, bool)> = own.iter().map(|list| (list, false)).chain(peers).collect();
    let others = lists.into_iter().flat_map(|(list, peer)| {
        list.members.iter().filter(move |member| peer || member.id != node.me).map(move |member| (list, member, peer))
    });
    let tries = others.map(|(list, member, peer)| async move {
        // Hosts of different sites may have the same name, so a peer's hosts are labelled by FQDN.
        let label = if peer { member.fqdn.to_string() } else { member.node.to_string() };
        let tried = timeout_at(end, try_one(node, list, member, &label)).await.ok();
        (label, list.cap.clone(), tried)
    });
    stream::iter(tries.collect::<Vec<_>>()).buffer_unordered(AT_ONCE).collect().await
}

async fn try_one(node: &Node, list: &MemberList, member: &Member, label: &str) -> Tried {
    let [control, data] = [Alpn::Control, Alpn::Data].map(|port| Way::to(&list.cap, member, port));
    // The clock query measures the round-trip time, which determines the timeout of the dial-back request.
    let there_and_back = async {
        let talked = talk(node, &control.target).await;
        let back = if talked.is_ok() { Some(reach::ask_back(node, &control.target).await) } else { None };
        (talked, back)
    };
    let ((talked, back), carried) = tokio::join!(there_and_back, reach::dial(node, &data));
    let (me, mut tried, state) = (node.name.as_str(), Tried::default(), node.state());
    let is_peer = state.cap() != Some(&list.cap);
    if let Ok((link, _, ahead)) = &talked {
        let until = link.certificate().and_then(|leaf| node.trust.view().expires_at(&leaf));
        tried.certificate = until.map(|until| (label.to_owned(), until));
        tried.clock = Some((label.to_owned(), *ahead));
        tried.round_trip = Some((doctor::Line::about(me, label), link.connection().rtt()));
    }
    let [control, data] = addresses(member, is_peer);
    tried.line([me, label], "control", control, talked.map(|(_, line, _)| line));
    tried.line([me, label], "data", data, carried);
    let [control, data] = state.members.get(&node.me).map(|own| addresses(own, is_peer)).unwrap_or_default();
    let outcome = |Reach { mtu, fault, route }| fault.map_or(Ok(Line { mtu, route: route.0 }), Err);
    match back {
        Some(Ok(reached)) => {
            tried.line([label, me], "control", control, outcome(reached.0));
            tried.line([label, me], "data", data, outcome(reached.1));
        }
        Some(Err(why)) => tried.line([label, me], "control", control, Err(why)),
        // The host is unreachable, which was recorded above.
        None => {}
    }
    tried
}

/// Queries the clock of `target` over the cached control connection. Returns the connection, its MTU and route, and the
/// number of milliseconds by which the remote clock is ahead.
async fn talk(node: &Node, target: &Target) -> Result<(Link, Line, i64), String> {
    let clock = &node.outside.clock;
    let ask = async || {
        let link = node.calls.link(target, Alpn::Control).await.map_err(|error| error.to_string())?;
        let (asked, deadline) = (clock.now(), reach::allowing(node, target, CLOCK_DEADLINE));
        Ok::<_, String>((link, asked, question::clock().ask(&node.calls, target, deadline).await))
    };
    let (link, asked, answer) = match ask().await? {
        // Retry once: the link may have become slower than the cached connection's round-trip estimate.
        (_, _, Err(CallError::Late(_))) => ask().await?,
        answered => answered,
    };
    let theirs = answer.map_err(|error| error.to_string())?.map_err(|refusal| refusal.message)?;
    // Assume that the remote clock was read halfway between request and reply.
    let half = u64::try_from(clock.now().since(asked).as_millis() / 2).unwrap_or(u64::MAX);
    let ahead = i128::from(theirs.0) - i128::from(clock.wall().0.saturating_sub(half));
    // The request may have replaced a dead connection.
    let link = node.calls.open_link(target, Alpn::Control).unwrap_or(link);
    let line = Line {
        mtu: reach::settled_mtu(&link).await,
        route: node.calls.route(target, Alpn::Control).unwrap_or_default(),
    };
    Ok((link, line, i64::try_from(ahead).unwrap_or(i64::MAX)))
}

/// Returns the preferred control and data addresses of `member`.
fn addresses(member: &Member, across_sites: bool) -> [String; 2] {
    match member.outside.0.address.as_ref().filter(|_| across_sites) {
        Some(outside) => [outside.to_string(), outside.at(outside.port().saturating_add(1)).to_string()],
        None => [member.control, member.data].map(|address| address.to_string()),
    }
}
