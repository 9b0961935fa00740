//! Exchanges status and liveness information between the nodes of a cluster.
//!
//! Gossip is only a hint: it prompts the owner (leader) to probe a node, but only a commit changes anything (R7).
//! chitchat runs over the agent's QUIC connections, so only members take part, and each is trusted only about itself
//! ([`sieve`]). The result is the [`View`]: the liveness and status of each member. A *generation* is chitchat's term
//! for one start of a node.

pub mod facts;
mod greeting;
pub mod sieve;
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

pub use facts::{CapAddressFacts, Facts, StorageFacts, VmServiceFacts};
pub use greeting::Greeting;
pub use sieve::{LastContact, Unfit};
pub use transport::{GossipInbox, GossipLinks};
pub use view::{Seen, View, programs};

/// A member counts as unreachable after this many rounds without a message, even before the failure detector reports
/// it. A single lost round is tolerated.
const SILENT_ROUNDS: u32 = 2;

/// The longest gap between heartbeats that the failure detector treats as normal.
const HEARTBEAT_PAUSE_MAX: Duration = Duration::from_secs(5);

/// How long dead generations and deleted keys are remembered. Frequent restarts must not fill the digest.
const GRACE: Duration = Duration::from_secs(15 * 60);

/// The chitchat key under which a node publishes its status.
const FACTS_KEY: &str = "facts";

/// The running gossip service, which publishes this node's status and maintains the view of all members.
pub struct Gossip {
    handle: ChitchatHandle,
    inbox: GossipInbox,
    view: watch::Sender<Arc<View>>,
    /// The time without a message after which a member counts as unreachable.
    silence: Duration,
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
        let own = ChitchatId::new(me.number().to_string(), started.0, address);
        inbox.sieve().begin(own.clone(), cluster.to_string());
        let config = ChitchatConfig {
            chitchat_id: own,
            cluster_id: cluster.to_string(),
            gossip_interval: pace.round,
            listen_addr: address,
            seed_nodes: links.addresses().iter().map(ToString::to_string).collect(),
            failure_detector_config: FailureDetectorConfig {
                phi_threshold: pace.phi.into(),
                initial_interval: pace.round,
                max_interval: HEARTBEAT_PAUSE_MAX,
                dead_node_grace_period: GRACE,
                ..FailureDetectorConfig::default()
            },
            marked_for_deletion_grace_period: GRACE,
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
        Ok(Self { handle, inbox, view: watch::Sender::new(Arc::default()), silence: pace.round * SILENT_ROUNDS })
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
    pub fn greet(&self, address: SocketAddr) {
        if let Err(error) = self.handle.gossip(address) {
            tracing::debug!(%address, %error, "gossip loop is gone");
        }
    }

    /// Starts a gossip round with each of `members` that is due for an extra round.
    pub fn keep_in_touch<'a>(&self, greeting: &mut Greeting, members: impl Iterator<Item = &'a Member>) {
        let now = self.inbox.clock().now();
        let due = {
            let sieve = self.inbox.sieve();
            greeting.due(members.map(|member| (member.control, sieve.silent_for(member.id, now))), now)
        };
        due.into_iter().for_each(|address| self.greet(address));
    }

    /// Updates the view from chitchat's state, ignoring nodes that are not in `members`.
    pub async fn refresh(&self, members: &BTreeSet<MemberId>) {
        let heard: BTreeMap<MemberId, LastContact> = {
            let mut sieve = self.inbox.sieve();
            sieve.retain(members);
            members.iter().filter_map(|member| Some((*member, sieve.heard(*member)?.clone()))).collect()
        };
        let now = self.inbox.clock().now();
        let is_silent = |heard: &LastContact| now.since(heard.at) >= self.silence;
        let fresh = self.handle.with_chitchat(|state| view_of(state, &heard, is_silent)).await;
        self.view.send_if_modified(|view| {
            let changed = **view != fresh;
            if changed {
                *view = Arc::new(fresh.clone());
            }
            changed
        });
    }

    /// Waits until a member announces its shutdown, which changes the view.
    pub async fn a_member_stops(&self) {
        self.inbox.a_member_stops().await;
    }

    /// Waits until the gossip loop exits. Unless the loop is stopped, that happens only when its transport fails.
    pub async fn ended(&self) {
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
pub fn is_understood(bytes: &[u8]) -> bool {
    ChitchatMessage::deserialize(&mut &bytes[..]).is_ok()
}

/// Builds the view from each member's liveness and the status published by its current generation.
fn view_of(
    state: &chitchat::Chitchat,
    heard: &BTreeMap<MemberId, LastContact>,
    is_silent: impl Fn(&LastContact) -> bool,
) -> View {
    let live: BTreeSet<&ChitchatId> = state.live_nodes().collect();
    let own = state.self_chitchat_id();
    let me = own.node_id.parse().ok().map(MemberId::from_number);
    let facts = |id: &ChitchatId| state.node_state(id).and_then(|node| node.get(FACTS_KEY)).and_then(Facts::read);
    let others = heard.iter().map(|(member, heard)| {
        let live = live.contains(&heard.life);
        let silent_since = (!live || is_silent(heard)).then_some(heard.at);
        (*member, Seen { live, silent_since, stops: heard.stops, facts: facts(&heard.life) })
    });
    let own = Seen { live: live.contains(own), facts: facts(own), ..Seen::default() };
    others.chain(me.map(|me| (me, own))).collect()
}
