//! The gossip interval and the threshold for suspecting that a host has failed.

use std::time::Duration;

/// Gossip timing, which may differ between hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pace {
    /// The interval between gossip rounds.
    pub round: Duration,
    /// A host is suspected after sending no heartbeat for this multiple of its usual heartbeat interval.
    pub phi: u32,
}

impl Default for Pace {
    /// Uses the longest tested interval that suspects a dead host well before `node_down_after`, and rarely suspects a
    /// live host on a poor link. See `docs/timing.md`.
    fn default() -> Self {
        Self { round: Duration::from_millis(750), phi: 5 }
    }
}
