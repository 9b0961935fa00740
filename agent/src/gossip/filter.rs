//! Filters incoming gossip so that each member is trusted only about itself.
//!
//! chitchat trusts every member about all others, including their heartbeats. One faulty node could therefore keep a
//! dead node alive, make a live node look dead forever (with a heartbeat too high to exceed), change another node's
//! status, fill memory with invented nodes, or crash the gossip loop by tripping an assertion.
//!
//! A *generation* is one start of a node, and a *digest* lists the versions that the sender has of each node's state.
//! The filter accepts only bounded data about the sender's newest generation. Digest entries about other nodes tell
//! chitchat what not to resend. They are kept, without heartbeats, if this node has had direct contact with those
//! nodes. A member that sends no direct messages thus counts as unreachable whatever others report, and the leader
//! probes it (invariant R7).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use chitchat::ChitchatId;
use landfall_proto::id::MemberId;
use landfall_proto::seam::Time;

use super::FACTS_KEY;
use super::facts::FACTS_MAX_BYTES;
use super::wire::{Message, MessageKind, NodeDelta, NodeDigest, Value};
use landfall_proto::limits::{Allowance, Quota};

/// The message rate limit per member. It allows for two concurrent rounds, and for a suspended node catching up.
const MESSAGE_QUOTA: Quota = Quota { at_once: 64, every: Duration::from_millis(25) };

/// The rate limit for new generations per member. chitchat keeps each generation for [`super::GC_GRACE_PERIOD`], so constant
/// restarts would fill its memory. A node that restarts at this rate is always accepted.
const GENERATION_QUOTA: Quota = Quota { at_once: 16, every: Duration::from_secs(10) };

/// A generation expires after this long without a message. A lower number is then accepted, as clocks can go back.
const GENERATION_TIMEOUT: Duration = Duration::from_secs(15);

/// The maximum heartbeat or version. It allows one increment per microsecond for nine years, and is far from overflow.
const COUNTER_MAX: u64 = 1 << 48;

/// The reason why a gossip message was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectReason {
    /// The message cannot be parsed, or exceeds a size limit.
    Malformed,
    /// The sender has exceeded the message rate limit.
    TooMany,
    /// The message belongs to another cluster.
    OtherCluster,
    /// The sender starts new generations faster than a real node can restart.
    TooManyLives,
    /// A heartbeat, version or value is out of range.
    Beyond,
}

impl RejectReason {
    /// Returns a description for the event log.
    pub fn description(self) -> &'static str {
        match self {
            Self::Malformed => "the message is malformed or too large",
            Self::TooMany => "the host is sending too many status messages",
            Self::OtherCluster => "the message is for another site",
            Self::TooManyLives => "the host reports restarts too often",
            Self::Beyond => "the host's status message has too many entries or out-of-range values",
        }
    }
}

/// The last direct contact with a member.
#[derive(Clone, Debug)]
pub struct LastContact {
    /// The member's generation in its last message.
    pub generation: ChitchatId,
    /// When the last message arrived.
    pub at: Time,
    /// Whether the member has announced its shutdown since that message.
    pub is_stopping: bool,
}

/// The last contact and the rate limits of one member.
#[derive(Clone, Debug)]
struct SenderState {
    last_contact: Option<LastContact>,
    messages: Allowance,
    generations: Allowance,
}

/// Filters incoming gossip messages for this node's current generation.
#[derive(Clone, Debug, Default)]
pub struct MessageFilter {
    own_id: Option<ChitchatId>,
    cluster: String,
    senders: BTreeMap<MemberId, SenderState>,
}

impl MessageFilter {
    /// Resets the filter for the local generation `own_id` in `cluster`.
    pub fn reset(&mut self, own_id: ChitchatId, cluster: String) {
        *self = Self { own_id: Some(own_id), cluster, senders: BTreeMap::new() };
    }

    /// Filters a message from `member`, whose listed address is `address`, and re-encodes the accepted part for
    /// chitchat. Returns `None` if gossip has not started on this node.
    pub fn filter_message(
        &mut self,
        member: MemberId,
        address: std::net::SocketAddr,
        bytes: &[u8],
        now: Time,
    ) -> Result<Option<Vec<u8>>, RejectReason> {
        let Some(own_id) = self.own_id.clone() else { return Ok(None) };
        let sender = self.senders.entry(member).or_insert_with(|| SenderState {
            last_contact: None,
            messages: Allowance::full(MESSAGE_QUOTA, now),
            generations: Allowance::full(GENERATION_QUOTA, now),
        });
        if !sender.messages.take(MESSAGE_QUOTA, now) {
            return Err(RejectReason::TooMany);
        }
        let message = Message::decode(bytes).ok_or(RejectReason::Malformed)?;
        if message.kind == MessageKind::Syn && message.cluster != self.cluster {
            return Err(RejectReason::OtherCluster);
        }
        let name = member.number().to_string();
        let is_sender = |id: &ChitchatId| *id.node_id == *name && id.gossip_advertise_addr == address;
        // Take the sender's newest generation in the message as its current one.
        let node_ids = message.digest.iter().map(|entry| &entry.id).chain(message.deltas.iter().map(|delta| &delta.id));
        if let Some(generation) = node_ids.filter(|id| is_sender(id)).max_by_key(|id| id.generation_id) {
            sender.record_contact(generation, now)?;
        }
        let sender_id = sender.last_contact.as_ref().map(|contact| contact.generation.clone());
        let digest = self.filter_digest(&own_id, sender_id.as_ref(), message.digest)?;
        let delta = match message.deltas.into_iter().find(|delta| Some(&delta.id) == sender_id.as_ref()) {
            Some(delta) => filter_delta(delta)?,
            None => Vec::new(),
        };
        Ok(Some(Message { kind: message.kind, digest, deltas: delta, cluster: message.cluster }.encode()))
    }

    /// Reduces `digest` to at most one entry per known node. Only the sender's entry keeps its heartbeat; the other
    /// entries just tell chitchat what not to resend.
    fn filter_digest(
        &self,
        own_id: &ChitchatId,
        sender_id: Option<&ChitchatId>,
        digest: Vec<NodeDigest>,
    ) -> Result<Vec<NodeDigest>, RejectReason> {
        let contacts = self.senders.values().filter_map(|sender| sender.last_contact.as_ref());
        let contact_ids: BTreeSet<&ChitchatId> = contacts.map(|contact| &contact.generation).collect();
        let mut accepted_entries: BTreeMap<ChitchatId, NodeDigest> = BTreeMap::new();
        for mut entry in digest {
            if Some(&entry.id) == sender_id {
                if entry.heartbeat > COUNTER_MAX || entry.version > COUNTER_MAX || entry.last_gc_version != 0 {
                    return Err(RejectReason::Beyond);
                }
            } else if entry.id == *own_id || contact_ids.contains(&entry.id) {
                entry.heartbeat = 0;
            } else {
                continue;
            }
            accepted_entries.insert(entry.id.clone(), entry);
        }
        Ok(accepted_entries.into_values().collect())
    }

    /// Records that `member` has announced its shutdown.
    pub fn record_shutdown(&mut self, member: MemberId) {
        if let Some(contact) = self.senders.get_mut(&member).and_then(|sender| sender.last_contact.as_mut()) {
            contact.is_stopping = true;
        }
    }

    /// Returns the last direct contact with `member`.
    pub fn last_contact(&self, member: MemberId) -> Option<&LastContact> {
        self.senders.get(&member)?.last_contact.as_ref()
    }

    /// Returns the time since the last message from `member`, or `None` if none has arrived.
    pub fn time_since_contact(&self, member: MemberId, now: Time) -> Option<Duration> {
        Some(now.since(self.last_contact(member)?.at))
    }

    /// Removes the state of all nodes that are not in `members`.
    pub fn retain(&mut self, members: &BTreeSet<MemberId>) {
        self.senders.retain(|member, _| members.contains(member));
    }
}

impl SenderState {
    fn record_contact(&mut self, generation: &ChitchatId, now: Time) -> Result<(), RejectReason> {
        match &mut self.last_contact {
            Some(contact) if contact.generation == *generation => (contact.at, contact.is_stopping) = (now, false),
            // A delayed message from an earlier generation must not replace the current generation.
            Some(contact)
                if contact.generation.generation_id > generation.generation_id
                    && now.since(contact.at) < GENERATION_TIMEOUT => {}
            contact => {
                if !self.generations.take(GENERATION_QUOTA, now) {
                    return Err(RejectReason::TooManyLives);
                }
                *contact = Some(LastContact { generation: generation.clone(), at: now, is_stopping: false });
            }
        }
        Ok(())
    }
}

/// Reduces a node's delta to the newest version of its status key.
fn filter_delta(delta: NodeDelta) -> Result<Vec<NodeDelta>, RejectReason> {
    let facts = delta.values.into_iter().filter(|value| value.key == FACTS_KEY && value.status == 0);
    let Some(newest) = facts.max_by_key(|value: &Value| value.version) else { return Ok(Vec::new()) };
    // Versions start at 1, and chitchat cannot handle version 0.
    if newest.version == 0
        || newest.version > COUNTER_MAX
        || delta.last_gc_version != 0
        || newest.text.len() > FACTS_MAX_BYTES
    {
        return Err(RejectReason::Beyond);
    }
    Ok(vec![NodeDelta { id: delta.id, last_gc_version: 0, from_version: delta.from_version, values: vec![newest] }])
}

#[cfg(test)]
#[path = "filter_tests.rs"]
mod tests;
