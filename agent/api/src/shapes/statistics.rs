//! What a sender has counted of its cycles.

use landfall_proto::message::control::Statistics;
use serde::{Deserialize, Serialize};

use crate::shapes::Utc;

/// What was counted in a monitoring window (Hyper-V's replication statistics). The first copy is no cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ReplicationStatistics {
    /// Since when, by the sender's clock: the window's start, or when counting began within it.
    pub since: Utc,
    /// When the window ends, and everything is counted from zero.
    pub until: Utc,
    /// Change sets that were acknowledged.
    pub cycles: u64,
    /// Intervals in which none could begin, because the one before took longer.
    pub missed: u64,
    /// Tries that failed.
    pub failures: u64,
    /// Those of them in which the replica's node did not answer, or the connection to it broke.
    pub network_failures: u64,
    /// Bytes of disk content sent.
    pub sent_bytes: u64,
    /// The most of them for one change set.
    pub sent_bytes_max: u64,
    /// On average; null where there was none.
    pub sent_bytes_average: Option<u64>,
    /// The longest time from when a change set was due until it was acknowledged.
    pub latency_max_ms: u64,
    /// On average; null where there was none.
    pub latency_average_ms: Option<u64>,
}

impl From<Statistics> for ReplicationStatistics {
    fn from(counted: Statistics) -> Self {
        Self {
            since: counted.since.into(),
            until: counted.until.into(),
            cycles: counted.cycles,
            missed: counted.missed,
            failures: counted.failures,
            network_failures: counted.network_failures,
            sent_bytes: counted.bytes,
            sent_bytes_max: counted.bytes_max,
            sent_bytes_average: counted.bytes.checked_div(counted.cycles),
            latency_max_ms: counted.latency_max_ms,
            latency_average_ms: counted.latency_ms.checked_div(counted.cycles),
        }
    }
}

/// What a sender has counted since it began on its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SenderTotals {
    /// Intervals in which no cycle could begin.
    pub missed_cycles: u64,
    /// Tries that failed.
    pub failures: u64,
    /// For how long the VM or its file systems were frozen.
    pub frozen_micros: u64,
    /// The change set that is not acknowledged yet.
    pub pending_bytes: u64,
}
