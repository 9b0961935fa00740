//! Detects flapping nodes, which fail and recover repeatedly, and quarantines them.
//!
//! A flapping node costs more than a dead one, because each failure moves replicas, rebuilds copies and affects voting.
//! Every agent counts the failures that it observes for each other member. A node that fails too often is quarantined
//! until it has been stable for a period that grows with each relapse. It keeps its replicas and its vote.
//!
//! If an agent cannot see a majority of the members, or its own loop stalled, the problem is probably local. Failures
//! observed around that time are ignored.
//!
//! Only the leader's quarantines take effect. A quarantined node gets no new replica and is not made a voter. It
//! receives leadership, a second copy or another node's replica only as a last resort. The leader publishes quarantines
//! through gossip so that every node can show them. `node restore` is committed, so it resets the count on every agent.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use landfall_api::shapes::doctor::{Finding, Level};
use landfall_proto::id::{MemberId, NodeName, UnixMillis};
use landfall_proto::planted::{self, Bug};
use landfall_proto::seam::Time;
use serde::{Deserialize, Serialize};

use super::node_loss::SELF_DOUBT;
use crate::codes;

/// Number of failures within [`WINDOW`] that count as flapping. One or two may just be restarts.
pub const LOSSES: usize = 3;

/// How long a failure is counted. A series of manual restarts ends sooner; a bad link or a reboot loop does not.
pub const WINDOW: Duration = Duration::from_secs(10 * 60);

/// How long a node must stay up to leave quarantine. Failures that are more than half of [`WINDOW`] apart never reach
/// the threshold of three.
pub const STEADY: Duration = Duration::from_secs(5 * 60);

/// Upper limit of the required uptime, which doubles with each relapse. A stable node leaves quarantine overnight.
pub const STEADY_MAX: Duration = Duration::from_secs(80 * 60);

/// A node that flaps again within this time after its quarantine has relapsed.
pub const RELAPSE_WITHIN: Duration = Duration::from_secs(6 * 3600);

/// Failures count only once they are this old, and not at all within this time of a suspected local problem. A node
/// with a local problem loses contact with the other members within a few seconds.
const SETTLE: Duration = Duration::from_secs(5);

/// Maximum number of failures recorded per node. More within [`WINDOW`] would make no difference.
const LOSSES_KEPT: usize = 16;

/// The quarantine of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quarantine {
    /// Number of recent failures that caused the quarantine.
    pub losses: u32,
    /// How long the node must stay up to leave quarantine.
    pub needs: Duration,
    /// When the quarantine ends if the node stays up. `None` while the node is down.
    pub until: Option<Time>,
}

/// An event reported by the flap detector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The node entered quarantine.
    Began(MemberId),
    /// The node left quarantine.
    Ended(MemberId),
    /// A failure of the node was ignored, because the problem is probably local to this agent.
    Excused(MemberId),
}

#[derive(Clone, Debug, Default)]
struct Seen {
    live: bool,
    since: Time,
    losses: VecDeque<Time>,
    held: Option<Held>,
    /// Number of consecutive relapses. Each doubles the required uptime.
    relapses: u32,
    freed: Option<Time>,
}

#[derive(Clone, Copy, Debug)]
struct Held {
    since: Time,
    losses: u32,
    needs: Duration,
}

/// Tracks the failures and quarantines of the other members, as observed by this agent.
#[derive(Clone, Debug, Default)]
pub struct Flapping {
    members: BTreeMap<MemberId, Seen>,
    looked: Option<Time>,
    doubted: Option<Time>,
}

impl Flapping {
    /// Records which members this agent sees as `live`, itself included.
    pub fn update(&mut self, now: Time, me: MemberId, live: &BTreeMap<MemberId, bool>) -> Vec<Change> {
        let stood_still = self.looked.is_some_and(|before| now.since(before) >= SELF_DOUBT);
        let seen = live.values().filter(|live| **live).count();
        self.looked = Some(now);
        if stood_still || seen * 2 <= live.len() {
            self.doubted = Some(now);
        }
        let doubts = self.doubted.is_some_and(|at| now.since(at) < SETTLE);
        self.members.retain(|member, _| live.contains_key(member));
        let mut changes = Vec::new();
        for (member, live) in live.iter().filter(|(member, _)| **member != me) {
            let one = self.members.entry(*member).or_default();
            let (change, excused) = (one.update(now, *live), if doubts { one.excuse(now) } else { 0 });
            changes.extend((0..excused).map(|_| Change::Excused(*member)));
            changes.extend(change.map(|begins| match begins {
                true => Change::Began(*member),
                false => Change::Ended(*member),
            }));
        }
        changes
    }

    /// Resets the failure history of `member` at an operator's request. Returns true if it was quarantined.
    pub fn forgive(&mut self, member: MemberId) -> bool {
        let Some(one) = self.members.get_mut(&member) else { return false };
        one.losses.clear();
        (one.relapses, one.freed) = (0, None);
        one.held.take().is_some()
    }

    /// Returns the quarantined members.
    pub fn quarantined(&self) -> BTreeMap<MemberId, Quarantine> {
        let quarantine = |one: &Seen| {
            let Held { losses, needs, .. } = one.held?;
            Some(Quarantine { losses, needs, until: one.free_at() })
        };
        self.members.iter().filter_map(|(member, one)| Some((*member, quarantine(one)?))).collect()
    }
}

impl Seen {
    /// Records whether the node is live. Returns `Some(true)` if a quarantine starts, and `Some(false)` if one ends.
    fn update(&mut self, now: Time, live: bool) -> Option<bool> {
        if self.live != live {
            if !live {
                self.losses.push_back(now);
                if self.losses.len() > LOSSES_KEPT {
                    self.losses.pop_front();
                }
            }
            (self.live, self.since) = (live, now);
        }
        self.losses.retain(|at| now.since(*at) < WINDOW);
        if self.held.is_some() {
            let free = self.free_at().is_some_and(|at| at <= now);
            if free {
                (self.held, self.freed) = (None, Some(now));
                self.losses.clear();
            }
            return free.then_some(false);
        }
        let settled = self.losses.iter().filter(|at| now.since(**at) >= SETTLE).count();
        if settled < LOSSES || planted::is(Bug::FlapperTrusted) {
            return None;
        }
        let relapse = self.freed.is_some_and(|at| now.since(at) < RELAPSE_WITHIN);
        self.relapses = if relapse { self.relapses + 1 } else { 0 };
        let needs = STEADY.saturating_mul(1 << self.relapses.min(10)).min(STEADY_MAX);
        let losses = u32::try_from(settled).unwrap_or(u32::MAX);
        self.held = Some(Held { since: now, losses, needs });
        Some(true)
    }

    /// Removes the failures that are too recent to count, and returns their number.
    fn excuse(&mut self, now: Time) -> usize {
        let before = self.losses.len();
        self.losses.retain(|at| now.since(*at) >= SETTLE);
        before - self.losses.len()
    }

    /// Returns when the quarantine ends, or `None` if the node is down or not quarantined.
    fn free_at(&self) -> Option<Time> {
        let held = self.held.filter(|_| self.live)?;
        Some(self.since.max(held.since).after(held.needs))
    }
}

/// The leader's report about a quarantined node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quarantined {
    /// The quarantined node.
    pub member: MemberId,
    /// Number of recent failures that caused the quarantine.
    pub losses: u32,
    /// How long the node must stay up to leave quarantine.
    pub steady_seconds: u64,
    /// When the quarantine ends if the node stays up. `None` while the node is down.
    pub until: Option<UnixMillis>,
}

impl Quarantined {
    /// Returns a human-readable reason for the quarantine.
    pub fn reason(&self) -> String {
        let minutes = WINDOW.as_secs() / 60;
        let (losses, steady) = (self.losses, self.steady_seconds / 60);
        format!("went down {losses} times within {minutes} minutes and must stay up for {steady} minutes")
    }
}

/// Returns a `doctor` warning for each quarantined node.
pub fn findings(held: &[(NodeName, Quarantined)]) -> Vec<Finding> {
    let finding = |(node, held): &(NodeName, Quarantined)| Finding {
        level: Level::Warning,
        code: codes::NODE_QUARANTINED.to_owned(),
        about: node.to_string(),
        message: format!(
            "the host {}; until then other hosts are preferred for replicas, copies and leadership",
            held.reason()
        ),
        remedy: format!(
            "check the host's hardware, network and agent log; once the cause is fixed, run `landfall node \
             restore {node}`"
        ),
    };
    held.iter().map(finding).collect()
}

#[cfg(test)]
#[path = "flapping_tests.rs"]
mod tests;
