//! Statistics on a sender's replication cycles.

use landfall_proto::message::control::Statistics;
use serde::{Deserialize, Serialize};

use crate::shapes::Utc;

/// The statistics of one monitoring window, as in Hyper-V. The initial replication does not count as a cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ReplicationStatistics {
    /// When counting started, by the sender's clock. This can be later than the start of the window.
    pub since: Utc,
    /// When the window ends and the counters are reset.
    pub until: Utc,
    /// The number of acknowledged change sets.
    pub cycles: u64,
    /// The number of cycles skipped because the previous cycle was still running.
    pub missed: u64,
    /// The number of failed attempts.
    pub failures: u64,
    /// The number of failures caused by an unreachable replica host or a lost connection.
    pub network_failures: u64,
    /// Bytes of disk content sent.
    pub sent_bytes: u64,
    /// The size of the largest change set.
    pub sent_bytes_max: u64,
    /// The average size of a change set, or null if there were none.
    pub sent_bytes_average: Option<u64>,
    /// The longest time from when a change set was due until it was acknowledged.
    pub latency_max_ms: u64,
    /// The average latency of a change set, or null if there were none.
    pub latency_average_ms: Option<u64>,
}

impl From<Statistics> for ReplicationStatistics {
    fn from(stats: Statistics) -> Self {
        Self {
            since: stats.since.into(),
            until: stats.until.into(),
            cycles: stats.cycles,
            missed: stats.missed,
            failures: stats.failures,
            network_failures: stats.network_failures,
            sent_bytes: stats.bytes,
            sent_bytes_max: stats.bytes_max,
            sent_bytes_average: stats.bytes.checked_div(stats.cycles),
            latency_max_ms: stats.latency_max_ms,
            latency_average_ms: stats.latency_ms.checked_div(stats.cycles),
        }
    }
}

/// A sender's counters since it started on its current host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SenderTotals {
    /// The number of intervals in which no cycle could start.
    pub missed_cycles: u64,
    /// The number of failed attempts.
    pub failures: u64,
    /// The total time for which the VM or its file systems were frozen.
    pub frozen_micros: u64,
    /// The size of the change set that has not been acknowledged yet.
    pub pending_bytes: u64,
}
