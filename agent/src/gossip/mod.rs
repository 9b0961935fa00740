//! What the nodes continuously report about themselves: a hint, never a reason.
//!
//! Gossip makes the owner check; only a commit moves anything (R7). chitchat runs over this agent's own QUIC
//! connections, so only members take part, and each is trusted only about itself ([`sieve`]). The result is the
//! [`View`]: which members are live, and what each reports.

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

/// Rounds without a message after which a member is silent, even before the detector misses it. One can be lost.
const SILENT_ROUNDS: u32 = 2;

/// The longest pause between heartbeats that the detector takes for normal.
const HEARTBEAT_PAUSE_MAX: Duration = Duration::from_secs(5);

/// How long a dead generation is remembered, and a deleted key. A node restarted often must not fill the digest.
const GRACE: Duration = Duration::from_secs(15 * 60);

/// Where a node's facts stand in its gossip state.
const FACTS_KEY: &str = "facts";

/// A running gossip: publishes this node's facts and keeps the view.
pub struct Gossip {
    handle: ChitchatHandle,
    inbox: GossipInbox,
    view: watch::Sender<Arc<View>>,
    /// A pause longer than a live node makes.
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

    /// What is seen now, and each time it changes.
    pub fn watch(&self) -> watch::Receiver<Arc<View>> {
        self.view.subscribe()
    }

    /// Publishes this node's facts. Nothing is sent if nothing changed.
    pub async fn publish(&self, facts: &Facts) {
        let Ok(text) = serde_json::to_string(facts) else { return };
        self.handle.with_chitchat(|state| state.self_node_state().set(FACTS_KEY, &text)).await;
    }

    /// Asks `address` for a round immediately: a node that has just become known.
    pub fn greet(&self, address: SocketAddr) {
        if let Err(error) = self.handle.gossip(address) {
            tracing::debug!(%address, %error, "gossip loop is gone");
        }
    }

    /// Greets those of `members` that are due for it.
    pub fn keep_in_touch<'a>(&self, greeting: &mut Greeting, members: impl Iterator<Item = &'a Member>) {
        let now = self.inbox.clock().now();
        let due = {
            let sieve = self.inbox.sieve();
            greeting.due(members.map(|member| (member.control, sieve.silent_for(member.id, now))), now)
        };
        due.into_iter().for_each(|address| self.greet(address));
    }

    /// Brings the view up to date with chitchat's state; ids that are no members are left out.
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

    /// Completes when a member announces that it stops, which changes the view.
    pub async fn a_member_stops(&self) {
        self.inbox.a_member_stops().await;
    }

    /// Whether the gossip loop has ended without being stopped, which happens only when its transport breaks.
    pub async fn ended(&self) {
        if let Err(error) = self.handle.termination_watcher().await {
            tracing::warn!(%error, "gossip ended");
        }
    }

    /// Stops taking part.
    pub fn stop(&self) {
        self.handle.abort();
    }
}

/// Whether chitchat can read `bytes`: what the sieve leaves must be a message for it.
pub fn is_understood(bytes: &[u8]) -> bool {
    ChitchatMessage::deserialize(&mut &bytes[..]).is_ok()
}

/// What each member said of itself since its last start, and whether its heartbeats arrive.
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
