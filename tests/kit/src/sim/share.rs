//! Simulates a node with little CPU time.

use std::time::Duration;

/// A CPU share as a cgroup quota enforces it: a node runs at the start of every period and is suspended for the rest.
/// Work takes no time in a simulation, so only sending and receiving are delayed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Share {
    /// How often the node gets to run.
    pub period: Duration,
    /// For how long it runs then.
    pub runs: Duration,
}

impl Share {
    /// 5 % of a core, with the kernel's default period of 100 ms.
    pub const FIVE_PERCENT: Self = Self { period: Duration::from_millis(100), runs: Duration::from_millis(5) };

    /// Returns the first time from `at` on at which the node runs. Both are relative to the network's creation.
    pub fn next(self, at: Duration) -> Duration {
        let into = Duration::from_nanos((at.as_nanos() % self.period.as_nanos()) as u64);
        if into < self.runs { at } else { at + self.period - into }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttled_node_defers_events_to_its_next_time_slice() {
        let next = |millis| Share::FIVE_PERCENT.next(Duration::from_millis(millis)).as_millis();
        assert_eq!([next(0), next(4), next(5), next(99), next(100), next(1207)], [0, 4, 100, 100, 100, 1300]);
    }
}
