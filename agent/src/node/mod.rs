//! `Node`, the handles that all of a member's tasks share, and the services that several modules need.
//!
//! Code that only one module uses belongs in that module.
//!
//! | module | subject |
//! |---|---|
//! | `quorum` | commits and confirmed reads, which need a quorum of this site's hosts |
//! | `lease` | the leader lease and its handover |
//! | `members` | what this host knows about its site's members: liveness, levels, quarantine and removal |
//! | `network` | requests to and from other hosts and paired sites |
//! | `vm_service` | this host's VM service, and what the other hosts report about their VMs |
//! | `replication` | what the sending end, the receiving end and failovers share about a VM's data |
//! | `files` | this host's own folders and the limits of its storage |
//! | `retention_clock` | the time by which recovery points, holds and branches expire |
//! | `workers` | background workers and tasks, what wakes them, and blocking I/O |

pub mod files;
pub mod history;
pub mod lease;
pub mod members;
pub mod network;
pub mod quorum;
pub mod replication;
pub mod retention_clock;
pub mod vm_service;
pub mod workers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use landfall_api::events::Events;
use landfall_proto::Refusal;
use landfall_proto::calls::Calls;
use landfall_proto::endpoint::Target;
use landfall_proto::id::{Epoch, MemberId, NodeName, Term, VmId};
use landfall_proto::message::control::InstanceFigures;
use landfall_proto::model::CaLine;
use landfall_proto::seam::Outside;
use landfall_proto::trust::Trust;
use landfall_store::State;
use landfall_store::consensus::Consensus;
use landfall_vm::config::NodeConfig;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use crate::cap_address::handle::CapAddressKeeper;
use crate::decide::cluster::duplicate_keys::DuplicateKey;
use crate::decide::cluster::node_loss::DownSince;
use crate::decide::cluster::proposal_rights;
use crate::gossip::view::View;
use crate::node::lease::Owner;
use crate::node::members::exclusion::Exclusion;
use crate::node::members::quarantines::Quarantines;
use crate::node::network::targets::control_target;
use crate::node::quorum::no_quorum::no_quorum_error;
use crate::node::quorum::propose::Proposer;
use crate::node::quorum::rollback_gate::ConsensusGate;
use crate::node::vm_service::vm_service_handle::VmSide;
use crate::node::workers::tasks::TaskSpawner;

/// A cheaply cloneable handle to this node as a cluster member.
#[derive(Clone)]
pub struct Node(Arc<Handles>);

impl From<Handles> for Node {
    fn from(handles: Handles) -> Self {
        Self(Arc::new(handles))
    }
}

impl std::ops::Deref for Node {
    type Target = Handles;

    fn deref(&self) -> &Handles {
        &self.0
    }
}

/// The state shared by all clones of a [`Node`].
pub struct Handles {
    /// This node's member ID.
    pub me: MemberId,
    /// This node's name.
    pub name: NodeName,
    /// This node's configuration.
    pub config: Arc<NodeConfig>,
    /// The configured external address and TCP port at which other sites can also reach this node.
    pub external: landfall_proto::model::External,
    /// The clock, random source, network and cryptography provider.
    pub outside: Outside,
    /// The time by which recovery points, holds and branches expire.
    pub retention_clock: retention_clock::RetentionClock,
    /// The consensus log and the committed state.
    pub consensus: Consensus,
    /// The leader lease.
    pub owner: Owner,
    /// Commits commands through the leader.
    pub proposer: Proposer,
    /// Connections to other agents.
    pub calls: Calls,
    /// Which certificates are trusted.
    pub trust: Trust,
    /// The members' status according to gossip.
    pub view: watch::Receiver<Arc<View>>,
    /// The members that this node considers down. Maintained only while it is the leader.
    pub down: watch::Receiver<DownSince>,
    /// This node's VM service and its latest report.
    pub vms: VmSide,
    /// Other nodes' keys that are in use at two addresses at once, as with a cloned host.
    pub duplicate_keys: watch::Receiver<Vec<DuplicateKey>>,
    /// The replicas that this node's VM service has registered, with their assignment epochs.
    pub registered: watch::Sender<Arc<BTreeMap<VmId, Epoch>>>,
    /// Manages the site's floating IP address. `None` if there is no such address, and on a witness.
    pub cap_address: Option<Arc<CapAddressKeeper>>,
    /// The log of recent events.
    pub events: Events,
    /// The events that this node has stored.
    pub history: history::History,
    /// The cluster's CA chain as last stored in this node's enrolment. See [`Node::ca_line`].
    pub stored_ca_line: Arc<ArcSwap<CaLine>>,
    /// Records whether the other members reject this node as removed.
    pub exclusion: Exclusion,
    /// Controls whether this node participates in consensus.
    pub gate: ConsensusGate,
    /// The members that are quarantined for repeatedly going down and up.
    pub quarantines: Quarantines,
    /// The VM list that each host last reported.
    pub vm_lists: vm_service::vm_locations::VmObservations,
    /// When each paired site last sent a message to this node.
    pub last_contacts: network::peer_contact::LastContacts,
    /// The members that are refused because of their version.
    pub outdated_members: members::levels::OutdatedMembers,
    /// The current step and error of each failover that this node is involved in.
    pub failover_progress: Arc<Mutex<BTreeMap<VmId, InstanceFigures>>>,
    /// The progress of precomputing the hashes of all-zero disk regions.
    pub zeroes: replication::zeroes::Coverage,
    /// The limits of each storage location.
    pub probed_storage: files::storage_probe::ProbedStorage,
    /// The exports and seeds that are running on this node.
    pub exports: replication::exports::Exports,
    /// Spawns background tasks, which are aborted when this node leaves or recovers its cluster.
    pub tasks: TaskSpawner,
    /// Restarts this node's workers and tracks their health.
    pub supervisor: workers::Supervisor,
    /// When this membership started. Periodic timers are aligned to this instant.
    pub started_at: Instant,
}

impl Node {
    /// Returns the committed state as far as this node has applied it.
    pub fn state(&self) -> Arc<State> {
        self.consensus.state()
    }

    /// Returns the cluster's CA chain: the committed one, unless this node received a newer one when it rejoined.
    pub fn ca_line(&self) -> CaLine {
        let (stored, state) = (self.stored_ca_line.load_full(), self.state());
        let committed = &state.trust.ca.line;
        if committed.changed > stored.changed { committed.clone() } else { CaLine::clone(&stored) }
    }

    /// Returns the consensus leader's control endpoint. Fails if there is no leader or this node is the leader.
    pub fn owner_target(&self) -> Result<Target, Refusal> {
        let leader = self.consensus.status().leader.filter(|leader| *leader != self.me).ok_or_else(no_quorum_error)?;
        control_target(&self.state(), leader).ok_or_else(no_quorum_error)
    }

    /// Fails if `term` is older than the newest leader term that this node has applied (invariant R1).
    pub fn check_term(&self, term: Term) -> Result<(), Refusal> {
        proposal_rights::check_term(self.state().cluster.leadership.map(|leader| leader.term), term)
    }

    /// Updates the in-memory copy of the stored CA chain.
    pub fn set_ca_line(&self, line: CaLine) {
        self.stored_ca_line.store(Arc::new(line));
    }

    /// Returns a timer that ticks immediately and then at multiples of `period` since this node's start. Timers with
    /// the same period tick together, so an idle node wakes only once for all of them.
    pub fn interval(&self, period: Duration) -> Interval {
        let uptime = self.started_at.elapsed();
        let since_tick = uptime.as_nanos().checked_rem(period.as_nanos()).unwrap_or_default();
        let last_tick = uptime.saturating_sub(Duration::from_nanos(u64::try_from(since_tick).unwrap_or_default()));
        let mut ticks = interval_at(self.started_at + last_tick, period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        ticks
    }

    /// Waits until this node holds the leader lease.
    pub async fn wait_until_leader(&self) {
        let mut tenure = self.owner.watch();
        while self.owner.active_term().is_none() {
            if tenure.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
}
