//! Datagram transports: TCP streams, IPv6 from a host that listens on IPv4, and source address selection.

use std::net::{Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;

use landfall_proto::alpn::Alpn;
use landfall_proto::endpoint::{DialError, Endpoint, Link, Role, Target};
use landfall_proto::limits::STREAM_FRESH;
use landfall_proto::refusal::Refusal;
use tokio::io::AsyncWriteExt;

use crate::fixture::{Agent, Cluster, soon};

/// One host each of a hub site and a branch site, which are paired.
struct Sites {
    hub: Agent,
    branch: Agent,
    to_hub: Target,
    to_branch: Target,
}

impl Sites {
    fn new() -> Self {
        let (mut r, mut p) = (Cluster::found("r", 1), Cluster::found("p", 2));
        let (hub, branch) = (r.member("r1", 1), p.member("p1", 1));
        r.update_trust(&hub, &[&p]);
        p.update_trust(&branch, &[&r]);
        Self { to_hub: hub.target(&r.cap, Alpn::Control), to_branch: branch.target(&p.cap, Alpn::Control), hub, branch }
    }

    /// Lets the hub listen on a free TCP port.
    fn listen(&self) -> SocketAddr {
        let address = free_port();
        self.hub.control.listen_on_tcp(&self.hub.data, address).unwrap();
        address
    }

    /// Connects `branch` to `hub` at `address`, then `hub` back to the observed source address. Returns the branch's
    /// end of both connections.
    async fn connect_both_ways(&self, branch: &Endpoint, hub: &Endpoint, address: SocketAddr, alpn: Alpn) -> [Link; 2] {
        let out = branch.dial(&Target { address, ..self.to_hub.clone() }, alpn).await.unwrap();
        let heard = soon(hub.accept()).await.unwrap();
        let back = hub.dial(&Target { address: heard.remote(), ..self.to_branch.clone() }, alpn).await.unwrap();
        let called = soon(branch.accept()).await.unwrap();
        soon(assert_transfers_data(&out, &heard)).await;
        soon(assert_transfers_data(&back, &called)).await;
        assert_eq!([heard.is_over_tcp(), back.is_over_tcp(), called.is_over_tcp()], [out.is_over_tcp(); 3]);
        [out, called]
    }
}

fn free_port() -> SocketAddr {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap()
}

/// Binds an additional control endpoint for `agent`.
fn bind_control(agent: &Agent, address: &str) -> Endpoint {
    let identity = Arc::unwrap_or_clone(agent.control.identity());
    Endpoint::bind(&agent.outside, Role::Control, address.parse().unwrap(), agent.trust.clone(), identity).unwrap()
}

/// Sends more than a stream's queue holds.
async fn assert_transfers_data(from: &Link, to: &Link) {
    let sent: Vec<u8> = (0..1_000_000_u32).map(|at| (at % 251) as u8).collect();
    let send = async {
        let (mut send, _) = from.connection().open_bi().await.unwrap();
        send.write_all(&sent).await.unwrap();
        send.finish().unwrap();
    };
    let receive = async { to.connection().accept_bi().await.unwrap().1.read_to_end(sent.len()).await.unwrap() };
    assert!(tokio::join!(send, receive).1 == sent);
}

#[tokio::test]
async fn control_and_data_traffic_each_use_one_tcp_stream_for_both_directions() {
    let sites = Sites::new();
    let (Sites { hub, branch, .. }, port) = (&sites, sites.listen());
    for (from, to, alpn) in [(&branch.control, &hub.control, Alpn::Control), (&branch.data, &hub.data, Alpn::Data)] {
        let (stream, same) = tokio::try_join!(from.stream_to(port), from.stream_to(port)).unwrap();
        assert_eq!(stream, same);
        let [out, called] = sites.connect_both_ways(from, to, stream, alpn).await;
        assert!(out.is_over_tcp());
        assert_eq!((called.remote(), stream.ip().to_canonical()), (stream, port.ip()));
    }
    let [over_udp, _] =
        sites.connect_both_ways(&branch.control, &hub.control, sites.to_hub.address, Alpn::Control).await;
    assert!(!over_udp.is_over_tcp());
}

#[tokio::test]
async fn tcp_stream_without_recent_traffic_is_not_reused() {
    let sites = Sites::new();
    let port = sites.listen();
    let first = sites.branch.control.stream_to(port).await.unwrap();
    tokio::time::sleep(STREAM_FRESH).await;
    assert_ne!(sites.branch.control.stream_to(port).await.unwrap(), first);
}

#[tokio::test]
async fn closed_port_port_in_use_and_foreign_server_give_distinct_errors() {
    let Sites { hub, branch, .. } = Sites::new();
    let closed = free_port();
    assert_eq!(branch.control.stream_to(closed).await, Err(DialError::Silent(closed)));

    let web = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let taken = web.local_addr().unwrap();
    let refusal = hub.control.listen_on_tcp(&hub.data, taken).unwrap_err();
    assert_eq!(refusal.field.as_deref(), Some("tcp_listen"));
    assert!(refusal.remedy.unwrap().contains("which program uses"));

    let answer = async {
        let (mut stream, _) = web.accept().await.unwrap();
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
        stream
    };
    let (dialled, _open) = tokio::join!(branch.control.stream_to(taken), answer);
    assert!(dialled.unwrap_err().to_string().contains("is not a Landfall agent"));
}

#[tokio::test]
async fn host_bound_to_ipv4_wildcard_connects_over_ipv6_in_both_directions() {
    if UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_err() {
        return println!("skipped: this machine has no IPv6");
    }
    let sites = Sites::new();
    let (hub, branch) = (bind_control(&sites.hub, "[::1]:0"), bind_control(&sites.branch, "0.0.0.0:0"));
    let address = hub.local_address().unwrap();
    let [_, called] = sites.connect_both_ways(&branch, &hub, address, Alpn::Control).await;
    assert_eq!(called.remote(), address);

    let from_one_address = sites.branch.control.dial(&Target { address, ..sites.to_hub }, Alpn::Control).await;
    let refusal = Refusal::from(from_one_address.unwrap_err());
    assert!(refusal.message.contains("only on 127.0.0.1"), "{refusal}");
    assert_ne!(refusal.remedy.as_deref(), Some(Refusal::UPGRADE));
}

#[tokio::test]
async fn multihomed_host_connects_back_from_the_address_that_was_dialled() {
    let sites = Sites::new();
    let hub = bind_control(&sites.hub, "0.0.0.0:0");
    let second = SocketAddr::from(([127, 0, 0, 2], hub.local_address().unwrap().port()));
    let [_, called] = sites.connect_both_ways(&sites.branch.control, &hub, second, Alpn::Control).await;
    assert_eq!(called.remote(), second);
}
