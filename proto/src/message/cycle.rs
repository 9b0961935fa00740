//! A sender's reports on its current and past replication cycles.

use serde::{Deserialize, Serialize};

use crate::id::UnixMillis;

/// A change set that is being transferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InFlight {
    /// The sequence number of the resulting recovery point.
    pub sequence: u64,
    /// The capture time, by the sender's wall clock.
    pub taken_at: UnixMillis,
    /// The change set's size in the spool.
    pub bytes: u64,
}

/// The cause and time of a resync.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compared {
    /// The cause, as a stable code.
    #[serde(deserialize_with = "crate::received_text::clean")]
    pub code: String,
    /// The cause, as a human-readable message.
    #[serde(deserialize_with = "crate::received_text::clean")]
    pub message: String,
    /// The start time, by the sender's wall clock.
    pub at: UnixMillis,
}

/// A sender's counters for the current monitoring window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Statistics {
    /// When counting started, by the sender's wall clock. This may be after the start of the window.
    pub since: UnixMillis,
    /// When the window ends.
    pub until: UnixMillis,
    /// Change sets that were acknowledged.
    pub cycles: u64,
    /// Intervals that were skipped because the previous cycle was still running.
    pub missed: u64,
    /// Failed attempts.
    pub failures: u64,
    /// Attempts that failed because the replica host was unreachable or the connection broke.
    pub network_failures: u64,
    /// Bytes of disk content sent.
    pub bytes: u64,
    /// The size of the largest change set.
    pub bytes_max: u64,
    /// The sum of all latencies, each from when a change set was due until it was acknowledged.
    pub latency_ms: u64,
    /// The highest latency of a change set.
    pub latency_max_ms: u64,
}
