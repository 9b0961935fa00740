//! TCP connections from `site connect` to a drill's test VMs on this host.

use std::net::SocketAddrV4;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use landfall_api::shapes::run::{PIECE_MAX, TOO_MANY};
use landfall_proto::id::VmId;
use landfall_proto::message::site::{ConnectionNews, ConnectionVerb};
use landfall_proto::model::FailoverId;
use landfall_proto::{Class, Refusal};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::{MAX_QUEUED_FRAMES, Network, TestNetworks, tcp};
use crate::codes;
use crate::decide::failover::switch::GuestRoute;

/// Maximum number of open connections. Each occupies up to two of the 32 request slots between two hosts.
const CONNECTIONS_MAX: usize = 8;
/// The local ports of connections, chosen below the guests' ephemeral port range.
const LOCAL_PORTS: Range<u16> = 8_192..10_000;
/// How long one request waits for the test VM.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// How many times a port is probed before the test VM counts as unreachable.
const MAX_PROBES: u32 = 10;
/// How long a connection may be idle before it can be closed: (when at `CONNECTIONS_MAX`, when below it).
const IDLE_TIMEOUTS: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(120));

/// A connection to a test VM. `sending` and `receiving` each hold the bytes transferred so far, and their stream.
pub(super) struct Connection {
    number: u64,
    pub(super) arrivals: mpsc::Sender<Vec<u8>>,
    sending: tokio::sync::Mutex<(u64, WriteHalf<DuplexStream>)>,
    receiving: tokio::sync::Mutex<(u64, ReadHalf<DuplexStream>)>,
    last_used: Mutex<Instant>,
}

fn local_port(number: u64) -> u16 {
    LOCAL_PORTS.start + (number % LOCAL_PORTS.len() as u64) as u16
}

fn connection_lost_error() -> Refusal {
    Refusal::new(Class::Failed, codes::CONNECTION_BROKEN, "the connection to the test VM was lost")
        .remedy("connect again")
}

impl TestNetworks {
    /// Performs `verb` on a connection to the test copy of `vm` in `drill`. A new connection's ID derives from
    /// `random`.
    pub async fn handle_connection_request(
        &self,
        drill: FailoverId,
        vm: VmId,
        verb: ConnectionVerb,
        random: u64,
    ) -> Result<ConnectionNews, Refusal> {
        let network = self.0.lock().get(&drill).filter(|network| network.lock().plugged.contains(&vm)).cloned();
        let network = network.ok_or_else(|| {
            Refusal::new(Class::Refused, codes::NOT_ON_TEST_NETWORK, "the test VM is not connected to the test network")
                .remedy(
                    "check that the VM has a network adapter and runs under libvirt; run `landfall site status \
                     last` to see its state",
                )
        })?;
        let look_up = |number: u64| {
            let entry =
                network.lock().connections.get(&local_port(number)).filter(|entry| entry.number == number).cloned();
            entry.inspect(|entry| *entry.last_used.lock() = Instant::now()).ok_or_else(connection_lost_error)
        };
        match verb {
            ConnectionVerb::Try(port) => find_route(&network, vm, port).await.map(|_| ConnectionNews::default()),
            ConnectionVerb::Open(port) => {
                let route = find_route(&network, vm, port).await?;
                open_connection(&network, route, port, random)
                    .map(|connection| ConnectionNews { connection, ..ConnectionNews::default() })
            }
            ConnectionVerb::Send { connection: number, offset, data: bytes } => {
                look_up(number)?.send(offset, &bytes).await
            }
            ConnectionVerb::Receive(number, offset) => look_up(number)?.receive(offset).await,
            ConnectionVerb::Close(number) => {
                look_up(number).into_iter().for_each(|_| network.lock().close(local_port(number)));
                Ok(ConnectionNews { connection: number, has_ended: true, ..ConnectionNews::default() })
            }
        }
    }
}

impl Network {
    fn close(&mut self, port: u16) {
        self.connections.remove(&port);
        self.switch.set_connection(port, None);
    }
}

/// Probes the test VM for a source and destination address at which `port` accepts connections.
async fn find_route(network: &Mutex<Network>, vm: VmId, port: u16) -> Result<GuestRoute, Refusal> {
    let mut frame_events = network.lock().heard.subscribe();
    network.lock().switch.forget_route(vm, port);
    let known_route = || network.lock().switch.guest_route(vm, port);
    for _ in 0..MAX_PROBES {
        if known_route().is_none() {
            let probes = network.lock().switch.probe(vm, &[port]);
            network.lock().send(probes);
        }
        let answered = async { while known_route().is_none() && frame_events.changed().await.is_ok() {} };
        _ = timeout(REQUEST_TIMEOUT, answered).await;
        match known_route() {
            Some(route) if route.is_open => return Ok(route),
            Some(route) => {
                let message = format!("the test VM refused the connection to {}:{port}", route.to);
                return Err(Refusal::new(Class::Refused, codes::PORT_CLOSED, message)
                    .remedy("use a port that the guest is listening on"));
            }
            None => {}
        }
    }
    let message = format!(
        "the drill's test VM did not respond on port {port} within {}s",
        (REQUEST_TIMEOUT * MAX_PROBES).as_secs()
    );
    Err(Refusal::new(Class::Unreachable, codes::PORT_SILENT, message).remedy(
        "run `landfall site status last` to see whether the guest is still booting, and check the guest's firewall",
    ))
}

fn open_connection(
    shared: &Arc<Mutex<Network>>,
    route: GuestRoute,
    port: u16,
    mut number: u64,
) -> Result<u64, Refusal> {
    let mut network = shared.lock();
    let idle_timeout = if network.connections.len() < CONNECTIONS_MAX { IDLE_TIMEOUTS.1 } else { IDLE_TIMEOUTS.0 };
    let idle = network.connections.iter().filter(|(_, entry)| entry.last_used.lock().elapsed() > idle_timeout);
    idle.map(|(source_port, _)| *source_port)
        .collect::<Vec<_>>()
        .into_iter()
        .for_each(|source_port| network.close(source_port));
    if network.connections.len() >= CONNECTIONS_MAX {
        let message = format!("the host has reached the limit of {CONNECTIONS_MAX} open connections to test VMs");
        return Err(Refusal::new(Class::Refused, TOO_MANY, message).remedy("close a connection, then try again"));
    }
    // JSON's numbers are exact up to 53 bits.
    number >>= 12;
    while network.connections.contains_key(&local_port(number)) {
        number += 1;
    }
    let (source_port, weak) = (local_port(number), Arc::downgrade(shared));
    let send = move |packet: &[u8]| {
        let Some(network) = weak.upgrade() else { return };
        let network = network.lock();
        network.send(Vec::from_iter(network.switch.send(route, packet)));
    };
    let (client_end, relay_end) = tokio::io::duplex(tcp::WINDOW);
    let (arrivals, packets) = mpsc::channel(MAX_QUEUED_FRAMES);
    let ends = (SocketAddrV4::new(route.from, source_port), SocketAddrV4::new(route.to, port));
    while network.tasks.try_join_next().is_some() {}
    network.tasks.spawn(tcp::run_connection(ends, number, relay_end, packets, send));
    network.switch.set_connection(source_port, Some((route, port)));
    let (reading, writing) = tokio::io::split(client_end);
    let (sending, receiving) = ((0, writing).into(), (0, reading).into());
    let connection = Connection { number, arrivals, sending, receiving, last_used: Instant::now().into() };
    network.connections.insert(source_port, Arc::new(connection));
    Ok(number)
}

impl Connection {
    async fn send(&self, offset: u64, bytes: &[u8]) -> Result<ConnectionNews, Refusal> {
        let (count, writing) = &mut *self.sending.lock().await;
        let sent = match bytes {
            _ if *count != offset => return Err(connection_lost_error()),
            [] => writing.shutdown().await.map(|()| 0),
            _ => timeout(REQUEST_TIMEOUT, writing.write(bytes)).await.unwrap_or(Ok(0)),
        };
        let sent = sent.map_err(|_| connection_lost_error())? as u64;
        *count += sent;
        Ok(ConnectionNews { connection: self.number, sent, ..ConnectionNews::default() })
    }

    async fn receive(&self, offset: u64) -> Result<ConnectionNews, Refusal> {
        let (count, reading) = &mut *self.receiving.lock().await;
        if *count != offset {
            return Err(connection_lost_error());
        }
        let mut received = Vec::with_capacity(PIECE_MAX);
        let has_ended = matches!(timeout(REQUEST_TIMEOUT, reading.read_buf(&mut received)).await, Ok(Ok(0) | Err(_)));
        *count += received.len() as u64;
        Ok(ConnectionNews { connection: self.number, sent: 0, received, has_ended })
    }
}
