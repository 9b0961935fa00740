//! Bandwidth limiting for senders: a token bucket, and each node's share of the cluster's limit.
//!
//! The limit is divided evenly among the sending nodes in the committed state. Nodes need not coordinate, so the total
//! stays below the limit even during a partition. In exchange, a node's unused share is lost.

use std::collections::BTreeSet;
use std::time::Duration;

use landfall_proto::model::Primary;
use landfall_proto::seam::Time;
use landfall_store::State;

use crate::failover::own_points::next_destination;

/// Maximum unused time that a sender may make up, since a busy machine wakes it late. Over ten seconds, this is 2.5% of
/// the limit.
pub const CATCH_UP_MAX: Duration = Duration::from_millis(250);

/// How long one chunk may occupy the link. It is short, so that senders take turns and bursts stay small.
const CHUNK_TIME: Duration = Duration::from_millis(20);

/// Minimum chunk size. Below two packets, the overhead of pacing outweighs its benefit.
const CHUNK_BYTES_MIN: u64 = 2 * 1024;

/// Maximum chunk size. About a tenth of a session's window is in flight at that size.
const CHUNK_BYTES_MAX: u64 = 64 * 1024;

/// A token bucket, stored as the time at which the link is next free.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TokenBucket {
    free_at: Time,
}

impl TokenBucket {
    /// Reserves the link for `bytes` at `rate` bytes per second, and returns how long to wait before writing them. The
    /// next caller queues behind this reservation.
    pub fn reserve(&mut self, now: Time, bytes: u64, rate: u64) -> Duration {
        let earliest = Time(now.0.saturating_sub(CATCH_UP_MAX));
        let begin = self.free_at.max(earliest);
        let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(rate.max(1));
        self.free_at = begin.after(Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX)));
        begin.0.saturating_sub(now.0)
    }
}

/// Returns the number of bytes to write at once at `rate` bytes per second.
pub fn chunk_size(rate: u64) -> usize {
    let bytes = u128::from(rate) * CHUNK_TIME.as_micros() / 1_000_000;
    u64::try_from(bytes).unwrap_or(u64::MAX).clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX) as usize
}

/// Returns the share of each of `senders` nodes in a cluster-wide limit of `rate` bytes per second.
pub fn node_rate(rate: Option<u64>, senders: usize) -> Option<u64> {
    rate.map(|rate| (rate / (senders as u64).max(1)).max(1))
}

/// Returns the number of shares of the limit: one per node that replicates VMs, plus one per node that sends
/// failed-over VMs for a failback or reversal, or forwards replicas to a third site.
pub fn sending_nodes(state: &State) -> usize {
    let is_sending =
        |primary: &&Primary| primary.rivals.is_empty() && primary.stopped.is_none() && primary.paused.is_none();
    let senders: BTreeSet<_> =
        state.vms.primaries.values().filter(is_sending).filter_map(|primary| primary.sender).collect();
    let outbound_vms =
        state.failovers().filter(|vm| state.vm(vm.id).outbound().is_some() || next_destination(state, vm.id).is_some());
    let forwarded_vms = state.vm_records().extensions().filter(|(vm, _)| state.vm(*vm).forwarding_target().is_some());
    let outbound_vms = outbound_vms.chain(forwarded_vms.map(|(vm, _)| state.vm(vm)));
    senders.len() + outbound_vms.filter_map(|vm| Some(vm.replica()?.host)).collect::<BTreeSet<_>>().len()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns the bytes sent in `seconds` of virtual time. `late` gives the delay of each wakeup in ms.
    fn sent(rate: u64, senders: usize, seconds: u64, late: &mut dyn FnMut() -> u64) -> u64 {
        let (mut bucket, end) = (TokenBucket::default(), Duration::from_secs(1000 + seconds));
        let begin = Time(Duration::from_secs(1000));
        let (mut now, mut bytes) = (vec![begin; senders], 0);
        loop {
            let Some(next) = (0..senders).min_by_key(|sender| now[*sender]) else { return bytes };
            if now[next].0 >= end {
                return bytes;
            }
            let piece = chunk_size(rate) as u64;
            let wait = bucket.reserve(now[next], piece, rate);
            let lateness = if wait.is_zero() { 0 } else { late() };
            now[next] = now[next].after(wait).after(Duration::from_millis(lateness));
            if now[next].0 < end {
                bytes += piece;
            }
        }
    }

    #[test]
    fn token_bucket_allows_only_a_small_burst_after_idle_time() {
        let at = |ms| Time(Duration::from_millis(ms));
        let mut bucket = TokenBucket::default();
        assert_eq!(bucket.reserve(at(5000), 1000, 10_000), Duration::ZERO);
        // The burst is 250 ms: two more chunks of 100 ms pass, and the fourth waits for the end of the third.
        assert_eq!(bucket.reserve(at(5000), 1000, 10_000), Duration::ZERO);
        assert_eq!(bucket.reserve(at(5000), 1000, 10_000), Duration::ZERO);
        assert_eq!(bucket.reserve(at(5000), 1000, 10_000), Duration::from_millis(50));
    }

    #[test]
    fn chunk_size_is_20_ms_of_bandwidth_and_hosts_share_the_limit() {
        assert_eq!([chunk_size(12_500), chunk_size(625_000), chunk_size(1 << 30)], [2048, 12_500, 65_536]);
        assert_eq!((node_rate(Some(900), 3), node_rate(Some(2), 3), node_rate(None, 3)), (Some(300), Some(1), None));
        assert_eq!(node_rate(Some(900), 0), Some(900));
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]
        #[test]
        fn steady_sending_stays_within_five_percent_of_bandwidth_limit(
            mbit in 1u64..2000,
            senders in 1usize..6,
            late in prop::collection::vec(0u64..40, 1..50),
        ) {
            let rate = mbit * 125_000;
            let mut turn = late.iter().cycle();
            let bytes = sent(rate, senders, 10, &mut || *turn.next().unwrap_or(&0));
            let allowed = rate * 10;
            prop_assert!(bytes <= allowed * 105 / 100, "{} of {} bytes", bytes, allowed);
            prop_assert!(bytes >= allowed * 95 / 100, "{} of {} bytes", bytes, allowed);
        }
    }
}
