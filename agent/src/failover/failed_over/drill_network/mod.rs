//! Connects a drill's test VMs through an isolated virtual switch.
//!
//! This module does the I/O for `decide::failover::switch`. A *cable* is a socket to the VM service that carries one
//! adapter's Ethernet frames. Frames for test VMs on other hosts are forwarded in requests.

mod connections;
mod tcp;

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use landfall_proto::id::{Epoch, VmId};
use landfall_proto::message::site::MemberRequest;
use landfall_proto::model::{Addresses, FailoverId, Found, Goal, HostAddress, SiteRun};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_vm::cable;
use parking_lot::Mutex;
use tokio::net::UnixStream;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use self::connections::Connection;
use crate::codes;
use crate::decide::failover::network::plan_for_replica;
use crate::decide::failover::switch::{Adapter, Switch, SwitchOutput};
use crate::decide::replica_host::former_replica::placeholder_replica;
use crate::failover::hosts::instances::test_vm_id;
use crate::node::{Node, members::member_view, network::rpc};

/// Maximum size of a frame forwarded to another host: a jumbo frame with its header.
const FRAME_MAX: usize = 9_216;
/// Delay before reconnecting an adapter's socket, which is available only once the test VM is registered.
const RECONNECT_DELAY: Duration = Duration::from_millis(250);
/// Maximum number of frames queued for an adapter or for the other hosts. Excess frames are dropped.
const MAX_QUEUED_FRAMES: usize = 512;
/// The size at which a batch of frames for other hosts is full.
const BATCH_BYTES: usize = 40 << 10;
/// Timeout for another host to accept a batch of frames.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(1);

/// This host's test networks, by drill.
#[derive(Clone, Default)]
pub struct TestNetworks(Arc<Mutex<BTreeMap<FailoverId, Arc<Mutex<Network>>>>>);

struct Network {
    switch: Switch,
    /// The local VMs that have an adapter on this network.
    plugged: BTreeSet<VmId>,
    /// The queue of frames for each local adapter, by its port number on the switch.
    cables: BTreeMap<usize, mpsc::Sender<Vec<u8>>>,
    /// Open `site connect` connections, by local port.
    connections: BTreeMap<u16, Arc<Connection>>,
    /// Notified whenever an adapter sends a frame.
    heard: watch::Sender<()>,
    /// The queue of frames for other hosts, each with the name of its network segment.
    to_nodes: mpsc::Sender<(String, Vec<u8>)>,
    /// Background tasks, aborted when the network is dropped.
    tasks: JoinSet<()>,
}

impl Network {
    fn send(&self, frames: Vec<SwitchOutput>) {
        for out in frames {
            match out {
                SwitchOutput::Port(number, frame) => _ = self.cables.get(&number).map(|cable| cable.try_send(frame)),
                SwitchOutput::Connection(port, packet) => {
                    _ = self.connections.get(&port).map(|connection| connection.arrivals.try_send(packet))
                }
                SwitchOutput::Nodes(_, frame) if frame.len() > FRAME_MAX => {}
                SwitchOutput::Nodes(segment, frame) => _ = self.to_nodes.try_send((segment, frame)),
            }
        }
    }
}

fn filter_ipv4(addresses: impl IntoIterator<Item = IpAddr>) -> Vec<Ipv4Addr> {
    addresses
        .into_iter()
        .filter_map(|address| if let IpAddr::V4(address) = address { Some(address) } else { None })
        .collect()
}

/// Returns the adapters of all VMs in the drill, with their failover addresses and their addresses at the primary site.
fn drill_adapters(state: &State, run: &SiteRun) -> Vec<Adapter> {
    let mut adapters = Vec::new();
    // A VM that has moved here has no replica. Use a placeholder, of which only the adapters and peer site matter.
    let placeholder = |vm| placeholder_replica(state, vm, Found::FOUNDER, "default".parse().ok()?, Epoch::default());
    for row in run.taking_part() {
        let Some(replica) = &state.vm(row.vm).replica().cloned().or_else(|| placeholder(row.vm)) else { continue };
        let observed = state.vm(replica.vm.id).plan().map_or(&[][..], |plan| &plan.profile.adapters);
        for adapter in plan_for_replica(state, replica).iter().map(|plan| plan.planned_adapter()) {
            let mac = adapter.mac.to_ascii_lowercase();
            let observed = observed.iter().find(|observed| observed.mac == mac);
            let reported = state.vm(replica.vm.id).guest_network().and_then(|reported| reported.adapter(&mac));
            let mut addressing = adapter.network;
            reported
                .iter()
                .flat_map(|reported| [&reported.leased, &reported.fixed])
                .for_each(|more| addressing.extend(more.clone()));
            let Addresses { addresses: hosts, gateways, dns } = addressing.of(landfall_proto::model::Family::Ipv4);
            let mut addresses = filter_ipv4(hosts.iter().map(HostAddress::ip));
            let others =
                observed.iter().flat_map(|observed| &observed.addresses).filter(|address| !addresses.contains(address));
            addresses.extend(others.collect::<Vec<_>>());
            adapters.push(Adapter {
                vm: Some(replica.vm.id),
                mac,
                segment: observed.map(|observed| observed.network.clone()).unwrap_or_default(),
                addresses,
                prefix_length: hosts.first().map(HostAddress::length),
                gateways: filter_ipv4(gateways),
                dns: filter_ipv4(dns),
            });
        }
    }
    adapters
}

impl TestNetworks {
    /// Connects the adapters of the test copy of `vm`. Returns false if `test` is not part of a drill.
    pub(super) async fn connect_vm(&self, node: &Node, vm: VmId, test: FailoverId) -> Result<bool, Refusal> {
        let state = node.state();
        let includes_test = |run: &SiteRun| run.row(vm).is_some_and(|row| row.progress.failover == Some(test));
        let drill = state.runs.active().find(|(_, run)| run.goal == Goal::Drill && includes_test(run));
        let Some(((_, run), service)) = drill.zip(node.config.vm_service.as_ref()) else { return Ok(false) };
        let socket = cable::socket(&service.path);
        if UnixStream::connect(&socket).await.is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            let message = format!("the VM service has no test network socket at {}", socket.display());
            return Err(Refusal::new(Class::Failed, codes::NO_TEST_NETWORK, message).remedy(
                "the service may still be running an older version; run `systemctl restart landfall-vms` \
                 (running VMs are not affected)",
            ));
        }
        let shared = Arc::clone(self.0.lock().entry(run.token).or_insert_with(|| {
            let (to_nodes, queued) = mpsc::channel(MAX_QUEUED_FRAMES);
            let mut tasks = JoinSet::new();
            tasks.spawn(forward_to_hosts(node.clone(), run.token, queued));
            let (plugged, cables, connections, heard) = Default::default();
            let switch = Switch::new(drill_adapters(&state, run));
            Arc::new(Mutex::new(Network { switch, plugged, cables, connections, heard, to_nodes, tasks }))
        }));
        let mut network = shared.lock();
        let adapters = network.switch.plug(vm);
        if !adapters.is_empty() && network.plugged.insert(vm) {
            for (number, mac) in adapters {
                let (cable, queued) = mpsc::channel(MAX_QUEUED_FRAMES);
                network.cables.insert(number, cable);
                network.tasks.spawn(relay_adapter(
                    Arc::downgrade(&shared),
                    number,
                    (socket.clone(), test_vm_id(test), mac),
                    queued,
                ));
            }
        }
        Ok(true)
    }

    /// Drops the networks of drills that have ended.
    pub(in crate::failover) fn prune_ended(&self, state: &State) {
        self.0.lock().retain(|token, _| state.runs.active().any(|(_, run)| run.token == *token));
    }

    /// Delivers frames that another host has forwarded.
    pub fn deliver_frames(&self, drill: FailoverId, frames: &[(String, Vec<u8>)]) {
        let Some(network) = self.0.lock().get(&drill).cloned() else { return };
        let mut network = network.lock();
        for (segment, frame) in frames {
            let out = network.switch.receive_from_node(segment, frame);
            network.send(out);
        }
    }

    /// Returns the first of `ports` known to be open, and probes them again if there is none. The outer `None` means
    /// that the VM is not connected to the test network.
    pub fn probe(&self, drill: FailoverId, vm: VmId, ports: &[u16]) -> Option<Option<u16>> {
        let network = self.0.lock().get(&drill).cloned()?;
        let mut network = network.lock();
        network.plugged.get(&vm)?;
        let open = network.switch.first_open_port(vm, ports);
        if open.is_none() {
            let probes = network.switch.probe(vm, ports);
            network.send(probes);
        }
        Some(open)
    }
}

/// Relays frames between the switch and the adapter `number`, reconnecting as needed.
async fn relay_adapter(
    network: Weak<Mutex<Network>>,
    number: usize,
    (socket, copy, mac): (PathBuf, VmId, String),
    mut queued: mpsc::Receiver<Vec<u8>>,
) {
    let on_frame = |frame: Vec<u8>| {
        let Some(network) = network.upgrade() else { return };
        let mut network = network.lock();
        let out = network.switch.receive(number, &frame);
        network.send(out);
        network.heard.send_replace(());
    };
    loop {
        if let Ok(stream) = cable::connect(&socket, copy, &mac).await {
            cable::carry(stream, &mut queued, on_frame).await;
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

async fn forward_to_hosts(node: Node, drill: FailoverId, mut queued: mpsc::Receiver<(String, Vec<u8>)>) {
    while let Some(first) = queued.recv().await {
        let (mut bytes, mut frames) = (first.1.len(), vec![first]);
        while let Some(next) = (bytes < BATCH_BYTES).then(|| queued.try_recv().ok()).flatten() {
            bytes += next.0.len() + next.1.len() + 16;
            frames.push(next);
        }
        let (state, live) = (node.state(), member_view::liveness(&node));
        let test_hosts = state.failovers().filter_map(|vm| Some(vm.test()?.node));
        let others: BTreeSet<_> =
            test_hosts.filter(|member| *member != node.me && live.get(member) == Some(&true)).collect();
        let question = rpc::member_done(MemberRequest::Frames(drill, frames));
        join_all(others.into_iter().map(|member| question.try_ask_member(&node, member, FORWARD_TIMEOUT))).await;
    }
}
