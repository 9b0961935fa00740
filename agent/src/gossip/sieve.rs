//! What of a member's gossip counts: only what it says of itself.
//!
//! chitchat trusts any member about every other one, heartbeats included. So one bad node could keep a dead one alive,
//! silence a live one for good (with a heartbeat that no real one can follow), change another's facts, fill memory with
//! invented nodes, or end the others' gossip by tripping an assertion. Here each node is trusted only about itself, in
//! its newest generation, within bounds. Entries about others stay only if this node has had direct contact with them,
//! and without heartbeats: they show what the sender need not be sent again. So a node without direct messages from
//! another considers it silent, whatever third nodes say, and the owner probes it (R7).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use chitchat::ChitchatId;
use landfall_proto::id::MemberId;
use landfall_proto::seam::Time;

use super::FACTS_KEY;
use super::facts::FACTS_MAX_BYTES;
use super::wire::{Message, News, NodeDigest, Step, Value};
use landfall_proto::allowance::{Allowance, Quota};

/// Messages of one member: two busy nodes exchange two rounds at the same time, and a node that was stopped catches up.
const MESSAGES: Quota = Quota { at_once: 64, every: Duration::from_millis(25) };

/// Generations of one member. Each stays in chitchat's memory until it is forgotten ([`super::GRACE`]), so constant
/// restarts would fill it. A node that restarts at this rate is still accepted each time.
const LIVES: Quota = Quota { at_once: 16, every: Duration::from_secs(10) };

/// After this much silence a generation is over, and one with any number may follow: clocks can go back.
const LIFE_OVER_AFTER: Duration = Duration::from_secs(15);

/// The highest heartbeat and version: one a microsecond for nine years, and far from overflow.
const COUNT_MAX: u64 = 1 << 48;

/// Why a message of a member does not count at all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unfit {
    /// It is no message, or one beyond the bounds.
    Malformed,
    /// More messages than a node sends.
    TooMany,
    /// It is of another cluster.
    OtherCluster,
    /// It begins new generations more often than a real node does.
    TooManyLives,
    /// A heartbeat, a version or a value beyond the bounds.
    Beyond,
}

impl Unfit {
    /// The reason in words.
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

/// What this node has received from a member directly.
#[derive(Clone, Debug)]
pub struct LastContact {
    /// The generation of its last message.
    pub life: ChitchatId,
    /// When that was.
    pub at: Time,
    /// Whether it has said since that it stops.
    pub stops: bool,
}

/// What is known of one member as a sender.
#[derive(Clone, Debug)]
struct Sender {
    heard: Option<LastContact>,
    messages: Allowance,
    lives: Allowance,
}

/// Filters incoming messages, for this node's present generation.
#[derive(Clone, Debug, Default)]
pub struct Sieve {
    own: Option<ChitchatId>,
    cluster: String,
    senders: BTreeMap<MemberId, Sender>,
}

impl Sieve {
    /// Begins anew as `own`, a node of `cluster`. No message has arrived yet.
    pub fn begin(&mut self, own: ChitchatId, cluster: String) {
        *self = Self { own: Some(own), cluster, senders: BTreeMap::new() };
    }

    /// The valid part of the message `bytes` from `member`, listed at `address`, as bytes for chitchat. Nothing if this
    /// node does not take part yet.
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
        // The newest generation that the message names is the speaker's.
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

    /// At most one entry a node: the speaker's unchanged, the others' only to show what need not be sent again.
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

    /// `member` has said that it stops.
    pub fn stops(&mut self, member: MemberId) {
        if let Some(heard) = self.senders.get_mut(&member).and_then(|sender| sender.heard.as_mut()) {
            heard.stops = true;
        }
    }

    /// The last contact with `member`.
    pub fn heard(&self, member: MemberId) -> Option<&LastContact> {
        self.senders.get(&member)?.heard.as_ref()
    }

    /// How long ago the last message of `member` arrived; `None` if there was none.
    pub fn silent_for(&self, member: MemberId, now: Time) -> Option<Duration> {
        Some(now.since(self.heard(member)?.at))
    }

    /// Forgets everybody but `members`.
    pub fn retain(&mut self, members: &BTreeSet<MemberId>) {
        self.senders.retain(|member, _| members.contains(member));
    }
}

impl Sender {
    fn speaks_in(&mut self, life: &ChitchatId, now: Time) -> Result<(), Unfit> {
        match &mut self.heard {
            Some(heard) if heard.life == *life => (heard.at, heard.stops) = (now, false),
            // A late message of an earlier generation: only what it says of the present one counts.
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

/// The one thing that a node says of itself, in its newest version.
fn own_words(news: News) -> Result<Vec<News>, Unfit> {
    let facts = news.values.into_iter().filter(|value| value.key == FACTS_KEY && value.status == 0);
    let Some(newest) = facts.max_by_key(|value: &Value| value.version) else { return Ok(Vec::new()) };
    // Versions begin with one; chitchat reads nothing else.
    if newest.version == 0 || newest.version > COUNT_MAX || news.collected != 0 || newest.text.len() > FACTS_MAX_BYTES {
        return Err(Unfit::Beyond);
    }
    Ok(vec![News { id: news.id, collected: 0, from: news.from, values: vec![newest] }])
}

#[cfg(test)]
#[path = "sieve_tests.rs"]
mod tests;
