//! Rate limits the events about refused peers, per peer and per kind, and counts the suppressed events.
//!
//! A peer controls how often it is refused. Without a limit, it could push all other events out of the log.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_proto::seam::Time;

use landfall_proto::limits::{Allowance, Quota};

/// The rate limit for each combination of peer and kind.
pub const QUOTA_PER_PEER: Quota = Quota { at_once: 3, every: Duration::from_secs(60) };

/// The rate limit for each kind across all peers, since an attacker can use many addresses and names. A burst fills 1 %
/// of the event log, and an hour of flooding still leaves space for other events.
pub const QUOTA_PER_KIND: Quota = Quota { at_once: 10, every: Duration::from_secs(10) };

/// The maximum number of peer and kind combinations tracked. The least recently refused is evicted first.
pub const REMEMBERED_MAX: usize = 512;

/// The state of the rate limits, per peer and per kind.
#[derive(Clone, Debug, Default)]
pub struct RefusalLimit {
    peers: BTreeMap<(&'static str, String), Bucket>,
    kinds: BTreeMap<&'static str, Bucket>,
}

#[derive(Clone, Copy, Debug)]
struct Bucket {
    allowance: Allowance,
    suppressed: u64,
    last_refused: Time,
}

impl Bucket {
    fn new(quota: Quota, now: Time) -> Self {
        Self { allowance: Allowance::full(quota, now), suppressed: 0, last_refused: now }
    }
}

impl RefusalLimit {
    /// Returns `None` if this refusal should be suppressed. Otherwise returns how many refusals of this kind, from any
    /// peer, were suppressed since the last recorded one.
    pub fn admit(&mut self, kind: &'static str, peer: &str, now: Time) -> Option<u64> {
        let key = (kind, peer.to_owned());
        if !self.peers.contains_key(&key) && self.peers.len() >= REMEMBERED_MAX {
            let oldest = self.peers.iter().min_by_key(|(_, bucket)| bucket.last_refused).map(|(key, _)| key.clone());
            oldest.and_then(|oldest| self.peers.remove(&oldest));
        }
        let peer_bucket = self.peers.entry(key).or_insert_with(|| Bucket::new(QUOTA_PER_PEER, now));
        let kind_bucket = self.kinds.entry(kind).or_insert_with(|| Bucket::new(QUOTA_PER_KIND, now));
        peer_bucket.last_refused = now;
        // Check the peer's limit first, so that a peer over its limit does not consume the shared quota.
        if peer_bucket.allowance.take(QUOTA_PER_PEER, now) && kind_bucket.allowance.take(QUOTA_PER_KIND, now) {
            return Some(std::mem::take(&mut kind_bucket.suppressed));
        }
        kind_bucket.suppressed += 1;
        None
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(seconds: u64) -> Time {
        Time(Duration::from_secs(seconds))
    }

    #[test]
    fn refusals_of_a_flooding_peer_are_logged_three_times_without_suppressing_other_peers() {
        let mut limit = RefusalLimit::default();
        let told: Vec<u64> = (0..10_000).filter_map(|_| limit.admit("verb_refused", "p1", at(1))).collect();
        assert_eq!(told, [0, 0, 0]);
        assert_eq!(limit.admit("verb_refused", "p2", at(1)), Some(9997), "what was left out is told with the next");
        assert_eq!(limit.admit("handshake_refused", "p1", at(1)), Some(0), "another kind has its own limit");
        assert_eq!(limit.admit("verb_refused", "p1", at(61)), Some(0));
        assert_eq!(limit.admit("verb_refused", "p1", at(61)), None);
    }

    #[test]
    fn refused_handshakes_from_10000_addresses_keep_log_and_memory_bounded() {
        let mut limit = RefusalLimit::default();
        let told = (0..10_000).filter(|n| limit.admit("handshake_refused", &format!("10.0.{n}"), at(1)).is_some());
        assert_eq!(told.count(), 10);
        assert!(limit.peers.len() <= REMEMBERED_MAX && limit.kinds.len() == 1);
        let hour =
            (0..36_000u64).filter(|n| limit.admit("handshake_refused", &n.to_string(), at(2 + n / 10)).is_some());
        assert!((355..=365).contains(&hour.count()), "one every ten seconds");
    }

    proptest! {
        #[test]
        fn every_refused_request_is_logged_or_counted_and_log_rate_is_bounded(
            refused in prop::collection::vec((0u64..8, 0u64..3_000), 1..400),
        ) {
            let (mut limit, mut now, mut told, mut counted) = (RefusalLimit::default(), 0, 0, 0);
            for (number, (peer, pause)) in (1..).zip(&refused) {
                now += pause;
                if let Some(left_out) = limit.admit("verb_refused", &format!("p{peer}"), Time(Duration::from_millis(now))) {
                    (told, counted) = (told + 1, counted + left_out);
                }
                prop_assert_eq!(told + counted + limit.kinds["verb_refused"].suppressed, number);
                prop_assert!(told <= 10 + now / 10_000, "{} told within {} ms", told, now);
            }
        }
    }
}
