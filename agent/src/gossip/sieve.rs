//! Filters incoming gossip so that each member is trusted only about itself.
//!
//! chitchat trusts every member about all others, including their heartbeats. One faulty node could therefore keep a
//! dead node alive, make a live node look dead forever (with a heartbeat too high to exceed), change another node's
//! status, fill memory with invented nodes, or crash the gossip loop by tripping an assertion.
//!
//! The filter accepts only bounded data about the sender's newest generation. Digest entries about other nodes tell
//! chitchat what not to resend. They are kept, without heartbeats, if this node has had direct contact with those
//! nodes. A member that sends no direct messages thus counts as unreachable whatever others report, and the owner
//! (leader) probes it (R7).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use chitchat::ChitchatId;
use landfall_proto::id::MemberId;
use landfall_proto::seam::Time;

use super::FACTS_KEY;
use super::facts::FACTS_MAX_BYTES;
use super::wire::{Message, News, NodeDigest, Step, Value};
use landfall_proto::allowance::{Allowance, Quota};

/// The message rate limit per member. It allows for two concurrent rounds, and for a suspended node catching up.
const MESSAGES: Quota = Quota { at_once: 64, every: Duration::from_millis(25) };

/// The rate limit for new generations per member. chitchat keeps each generation for [`super::GRACE`], so constant
/// restarts would fill its memory. A node that restarts at this rate is always accepted.
const LIVES: Quota = Quota { at_once: 16, every: Duration::from_secs(10) };

/// A generation expires after this long without a message. A lower number is then accepted, as clocks can go back.
const LIFE_OVER_AFTER: Duration = Duration::from_secs(15);

/// The maximum heartbeat or version. It allows one increment per microsecond for nine years, and is far from overflow.
const COUNT_MAX: u64 = 1 << 48;

/// The reason why a gossip message was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unfit {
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

impl Unfit {
    /// Returns a description for the event log.
    pub fn why(self) -> &'static str {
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
    pub life: ChitchatId,
    /// When the last message arrived.
    pub at: Time,
    /// Whether the member has announced its shutdown since that message.
    pub stops: bool,
}

/// The last contact and the rate limits of one member.
#[derive(Clone, Debug)]
struct Sender {
    heard: Option<LastContact>,
    messages: Allowance,
    lives: Allowance,
}

/// Filters incoming gossip messages for this node's current generation.
#[derive(Clone, Debug, Default)]
pub struct Sieve {
    own: Option<ChitchatId>,
    cluster: String,
    senders: BTreeMap<MemberId, Sender>,
}

impl Sieve {
    /// Resets the filter for the local generation `own` in `cluster`.
    pub fn begin(&mut self, own: ChitchatId, cluster: String) {
        *self = Self { own: Some(own), cluster, senders: BTreeMap::new() };
    }

    /// Filters a message from `member`, whose listed address is `address`, and re-encodes the accepted part for
    /// chitchat. Returns `None` if gossip has not started on this node.
    pub fn sift(
        &mut self,
        member: MemberId,
        address: std::net::SocketAddr,
        bytes: &[u8],
        now: Time,
    ) -> Result<Option<Vec<u8>>, Unfit> {
        let Some(own) = self.own.clone() else { return Ok(None) };
        let sender = self.senders.entry(member).or_insert_with(|| Sender {
            heard: None,
            messages: Allowance::full(MESSAGES, now),
            lives: Allowance::full(LIVES, now),
        });
        if !sender.messages.take(MESSAGES, now) {
            return Err(Unfit::TooMany);
        }
        let message = Message::read(bytes).ok_or(Unfit::Malformed)?;
        if message.step == Step::Syn && message.cluster != self.cluster {
            return Err(Unfit::OtherCluster);
        }
        let name = member.number().to_string();
        let is_sender = |id: &ChitchatId| *id.node_id == *name && id.gossip_advertise_addr == address;
        // Take the sender's newest generation in the message as its current one.
        let named = message.digest.iter().map(|known| &known.id).chain(message.news.iter().map(|news| &news.id));
        if let Some(life) = named.filter(|id| is_sender(id)).max_by_key(|id| id.generation_id) {
            sender.speaks_in(life, now)?;
        }
        let speaker = sender.heard.as_ref().map(|heard| heard.life.clone());
        let digest = self.digest(&own, speaker.as_ref(), message.digest)?;
        let news = match message.news.into_iter().find(|news| Some(&news.id) == speaker.as_ref()) {
            Some(news) => own_words(news)?,
            None => Vec::new(),
        };
        Ok(Some(Message { step: message.step, digest, news, cluster: message.cluster }.write()))
    }

    /// Reduces `digest` to at most one entry per known node. Only the sender's entry keeps its heartbeat; the other
    /// entries just tell chitchat what not to resend.
    fn digest(
        &self,
        own: &ChitchatId,
        speaker: Option<&ChitchatId>,
        digest: Vec<NodeDigest>,
    ) -> Result<Vec<NodeDigest>, Unfit> {
        let lives = self.senders.values().filter_map(|sender| sender.heard.as_ref());
        let heard: BTreeSet<&ChitchatId> = lives.map(|heard| &heard.life).collect();
        let mut kept: BTreeMap<ChitchatId, NodeDigest> = BTreeMap::new();
        for mut known in digest {
            if Some(&known.id) == speaker {
                if known.heartbeat > COUNT_MAX || known.version > COUNT_MAX || known.collected != 0 {
                    return Err(Unfit::Beyond);
                }
            } else if known.id == *own || heard.contains(&known.id) {
                known.heartbeat = 0;
            } else {
                continue;
            }
            kept.insert(known.id.clone(), known);
        }
        Ok(kept.into_values().collect())
    }

    /// Records that `member` has announced its shutdown.
    pub fn stops(&mut self, member: MemberId) {
        if let Some(heard) = self.senders.get_mut(&member).and_then(|sender| sender.heard.as_mut()) {
            heard.stops = true;
        }
    }

    /// Returns the last direct contact with `member`.
    pub fn heard(&self, member: MemberId) -> Option<&LastContact> {
        self.senders.get(&member)?.heard.as_ref()
    }

    /// Returns the time since the last message from `member`, or `None` if none has arrived.
    pub fn silent_for(&self, member: MemberId, now: Time) -> Option<Duration> {
        Some(now.since(self.heard(member)?.at))
    }

    /// Removes the state of all nodes that are not in `members`.
    pub fn retain(&mut self, members: &BTreeSet<MemberId>) {
        self.senders.retain(|member, _| members.contains(member));
    }
}

impl Sender {
    fn speaks_in(&mut self, life: &ChitchatId, now: Time) -> Result<(), Unfit> {
        match &mut self.heard {
            Some(heard) if heard.life == *life => (heard.at, heard.stops) = (now, false),
            // A delayed message from an earlier generation must not replace the current generation.
            Some(heard) if heard.life.generation_id > life.generation_id && now.since(heard.at) < LIFE_OVER_AFTER => {}
            heard => {
                if !self.lives.take(LIVES, now) {
                    return Err(Unfit::TooManyLives);
                }
                *heard = Some(LastContact { life: life.clone(), at: now, stops: false });
            }
        }
        Ok(())
    }
}

/// Reduces a node's delta to the newest version of its status key.
fn own_words(news: News) -> Result<Vec<News>, Unfit> {
    let facts = news.values.into_iter().filter(|value| value.key == FACTS_KEY && value.status == 0);
    let Some(newest) = facts.max_by_key(|value: &Value| value.version) else { return Ok(Vec::new()) };
    // Versions start at 1, and chitchat cannot handle version 0.
    if newest.version == 0 || newest.version > COUNT_MAX || news.collected != 0 || newest.text.len() > FACTS_MAX_BYTES {
        return Err(Unfit::Beyond);
    }
    Ok(vec![News { id: news.id, collected: 0, from: news.from, values: vec![newest] }])
}

#[cfg(test)]
#[path = "sieve_tests.rs"]
mod tests;
