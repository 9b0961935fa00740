//! The handles that all of a member's work shares. This module holds no decision and no state of its own.

pub mod admission;
pub mod answers;
pub mod assignment;
pub mod awaiting;
pub mod blocking;
pub mod changes;
pub mod confirm;
pub mod disk_formats;
pub mod exclusion;
pub mod exports;
pub mod gate;
pub(crate) mod half_written;
pub mod heard;
pub mod largest_files;
pub mod lease;
pub mod levels;
pub mod member_view;
pub mod no_quorum;
pub mod notes;
pub mod peers;
pub mod placements;
pub mod propose;
pub mod quarantines;
pub mod question;
pub mod reach;
pub(crate) mod rewind;
pub mod storage;
pub mod targets;
pub mod tasks;
pub mod vm_list;
pub mod vm_locations;
pub mod vm_side;
pub mod watched;
pub(crate) mod work_dir;
pub mod workers;
pub mod zeroes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use landfall_api::events::Events;
use landfall_proto::Refusal;
use landfall_proto::calls::Calls;
use landfall_proto::endpoint::Target;
use landfall_proto::id::{Epoch, MemberId, NodeName, Term, VmId};
use landfall_proto::message::control::RunFigures;
use landfall_proto::model::CaLine;
use landfall_proto::seam::Outside;
use landfall_proto::trust::Trust;
use landfall_store::State;
use landfall_store::consensus::Consensus;
use landfall_vm::config::NodeConfig;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use crate::cap_address::holding::CapAddressKeeper;
use crate::decide::cluster::node_loss::DownSince;
use crate::decide::cluster::proposing;
use crate::decide::cluster::twins::Twin;
use crate::gossip::view::View;
use crate::node::exclusion::Exclusion;
use crate::node::gate::Gate;
use crate::node::lease::Owner;
use crate::node::no_quorum::no_quorum;
use crate::node::propose::Proposer;
use crate::node::quarantines::Quarantines;
use crate::node::targets::control_target;
use crate::node::tasks::Tasks;
use crate::node::vm_side::VmSide;

/// This node as a member of its cluster. Nearly every task and request clones it, so it is one pointer.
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

/// What the clones of a [`Node`] share.
pub struct Handles {
    /// Its identity.
    pub me: MemberId,
    /// Its name.
    pub name: NodeName,
    /// Its file.
    pub config: Arc<NodeConfig>,
    /// How else other sites reach it, by its file.
    pub external: landfall_proto::model::External,
    /// Time, randomness, network, cryptography.
    pub outside: Outside,
    /// The committed state and who leads.
    pub consensus: Consensus,
    /// The hold on the CAP.
    pub owner: Owner,
    /// Where commands go in.
    pub proposer: Proposer,
    /// Connections to other agents.
    pub calls: Calls,
    /// Which certificates are trusted.
    pub trust: Trust,
    /// What gossip sees.
    pub view: watch::Receiver<Arc<View>>,
    /// The members that this node considers dead, if it is the owner.
    pub down: watch::Receiver<DownSince>,
    /// Its VM service.
    pub vms: VmSide,
    /// The keys of others that are in use at two addresses.
    pub twins: watch::Receiver<Vec<Twin>>,
    /// The replicas that this node's VM service has registered, and at which assignment.
    pub registered: watch::Sender<Arc<BTreeMap<VmId, Epoch>>>,
    /// Its part in holding the CAP's own address; `None` if the CAP has none, and on a witness.
    pub cap_address: Option<Arc<CapAddressKeeper>>,
    /// What happened lately, for people.
    pub events: Events,
    /// The cluster's CAs as of this node's enrolment, or as it last stored them: see [`Node::cas`].
    pub known: Arc<ArcSwap<CaLine>>,
    /// Whether the others refuse it.
    pub exclusion: Exclusion,
    /// Whether it takes part in consensus.
    pub gate: Gate,
    /// The members that flap, as this node sees them.
    pub quarantines: Quarantines,
    /// What the hosts last said of their VMs.
    pub sightings: vm_locations::Sightings,
    /// When each peer last sent something.
    pub heard: heard::Heard,
    /// The step and fault of each failover that this node has a part in.
    pub runs: Arc<Mutex<BTreeMap<VmId, RunFigures>>>,
    /// How far its table of zeroes is.
    pub zeroes: zeroes::Coverage,
    /// The size of the largest file at each of its storage locations.
    pub largest_files: Arc<Mutex<BTreeMap<landfall_proto::id::StorageName, u64>>>,
    /// Its exports and seeds under way.
    pub exports: exports::Exports,
    /// Its background tasks. They end when this node leaves the cluster or begins anew.
    pub tasks: Tasks,
    /// What restarts its workers, and knows their health.
    pub supervisor: workers::Supervisor,
    /// When it started; its periodic ticks count from then.
    pub since: Instant,
}

impl Node {
    /// The committed state as this node has applied it.
    pub fn state(&self) -> Arc<State> {
        self.consensus.state()
    }

    /// The cluster's CAs as committed, unless this node received newer ones when it joined again.
    pub fn cas(&self) -> CaLine {
        let (known, state) = (self.known.load_full(), self.state());
        let line = &state.ca.line;
        if line.changed > known.changed { line.clone() } else { CaLine::clone(&known) }
    }

    /// The control endpoint of the owner as consensus has it, if that is another node.
    pub fn owner_target(&self) -> Result<Target, Refusal> {
        let leader = self.consensus.status().leader.filter(|leader| *leader != self.me).ok_or_else(no_quorum)?;
        control_target(&self.state(), leader).ok_or_else(no_quorum)
    }

    /// Refuses an effect ordered under an older term than this node has applied (R1).
    pub fn check_term(&self, term: Term) -> Result<(), Refusal> {
        proposing::check_term(self.state().claim.map(|claim| claim.term), term)
    }

    /// Records the succession of the cluster's CAs.
    pub fn know(&self, line: CaLine) {
        self.known.store(Arc::new(line));
    }

    /// Ticks immediately, and then at multiples of `every` since this node's start. Tasks with the same interval thus
    /// tick together, and an idle node wakes once for all of them.
    pub fn interval(&self, every: Duration) -> Interval {
        let lived = self.since.elapsed();
        let passed = lived.as_nanos().checked_rem(every.as_nanos()).unwrap_or_default();
        let last = lived.saturating_sub(Duration::from_nanos(u64::try_from(passed).unwrap_or_default()));
        let mut ticks = interval_at(self.since + last, every);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        ticks
    }

    /// Returns once this agent acts as the owner of the CAP. Tasks that only the owner runs wait here.
    pub async fn owning(&self) {
        let mut tenure = self.owner.watch();
        while self.owner.acting().is_none() {
            if tenure.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
}
