//! The ends of a drill's cables. QEMU connects each adapter to a port of loopback, once, and the agent comes and goes.
//!
//! The port is this service's before QEMU starts, and takes one connection at a time, of QEMU's user. So no other user
//! can read or send a frame. libvirt has no Unix socket for an adapter, and a tap device would lead into the host.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use landfall_proto::id::VmId;
use landfall_proto::{Class, Refusal};
use parking_lot::Mutex;
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};

use crate::codes;
use crate::libvirt::catalog::POLL_EVERY;
use crate::{cable, loopback};

/// Frames that wait in one direction. Further ones are dropped, as by any switch.
const QUEUE: usize = 256;

/// The cables of this host's copies, by their names.
#[derive(Debug, Default)]
pub(in crate::libvirt) struct Cables(Mutex<BTreeMap<String, End>>);

#[derive(Debug)]
struct End {
    vm: VmId,
    port: u16,
    to_guest: mpsc::Sender<Vec<u8>>,
    to_agent: ToAgent,
    listening: AbortHandle,
}

/// The way to the agent that has come last.
type ToAgent = Arc<Mutex<Option<mpsc::Sender<Vec<u8>>>>>;

impl Drop for End {
    fn drop(&mut self) {
        self.listening.abort();
    }
}

impl Cables {
    /// Listens for an adapter of a QEMU that runs as `user`: at `port`, or with 0 at any. Gives the port.
    pub(in crate::libvirt) fn listen(&self, vm: VmId, mac: &str, port: u16, user: u32) -> Result<u16, Refusal> {
        let (mut ends, name) = (self.0.lock(), cable::name(vm, mac));
        if let Some(end) = ends.get(&name).filter(|end| [0, end.port].contains(&port)) {
            return Ok(end.port);
        }
        let bound = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, port)).and_then(|listener| {
            listener.set_nonblocking(true)?;
            Ok((listener.local_addr()?.port(), TcpListener::from_std(listener)?))
        });
        let (port, listener) = bound.map_err(|error| {
            Refusal::new(
                Class::Failed,
                codes::NO_TEST_NETWORK,
                format!("cannot open a loopback port for the drill's test network: {error}"),
            )
            .remedy("restart the drill with `landfall site cancel`, then `landfall site drill`")
        })?;
        let (to_guest, queued) = mpsc::channel(QUEUE);
        let to_agent = ToAgent::default();
        let listening = tokio::spawn(serve_qemu(listener, user, queued, to_agent.clone())).abort_handle();
        ends.insert(name, End { vm, port, to_guest, to_agent, listening });
        Ok(port)
    }

    /// Ends the cables of a copy.
    pub(in crate::libvirt) fn close(&self, vm: VmId) {
        self.0.lock().retain(|_, end| end.vm != vm);
    }

    /// Takes the agent's connections.
    pub(in crate::libvirt) async fn serve(self: Arc<Self>, listener: UnixListener) {
        let mut connections = JoinSet::new();
        loop {
            while connections.try_join_next().is_some() {}
            match listener.accept().await {
                Ok((stream, _)) => _ = connections.spawn(self.clone().serve_agent(stream)),
                Err(_) => tokio::time::sleep(POLL_EVERY).await,
            }
        }
    }

    async fn serve_agent(self: Arc<Self>, mut stream: UnixStream) {
        let Ok(name) = cable::receive(&mut stream).await else { return };
        let (to_agent, mut queued) = mpsc::channel(QUEUE);
        let to_guest = self.0.lock().get(&*String::from_utf8_lossy(&name)).map(|end| {
            *end.to_agent.lock() = Some(to_agent);
            end.to_guest.clone()
        });
        if let Some(to_guest) = to_guest {
            cable::carry(stream, &mut queued, |frame| _ = to_guest.try_send(frame)).await;
        }
    }
}

async fn serve_qemu(listener: TcpListener, user: u32, mut queued: mpsc::Receiver<Vec<u8>>, to_agent: ToAgent) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(POLL_EVERY).await;
            continue;
        };
        if loopback::user_of(&stream).await.is_some_and(|found| [0, user].contains(&found)) {
            _ = stream.set_nodelay(true);
            cable::carry(stream, &mut queued, |frame| _ = to_agent.lock().as_ref().map(|to| to.try_send(frame))).await;
        }
    }
}
