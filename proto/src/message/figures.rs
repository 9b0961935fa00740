//! What a node reports of one VM's replication, as its holder or as its sender.

use serde::{Deserialize, Serialize};

use crate::id::{Epoch, NodeName, SenderEpoch, UnixMillis};
use crate::level::Since;
use crate::message::cycle::{Compared, InFlight, Statistics};
use crate::message::point::Point;
use crate::message::reading::ReadingFigures;
use crate::message::traffic::Traffic;
use crate::model::PromotionId;
use crate::refusal::Refusal;

/// What one node knows of one VM's replication. High-rate figures live where they arise and are asked for on demand.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Figures {
    /// As the node that receives it.
    pub holder: Option<HolderFigures>,
    /// As the node that sends it.
    pub sender: Option<SenderFigures>,
    /// What it has sent of it since replication was enabled, whether or not it is the sender now.
    pub traffic: Traffic,
    /// As a node with a copy: when the oldest byte of its files was last read back, or else written.
    pub read_back_at: Since<4, Option<UnixMillis>>,
}

/// The holder's side.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HolderFigures {
    /// Its assignment.
    pub epoch: Epoch,
    /// Listed points and points known to be elsewhere, oldest first.
    pub points: Vec<Point>,
    /// What was received since the agent started; zeroes count as content here.
    pub received: Traffic,
    /// Why nothing can be received just now, or why the replica cannot run here.
    pub fault: Option<String>,
    /// What was found damaged, and not repaired: point, disk and range of bytes.
    pub damage: Option<String>,
    /// Branches that are kept beside the replica.
    pub branches: Vec<PromotionId>,
}

/// The sender's side.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SenderFigures {
    /// The sender's epoch.
    pub epoch: SenderEpoch,
    /// What it is doing, one word (`waiting`, `comparing`, `sending`, `retrying`, `stopped`).
    pub activity: String,
    /// The point acknowledged last.
    pub acknowledged: Option<Point>,
    /// Where it sends to.
    pub receiver: Option<NodeName>,
    /// What was sent since replication was enabled, by this node and, as far as they could be asked when it took the
    /// role, by those that sent before it.
    pub traffic: Traffic,
    /// Cycles that were late.
    pub missed_cycles: u64,
    /// How the last instant was frozen: `cloned` or `stopped`.
    pub freeze: Option<String>,
    /// For how long the VM stood still for it, in microseconds.
    pub frozen_micros: u64,
    /// Where the last changes came from: `index`, `compare`, `initial`.
    pub source: Option<String>,
    /// The last failure, while it lasts.
    pub fault: Option<Refusal>,
    /// The change set interval really used, where the node's file shortens it for a test.
    pub testing_interval_ms: Option<u64>,
    /// The assignment under which it is received there.
    pub assignment: Option<Epoch>,
    /// A newer point than the acknowledged one that does not count yet: its holder could not ask its quorum.
    pub unconfirmed: Option<Point>,
    /// What was counted in this monitoring window.
    pub statistics: Statistics,
    /// The change set that is captured and not acknowledged.
    pub in_flight: Option<InFlight>,
    /// The last comparison of both sides by this sender, and why.
    pub compared: Option<Compared>,
    /// How far the other side's clock is ahead, in milliseconds, where it was asked.
    pub clock_skew_ms: Option<i64>,
    /// Kilobits a second that it may take of the line now, where something limits it.
    pub limited_to_kbit: Option<u64>,
    /// How the VM is read.
    pub reading: Since<3, ReadingFigures>,
    /// How the holder was reached last.
    pub route: Since<4, Option<crate::routes::Route>>,
}
