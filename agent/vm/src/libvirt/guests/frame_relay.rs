//! Relays Ethernet frames between a drill's test VMs and the agent. A *cable* is the link of one adapter.
//!
//! QEMU connects each adapter to a loopback port only once. Landfall's agent can restart, so this service holds the
//! port. It binds the port before QEMU starts, and accepts one connection at a time, from QEMU's user or root. So no
//! other user can read or send frames. libvirt has no Unix socket adapter, and a tap device would expose the host.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use landfall_proto::id::VmId;
use landfall_proto::model::Action;
use landfall_proto::{Class, Refusal};
use parking_lot::Mutex;
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};

use crate::codes;
use crate::libvirt::catalog::POLL_INTERVAL;
use crate::{cable, loopback};

/// The maximum number of queued frames per direction. Further frames are dropped, as in a switch.
const MAX_QUEUED_FRAMES: usize = 256;

/// The drill network links of this host's test VMs, by name.
#[derive(Debug, Default)]
pub(in crate::libvirt) struct Cables(Mutex<BTreeMap<String, Endpoint>>);

#[derive(Debug)]
struct Endpoint {
    vm: VmId,
    port: u16,
    to_guest: mpsc::Sender<Vec<u8>>,
    to_agent: AgentSender,
    listener_task: AbortHandle,
}

/// The sender for the agent's most recent connection.
type AgentSender = Arc<Mutex<Option<mpsc::Sender<Vec<u8>>>>>;

impl Drop for Endpoint {
    fn drop(&mut self) {
        self.listener_task.abort();
    }
}

impl Cables {
    /// Listens on `port`, or any port if 0, for an adapter of a QEMU that runs as `user`. Returns the bound port.
    pub(in crate::libvirt) fn listen(&self, vm: VmId, mac: &str, port: u16, user: u32) -> Result<u16, Refusal> {
        let (mut endpoints, name) = (self.0.lock(), cable::name(vm, mac));
        if let Some(endpoint) = endpoints.get(&name).filter(|endpoint| [0, endpoint.port].contains(&port)) {
            return Ok(endpoint.port);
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
            .remedy(format!(
                "restart the drill with {}, then {}",
                Action::SiteCancel.bare(),
                Action::SiteDrill.bare()
            ))
        })?;
        let (to_guest, queued) = mpsc::channel(MAX_QUEUED_FRAMES);
        let to_agent = AgentSender::default();
        let listener_task = tokio::spawn(serve_qemu(listener, user, queued, to_agent.clone())).abort_handle();
        endpoints.insert(name, Endpoint { vm, port, to_guest, to_agent, listener_task });
        Ok(port)
    }

    /// Closes all links of the test VM `vm`.
    pub(in crate::libvirt) fn close(&self, vm: VmId) {
        self.0.lock().retain(|_, endpoint| endpoint.vm != vm);
    }

    /// Accepts the agent's connections forever.
    pub(in crate::libvirt) async fn serve(self: Arc<Self>, listener: UnixListener) {
        let mut connections = JoinSet::new();
        loop {
            while connections.try_join_next().is_some() {}
            match listener.accept().await {
                Ok((stream, _)) => _ = connections.spawn(self.clone().serve_agent(stream)),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn serve_agent(self: Arc<Self>, mut stream: UnixStream) {
        let Ok(name) = cable::receive(&mut stream).await else { return };
        let (to_agent, mut queued) = mpsc::channel(MAX_QUEUED_FRAMES);
        let to_guest = self.0.lock().get(&*String::from_utf8_lossy(&name)).map(|endpoint| {
            *endpoint.to_agent.lock() = Some(to_agent);
            endpoint.to_guest.clone()
        });
        if let Some(to_guest) = to_guest {
            cable::carry(stream, &mut queued, |frame| _ = to_guest.try_send(frame)).await;
        }
    }
}

async fn serve_qemu(listener: TcpListener, user: u32, mut queued: mpsc::Receiver<Vec<u8>>, to_agent: AgentSender) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        };
        if loopback::user_of(&stream).await.is_some_and(|peer_uid| [0, user].contains(&peer_uid)) {
            _ = stream.set_nodelay(true);
            cable::carry(stream, &mut queued, |frame| _ = to_agent.lock().as_ref().map(|to| to.try_send(frame))).await;
        }
    }
}
