//! The sites of a history: their hosts with the real agent, and the links between them.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use landfall_agent::cap_address::host::MachineHosts;
use landfall_agent::{Agent, Seams, operations};
use landfall_api::client::Client;
use landfall_kit::sim::{SeededRandom, SimClock, SimNet, Weather, seeded_crypto};
use landfall_proto::seam::Outside;
use landfall_store::State;
use landfall_vm::attach::Link;
use landfall_vm::config::{
    LibvirtConfig, NodeConfig, NodeFile, StorageConfig, Testing, VmServiceConfig, VmServiceKind,
};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::filesystems::Filesystems;
use crate::disk::SimDisk;
use crate::hypervisor::service::Service;
use crate::hypervisor::{Host, Shared};
use crate::world::{config, is_free};

/// The names of the sites. A host's name starts with its site's initial.
pub const SITES: [&str; 4] = ["Home", "Away", "Third", "Spare"];
/// How often a VM gets a recovery point.
pub const INTERVAL: Duration = Duration::from_secs(10);
/// The length of a minute for the agents, which scales their timeouts.
pub const MINUTE: Duration = Duration::from_secs(12);

pub fn cap(site: usize) -> String {
    format!("{}.example.com", SITES[site].to_lowercase())
}

#[derive(Clone, Copy, Debug)]
pub struct SiteShape {
    pub hosts: usize,
    pub shares_storage: bool,
}

/// One run of an agent. Its tasks stop when it is dropped.
pub struct Life {
    pub agent: Agent,
    pub client: Client,
    /// Closes when the agent stops.
    pub alive: watch::Sender<()>,
    _tasks: JoinSet<()>,
}

pub struct Node {
    pub name: String,
    pub site: usize,
    pub clock: Arc<SimClock>,
    pub life: Option<Life>,
    /// Whether it has no link to any other host.
    pub is_cut_off: bool,
    /// Whether it is asking its replica sites before its VMs start.
    is_booting: bool,
    /// Whether it was removed from its site, and must join again.
    pub is_removed: bool,
    /// Whether it has rejoined, and so has a different key than when the sites were paired.
    pub has_new_key: bool,
    /// Whether it advertises unreachable ports. Only for a site's single host.
    pub is_behind_nat: bool,
    pub address: IpAddr,
    pub disk: SimDisk,
}

pub struct World {
    pub nodes: Vec<Node>,
    pub hypervisors: Shared,
    pub filesystems: Filesystems,
    /// The sites that are paired, the lower number first.
    pub pairs: Vec<[usize; 2]>,
    /// The pairs of sites that cannot reach each other.
    pub cut_links: BTreeSet<[usize; 2]>,
    pub net: SimNet,
    /// The length of a day for the agents, if it is shortened.
    pub day: Option<Duration>,
    /// The length of a minute for the agents.
    pub minute: Duration,
    /// The directory of hook scripts that all agents use, if any.
    pub hook_scripts: Option<PathBuf>,
    seed: u64,
}

impl World {
    /// Creates powered-on hosts without agents.
    pub fn new(seed: u64, shapes: &[SiteShape], pairs: Vec<[usize; 2]>) -> Self {
        let (filesystems, mut hosts, mut nodes) = (Filesystems::new(), Vec::new(), Vec::new());
        for (site, shape) in shapes.iter().enumerate() {
            for number in 1..=shape.hosts {
                let name = format!("{}{number}", SITES[site][..1].to_lowercase());
                let root = filesystems.root.join(&name);
                let images =
                    if shape.shares_storage { filesystems.root.join(SITES[site]) } else { root.clone() }.join("images");
                let mut host = Host::default();
                (host.name, host.site, host.shares_storage) = (name.clone(), site, shape.shares_storage);
                (host.root, host.images) = (root, images);
                hosts.push(host);
                let address = Ipv4Addr::new(10, 0, site as u8, number as u8).into();
                let clock = Arc::new(SimClock::new());
                nodes.push(Node {
                    name,
                    site,
                    clock,
                    life: None,
                    is_cut_off: false,
                    is_booting: false,
                    is_removed: false,
                    has_new_key: false,
                    is_behind_nat: false,
                    address,
                    disk: SimDisk::new(),
                });
            }
        }
        let hypervisors = Shared::new(seed, hosts);
        for host in &hypervisors.lock().hosts {
            filesystems.add_storage(&host.storage());
            filesystems.add_storage(&host.root.join("data"));
        }
        let net = SimNet::new(seed, Weather::CALM);
        Self {
            nodes,
            hypervisors,
            filesystems,
            pairs,
            cut_links: BTreeSet::new(),
            net,
            day: None,
            minute: MINUTE,
            hook_scripts: None,
            seed,
        }
    }

    pub fn sites(&self) -> std::ops::Range<usize> {
        0..self.nodes.last().map_or(0, |node| node.site + 1)
    }

    pub fn hosts_of(&self, site: usize) -> Vec<usize> {
        (0..self.nodes.len()).filter(|host| self.nodes[*host].site == site).collect()
    }

    /// The members of `site` whose agents run.
    pub fn agents_of(&self, site: usize) -> Vec<usize> {
        self.hosts_of(site)
            .into_iter()
            .filter(|host| self.nodes[*host].life.is_some() && !self.nodes[*host].is_removed)
            .collect()
    }

    pub fn peers_of(&self, site: usize) -> Vec<usize> {
        self.pairs.iter().filter(|pair| pair.contains(&site)).map(|[one, other]| one + other - site).collect()
    }

    /// What the leader of `site` has committed, if the site has one.
    pub fn state(&self, site: usize) -> Option<Arc<State>> {
        let lives = self.nodes.iter().filter(|node| node.site == site).filter_map(|node| node.life.as_ref());
        let mut nodes = lives.filter_map(|life| Some(life.agent.membership()?.control.node.clone()));
        nodes.find(|node| node.owner.active_term().is_some()).map(|node| node.state())
    }

    /// Waits until the ports of `host` are free, and returns what its next process starts with.
    async fn next_life(&mut self, host: usize) -> (NodeFile, Seams, u64) {
        while !is_free(&self.net, self.nodes[host].address) {
            sleep(Duration::from_millis(200)).await;
        }
        let node = &self.nodes[host];
        let (agent_life, config) = {
            let own = &mut self.hypervisors.lock().hosts[host];
            own.agent_life += 1;
            (own.agent_life, node_file(node, own, self.minute, self.day))
        };
        std::fs::create_dir_all(&config.data_dir).unwrap();
        let random = SeededRandom::named(self.seed, &format!("{} life {agent_life}", node.name));
        let crypto = seeded_crypto(u64::from_le_bytes(random.bytes()));
        let outside =
            Outside { clock: node.clock.clone(), random: Arc::new(random), net: self.net.node(node.address), crypto };
        let seams = Seams { outside, storage: Arc::new(node.disk.clone()), hosts: Arc::new(MachineHosts) };
        let mut file = NodeFile::from(config);
        file.steps.clone_from(&self.hook_scripts);
        (file, seams, agent_life)
    }

    /// Returns the VMs of the booting `host` that are failed over to a site which it can reach, and whose hosts are all up.
    fn vms_known_at_boot(&self, host: usize) -> Vec<usize> {
        let (home, all) = (&self.nodes[host], self.hypervisors.lock());
        let is_linked = |site: usize| !self.cut_links.contains(&[home.site.min(site), home.site.max(site)]);
        let is_known = |vm: &usize| {
            let (site, id) = (all.ledger.counts_at(*vm).0, all.vms[*vm].0);
            let has_failed_over = |state: Arc<State>| {
                state.vm(id).failover().is_some_and(|failover| !failover.state.is_over())
                    && state.vm(id).peer().is_some_and(|peer| peer.as_str() == cap(home.site))
            };
            site != home.site
                && is_linked(site)
                && self.hosts_of(site).into_iter().all(|other| all.has_answered(other))
                && self.state(site).is_some_and(has_failed_over)
        };
        let can_ask = !home.is_cut_off && !home.is_removed && !home.has_new_key;
        (0..all.vms.len()).filter(|vm| can_ask && is_known(vm)).collect()
    }

    /// Asks the replica sites as `landfall-boot.service` does, and then lets libvirt start the VMs.
    async fn boot(&mut self, host: usize) {
        let (file, seams, _) = self.next_life(host).await;
        self.nodes[host].is_booting = true;
        self.rewire();
        let known = self.vms_known_at_boot(host);
        self.hypervisors.lock().hosts[host].could_know.extend(known);
        let hypervisors = self.hypervisors.clone();
        let bar = move |vm| {
            hypervisors.lock().hosts[host].add_bar(vm);
            Ok(())
        };
        Box::pin(landfall_agent::agent::ask_before_autostart(&file, &seams, &bar)).await.unwrap();
        self.nodes[host].is_booting = false;
        self.hypervisors.lock().power_on(host);
    }

    pub async fn start_agent(&mut self, host: usize) {
        let (file, seams, agent_life) = self.next_life(host).await;
        let clock = seams.outside.clock.clone();
        let service = Arc::new(Service { hypervisors: self.hypervisors.clone(), host, agent_life, clock });
        let agent = Box::pin(Agent::start_from(file, seams, Some(service.clone()))).await.unwrap();
        let (link, mut tasks) = (Link::new(service, Arc::new(agent.clone())), JoinSet::new());
        let client = Client::in_process(operations::api_handler(&agent));
        tasks.spawn(async move { link.run().await });
        tasks.spawn(operations::run_monitors(agent.clone()));
        self.nodes[host].life = Some(Life { agent, client, alive: watch::Sender::new(()), _tasks: tasks });
        self.rewire();
    }

    /// Kills an agent. No connection closes cleanly, and its store loses some pending writes. Its VMs keep running.
    pub async fn kill_agent(&mut self, host: usize) {
        let Some(Life { agent, .. }) = self.nodes[host].life.take() else { return };
        self.rewire();
        let life = {
            let own = &mut self.hypervisors.lock().hosts[host];
            own.agent_life += 1;
            own.agent_life
        };
        let disk = &self.nodes[host].disk;
        disk.cut_power(SeededRandom::named(self.seed, &format!("power {host} {life}")).bytes::<1>()[0].into());
        disk.fail_sync_after(0);
        agent.stop().await;
        disk.cut_power(0);
    }

    pub async fn power_off(&mut self, hosts: &[usize]) {
        for host in hosts {
            self.hypervisors.lock().power_off(*host);
            self.nodes[*host].is_cut_off = true;
        }
        self.rewire();
        for host in hosts {
            self.kill_agent(*host).await;
            self.nodes[*host].is_cut_off = false;
        }
    }

    /// Starts every component of a host that is not running.
    pub async fn power_on(&mut self, host: usize) {
        if !self.hypervisors.lock().hosts[host].is_on {
            self.boot(host).await;
        }
        if self.nodes[host].life.is_none() {
            self.start_agent(host).await;
        }
    }

    /// Limits the bulk data between any two hosts of different sites.
    pub fn limit_bandwidth(&self, bytes_a_second: u32) {
        for from in &self.nodes {
            for to in self.nodes.iter().filter(|to| to.site != from.site) {
                let port = config(&to.name, to.address).data_listen.port();
                self.net.narrow(from.address, (to.address, port).into(), bytes_a_second);
            }
        }
    }

    /// Cuts only the link between two hosts, until [`World::rewire`].
    pub fn sever(&self, one: usize, other: usize) {
        self.net.cut(self.nodes[one].address, self.nodes[other].address);
    }

    /// Applies the state of the nodes and `cut_links` to the network.
    pub fn rewire(&self) {
        self.net.heal_all();
        let is_out = |node: &Node| node.is_cut_off || (node.life.is_none() && !node.is_booting);
        for (number, one) in self.nodes.iter().enumerate() {
            let is_cut =
                |other: &&Node| is_out(one) || is_out(other) || self.cut_links.contains(&[one.site, other.site]);
            self.nodes[number + 1..].iter().filter(is_cut).for_each(|other| self.net.cut(one.address, other.address));
        }
        let mut hypervisors = self.hypervisors.lock();
        let now = hypervisors.now();
        for (node, host) in self.nodes.iter().zip(&mut hypervisors.hosts) {
            host.answers_since =
                host.answers_since.or(Some(now)).filter(|_| !is_out(node) && !node.is_removed && !host.is_service_down);
        }
    }

    /// Whether `host` is connected to its own site, and that site to all its peers.
    pub fn is_in_touch(&self, host: usize) -> bool {
        let site = self.nodes[host].site;
        let hypervisors = self.hypervisors.lock();
        let is_whole = |site: usize| self.hosts_of(site).into_iter().all(|host| hypervisors.has_answered(host));
        let has_lines = self.cut_links.iter().all(|line| !line.contains(&site));
        hypervisors.has_answered(host)
            && self.state(site).is_some()
            && has_lines
            && self.peers_of(site).into_iter().all(is_whole)
    }
}

fn node_file(node: &Node, host: &Host, minute: Duration, day: Option<Duration>) -> NodeConfig {
    let kind = VmServiceKind::Libvirt(LibvirtConfig { uri: String::new(), networks: [].into() });
    let mut config = config(&node.name, node.address);
    if node.is_behind_nat {
        config.advertise.set_port(9);
        config.data_advertise.set_port(10);
    }
    NodeConfig {
        data_dir: host.root.join("data"),
        vm_service: Some(VmServiceConfig { kind, path: host.vm_path() }),
        storage: vec![StorageConfig { name: "default".parse().unwrap(), path: host.storage() }],
        testing: Testing {
            interval: Some(INTERVAL),
            point_interval: Some(4 * INTERVAL),
            minute: Some(minute),
            day,
            ..Testing::default()
        },
        ..config
    }
}
