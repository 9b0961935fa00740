//! The sockets of each drill's switch on this node: UDP on loopback to the adapters, and requests to the other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use landfall_proto::id::{Epoch, VmId};
use landfall_proto::message::site::MemberRequest;
use landfall_proto::model::{Found, Goal, PromotionId, SiteRun};
use landfall_proto::{Class, Refusal};
use landfall_replica::image::durable;
use landfall_store::State;
use landfall_vm::site::Cable;
use parking_lot::Mutex;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::decide::failover::network::planned;
use crate::decide::failover::switch::{Adapter, Out, Switch};
use crate::decide::keep::former::stand_in;
use crate::node::blocking::blocking;
use crate::node::{Node, question, sight};

/// The longest frame: a jumbo frame with its header.
const FRAME_MAX: usize = 9_216;
/// Frames that wait for the other nodes. Further ones are dropped, as by any switch.
const QUEUE: usize = 512;
/// The bytes of frames at which a request to another node is full.
const BATCH_BYTES: usize = 40 << 10;
/// How long another node may take to accept frames.
const DEADLINE: Duration = Duration::from_secs(1);

/// The test networks of this node, by their drills.
#[derive(Clone, Default)]
pub struct TestNetworks(Arc<Mutex<BTreeMap<PromotionId, Arc<Mutex<Network>>>>>);

struct Network {
    switch: Switch,
    sockets: BTreeMap<usize, Arc<UdpSocket>>,
    cables: BTreeMap<VmId, Vec<Cable>>,
    to_nodes: mpsc::Sender<(String, Vec<u8>)>,
    /// They end with the network.
    tasks: JoinSet<()>,
}

impl Network {
    fn send(&self, frames: Vec<Out>) {
        for out in frames {
            match out {
                Out::Port(number, frame) => _ = self.sockets.get(&number).map(|socket| socket.try_send(&frame)),
                Out::Nodes(segment, frame) => _ = self.to_nodes.try_send((segment, frame)),
            }
        }
    }
}

/// Every adapter of the run's VMs, with its failover addresses and those that it has at its own site.
fn adapters(state: &State, run: &SiteRun) -> Vec<Adapter> {
    let mut all = Vec::new();
    // Of a VM that has moved here only the adapters and the other site count.
    let former = |vm| stand_in(state, vm, Found::FOUNDER, "default".parse().ok()?, Epoch::default());
    for row in run.taking_part() {
        let Some(replica) = &state.replicas.get(&row.vm).cloned().or_else(|| former(row.vm)) else { continue };
        let seen = state.site.plans.get(&replica.vm.id).map_or(&[][..], |plan| &plan.profile.adapters);
        for adapter in planned(state, replica).iter().map(|plan| plan.brought_up()) {
            let mac = adapter.mac.to_ascii_lowercase();
            let seen = seen.iter().find(|seen| seen.mac == mac);
            let given = adapter.network.addresses.iter().filter_map(|host| match host.ip() {
                IpAddr::V4(address) => Some(address),
                IpAddr::V6(_) => None,
            });
            let addresses = given.chain(seen.iter().flat_map(|seen| seen.addresses.clone())).collect();
            let segment = seen.map(|seen| seen.network.clone()).unwrap_or_default();
            all.push(Adapter { vm: Some(replica.vm.id), mac, segment, addresses });
        }
    }
    all
}

impl TestNetworks {
    /// Connects the adapters of the test of `vm`, if that belongs to a drill. The ports are kept in the file `record`,
    /// because the VM outlives this agent.
    pub(super) async fn plug(
        &self,
        node: &Node,
        vm: VmId,
        test: PromotionId,
        record: &Path,
    ) -> Result<Vec<Cable>, Refusal> {
        let state = node.state();
        let has_it = |run: &SiteRun| run.row(vm).is_some_and(|row| row.progress.failover == Some(test));
        let Some((_, run)) = state.site.active().find(|(_, run)| run.goal == Goal::Drill && has_it(run)) else {
            return Ok(Vec::new());
        };
        let (from, to) = (record.to_owned(), record.to_owned());
        let recorded = blocking(move || Ok(std::fs::read(from).unwrap_or_default())).await?;
        let recorded: Vec<Cable> = serde_json::from_slice(&recorded).unwrap_or_default();
        let network = Arc::clone(self.0.lock().entry(run.token).or_insert_with(|| {
            let ((to_nodes, queued), mut tasks) = (mpsc::channel(QUEUE), JoinSet::new());
            tasks.spawn(forward(node.clone(), run.token, queued));
            let (switch, sockets, cables) = (Switch::new(adapters(&state, run)), BTreeMap::new(), BTreeMap::new());
            Arc::new(Mutex::new(Network { switch, sockets, cables, to_nodes, tasks }))
        }));
        let cables = connect(&network, vm, &recorded).map_err(|error| {
            Refusal::new(
                Class::Failed,
                "no_test_network",
                format!("the test network gets no port on loopback: {error}"),
            )
        })?;
        let bytes = serde_json::to_vec(&cables).unwrap_or_default();
        blocking(move || durable::replace(&to, &bytes)).await.map(|()| cables)
    }

    /// Ends the networks whose drills have ended.
    pub(super) fn retain(&self, state: &State) {
        self.0.lock().retain(|token, _| state.site.active().any(|(_, run)| run.token == *token));
    }

    /// Passes on what another node has sent.
    pub fn take(&self, drill: PromotionId, frames: &[(String, Vec<u8>)]) {
        let Some(network) = self.0.lock().get(&drill).cloned() else { return };
        let mut network = network.lock();
        for (segment, frame) in frames {
            let out = network.switch.take_from_node(segment, frame);
            network.send(out);
        }
    }

    /// The first of `ports` that has answered so far; if none has, they are tried again. `None` without an adapter.
    pub fn probe(&self, drill: PromotionId, vm: VmId, ports: &[u16]) -> Option<Option<u16>> {
        let network = self.0.lock().get(&drill).cloned()?;
        let mut network = network.lock();
        network.cables.get(&vm).filter(|cables| !cables.is_empty())?;
        let open = network.switch.open(vm, ports);
        if open.is_none() {
            let probes = network.switch.probe(vm, ports);
            network.send(probes);
        }
        Some(open)
    }
}

fn connect(shared: &Arc<Mutex<Network>>, vm: VmId, recorded: &[Cable]) -> std::io::Result<Vec<Cable>> {
    let mut network = shared.lock();
    if let Some(cables) = network.cables.get(&vm) {
        return Ok(cables.clone());
    }
    let bind = |port| std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, port));
    let (mut cables, mut sockets) = (Vec::new(), Vec::new());
    for (number, mac) in network.switch.plug(vm) {
        let known = recorded.iter().find(|cable| cable.mac == mac);
        let socket = bind(known.map_or(0, |cable| cable.switch))?;
        let adapter = known.map_or_else(|| bind(0)?.local_addr().map(|free| free.port()), |cable| Ok(cable.adapter))?;
        socket.connect((Ipv4Addr::LOCALHOST, adapter))?;
        socket.set_nonblocking(true)?;
        cables.push(Cable { mac, switch: socket.local_addr()?.port(), adapter });
        sockets.push((number, Arc::new(UdpSocket::from_std(socket)?)));
    }
    for (number, socket) in sockets {
        network.tasks.spawn(listen(Arc::downgrade(shared), number, Arc::clone(&socket)));
        network.sockets.insert(number, socket);
    }
    network.cables.insert(vm, cables.clone());
    Ok(cables)
}

async fn listen(network: Weak<Mutex<Network>>, number: usize, socket: Arc<UdpSocket>) {
    let mut frame = vec![0; FRAME_MAX];
    loop {
        // An error only says that a frame was sent while the VM was off.
        let Ok(length) = socket.recv(&mut frame).await else { continue };
        let Some(network) = network.upgrade() else { return };
        let mut network = network.lock();
        let out = network.switch.take(number, &frame[..length]);
        network.send(out);
    }
}

async fn forward(node: Node, drill: PromotionId, mut queued: mpsc::Receiver<(String, Vec<u8>)>) {
    while let Some(first) = queued.recv().await {
        let (mut bytes, mut frames) = (first.1.len(), vec![first]);
        while let Some(next) = (bytes < BATCH_BYTES).then(|| queued.try_recv().ok()).flatten() {
            bytes += next.0.len() + next.1.len() + 16;
            frames.push(next);
        }
        let (state, live) = (node.state(), sight::live(&node));
        let testing = state.failovers().filter_map(|vm| Some(vm.test?.node));
        let others: BTreeSet<_> =
            testing.filter(|member| *member != node.me && live.get(member) == Some(&true)).collect();
        let question = question::member_done(MemberRequest::Frames(drill, frames));
        join_all(others.into_iter().map(|member| question.answer_of(&node, member, DEADLINE))).await;
    }
}
