//! Decides when an unreachable node is declared down. `replica_reassignment` decides where its replicas go.
//!
//! Gossip only prompts the leader to check. When a node's messages are overdue, the leader probes it directly and
//! through up to two other members. A node is declared down only if gossip reports it missing, it has sent nothing for
//! `node_down_after`, and consecutive probes have failed. A leader whose own loop stalled declares no node down.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_proto::id::MemberId;
use landfall_proto::planted::{self, Bug};
use landfall_proto::seam::Time;

/// The nodes that the leader considers dead, each with the start of its outage.
pub type DownSince = BTreeMap<MemberId, Time>;

/// A gap between calls of `FailureDetector::tick` that indicates a local stall rather than a failure of other nodes.
/// The loop normally runs four times a second.
pub const LOCAL_STALL_THRESHOLD: Duration = Duration::from_secs(1);

/// Time between probes of a suspected node.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(1_000);

/// Number of other members that are asked to probe a suspected node.
pub const PROXIES_MAX: usize = 2;

/// Consecutive probe failures required to declare a node down. One probe can fail under load, even with proxies. Two
/// complete within the default `node_down_after`.
const FAILED_PROBES_MIN: u32 = 2;

#[derive(Clone, Copy, Debug)]
struct Suspicion {
    /// When the node's last message arrived or, if that is unknown, when the suspicion started.
    since: Time,
    /// When the node was last probed.
    probed_at: Option<Time>,
    probe_pending: bool,
    /// Number of consecutive failed probes.
    failed_probes: u32,
    /// Whether gossip also reports the node as missing.
    missing_in_gossip: bool,
    down: bool,
}

impl Suspicion {
    fn since(since: Time) -> Self {
        Self { since, probed_at: None, probe_pending: false, failed_probes: 0, missing_in_gossip: false, down: false }
    }

    /// Returns true if both gossip and probes indicate a failure, so that only the timeout has yet to pass.
    fn is_confirmed(&self) -> bool {
        self.missing_in_gossip && (self.failed_probes >= FAILED_PROBES_MIN || planted::is(Bug::SilenceConvicts))
    }
}

/// The leader's failure detector for the other members.
#[derive(Clone, Debug, Default)]
pub struct FailureDetector {
    suspicions: BTreeMap<MemberId, Suspicion>,
    last_tick: Option<Time>,
}

impl FailureDetector {
    /// Updates the detector and returns the members to probe now.
    ///
    /// `live` is gossip's view, and `silent_since` has the time of the last message from each overdue member. Must be
    /// called at a steady rate, because a gap is interpreted as a local stall.
    pub fn tick(
        &mut self,
        now: Time,
        live: &BTreeMap<MemberId, bool>,
        silent_since: &BTreeMap<MemberId, Time>,
        down_after: Duration,
    ) -> Vec<MemberId> {
        let has_stalled = self.last_tick.is_some_and(|before| now.since(before) >= LOCAL_STALL_THRESHOLD);
        self.last_tick = Some(now);
        let is_silent =
            |member: &MemberId| live.get(member).is_some_and(|live| !live || silent_since.contains_key(member));
        self.suspicions.retain(|member, _| is_silent(member));
        let mut members_to_probe = Vec::new();
        for (member, live) in live.iter().filter(|(member, _)| is_silent(member)) {
            let last_message = silent_since.get(member).copied();
            let entry = self.suspicions.entry(*member).or_insert(Suspicion::since(last_message.unwrap_or(now)));
            if has_stalled && !entry.down && !planted::is(Bug::StandstillAccuses) {
                *entry = Suspicion::since(now);
            } else if let Some(last_message) = last_message.filter(|last_message| *last_message > entry.since) {
                // The node has sent a message since, so its earlier probe failures no longer count.
                *entry = Suspicion::since(last_message);
            }
            entry.missing_in_gossip = !live;
            entry.down |= entry.is_confirmed() && now.since(entry.since) >= down_after;
            if !entry.probe_pending && entry.probed_at.is_none_or(|at| now.since(at) >= PROBE_INTERVAL) {
                (entry.probed_at, entry.probe_pending) = (Some(now), true);
                members_to_probe.push(*member);
            }
        }
        members_to_probe
    }

    /// Returns when the next node will be declared down if it stays unreachable. The next tick should be no later.
    pub fn next_deadline(&self, down_after: Duration) -> Option<Time> {
        let confirmed = self.suspicions.values().filter(|entry| entry.is_confirmed() && !entry.down);
        confirmed.map(|entry| entry.since.after(down_after)).min()
    }

    /// Records the result of the probe that was sent to `member` at `sent_at`. Probes from before a local stall or
    /// before the member's latest message are ignored.
    pub fn record_probe_result(&mut self, now: Time, member: MemberId, sent_at: Time, was_reached: bool) {
        let Some(entry) = self.suspicions.get_mut(&member) else { return };
        if !entry.probe_pending || entry.probed_at != Some(sent_at) {
            return;
        }
        entry.probe_pending = false;
        if was_reached {
            *entry = Suspicion { probed_at: Some(sent_at), ..Suspicion::since(now) };
        } else {
            entry.failed_probes += 1;
        }
    }

    /// Returns when the outage of `member` started, if it has been declared down.
    pub fn down_since(&self, member: MemberId) -> Option<Time> {
        self.suspicions.get(&member).filter(|entry| entry.down).map(|entry| entry.since)
    }
}

/// Returns up to [`PROXIES_MAX`] other live members that can probe `suspect` on the leader's behalf.
pub fn choose_proxies(leader: MemberId, suspect: MemberId, live: &BTreeMap<MemberId, bool>) -> Vec<MemberId> {
    live.iter()
        .filter(|(member, live)| **live && **member != leader && **member != suspect)
        .map(|(member, _)| *member)
        .take(PROXIES_MAX)
        .collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const DOWN_AFTER: Duration = Duration::from_secs(5);

    fn at(ms: u64) -> Time {
        Time(Duration::from_millis(ms))
    }

    fn id(number: u64) -> MemberId {
        MemberId::from_number(number)
    }

    fn live(pairs: &[(u64, bool)]) -> BTreeMap<MemberId, bool> {
        pairs.iter().map(|(member, live)| (id(*member), *live)).collect()
    }

    #[test]
    fn silent_node_is_down_only_after_timeout_and_failed_probes() {
        let mut watch = FailureDetector::default();
        let mut now = 0;
        while now < 4_750 {
            for suspect in watch.tick(at(now), &live(&[(1, true), (2, false)]), &BTreeMap::new(), DOWN_AFTER) {
                watch.record_probe_result(at(now), suspect, at(now), false);
            }
            assert_eq!(watch.down_since(id(2)), None, "at {now}");
            now += 250;
        }
        watch.tick(at(5_000), &live(&[(1, true), (2, false)]), &BTreeMap::new(), DOWN_AFTER);
        assert_eq!(watch.down_since(id(2)), Some(at(0)));
        watch.tick(at(5_250), &live(&[(1, true), (2, true)]), &BTreeMap::new(), DOWN_AFTER);
        assert_eq!(watch.down_since(id(2)), None);
    }

    #[test]
    fn silent_node_is_not_down_without_a_probe_result() {
        let mut watch = FailureDetector::default();
        for step in 0..100 {
            let due = watch.tick(at(step * 250), &live(&[(1, true), (2, false)]), &BTreeMap::new(), DOWN_AFTER);
            let expected = if step == 0 { vec![id(2)] } else { Vec::new() };
            assert_eq!(due, expected, "asked once, and not answered");
            assert_eq!(watch.down_since(id(2)), None, "gossip alone convicts");
        }
    }

    #[test]
    fn down_timeout_starts_at_last_contact_and_needs_several_failed_probes() {
        let (silent, since) = (live(&[(1, true), (2, false)]), BTreeMap::from([(id(2), at(8_000))]));
        let mut watch = FailureDetector::default();
        let mut failed = 0;
        for now in (10_000..=12_750).step_by(250).map(at) {
            for suspect in watch.tick(now, &silent, &since, DOWN_AFTER) {
                watch.record_probe_result(now, suspect, now, false);
                failed += 1;
            }
            assert_eq!(watch.down_since(id(2)), None, "at {now:?}");
        }
        assert_eq!(failed, 3);
        watch.tick(at(13_000), &silent, &since, DOWN_AFTER);
        assert_eq!(watch.down_since(id(2)), Some(at(8_000)));

        // A new leader must probe a node itself, even one that has long been silent.
        let mut fresh = FailureDetector::default();
        for now in [60_000, 60_500, 61_000].map(at) {
            for suspect in fresh.tick(now, &silent, &since, DOWN_AFTER) {
                assert_eq!(fresh.down_since(id(2)), None, "after one try at most");
                fresh.record_probe_result(now, suspect, now, false);
            }
        }
        fresh.tick(at(61_250), &silent, &since, DOWN_AFTER);
        assert_eq!(fresh.down_since(id(2)), Some(at(8_000)));
    }

    /// Ticks four times a second from `begin` to `end`, with node 2 last heard at `heard`. Every probe fails; returns
    /// their number.
    fn tick_with_failing_probes(watch: &mut FailureDetector, begin: u64, end: u64, heard: u64, missed: bool) -> u32 {
        let mut failed = 0;
        for now in (begin..end).step_by(250).map(at) {
            let since = BTreeMap::from([(id(2), at(heard))]);
            for suspect in watch.tick(now, &live(&[(1, true), (2, !missed)]), &since, DOWN_AFTER) {
                watch.record_probe_result(now, suspect, now, false);
                failed += 1;
            }
            assert_eq!(watch.down_since(id(2)), None, "at {now:?}");
        }
        failed
    }

    #[test]
    fn silent_node_is_probed_early_and_declared_down_exactly_at_timeout() {
        let mut watch = FailureDetector::default();
        assert_eq!(tick_with_failing_probes(&mut watch, 1_750, 4_000, 100, false), 3);
        assert_eq!(watch.next_deadline(DOWN_AFTER), None, "gossip still hears it");
        tick_with_failing_probes(&mut watch, 4_000, 5_100, 100, true);
        assert_eq!(watch.next_deadline(DOWN_AFTER), Some(at(5_100)));
        watch.tick(at(5_100), &live(&[(2, false)]), &BTreeMap::new(), DOWN_AFTER);
        assert_eq!((watch.down_since(id(2)), watch.next_deadline(DOWN_AFTER)), (Some(at(100)), None));
    }

    #[test]
    fn new_contact_discards_earlier_failed_probes() {
        let mut watch = FailureDetector::default();
        assert_eq!(tick_with_failing_probes(&mut watch, 2_000, 5_000, 0, true), 3);
        assert_eq!(watch.next_deadline(DOWN_AFTER), Some(at(5_000)));
        assert_eq!(tick_with_failing_probes(&mut watch, 5_000, 5_750, 4_900, true), 1);
        assert_eq!(watch.next_deadline(DOWN_AFTER), None, "one try has failed since");
    }

    #[test]
    fn successful_probe_restarts_down_timeout() {
        let mut watch = FailureDetector::default();
        for step in 0..60 {
            let now = at(step * 250);
            for suspect in watch.tick(now, &live(&[(2, false)]), &BTreeMap::new(), DOWN_AFTER) {
                watch.record_probe_result(now, suspect, now, step % 16 == 0);
            }
            assert_eq!(watch.down_since(id(2)), None);
        }
    }

    #[test]
    fn stalled_leader_declares_no_node_down() {
        let mut watch = FailureDetector::default();
        for now in [0, 500, 1_000].map(at) {
            for suspect in watch.tick(now, &live(&[(2, false)]), &BTreeMap::new(), DOWN_AFTER) {
                watch.record_probe_result(now, suspect, now, false);
            }
        }
        let due = watch.tick(at(60_000), &live(&[(2, false)]), &BTreeMap::new(), DOWN_AFTER);
        assert_eq!(watch.down_since(id(2)), None);
        assert_eq!(due, [id(2)], "it begins anew");
    }

    #[test]
    fn probes_sent_before_leader_stall_are_ignored() {
        let (mut watch, silent) = (FailureDetector::default(), live(&[(2, false)]));
        let tick = |watch: &mut FailureDetector, now| watch.tick(at(now), &silent, &BTreeMap::new(), DOWN_AFTER);
        assert_eq!(tick(&mut watch, 0), [id(2)]);
        assert_eq!(tick(&mut watch, 3_000), [id(2)]);
        // The first probe fails late and is ignored. The second alone is not enough.
        watch.record_probe_result(at(3_000), id(2), at(0), false);
        watch.record_probe_result(at(3_800), id(2), at(3_000), false);
        for now in (3_250..9_000).step_by(250) {
            tick(&mut watch, now);
        }
        assert_eq!(watch.down_since(id(2)), None);
    }

    /// Generates the time between ticks in ms, with occasional stalls of this host.
    fn pauses() -> impl Strategy<Value = u64> {
        prop_oneof![30 => 100u64..700, 1 => 1_000u64..20_000]
    }

    proptest! {
        /// Gossip, stalls and probe results are arbitrary.
        #[test]
        fn down_node_was_always_silent_for_timeout_and_failed_two_probes(
            looks in prop::collection::vec(
                (pauses(), prop::bool::weighted(0.9), prop::bool::weighted(0.02), prop::bool::weighted(0.05)), 1..200,
            ),
        ) {
            let (mut watch, mut now, mut heard, mut failed) = (FailureDetector::default(), 10_000, 10_000, 0);
            for (pause, missed, speaks, reached) in looks {
                now += pause;
                if speaks {
                    (heard, failed) = (now, 0);
                }
                if pause >= LOCAL_STALL_THRESHOLD.as_millis() as u64 && watch.down_since(id(2)).is_none() {
                    failed = 0;
                }
                let silent = (now - heard > 1_500).then(|| (id(2), at(heard)));
                let live = live(&[(1, true), (2, silent.is_none() || !missed)]);
                for suspect in watch.tick(at(now), &live, &silent.into_iter().collect(), DOWN_AFTER) {
                    watch.record_probe_result(at(now), suspect, at(now), reached);
                    (heard, failed) = if reached { (now, 0) } else { (heard, failed + 1) };
                }
                if let Some(since) = watch.down_since(id(2)) {
                    prop_assert!(since >= at(heard) && at(now).since(since) >= DOWN_AFTER && failed >= FAILED_PROBES_MIN);
                }
            }
        }
    }
}
