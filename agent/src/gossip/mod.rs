//! Exchanges status and liveness information between the nodes of a cluster.
//!
//! Gossip is only a hint: it prompts the leader to probe a node, but only a Raft commit changes state (invariant R7).
//! chitchat runs over the agent's QUIC connections, so only members take part, and each is trusted only about itself
//! ([`filter`]). The result is the [`View`]: the liveness and status of each member. A *generation* is chitchat's term
//! for one start of a node.

mod extra_rounds;
pub mod facts;
pub mod filter;
mod transport;
pub mod view;
pub mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, ChitchatMessage, Deserializable, FailureDetectorConfig, spawn_chitchat,
};
use landfall_proto::id::{Fqdn, MemberId, UnixMillis};
use landfall_proto::model::Member;
use landfall_proto::{Class, Refusal};
use tokio::sync::watch;

use landfall_vm::config::Pace;

use crate::codes;

pub use extra_rounds::ContactSchedule;
pub use facts::{CapAddressFacts, Facts, StorageFacts, VmServiceFacts};
pub use filter::{LastContact, RejectReason};
pub use transport::{GossipInbox, GossipLinks};
pub use view::{MemberStatus, View, member_versions};

/// A member counts as unreachable after this many rounds without a message, even before the failure detector reports
/// it. A single lost round is tolerated.
const UNREACHABLE_AFTER_ROUNDS: u32 = 2;

/// The longest gap between heartbeats that the failure detector treats as normal.
const HEARTBEAT_PAUSE_MAX: Duration = Duration::from_secs(5);

/// How long dead generations and deleted keys are remembered. Frequent restarts must not fill the digest.
const GC_GRACE_PERIOD: Duration = Duration::from_secs(15 * 60);

/// The chitchat key under which a node publishes its status.
const FACTS_KEY: &str = "facts";

/// The running gossip service, which publishes this node's status and maintains the view of all members.
pub struct Gossip {
    handle: ChitchatHandle,
    inbox: GossipInbox,
    view: watch::Sender<Arc<View>>,
    /// The time without a message after which a member counts as unreachable.
    unreachable_after: Duration,
}

impl Gossip {
    /// Joins the gossip of `cluster` as `me`; `started` distinguishes this start of the agent from earlier ones.
    pub async fn start(
        cluster: &Fqdn,
        me: MemberId,
        address: SocketAddr,
        started: UnixMillis,
        pace: Pace,
        links: GossipLinks,
        inbox: GossipInbox,
    ) -> Result<Self, Refusal> {
        let own_id = ChitchatId::new(me.number().to_string(), started.0, address);
        inbox.lock_filter().reset(own_id.clone(), cluster.to_string());
        let config = ChitchatConfig {
            chitchat_id: own_id,
            cluster_id: cluster.to_string(),
            gossip_interval: pace.round,
            listen_addr: address,
            seed_nodes: links.addresses().iter().map(ToString::to_string).collect(),
            failure_detector_config: FailureDetectorConfig {
                phi_threshold: pace.phi.into(),
                initial_interval: pace.round,
                max_interval: HEARTBEAT_PAUSE_MAX,
                dead_node_grace_period: GC_GRACE_PERIOD,
                ..FailureDetectorConfig::default()
            },
            marked_for_deletion_grace_period: GC_GRACE_PERIOD,
            catchup_callback: None,
            extra_liveness_predicate: None,
        };
        let transport = transport::QuicTransport::new(links, inbox.clone());
        let handle = spawn_chitchat(config, Vec::new(), &transport).await.map_err(|error| {
            Refusal::new(
                Class::Failed,
                codes::GOSSIP,
                format!("failed to start the exchange of status messages between hosts (gossip): {error}"),
            )
        })?;
        Ok(Self {
            handle,
            inbox,
            view: watch::Sender::new(Arc::default()),
            unreachable_after: pace.round * UNREACHABLE_AFTER_ROUNDS,
        })
    }

    /// Subscribes to the view of all members.
    pub fn watch(&self) -> watch::Receiver<Arc<View>> {
        self.view.subscribe()
    }

    /// Publishes this node's status. Nothing is sent if the status is unchanged.
    pub async fn publish(&self, facts: &Facts) {
        let Ok(text) = serde_json::to_string(facts) else { return };
        self.handle.with_chitchat(|state| state.self_node_state().set(FACTS_KEY, &text)).await;
    }

    /// Starts a gossip round with `address` immediately, for example because that node has just joined.
    pub fn start_round_with(&self, address: SocketAddr) {
        if let Err(error) = self.handle.gossip(address) {
            tracing::debug!(%address, %error, "gossip loop is gone");
        }
    }

    /// Starts a gossip round with each of `members` that is due for an extra round.
    pub fn contact_due_members<'a>(&self, schedule: &mut ContactSchedule, members: impl Iterator<Item = &'a Member>) {
        let now = self.inbox.clock().now();
        let due = {
            let filter = self.inbox.lock_filter();
            schedule.due_members(members.map(|member| (member.control, filter.time_since_contact(member.id, now))), now)
        };
        due.into_iter().for_each(|address| self.start_round_with(address));
    }

    /// Updates the view from chitchat's state, ignoring nodes that are not in `members`.
    pub async fn refresh(&self, members: &BTreeSet<MemberId>) {
        let contacts: BTreeMap<MemberId, LastContact> = {
            let mut filter = self.inbox.lock_filter();
            filter.retain(members);
            members.iter().filter_map(|member| Some((*member, filter.last_contact(*member)?.clone()))).collect()
        };
        let now = self.inbox.clock().now();
        let is_unreachable = |contact: &LastContact| now.since(contact.at) >= self.unreachable_after;
        let new_view = self.handle.with_chitchat(|state| build_view(state, &contacts, is_unreachable)).await;
        self.view.send_if_modified(|view| {
            let changed = **view != new_view;
            if changed {
                *view = Arc::new(new_view.clone());
            }
            changed
        });
    }

    /// Waits until a member announces its shutdown, which changes the view.
    pub async fn wait_for_member_shutdown(&self) {
        self.inbox.wait_for_member_shutdown().await;
    }

    /// Waits until the gossip loop exits. Unless the loop is stopped, that happens only when its transport fails.
    pub async fn wait_for_exit(&self) {
        if let Err(error) = self.handle.termination_watcher().await {
            tracing::warn!(%error, "gossip ended");
        }
    }

    /// Stops the gossip loop.
    pub fn stop(&self) {
        self.handle.abort();
    }
}

/// Returns true if chitchat can decode `bytes`, which must hold for all output of the message filter.
pub fn is_decodable(bytes: &[u8]) -> bool {
    ChitchatMessage::deserialize(&mut &bytes[..]).is_ok()
}

/// Builds the view from each member's liveness and the status published by its current generation.
fn build_view(
    state: &chitchat::Chitchat,
    contacts: &BTreeMap<MemberId, LastContact>,
    is_unreachable: impl Fn(&LastContact) -> bool,
) -> View {
    let live: BTreeSet<&ChitchatId> = state.live_nodes().collect();
    let own = state.self_chitchat_id();
    let me = own.node_id.parse().ok().map(MemberId::from_number);
    let facts = |id: &ChitchatId| state.node_state(id).and_then(|node| node.get(FACTS_KEY)).and_then(Facts::parse);
    let others = contacts.iter().map(|(member, contact)| {
        let live = live.contains(&contact.generation);
        let unreachable_since = (!live || is_unreachable(contact)).then_some(contact.at);
        (
            *member,
            MemberStatus {
                live,
                unreachable_since,
                is_stopping: contact.is_stopping,
                facts: facts(&contact.generation),
            },
        )
    });
    let own = MemberStatus { live: live.contains(own), facts: facts(own), ..MemberStatus::default() };
    others.chain(me.map(|me| (me, own))).collect()
}
