//! Probes connectivity between this host and every other host, in both directions, for `doctor`.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use landfall_api::shapes::Utc;
use landfall_api::shapes::doctor::{self, RouteInUse};
use landfall_proto::alpn::Alpn;
use landfall_proto::calls::CallError;
use landfall_proto::calls::routes::Route;
use landfall_proto::endpoint::{Link, Target};
use landfall_proto::id::{Fqdn, UnixMillis};
use landfall_proto::message::control::Reach;
use landfall_proto::model::{Member, MemberList};
use landfall_store::State;
use tokio::time::{Instant, timeout_at};

use crate::decide::operations::doctor::{LinkError, LinkFact};
use crate::node::network::connectivity::{self, AgentPort, LinkInfo};
use crate::node::{Node, network::rpc};

/// Maximum number of hosts probed concurrently. Each probe uses three connections.
const CONCURRENT_PROBES_MAX: usize = 16;

/// Timeout for reading another host's clock.
const CLOCK_DEADLINE: Duration = Duration::from_secs(3);

/// The results of probing one host.
#[derive(Default)]
pub(super) struct HostProbe {
    pub links: Vec<LinkFact>,
    /// The working connections that use a route other than the address in the member list.
    pub routes: Vec<RouteInUse>,
    pub clock: Option<(String, i64)>,
    pub certificate: Option<(String, UnixMillis)>,
    pub round_trip: Option<(doctor::Line, Duration)>,
}

impl HostProbe {
    fn record_link(
        &mut self,
        [from, to]: [&str; 2],
        port: &'static str,
        address: String,
        outcome: Result<LinkInfo, LinkError>,
    ) {
        let (from, to) = (from.to_owned(), to.to_owned());
        if let Some(route) = outcome.as_ref().ok().map(|path| path.route).filter(|route| *route != Route::Listed) {
            self.routes.push(RouteInUse { from: from.clone(), to: to.clone(), port: port.to_owned(), route });
        }
        self.links.push(LinkFact { from, to, port, address, outcome: outcome.map(|path| path.mtu) });
    }
}

/// Probes all other hosts of this site and of its peers. The result is `None` for a host whose probe timed out.
///
/// Skips the sites in `unreachable`, whose control ports the monitor has just tried.
pub(super) async fn probe_all_hosts(
    node: &Node,
    state: &State,
    unreachable: &BTreeMap<Fqdn, UnixMillis>,
    deadline: Instant,
) -> Vec<(String, Fqdn, Option<HostProbe>)> {
    let own_list = state.cluster.member_list();
    let peers = state.peers.values().map(|peer| (&peer.list, true));
    let lists: Vec<(&MemberList, bool)> = own_list.iter().map(|list| (list, false)).chain(peers).collect();
    let others = lists.into_iter().flat_map(|(list, peer)| {
        list.members.iter().filter(move |member| peer || member.id != node.me).map(move |member| (list, member, peer))
    });
    let probes = others.map(|(list, member, peer)| async move {
        // Hosts of different sites may have the same name, so a peer's hosts are labelled by FQDN.
        let label = if peer { member.fqdn.to_string() } else { member.node.to_string() };
        let probe = match unreachable.get(&list.cap) {
            Some(since) => Some(unreachable_host(node, member, &label, *since)),
            None => timeout_at(deadline, probe_host(node, list, member, &label)).await.ok(),
        };
        (label, list.cap.clone(), probe)
    });
    stream::iter(probes.collect::<Vec<_>>()).buffer_unordered(CONCURRENT_PROBES_MAX).collect().await
}

/// Describes a host of a paired site that has been unreachable `since` the given time.
fn unreachable_host(node: &Node, member: &Member, label: &str, since: UnixMillis) -> HostProbe {
    let message = format!("no answer since {}; `landfall doctor --timeout 30s` also tests the data port", Utc(since));
    let ([control, _], mut probe) = (preferred_addresses(member, true), HostProbe::default());
    probe.record_link([node.name.as_str(), label], "control", control, Err(LinkError { message, remedy: None }));
    probe
}

async fn probe_host(node: &Node, list: &MemberList, member: &Member, label: &str) -> HostProbe {
    let [control, data] = [Alpn::Control, Alpn::Data].map(|port| AgentPort::for_member(&list.cap, member, port));
    // The clock query measures the round-trip time, which sets the timeout for the test in the reverse direction.
    let both_directions = async {
        let outbound = probe_control_port(node, &control.target).await;
        let inbound =
            if outbound.is_ok() { Some(connectivity::request_reverse_test(node, &control.target).await) } else { None };
        (outbound, inbound)
    };
    let ((outbound, inbound), data_result) = tokio::join!(both_directions, connectivity::test_connection(node, &data));
    let (me, mut probe, state) = (node.name.as_str(), HostProbe::default(), node.state());
    let is_peer = state.cap() != Some(&list.cap);
    if let Ok((link, _, skew_ms)) = &outbound {
        let expires_at = link.certificate().and_then(|leaf| node.trust.view().expires_at(&leaf));
        probe.certificate = expires_at.map(|expires_at| (label.to_owned(), expires_at));
        probe.clock = Some((label.to_owned(), *skew_ms));
        probe.round_trip = Some((doctor::Line::new(me, label), link.connection().rtt()));
    }
    let data_result = data_result.map_err(|error| LinkError::from(CallError::Dial(error)));
    // The other host reports its errors only as text. Each handshake checks both certificates, so a rejection of its
    // connections also shows in the new one to its data port.
    let remedy = data_result.as_ref().err().and_then(|error| error.remedy);
    let reported = |message| LinkError { message, remedy };
    let [control, data] = preferred_addresses(member, is_peer);
    probe.record_link([me, label], "control", control, outbound.map(|(_, path, _)| path));
    probe.record_link([me, label], "data", data, data_result);
    let [control, data] =
        state.cluster.members.get(&node.me).map(|host| preferred_addresses(host, is_peer)).unwrap_or_default();
    let outcome =
        |Reach { mtu, fault, route }| fault.map_or(Ok(LinkInfo { mtu, route: route.0 }), Err).map_err(reported);
    match inbound {
        Some(Ok(reached)) => {
            probe.record_link([label, me], "control", control, outcome(reached.0));
            probe.record_link([label, me], "data", data, outcome(reached.1));
        }
        Some(Err(why)) => probe.record_link([label, me], "control", control, Err(reported(why))),
        // The host is unreachable, which was recorded above.
        None => {}
    }
    probe
}

/// Queries the clock of `target` over the cached control connection. Returns the connection, its MTU and route, and the
/// number of milliseconds by which the remote clock is ahead.
async fn probe_control_port(node: &Node, target: &Target) -> Result<(Link, LinkInfo, i64), LinkError> {
    let clock = &node.outside.clock;
    let ask = async || {
        let link = node.calls.link(target, Alpn::Control).await?;
        let (sent_at, deadline) = (clock.now(), connectivity::deadline_with_rtt(&node.calls, target, CLOCK_DEADLINE));
        Ok::<_, CallError>((link, sent_at, rpc::clock().ask(&node.calls, target, deadline).await))
    };
    let (link, sent_at, answer) = match ask().await? {
        // Retry once: the link may have become slower than the cached connection's round-trip estimate.
        (_, _, Err(CallError::Late(_))) => ask().await?,
        answered => answered,
    };
    let remote_time =
        answer?.map_err(|refusal| LinkError { message: refusal.message, remedy: Some(LinkError::REFUSED_REMEDY) })?;
    // Assume that the remote clock was read halfway between request and reply.
    let half_rtt_ms = u64::try_from(clock.now().since(sent_at).as_millis() / 2).unwrap_or(u64::MAX);
    let skew_ms = i128::from(remote_time.0) - i128::from(clock.wall().0.saturating_sub(half_rtt_ms));
    // The request may have replaced a dead connection.
    let link = node.calls.open_link(target, Alpn::Control).unwrap_or(link);
    let path = LinkInfo {
        mtu: connectivity::discover_mtu(&link).await,
        route: node.calls.route(target, Alpn::Control).unwrap_or_default(),
    };
    Ok((link, path, i64::try_from(skew_ms).unwrap_or(i64::MAX)))
}

/// Returns the preferred control and data addresses of `member`.
fn preferred_addresses(member: &Member, across_sites: bool) -> [String; 2] {
    match member.outside.0.address.as_ref().filter(|_| across_sites) {
        Some(outside) => [outside.to_string(), outside.at(outside.port().saturating_add(1)).to_string()],
        None => [member.control, member.data].map(|address| address.to_string()),
    }
}
