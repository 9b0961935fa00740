//! Measures the clock offset between the two sites by polling the replica host.

use std::time::Duration;

use landfall_proto::endpoint::Target;

use super::Transport;
use crate::node::network::rpc;

/// How often the remote clock is polled. Clocks drift slowly, but can be set wrong at any time.
const POLL_INTERVAL: Duration = Duration::from_secs(600);

/// The timeout for a clock query. A slower reply would make the offset too imprecise.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

impl Transport {
    /// Measures the clock offset if a poll is due. Assumes that the remote clock was read halfway through the round
    /// trip.
    pub(crate) async fn measure_clock_skew(&mut self) {
        let clock = &self.node.outside.clock;
        let sent_at = clock.now();
        if self.last_clock_poll.is_some_and(|before| sent_at.since(before) < POLL_INTERVAL) {
            return;
        }
        let Some(location) = &self.location else { return };
        let state = self.node.state();
        let Some(member) = state.peers.get(&self.primary.to).and_then(|peer| peer.list.by_id(location.member)) else {
            return;
        };
        self.last_clock_poll = Some(sent_at);
        let target = Target { cap: self.primary.to.clone(), address: member.control, key: Some(member.key) };
        let answer = rpc::clock().ask(&self.node.calls, &target, POLL_TIMEOUT).await;
        let Ok(Ok(remote_time)) = answer else { return };
        let half_rtt = clock.now().since(sent_at) / 2;
        let local_time = clock.wall().0.saturating_sub(u64::try_from(half_rtt.as_millis()).unwrap_or(u64::MAX));
        let skew_ms = i64::try_from(i128::from(remote_time.0) - i128::from(local_time)).unwrap_or(i64::MAX);
        self.reporter.status.send_modify(|status| status.clock_skew_ms = Some(skew_ms));
    }
}
