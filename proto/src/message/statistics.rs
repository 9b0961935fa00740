//! The replication statistics that a node reports for a VM, as its replica host or its sender.

use serde::{Deserialize, Serialize};

use crate::id::{Epoch, NodeName, SenderEpoch, UnixMillis};
use crate::level::Since;
use crate::message::cycle::{Compared, InFlight, Statistics};
use crate::message::point::Point;
use crate::message::reading::ReadingFigures;
use crate::message::traffic::Traffic;
use crate::model::FailoverId;
use crate::refusal::Refusal;

/// One node's replication statistics for a VM. They change often, so they are fetched on demand instead of being stored
/// in the consensus log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Figures {
    /// Present if the node is the VM's replica host.
    pub replica: Option<ReplicaFigures>,
    /// Present if the node is the VM's sender.
    pub sender: Option<SenderFigures>,
    /// The node's traffic for the VM since replication was enabled, even if the node is no longer the sender.
    pub traffic: Traffic,
    /// If the node has a copy: when its least recently checked data was last verified, or else written.
    pub read_back_at: Since<4, Option<UnixMillis>>,
}

/// The statistics of a replica host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaFigures {
    /// The epoch of the replica's assignment.
    pub epoch: Epoch,
    /// Listed points and points known to be elsewhere, oldest first.
    pub points: Vec<Point>,
    /// The traffic received since the agent started. Zeroes count as content.
    pub received: Traffic,
    /// Why nothing can be received just now, or why the replica cannot run here.
    #[serde(default, deserialize_with = "crate::received_text::clean")]
    pub fault: Option<String>,
    /// A description of unrepaired damage: the point, disk and byte range.
    #[serde(default, deserialize_with = "crate::received_text::clean")]
    pub damage: Option<String>,
    /// The saved branches that are stored next to the replica.
    pub branches: Vec<FailoverId>,
}

/// The statistics of a sender.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SenderFigures {
    /// The sender's epoch.
    pub epoch: SenderEpoch,
    /// The current activity: `waiting`, `comparing`, `sending`, `retrying` or `stopped`.
    #[serde(deserialize_with = "crate::received_text::clean")]
    pub activity: String,
    /// The point acknowledged last.
    pub acknowledged: Option<Point>,
    /// The replica host that receives the change sets.
    pub receiver: Option<NodeName>,
    /// The traffic since replication was enabled. Includes earlier senders that were reachable when this node took
    /// over.
    pub traffic: Traffic,
    /// Cycles that were late.
    pub missed_cycles: u64,
    /// How the last point-in-time view was captured: `cloned` or `stopped`.
    #[serde(default, deserialize_with = "crate::received_text::clean")]
    pub freeze: Option<String>,
    /// How long the VM was paused for the last capture, in microseconds.
    pub frozen_micros: u64,
    /// Where the last changes came from: `index`, `compare`, `initial`.
    #[serde(default, deserialize_with = "crate::received_text::clean")]
    pub source: Option<String>,
    /// The current error, if any.
    pub fault: Option<Refusal>,
    /// The effective change set interval, if the configuration file shortens it for testing.
    pub testing_interval_ms: Option<u64>,
    /// The epoch of the replica host's assignment.
    pub assignment: Option<Epoch>,
    /// A point newer than `acknowledged` that does not count yet, because the replica host could not reach its quorum.
    pub unconfirmed: Option<Point>,
    /// The counters of the current monitoring window.
    pub statistics: Statistics,
    /// The change set that is captured and not acknowledged.
    pub in_flight: Option<InFlight>,
    /// This sender's last resync and its cause.
    pub compared: Option<Compared>,
    /// How far the receiver's clock is ahead in milliseconds, if measured.
    pub clock_skew_ms: Option<i64>,
    /// The current bandwidth limit in kbit/s, if any.
    pub limited_to_kbit: Option<u64>,
    /// Statistics on reading the VM's disks.
    pub reading: Since<3, ReadingFigures>,
    /// The route of the last connection to the replica host.
    pub route: Since<4, Option<crate::calls::routes::Route>>,
}
