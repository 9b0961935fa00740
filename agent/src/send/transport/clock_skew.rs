//! Measures the clock offset between the two sites by polling the replica host.

use std::time::Duration;

use landfall_proto::endpoint::Target;

use super::Transport;
use crate::node::question;

/// How often the remote clock is polled. Clocks drift slowly, but can be set wrong at any time.
const ASK_INTERVAL: Duration = Duration::from_secs(600);

/// The timeout for a clock query. A slower reply would make the offset too imprecise.
const ASK_DEADLINE: Duration = Duration::from_secs(2);

impl Transport {
    /// Measures the clock offset if a poll is due. Assumes that the remote clock was read halfway through the round
    /// trip.
    pub(crate) async fn compare_clocks(&mut self) {
        let clock = &self.node.outside.clock;
        let asked = clock.now();
        if self.clock_asked.is_some_and(|before| asked.since(before) < ASK_INTERVAL) {
            return;
        }
        let Some(at) = &self.location else { return };
        let state = self.node.state();
        let Some(member) = state.peers.get(&self.primary.to).and_then(|peer| peer.list.by_id(at.member)) else {
            return;
        };
        self.clock_asked = Some(asked);
        let target = Target { cap: self.primary.to.clone(), address: member.control, key: Some(member.key) };
        let answer = question::clock().ask(&self.node.calls, &target, ASK_DEADLINE).await;
        let Ok(Ok(theirs)) = answer else { return };
        let half = clock.now().since(asked) / 2;
        let ours = clock.wall().0.saturating_sub(u64::try_from(half.as_millis()).unwrap_or(u64::MAX));
        let ahead = i64::try_from(i128::from(theirs.0) - i128::from(ours)).unwrap_or(i64::MAX);
        self.reporter.figures.send_modify(|figures| figures.clock_skew_ms = Some(ahead));
    }
}
