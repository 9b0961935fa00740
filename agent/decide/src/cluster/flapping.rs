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

use landfall_api::shapes::doctor::Problem;
use landfall_proto::id::{MemberId, NodeName, UnixMillis};
use landfall_proto::planted::{self, Bug};
use landfall_proto::seam::Time;
use serde::{Deserialize, Serialize};

use super::node_loss::LOCAL_STALL_THRESHOLD;
use crate::codes;

/// Number of failures within [`FAILURE_WINDOW`] that count as flapping. One or two may just be restarts.
pub const FAILURE_THRESHOLD: usize = 3;

/// How long a failure is counted. A series of manual restarts ends sooner; a bad link or a reboot loop does not.
pub const FAILURE_WINDOW: Duration = Duration::from_secs(10 * 60);

/// How long a node must stay up to leave quarantine. Failures that are more than half of [`FAILURE_WINDOW`] apart never
/// reach the threshold of three.
pub const REQUIRED_UPTIME: Duration = Duration::from_secs(5 * 60);

/// Upper limit of the required uptime, which doubles with each relapse. A stable node leaves quarantine overnight.
pub const REQUIRED_UPTIME_MAX: Duration = Duration::from_secs(80 * 60);

/// A node that flaps again within this time after its quarantine has relapsed.
pub const RELAPSE_WINDOW: Duration = Duration::from_secs(6 * 3600);

/// Failures count only once they are this old, and not at all within this time of a suspected local problem. A node
/// with a local problem loses contact with the other members within a few seconds.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// Maximum number of failures recorded per node. More within [`FAILURE_WINDOW`] would make no difference.
const FAILURE_HISTORY_MAX: usize = 16;

/// The quarantine of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quarantine {
    /// Number of recent failures that caused the quarantine.
    pub losses: u32,
    /// How long the node must stay up to leave quarantine.
    pub required_uptime: Duration,
    /// When the quarantine ends if the node stays up. `None` while the node is down.
    pub until: Option<Time>,
}

/// An event reported by the flap detector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuarantineEvent {
    /// The node entered quarantine.
    Began(MemberId),
    /// The node left quarantine.
    Ended(MemberId),
    /// A failure of the node was ignored, because the problem is probably local to this agent.
    Excused(MemberId),
}

#[derive(Clone, Debug, Default)]
struct MemberHistory {
    live: bool,
    since: Time,
    losses: VecDeque<Time>,
    quarantine: Option<ActiveQuarantine>,
    /// Number of consecutive relapses. Each doubles the required uptime.
    relapses: u32,
    released_at: Option<Time>,
}

#[derive(Clone, Copy, Debug)]
struct ActiveQuarantine {
    since: Time,
    losses: u32,
    required_uptime: Duration,
}

/// Tracks the failures and quarantines of the other members, as observed by this agent.
#[derive(Clone, Debug, Default)]
pub struct FlapDetector {
    members: BTreeMap<MemberId, MemberHistory>,
    updated_at: Option<Time>,
    local_problem_at: Option<Time>,
}

impl FlapDetector {
    /// Records which members this agent sees as `live`, itself included.
    pub fn update(&mut self, now: Time, me: MemberId, live: &BTreeMap<MemberId, bool>) -> Vec<QuarantineEvent> {
        let has_stalled = self.updated_at.is_some_and(|before| now.since(before) >= LOCAL_STALL_THRESHOLD);
        let live_count = live.values().filter(|live| **live).count();
        self.updated_at = Some(now);
        if has_stalled || live_count * 2 <= live.len() {
            self.local_problem_at = Some(now);
        }
        let is_local_problem = self.local_problem_at.is_some_and(|at| now.since(at) < SETTLE_TIME);
        self.members.retain(|member, _| live.contains_key(member));
        let mut changes = Vec::new();
        for (member, live) in live.iter().filter(|(member, _)| **member != me) {
            let history = self.members.entry(*member).or_default();
            let (change, excused_count) =
                (history.update(now, *live), if is_local_problem { history.discard_recent_failures(now) } else { 0 });
            changes.extend((0..excused_count).map(|_| QuarantineEvent::Excused(*member)));
            changes.extend(change.map(|has_begun| match has_begun {
                true => QuarantineEvent::Began(*member),
                false => QuarantineEvent::Ended(*member),
            }));
        }
        changes
    }

    /// Resets the failure history of `member` at an operator's request. Returns true if it was quarantined.
    pub fn reset_member(&mut self, member: MemberId) -> bool {
        let Some(history) = self.members.get_mut(&member) else { return false };
        history.losses.clear();
        (history.relapses, history.released_at) = (0, None);
        history.quarantine.take().is_some()
    }

    /// Returns the quarantined members.
    pub fn quarantined(&self) -> BTreeMap<MemberId, Quarantine> {
        let quarantine = |history: &MemberHistory| {
            let ActiveQuarantine { losses, required_uptime, .. } = history.quarantine?;
            Some(Quarantine { losses, required_uptime, until: history.quarantine_end() })
        };
        self.members.iter().filter_map(|(member, history)| Some((*member, quarantine(history)?))).collect()
    }
}

impl MemberHistory {
    /// Records whether the node is live. Returns `Some(true)` if a quarantine starts, and `Some(false)` if one ends.
    fn update(&mut self, now: Time, live: bool) -> Option<bool> {
        if self.live != live {
            if !live {
                self.losses.push_back(now);
                if self.losses.len() > FAILURE_HISTORY_MAX {
                    self.losses.pop_front();
                }
            }
            (self.live, self.since) = (live, now);
        }
        self.losses.retain(|at| now.since(*at) < FAILURE_WINDOW);
        if self.quarantine.is_some() {
            let is_released = self.quarantine_end().is_some_and(|at| at <= now);
            if is_released {
                (self.quarantine, self.released_at) = (None, Some(now));
                self.losses.clear();
            }
            return is_released.then_some(false);
        }
        let settled_failures = self.losses.iter().filter(|at| now.since(**at) >= SETTLE_TIME).count();
        if settled_failures < FAILURE_THRESHOLD || planted::is(Bug::FlapperTrusted) {
            return None;
        }
        let is_relapse = self.released_at.is_some_and(|at| now.since(at) < RELAPSE_WINDOW);
        self.relapses = if is_relapse { self.relapses + 1 } else { 0 };
        let required_uptime = REQUIRED_UPTIME.saturating_mul(1 << self.relapses.min(10)).min(REQUIRED_UPTIME_MAX);
        let losses = u32::try_from(settled_failures).unwrap_or(u32::MAX);
        self.quarantine = Some(ActiveQuarantine { since: now, losses, required_uptime });
        Some(true)
    }

    /// Removes the failures that are too recent to count, and returns their number.
    fn discard_recent_failures(&mut self, now: Time) -> usize {
        let previous_count = self.losses.len();
        self.losses.retain(|at| now.since(*at) >= SETTLE_TIME);
        previous_count - self.losses.len()
    }

    /// Returns when the quarantine ends, or `None` if the node is down or not quarantined.
    fn quarantine_end(&self) -> Option<Time> {
        let quarantine = self.quarantine.filter(|_| self.live)?;
        Some(self.since.max(quarantine.since).after(quarantine.required_uptime))
    }
}

/// The leader's report about a quarantined node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuarantineReport {
    /// The quarantined node.
    pub member: MemberId,
    /// Number of recent failures that caused the quarantine.
    pub losses: u32,
    /// How long the node must stay up to leave quarantine.
    pub steady_seconds: u64,
    /// When the quarantine ends if the node stays up. `None` while the node is down.
    pub until: Option<UnixMillis>,
}

impl QuarantineReport {
    /// Returns a human-readable reason for the quarantine.
    pub fn reason(&self) -> String {
        let minutes = FAILURE_WINDOW.as_secs() / 60;
        let (losses, uptime_minutes) = (self.losses, self.steady_seconds / 60);
        format!("went down {losses} times within {minutes} minutes and must stay up for {uptime_minutes} minutes")
    }
}

/// Returns a `doctor` warning for each quarantined node.
pub fn findings(quarantined: &[(NodeName, QuarantineReport)]) -> Vec<Problem> {
    let finding = |(node, quarantined): &(NodeName, QuarantineReport)| {
        Problem::warning(
            codes::NODE_QUARANTINED,
            node.to_string(),
            format!(
                "the host {}; until then other hosts are preferred for replicas, copies and leadership",
                quarantined.reason()
            ),
            format!(
                "check the host's hardware, network and agent log; once the cause is fixed, run `landfall node \
             restore {node}`"
            ),
        )
    };
    quarantined.iter().map(finding).collect()
}

#[cfg(test)]
#[path = "flapping_tests.rs"]
mod tests;
