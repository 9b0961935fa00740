//! Creates the components of a cluster member and starts their workers.
//!
//! Applied state is not persisted with each log entry, so after a restart it may be older than before. Workers that act
//! on the committed state therefore start only once the node has reapplied its whole log, or applied an entry from a
//! later leader. Replication sessions and Locate requests are served before then.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use landfall_api::events::{Events, Happening};
use landfall_proto::alpn::Alpn;
use landfall_proto::calls::Calls;
use landfall_proto::endpoint::TurnedAway;
use landfall_proto::endpoint::tls::Identity;
use landfall_proto::level::Level;
use landfall_proto::message::join::Welcome;
use landfall_proto::model::{Command, External, Found, MemberList, Proposal};
use landfall_proto::seam::Outside;
use landfall_proto::trust::Trust;
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::consensus::{self, Consensus};
use landfall_store::kv::{Health, Kv};
use landfall_vm::config::NodeConfig;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::cap_address::host::Hosts;
use crate::cap_address::{self, CapAddressKeeper};
use crate::cluster::membership::enrolment::{Enrolment, IdentityFiles, log_unreadable_error};
use crate::cluster::membership::raft_wire::RaftWire;
use crate::cluster::membership::{
    address_change, duplicate_keys, gossip_worker, group, rejoin, renewal, rollback, rotation, trust_view,
};
use crate::cluster::owner;
use crate::cluster::owner::{disable_notices, drain_worker, flapping, levels, node_loss};
use crate::codes;
use crate::decide::cluster::node_loss::DownSince;
use crate::failover::Dispatcher;
use crate::failover::split_brain::rights;
use crate::gossip::GossipInbox;
use crate::latest::LatestAndUpdate;
use crate::node::history::{self, History};
use crate::node::lease::Owner;
use crate::node::members::exclusion::Exclusion;
use crate::node::quorum::confirm::StateFreshness;
use crate::node::quorum::propose::Proposer;
use crate::node::quorum::rollback_gate::ConsensusGate;
use crate::node::vm_service::vm_service_handle::VmSide;
use crate::node::workers::Supervisor;
use crate::node::workers::tasks::TaskSet;
use crate::node::{Handles, Node, network::peers};
use crate::replica_host::receive::Receiver;
use crate::replica_host::replicas::Replicas;
use crate::replica_host::replicas::inventory::leftovers;
use crate::replica_host::{copies, transfer};
use crate::send::senders::Senders;
use crate::serve::{self, Services};
use crate::vms::context::AgentContext;
use crate::vms::placements::Placements;

/// The dependencies of a `Membership`.
pub struct MemberSetup {
    /// The node's configuration.
    pub config: Arc<NodeConfig>,
    /// The external address and TCP port at which other sites can also reach this node.
    pub external: External,
    /// The clock, random source, network and cryptography provider.
    pub outside: Outside,
    /// The node's TLS identity.
    pub identity: Identity,
    /// The files that store the node's key and enrolment.
    pub identity_files: IdentityFiles,
    /// The RPC client and its endpoints.
    pub calls: Calls,
    /// Which certificates are trusted.
    pub trust: Trust,
    /// The handle to the node's VM service.
    pub vms: VmSide,
    /// The log of recent events.
    pub events: Events,
    /// The events that this node has stored.
    pub history: History,
    /// Restarts workers that panic.
    pub supervisor: Supervisor,
    /// The consensus store.
    pub kv: Arc<dyn Kv>,
    /// Access to the network interfaces, for assigning the site's floating IP address.
    pub hosts: Arc<dyn Hosts>,
    /// True if the node has just created or joined the cluster, so it cannot have lost log entries.
    pub new: bool,
}

impl MemberSetup {
    /// Starts the thread that manages the site's floating IP address, if the founding record `found` has one.
    async fn cap_address_keeper(&self, found: &Found) -> Result<Option<Arc<CapAddressKeeper>>, Refusal> {
        let Self { hosts, outside, config, events, .. } = self;
        let (hosts, clock, events) = (hosts.as_ref(), Arc::clone(&outside.clock), events.clone());
        let setup = cap_address::KeeperSetup { hosts, clock, lease: found.timing.lease(), config, events };
        CapAddressKeeper::start_if_needed(setup, found.cap_address.clone()).await
    }
}

/// Bundles the handlers for incoming connections.
fn build_services(
    context: AgentContext,
    gossip: &GossipInbox,
    receiver: &Receiver,
    identity_files: &IdentityFiles,
) -> Arc<Services> {
    Arc::new(Services {
        context,
        gossip: gossip.clone(),
        receiver: receiver.clone(),
        identity_files: identity_files.clone(),
    })
}

fn build_context(node: &Node, identity_files: &IdentityFiles) -> AgentContext {
    let replicas = Replicas::new(node.clone());
    let senders = Senders::new(node.clone(), replicas.clone());
    let failover = Dispatcher::new(node.clone(), replicas.clone(), senders.clone());
    let placements = Placements::default();
    AgentContext {
        node: node.clone(),
        replicas,
        senders,
        failover,
        placements,
        identity_files: identity_files.clone(),
        monitor: Default::default(),
        run_log: crate::vms::run_log::StoredRunLog::new(&node.config.data_dir),
    }
}

async fn open_consensus(
    enrolment: &Enrolment,
    kv: Arc<dyn Kv>,
    wire: RaftWire,
    outside: &Outside,
) -> Result<Consensus, Refusal> {
    let (me, timing, wire) = (enrolment.member, enrolment.found.timing, Arc::new(wire));
    let (clock, random) = (Arc::clone(&outside.clock), Arc::clone(&outside.random));
    let opened = Consensus::open(consensus::ConsensusSetup { kv, me, timing, wire, clock, random }).await;
    opened.map_err(|error| log_unreadable_error(&enrolment.node, &error))
}

/// A running cluster member. Dropping it aborts its tasks.
pub struct Membership {
    /// The node's enrolment record: its member ID, certificate and cluster.
    pub enrolment: Enrolment,
    /// The node's handles, its replicas and its senders.
    pub control: AgentContext,
    kv: Arc<dyn Kv>,
    tasks: TaskSet,
    fatal_error: watch::Sender<Option<Refusal>>,
}

impl Membership {
    /// Opens the consensus log and starts all of the member's workers.
    pub async fn start(setup: MemberSetup, enrolment: Enrolment) -> Result<Self, Refusal> {
        // Remove any leftover floating IP address before consensus starts and this node votes again.
        let cap_address = setup.cap_address_keeper(&enrolment.found).await?;
        let MemberSetup { config, outside, identity, identity_files, calls, trust, vms, events, kv, new, .. } = setup;
        let (me, timing) = (enrolment.member, enrolment.found.timing);
        let (saved_members, _) = trust_view::restore_trust(&trust, &identity_files, &enrolment, &kv).await?;
        // Accept connections only now that trust is restored. Earlier, members would be rejected as unknown.
        calls.endpoint(Alpn::Control).set_identity(identity.clone())?;
        calls.endpoint(Alpn::Data).set_identity(identity.clone())?;
        let wire = RaftWire::new(calls.clone(), saved_members.clone());
        let (health, store) = (kv.health(), Arc::clone(&kv));
        let consensus = open_consensus(&enrolment, kv, wire.clone(), &outside).await?;
        let down = watch::Sender::new(DownSince::new());
        let owner = Owner::new(me, config.witness, timing.lease(), consensus.clone(), Arc::clone(&outside.clock));
        let (view, view_rx) = watch::channel(Arc::default());
        let liveness = (down.subscribe(), view_rx.clone());
        let proposer =
            Proposer::new(me, consensus.clone(), owner.clone(), calls.clone(), &outside, liveness.0, liveness.1);
        let (duplicate_keys_tx, tasks) = (watch::Sender::new(Vec::new()), TaskSet::default());
        let node = Node::from(Handles {
            me,
            name: enrolment.node.clone(),
            config,
            external: setup.external,
            outside,
            retention_clock: owner.retention_clock.clone(),
            gate: ConsensusGate::new(new, &consensus),
            consensus,
            owner,
            proposer,
            calls,
            trust,
            view: view_rx,
            down: down.subscribe(),
            vms,
            duplicate_keys: duplicate_keys_tx.subscribe(),
            registered: watch::Sender::new(Arc::default()),
            cap_address,
            events,
            history: setup.history,
            stored_ca_line: Arc::new(ArcSwap::from_pointee(enrolment.line.clone())),
            exclusion: Exclusion::default(),
            quarantines: Default::default(),
            vm_lists: Default::default(),
            last_contacts: Default::default(),
            outdated_members: Default::default(),
            failover_progress: Arc::default(),
            exports: Default::default(),
            zeroes: Default::default(),
            probed_storage: Default::default(),
            tasks: tasks.spawner(),
            supervisor: setup.supervisor,
            started_at: Instant::now(),
        });
        renewal::set_clock_floor(&node);
        let context = build_context(&node, &identity_files);
        let membership =
            Self { enrolment, control: context.clone(), kv: store, tasks, fatal_error: watch::Sender::new(None) };
        let freshness = StateFreshness::new(Arc::clone(&node.outside.clock), timing.lease());
        let receiver =
            Receiver::new(node.clone(), context.replicas.clone(), Arc::new(context.senders.clone()), freshness.clone());
        let gossip = GossipInbox::new(Arc::clone(&node.outside.clock));
        let services = build_services(context, &gossip, &receiver, &identity_files);
        membership.start_vital_workers(health);
        membership.start_membership_workers(wire, saved_members);
        start_leader_workers(&node, down);
        duplicate_keys::start(&node, duplicate_keys_tx);
        node.start_loop("gossip", &node, move |node| gossip_worker::run(node, gossip.clone(), view.clone()));
        membership.start_replication_workers(freshness, receiver);
        start_listeners(&node, &services);
        Ok(membership)
    }

    /// Starts the lease worker and the store monitor. A failed lease or consensus is never restarted within the
    /// process, because it is unknown which votes or leases it has granted.
    fn start_vital_workers(&self, health: watch::Receiver<Health>) {
        let node = &self.control.node;
        let fatal_error = self.fatal_error.clone();
        let lease = Supervisor::run_once("lease", Box::pin(node.owner.clone().run()));
        node.tasks.spawn(async move {
            if let Err(panic) = lease.await {
                fatal_error.send_replace(Some(fatal_component_error("lease", &panic.message)));
            }
        });
        let fatal_error = self.fatal_error.clone();
        node.start_loop("store", node, move |node| watch_store(node, health.clone(), fatal_error.clone()));
    }

    /// Starts the workers that maintain this node's certificate, trust settings and addresses. `saved_members` is the
    /// member list that was loaded at startup.
    fn start_membership_workers(&self, wire: RaftWire, saved_members: MemberList) {
        let AgentContext { node, identity_files, .. } = &self.control;
        let files = identity_files.clone();
        node.start_loop("certificate", node, move |node| renewal::run(node, files.clone()));
        let files = identity_files.clone();
        node.start_loop("trust", node, move |node| trust_view::sync_with_state(node, wire.clone(), files.clone()));
        // If the cluster has ever had other members, an empty log means data loss. Do not create a second cluster.
        if node.me == Found::FOUNDER && saved_members.members.iter().all(|member| member.id == node.me) {
            let command = self.enrolment.found.clone();
            node.start_loop("founding", node, move |node| bootstrap_cluster(node, command.clone()));
        }
        node.start_loop("rollback-check", node, move |node| rollback::check_at_startup(node, saved_members.clone()));
        address_change::start(node);
    }

    /// Starts the workers that replication depends on. Some of them first wait for the log to catch up.
    fn start_replication_workers(&self, freshness: StateFreshness, receiver: Receiver) {
        let node = &self.control.node;
        freshness.start(node);
        node.start_loop("zeroes", node, crate::node::replication::zeroes::keep);
        crate::node::files::storage_probe::start_worker(node);
        crate::node::retention_clock::start_worker(node);
        history::start_worker(node);
        crate::vms::versions::recording::start(&self.control);
        node.tasks.spawn(start_workers_when_caught_up(self.control.clone(), receiver));
    }

    /// Waits until the store, consensus or lease fails, and returns the error.
    pub async fn wait_for_failure(&self) -> Refusal {
        let mut fatal_error = self.fatal_error.subscribe();
        loop {
            if let Some(refusal) = fatal_error.latest_and_update() {
                return refusal;
            }
            if fatal_error.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Returns true if this node's certificate has expired, or if the node hears from no leader, which may mean that
    /// the other members have retired its CA.
    pub fn has_lapsed(&self) -> bool {
        let node = &self.control.node;
        renewal::has_expired(node) || !owner::has_leader(node)
    }

    /// Installs the new certificate from `welcome`. Fails if it was issued to another member.
    pub fn rejoin(&self, identity_files: &IdentityFiles, welcome: Welcome) -> Result<(), Refusal> {
        rejoin::apply_welcome(&self.control.node, identity_files, welcome)
    }

    /// The consensus store.
    pub fn store(&self) -> Arc<dyn Kv> {
        Arc::clone(&self.kv)
    }

    /// Returns the state that `cluster recover` would start from on this node, with all local log entries applied.
    pub async fn preview_recovery(&self) -> Result<Arc<State>, Refusal> {
        let state = consensus::foresee(self.store(), self.enrolment.member).await;
        state.map_err(|error| Refusal::new(Class::Failed, codes::CONSENSUS, error.to_string()).field("data_dir"))
    }

    /// Stops the tasks and then consensus. Acknowledged data is already durable.
    pub async fn stop(&self) {
        if let Some(keeper) = &self.control.node.cap_address
            && let Err(refusal) = keeper.release().await
        {
            tracing::error!(%refusal, "the agent is stopping but failed to release the CAP's address");
        }
        self.tasks.shutdown().await;
        self.control.replicas.close_all().await;
        self.control.node.consensus.shutdown().await;
    }
}

/// Starts the workers for elections and for the leader's duties.
fn start_leader_workers(node: &Node, down: watch::Sender<DownSince>) {
    node.start_loop("elections", node, owner::run_election_timer);
    owner::start_address_workers(node);
    group::start(node);
    node.start_loop("lost-hosts", node, move |node| node_loss::monitor_members(node, down.clone()));
    peers::start(node);
    rotation::start(node);
    disable_notices::start(node);
    levels::start(node);
    copies::owner::start(node);
    drain_worker::start(node);
    rights::start(node);
    flapping::start(node);
}

/// Starts the workers that act on the committed state, once that state is as recent as at the last shutdown.
///
/// The last log entries may contain a pause or a replica move, and take effect only after a leader commits them. The
/// workers also assume the features of [`Level::OLDEST_LIVE`], which an old store reaches just after its first election.
async fn start_workers_when_caught_up(context: AgentContext, receiver: Receiver) {
    let AgentContext { node, replicas, senders, failover, .. } = &context;
    node.consensus.caught_up().await;
    drop(node.consensus.watch_state().wait_for(|state| state.cluster.level >= Level::OLDEST_LIVE).await);
    replicas.start_workers();
    node.tasks.spawn(transfer::start(replicas.clone()));
    receiver.start_worker();
    leftovers::start(replicas);
    senders.start_workers();
    failover.start_workers();
    crate::vms::versions::start(&context);
    crate::vms::extension::claims::start(&context);
    crate::site::start_workers(&context);
}

fn start_listeners(node: &Node, services: &Arc<Services>) {
    for (name, alpn) in [("control-port", Alpn::Control), ("data-port", Alpn::Data)] {
        node.start_loop(name, services, move |services| async move {
            let node = services.context.node.clone();
            tokio::join!(
                serve::accept_connections(node.calls.endpoint(alpn).clone(), services),
                report_rejected_connections(node, alpn)
            );
        });
    }
}

fn fatal_component_error(component: &str, why: &str) -> Refusal {
    Refusal::new(Class::Failed, codes::INTERNAL, format!("the agent is exiting because its {component} failed: {why}"))
        .remedy(
            "restart the agent unless systemd has done so, and report this bug with the agent's log; the VMs \
             keep running",
        )
}

/// Commits the founding record `found`, on the node that created the cluster. Safe to repeat after a crash.
async fn bootstrap_cluster(node: Node, found: Found) {
    while node.state().cluster.found.is_none() {
        if node.consensus.status().last_log.is_none()
            && let Err(error) = node.consensus.found(BTreeSet::from([node.me])).await
        {
            tracing::debug!(%error, "the consensus group cannot be started");
        }
        if node.consensus.status().is_leader {
            let command = Command::Found(Box::new(found.clone()));
            let proposal = Proposal { request: None, at: node.outside.clock.wall(), term: None, command };
            match node.consensus.propose(proposal).await {
                Ok(_) => return,
                Err(error) => tracing::debug!(%error, "the site's first command was not committed"),
            }
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// Reports a fatal error if the store or consensus fails. After a failed sync, the node must not vote or lead, because
/// its votes and log entries might not be on disk (invariant R8).
async fn watch_store(node: Node, mut health: watch::Receiver<Health>, fatal_error: watch::Sender<Option<Refusal>>) {
    let poisoned = async {
        let failed = health.wait_for(|health| matches!(health, Health::Poisoned(_))).await;
        failed.map(|health| format!("{:?}", *health))
    };
    let failed = tokio::select! {
        biased;
        Ok(failed) = poisoned => failed,
        why = node.consensus.died() => {
            fatal_error.send_replace(Some(fatal_component_error("consensus", &why)));
            return;
        }
    };
    let message = format!(
        "this host's database in data_dir failed, so the host no longer counts toward the site's quorum ({failed})"
    );
    node.events.record(Happening::critical("store_failed", message.clone()).node(&node.name));
    node.consensus.set_heartbeats(false);
    node.consensus.shutdown().await;
    fatal_error.send_replace(Some(Refusal::new(Class::Failed, codes::STORE_FAILED, message).field("data_dir").remedy(
        "free up disk space on the file system of data_dir, or repair the file system, then restart the \
                 agent",
    )));
}

/// Records an event for connections that the endpoint for `alpn` rejects.
async fn report_rejected_connections(node: Node, alpn: Alpn) {
    let endpoint = node.calls.endpoint(alpn).clone();
    loop {
        let TurnedAway { remote, who, mut why } = endpoint.turned_away().await;
        let who = who.unwrap_or_else(|| remote.ip().to_string());
        why.message = format!("{} (from {remote})", why.message);
        node.events.turn_away("connection_refused", &who, &why);
    }
}
