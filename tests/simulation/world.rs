//! A cluster of nodes on one simulated network.

mod faults;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use landfall_agent::cap_address::host::MachineHosts;
use landfall_agent::node::Node;
use landfall_agent::{Agent, Seams};
use landfall_api::shapes::cluster::{ClusterJoin, TokenCreate};
use landfall_api::shapes::operations::Operations;
use landfall_kit::sim::{SeededRandom, SimClock, SimNet, Weather, seeded_crypto};
use landfall_proto::seam::Outside;
use landfall_vm::attach::Link;
use landfall_vm::config::{NodeConfig, Testing};
use landfall_vm::service::VmService;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::audit::Audit;
use crate::disk::SimDisk;
use crate::record::Record;
use crate::running_agents::Running;
use crate::stub_vm_service::SimVms;

/// How many nodes most worlds have.
pub const NODES: usize = 3;

/// R9: once faults stop there is one leader within 4 L + 2 s.
pub const OWNER_DEADLINE: Duration = Duration::from_secs(10);

/// The deadline for creating a cluster and joining two more nodes.
const SETUP_DEADLINE: Duration = Duration::from_secs(60);

/// How long a stopped agent's sockets may stay bound while its connections close.
const UNBIND_DEADLINE: Duration = Duration::from_secs(30);

/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Clock skew in ppm, up to the 0.1 % that decide/cluster/lease.rs allows. The founder's clock is slow, so it trusts
/// its lease longest.
const SKEW_PPM: [i64; 3] = [-1000, 0, 1000];

/// The state of one node that outlives its agent.
struct Place {
    name: String,
    address: IpAddr,
    clock: Arc<SimClock>,
    disk: SimDisk,
    lives: u32,
    witness: bool,
    /// Whether its disk was rolled back. The node may then commit a diverging log on its own.
    is_rolled_back: bool,
    vms: Option<Arc<SimVms>>,
    /// The task that connects the VM service to the agent.
    link: Option<JoinHandle<()>>,
    agent: Option<Agent>,
}

/// The nodes, their network, and the observations of them.
pub struct World {
    pub net: SimNet,
    pub record: Record,
    pub audit: Audit,
    pub running: Running,
    start: Instant,
    seed: u64,
    places: Vec<Place>,
    /// Overrides of the cluster's timing.
    pub testing: Testing,
    /// The storage of nodes that keep replicas.
    _storage: Option<tempfile::TempDir>,
}

impl World {
    /// Creates three nodes without agents. Call this inside the simulation, because the world's clock starts now.
    pub fn new(seed: u64, weather: Weather) -> Self {
        Self::of(NODES, seed, weather)
    }

    /// Creates `nodes` nodes without agents.
    fn of(nodes: usize, seed: u64, weather: Weather) -> Self {
        let place = |at: usize| Place {
            name: format!("r{}", at + 1),
            address: Ipv4Addr::new(10, 0, 0, at as u8 + 1).into(),
            clock: Arc::new(SimClock::with_skew(SKEW_PPM[at % SKEW_PPM.len()])),
            disk: SimDisk::new(),
            lives: 0,
            witness: false,
            is_rolled_back: false,
            vms: None,
            link: None,
            agent: None,
        };
        let (net, audit) = (SimNet::new(seed, weather), Audit::default());
        tokio::spawn(audit.clone().run());
        let places = (0..nodes).map(place).collect();
        let (record, running, start) = (Record::new(), Running::default(), Instant::now());
        Self { net, record, audit, running, start, seed, places, testing: Testing::default(), _storage: None }
    }

    /// Creates a cluster of `nodes` voters, led by `r1` and without replicas.
    pub async fn founded_of(nodes: usize, seed: u64, weather: Weather) -> Self {
        let mut world = Self::of(nodes, seed, weather);
        Box::pin(world.found()).await;
        world
    }

    /// As [`World::founded`], and each node has a VM service and keeps replicas.
    pub async fn hosting(seed: u64, weather: Weather) -> Self {
        let mut world = Self::new(seed, weather);
        let storage = tempfile::tempdir().unwrap();
        for place in &mut world.places {
            let folder = storage.path().join(&place.name);
            std::fs::create_dir(&folder).unwrap();
            place.vms = Some(Arc::new(SimVms::new(folder)));
        }
        world._storage = Some(storage);
        Box::pin(world.found()).await;
        world
    }

    /// How many nodes there are.
    pub fn nodes(&self) -> usize {
        self.places.len()
    }

    /// Three agents, all of them voters, and `r1` the leader.
    pub async fn founded(seed: u64, weather: Weather) -> Self {
        let mut world = Self::new(seed, weather);
        Box::pin(world.found()).await;
        world
    }

    /// As [`World::founded`], but the last node is a witness.
    pub async fn with_witness(seed: u64, weather: Weather) -> Self {
        let mut world = Self::new(seed, weather);
        world.places[NODES - 1].witness = true;
        Box::pin(world.found()).await;
        world
    }

    /// Creates a join token at `from` for the node `at`.
    pub async fn token(&self, from: usize, at: usize) -> String {
        let request = TokenCreate { witness: self.places[at].witness, ..TokenCreate::default() };
        Box::pin(self.agent(from).token_create(request)).await.unwrap().token
    }

    /// Starts the agents, founds a cluster at `r1` and joins the others through the join protocol.
    pub async fn found(&mut self) {
        for at in 0..self.nodes() {
            Box::pin(self.start(at)).await;
        }
        self.found_alone(0).await;
        self.until("leader", SETUP_DEADLINE, |world| world.audit.acting().is_some()).await;
        self.join_others().await;
    }

    /// Joins every node but `r1` to its cluster, and waits until all of them vote.
    pub async fn join_others(&mut self) {
        for at in 1..self.nodes() {
            let token = self.token(0, at).await;
            Box::pin(self.agent(at).clone().cluster_join(ClusterJoin { token })).await.unwrap();
            self.follow(at);
        }
        self.until("as many voters as hosts", SETUP_DEADLINE, |world| {
            (0..world.nodes()).all(|at| {
                let (node, nodes) = (world.node(at), world.nodes());
                let status = node.consensus.status();
                status.voters.len() == nodes
                    && !status.changing
                    && node.state().cluster.members.values().count() == nodes
            })
        })
        .await;
    }

    /// Creates a single-node cluster on a running node.
    pub async fn found_alone(&self, at: usize) {
        let (name, cap) = ("Cluster-R".parse().unwrap(), "r-broker-cap.contoso.com".parse().unwrap());
        Box::pin(self.agent(at).found(name, cap, None)).await.unwrap();
        self.follow(at);
    }

    /// Starts a node's agent with its existing disk.
    pub async fn start(&mut self, at: usize) {
        let (config, seams) = self.config_and_seams(at);
        let service = self.places[at].vms.clone().map(|vms| vms as Arc<dyn VmService>);
        let agent = Box::pin(Agent::start(config, seams, service)).await.unwrap();
        self.register_agent(at, agent);
    }

    /// Starts the agents of two nodes at the same moment.
    pub async fn start_simultaneously(&mut self, [one, other]: [usize; 2]) {
        let ((a, b), (c, d)) = (self.config_and_seams(one), self.config_and_seams(other));
        let (first, second) =
            futures_util::future::join(Box::pin(Agent::start(a, b, None)), Box::pin(Agent::start(c, d, None))).await;
        self.register_agent(one, first.unwrap());
        self.register_agent(other, second.unwrap());
    }

    /// Returns the configuration and seams for the next start of a node.
    fn config_and_seams(&mut self, at: usize) -> (NodeConfig, Seams) {
        let (net, seed) = (self.net.clone(), self.seed);
        let place = &mut self.places[at];
        place.lives += 1;
        let life = format!("{} life {}", place.name, place.lives);
        let mut crypto_seed = [0; 8];
        crypto_seed.copy_from_slice(&SeededRandom::named(seed, &format!("{life} tls")).bytes::<8>());
        let outside = Outside {
            clock: place.clock.clone(),
            random: Arc::new(SeededRandom::named(seed, &life)),
            net: net.node(place.address),
            crypto: seeded_crypto(u64::from_le_bytes(crypto_seed)),
        };
        let seams = Seams { outside, storage: Arc::new(place.disk.clone()), hosts: Arc::new(MachineHosts) };
        let storage = place.vms.iter().map(|vms| vms.storage()).collect();
        (
            NodeConfig {
                witness: place.witness,
                testing: self.testing.clone(),
                storage,
                ..config(&place.name, place.address)
            },
            seams,
        )
    }

    fn register_agent(&mut self, at: usize, agent: Agent) {
        let place = &mut self.places[at];
        self.record.note(&place.name, "started");
        let is_member = agent.membership().is_some();
        if let Some(vms) = place.vms.clone() {
            let link = Link::new(vms, Arc::new(agent.clone()));
            place.link = Some(tokio::spawn(async move { link.run().await }));
        }
        self.running.set(at, Some(agent.clone()));
        place.agent = Some(agent);
        if is_member {
            self.follow(at);
        }
    }

    fn others(&self, at: usize) -> Vec<IpAddr> {
        (0..self.nodes()).filter(|other| *other != at).map(|other| self.address(other)).collect()
    }

    fn address(&self, at: usize) -> IpAddr {
        self.places[at].address
    }

    /// The agent of a node that runs.
    pub fn agent(&self, at: usize) -> &Agent {
        self.places[at].agent.as_ref().expect("the agent runs")
    }

    /// A node that is a member.
    pub fn node(&self, at: usize) -> Node {
        self.agent(at).membership().expect("the host is a member").control.node.clone()
    }

    /// The index of the current leader.
    pub fn owner(&self) -> Option<usize> {
        let name = self.audit.acting()?;
        self.places.iter().position(|place| place.name == name)
    }

    fn follow(&self, at: usize) {
        let (name, node) = (self.places[at].name.clone(), self.node(at));
        self.audit.watch(&name, node.clone());
        if !self.places[at].is_rolled_back {
            tokio::spawn(self.audit.clone().read(self.start, name.clone(), node.clone()));
        }
        tokio::spawn(self.audit.clone().follow(self.start, node.owner.clone()));
        tokio::spawn(self.record.clone().follow(name, node));
    }

    /// Lets `time` pass.
    pub async fn pass(&self, time: Duration) {
        sleep(time).await;
    }

    /// Waits until `condition` holds, and returns the time taken. At the deadline, fails the test and prints the log.
    pub async fn until(&self, what: &str, deadline: Duration, condition: impl Fn(&Self) -> bool) -> Duration {
        let begun = Instant::now();
        while !condition(self) {
            if begun.elapsed() > deadline {
                panic!("seed {}: no {what} within {deadline:?}\n{}", self.seed, self.record.lines().join("\n"));
            }
            sleep(POLL_INTERVAL).await;
        }
        begun.elapsed()
    }

    /// Waits until a node other than `than` acts as the leader.
    pub async fn another_owner(&self, than: usize) -> Duration {
        self.until("new leader", OWNER_DEADLINE, |world| world.owner().is_some_and(|owner| owner != than)).await
    }

    /// Fails the test if a rule was violated.
    pub fn check(&self) {
        let faults = self.audit.faults();
        assert!(faults.is_empty(), "seed {}: {faults:#?}\n{}", self.seed, self.record.lines().join("\n"));
    }

    /// Everything that happened: the events, then every datagram.
    pub fn trace(&self) -> String {
        let trace = self.net.trace();
        let mut text = self.record.lines().join("\n");
        text.push_str(&format!("\n{} datagrams, {} bytes, {}\n", trace.count(), trace.bytes(), trace.digest()));
        for datagram in trace.datagrams() {
            text.push_str(&format!("{datagram}\n"));
        }
        text
    }
}

pub fn is_free(net: &SimNet, address: IpAddr) -> bool {
    use landfall_proto::seam::Net;
    [CONTROL, DATA].into_iter().all(|port| net.node(address).bind(SocketAddr::new(address, port)).is_ok())
}

const CONTROL: u16 = 7443;
const DATA: u16 = 7444;

pub fn config(name: &str, address: IpAddr) -> NodeConfig {
    let (control, data) = (SocketAddr::new(address, CONTROL), SocketAddr::new(address, DATA));
    NodeConfig {
        node: name.parse().unwrap(),
        fqdn: None,
        data_dir: PathBuf::from("/simulated").join(name),
        listen: control,
        data_listen: data,
        advertise: control,
        data_advertise: data,
        cap_interface: None,
        socket: PathBuf::from("/simulated").join(name).join("socket"),
        witness: false,
        vm_service: None,
        storage: Vec::new(),
        testing: Testing::default(),
    }
}
