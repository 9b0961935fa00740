//! Races the candidate routes to a node. The first connection with the expected key wins.
//!
//! An agent dials from its listening socket. So while a node behind NAT has a connection to this node, it can be
//! dialled back at that connection's source address. Keys authenticate the node, so neither that address nor DNS has to
//! be trusted.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep_until, timeout};

use crate::codes;
use crate::endpoint::{DialError, Direction, Endpoint, Link, Role, Target};
use crate::limits::HANDSHAKE_TIME;
use crate::model::{External, HostPort, Member};
use crate::refusal::{Class, Refusal};
use crate::trust::{Caller, Distrust};

/// The delay before the next route is tried in parallel (RFC 8305).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// The delay before the TCP fallback is tried.
const TCP_FALLBACK_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of addresses tried per DNS name, and of observed source addresses per node.
const ADDRESSES_MAX: usize = 3;

/// How a node was reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Route {
    /// Over UDP, at the node's address in the member list.
    #[default]
    Listed,
    /// Over UDP, at the node's external address.
    Outside,
    /// Over UDP, at the source address of the node's connection to the dialling node.
    Heard,
    /// Tunnelled through a TCP stream.
    Tcp,
}

impl Route {
    /// Returns a human-readable description.
    pub const fn phrase(self) -> &'static str {
        match self {
            Self::Listed => "over UDP",
            Self::Outside => "over UDP, at its outside address",
            Self::Heard => "over UDP, through its own connection",
            Self::Tcp => "over TCP",
        }
    }
}

/// The candidate routes to one endpoint, in the order in which they are tried.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ways(Vec<(Route, Destination)>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Destination {
    Address(SocketAddr),
    Host(HostPort),
}

impl From<HostPort> for Destination {
    fn from(host: HostPort) -> Self {
        host.address().map_or(Self::Host(host), Self::Address)
    }
}

impl Ways {
    /// Builds the routes to the `role` endpoint of a node at another site.
    ///
    /// `observed` are the source addresses of the node's connections. `listed` is its address in the member list. Pass
    /// `None` if that address would reach a different machine; TCP then requires an external address.
    pub fn new(role: Role, listed: Option<SocketAddr>, outside: &External, observed: &[SocketAddr]) -> Self {
        let mut routes = Self::default();
        if let Some(address) = &outside.address {
            routes.push_unique(
                Route::Outside,
                address.at(address.port().saturating_add((role == Role::Data).into())).into(),
            );
        }
        listed.into_iter().for_each(|listed| routes.push_unique(Route::Listed, Destination::Address(listed)));
        observed
            .iter()
            .take(ADDRESSES_MAX)
            .for_each(|observed| routes.push_unique(Route::Heard, Destination::Address(*observed)));
        if let Some((host, port)) = outside.address.clone().or(listed.map(HostPort::from)).zip(outside.tcp_port) {
            routes.0.push((Route::Tcp, host.at(port).into()));
        }
        routes
    }

    /// Builds UDP routes to `addresses`, in order.
    pub fn listed(addresses: impl IntoIterator<Item = SocketAddr>) -> Self {
        Self(addresses.into_iter().map(|address| (Route::Listed, Destination::Address(address))).collect())
    }

    /// Builds the routes to `target`, or returns `None` unless it is a listed node of a paired site. With
    /// `dials_observed`, they include the source addresses of its inbound connections.
    pub(crate) fn to_peer(endpoint: &Endpoint, role: Role, target: &Target, dials_observed: bool) -> Option<Self> {
        let address_of = |member: &Member| if role == Role::Data { member.data } else { member.control };
        let view = endpoint.trust().view();
        let list = &view.peers.iter().find(|peer| peer.cap == target.cap)?.list;
        let is_target =
            |member: &&Member| target.key.map_or(address_of(member) == target.address, |key| key == member.key);
        let member = list.members.iter().find(is_target)?;
        let is_from_target = |link: &&Link| {
            let is_same_node =
                matches!(&*link.caller(), Caller::PeerNode { member: from, .. } if from.key == member.key);
            dials_observed && is_same_node && link.direction() == Direction::Inbound
        };
        let mut observed: Vec<SocketAddr> =
            endpoint.links().iter().rev().filter(is_from_target).map(Link::remote).collect();
        observed.dedup();
        // If both sites use the same subnet, the listed address may belong to a local node.
        let is_local_address =
            view.own.iter().flat_map(|own| &own.list.members).any(|own| address_of(own) == target.address);
        Some(Self::new(role, (!is_local_address).then_some(target.address), &member.outside.0, &observed))
    }

    fn push_unique(&mut self, route: Route, destination: Destination) {
        // A dual-stack socket reports IPv4 addresses as IPv4-mapped IPv6.
        let canonical = |destination: &Destination| match destination {
            Destination::Address(address) => Destination::Address((address.ip().to_canonical(), address.port()).into()),
            host @ Destination::Host(_) => host.clone(),
        };
        if self.0.iter().all(|(_, existing)| canonical(existing) != canonical(&destination)) {
            self.0.push((route, destination));
        }
    }

    /// Removes the routes that would open a TCP stream.
    #[must_use]
    pub(crate) fn without_tcp(mut self) -> Self {
        self.0.retain(|(route, _)| *route != Route::Tcp);
        self
    }

    /// Races `dial` over all routes and returns the first connection. If there is no route, the error names `listed`.
    pub async fn race<F: Future<Output = Result<Link, DialError>>>(
        self,
        endpoint: &Endpoint,
        listed: SocketAddr,
        dial: impl Fn(SocketAddr) -> F,
    ) -> Result<(Link, Route), DialError> {
        let (dial, is_only_route) = (&dial, self.0.len() == 1);
        let attempts = self.0.into_iter().enumerate().map(|(number, (route, destination))| {
            let dial_address = async move |address| match route {
                Route::Tcp => dial(endpoint.stream_to(address).await?).await.map_err(|error| match error {
                    DialError::Silent(_) => DialError::Silent(address),
                    other => other,
                }),
                _ => dial(address).await,
            };
            let attempt = async move {
                let addresses = resolve_destination(endpoint, destination).await?.into_iter().zip(0..);
                let link =
                    first_success(addresses.map(|(address, number)| (ATTEMPT_DELAY * number, dial_address(address))))
                        .await;
                let link =
                    link.map_err(|errors| most_informative_error(errors).unwrap_or(DialError::Silent(listed)))?;
                let route = if link.is_over_tcp() { Route::Tcp } else { route };
                Ok((link, route))
            };
            (if route == Route::Tcp { TCP_FALLBACK_DELAY } else { ATTEMPT_DELAY * number as u32 }, attempt)
        });
        first_success(attempts).await.map_err(|errors| {
            let errors = errors.into_iter().map(|error| match error {
                // An unrelated machine has that address on this network, so report the node as unreachable.
                DialError::Untrusted { address, distrust } if !is_only_route && is_other_machine(&distrust) => {
                    DialError::Silent(address)
                }
                other => other,
            });
            most_informative_error(errors.collect()).unwrap_or(DialError::Silent(listed))
        })
    }
}

fn is_other_machine(distrust: &Distrust) -> bool {
    !matches!(distrust, Distrust::Expired | Distrust::NotValidYet)
}

/// Resolves a destination to socket addresses. Names are not cached, because their addresses may change.
async fn resolve_destination(endpoint: &Endpoint, destination: Destination) -> Result<Vec<SocketAddr>, DialError> {
    let host = match destination {
        Destination::Address(address) => return Ok(vec![address]),
        Destination::Host(host) => host,
    };
    let addresses = timeout(HANDSHAKE_TIME, endpoint.outside().net.resolve(host.host())).await.unwrap_or_default();
    if addresses.is_empty() {
        let remedy = format!("check the name and this host's DNS: `getent ahosts {}`", host.host());
        return Err(Refusal::new(
            Class::Unreachable,
            codes::UNREACHABLE,
            format!("the name {} does not resolve", host.host()),
        )
        .remedy(remedy)
        .into());
    }
    Ok(addresses.into_iter().take(ADDRESSES_MAX).map(|ip| SocketAddr::new(ip, host.port())).collect())
}

/// Returns the most informative error: a rejection, then a timeout, then a route that could not be tried.
fn most_informative_error(errors: Vec<DialError>) -> Option<DialError> {
    errors.into_iter().min_by_key(|error| match error {
        DialError::Failed { .. } => 2,
        DialError::Silent(_) => 1,
        _ => 0,
    })
}

/// Runs staggered attempts and returns the first success, or all errors in order. Each attempt starts after its delay,
/// or as soon as all earlier attempts have failed.
async fn first_success<T, E, F: Future<Output = Result<T, E>>>(
    attempts: impl Iterator<Item = (Duration, F)>,
) -> Result<T, Vec<E>> {
    let mut waiting: Vec<_> = attempts.enumerate().collect();
    waiting.reverse();
    let (start, mut running, mut errors) = (Instant::now(), FuturesUnordered::new(), Vec::new());
    loop {
        if running.is_empty() || waiting.last().is_some_and(|(_, (after, _))| start + *after <= Instant::now()) {
            let Some((number, (_, attempt))) = waiting.pop() else { break };
            running.push(async move { attempt.await.map_err(|error| (number, error)) });
        }
        let next = waiting.last().map(|(_, (after, _))| start + *after);
        tokio::select! {
            biased;
            Some(result) = running.next() => match result {
                Ok(value) => return Ok(value),
                Err(error) => errors.push(error),
            },
            () = sleep_until(next.unwrap_or(start)), if next.is_some() => {}
        }
    }
    errors.sort_by_key(|(number, _)| *number);
    Err(errors.into_iter().map(|(_, error)| error).collect())
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[test]
    fn peer_addresses_are_deduplicated_and_ordered_announced_then_observed_then_tcp() {
        let at = |text: &str| Destination::from(text.parse::<HostPort>().unwrap());
        let [listed, mapped, heard] =
            ["10.0.0.2:7444", "[::ffff:10.0.0.2]:7444", "198.51.100.7:40000"].map(|text| text.parse().unwrap());
        let outside = External { address: "hub.example.net:7453".parse().ok(), tcp_port: Some(443), is_given: false };
        let wanted = [
            (Route::Outside, at("hub.example.net:7454")),
            (Route::Listed, at("10.0.0.2:7444")),
            (Route::Heard, at("198.51.100.7:40000")),
            (Route::Tcp, at("hub.example.net:443")),
        ];
        assert_eq!(Ways::new(Role::Data, Some(listed), &outside, &[mapped, heard]).0, wanted);
        let only_tcp = External { address: None, ..outside };
        assert_eq!(Ways::new(Role::Data, Some(listed), &only_tcp, &[]).0[1], (Route::Tcp, at("10.0.0.2:443")));
    }

    #[tokio::test(start_paused = true)]
    async fn connection_attempt_starts_after_its_delay_or_once_earlier_attempts_fail() {
        let race = async |ends: &[(u64, bool)]| {
            let began = Instant::now();
            let attempts = ends.iter().zip(0..).map(|((millis, works), number)| {
                (ATTEMPT_DELAY * number, async move {
                    sleep(Duration::from_millis(*millis)).await;
                    if *works { Ok(number) } else { Err(number) }
                })
            });
            (first_success(attempts).await, began.elapsed().as_millis())
        };
        assert_eq!(race(&[(100, true), (1, true)]).await, (Ok(0), 100));
        assert_eq!(race(&[(3000, false), (3000, false), (10, true)]).await, (Ok(2), 510));
        assert_eq!(race(&[(5, false), (10, true)]).await, (Ok(1), 15));
        assert_eq!(race(&[(3000, false), (10, false)]).await, (Err(vec![0, 1]), 3000));
        assert_eq!(race(&[]).await, (Err(vec![]), 0));
    }
}
