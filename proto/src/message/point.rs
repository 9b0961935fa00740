//! Recovery points, as agents report them to each other.

use serde::{Deserialize, Serialize};

use crate::id::{NodeName, Root, UnixMillis};
use crate::level::Since;

/// A recovery point as it is listed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Point {
    /// The sequence number, which orders points.
    pub sequence: u64,
    /// The capture time by the sender's wall clock, for display only.
    pub taken_at: UnixMillis,
    /// The consistency of the captured state.
    pub consistency: Consistency,
    /// The size of the changes that produced this point.
    pub bytes: u64,
    /// The root hash over all disks.
    pub root: Root,
    /// The nodes that store this point.
    pub copies: Vec<NodeName>,
    /// Whether the point can currently be restored.
    pub state: PointState,
    /// Whether the point remains listed, subject to retention, once a newer point exists. If not, its changes are
    /// merged into the next point.
    pub stays: bool,
    /// When the point was last verified, by the verifying node's wall clock.
    pub verified_at: Option<UnixMillis>,
    /// Whether the point was taken after a cold start, before the VM's volumes had been compared with the replica.
    pub is_uncompared: Since<10, bool>,
}

/// The consistency guarantee of a recovery point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Consistency {
    /// Crash-consistent: all disks of a running VM were captured at the same moment, as in a power failure.
    Crash,
    /// The VM was off.
    Off,
    /// The guest had flushed and frozen its file systems.
    Application,
}

/// Whether a point can be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum PointState {
    /// Complete on this node.
    Listed,
    /// Acknowledged while the replica host could not reach its quorum.
    Unconfirmed,
    /// Stored only on unreachable nodes.
    Unreachable,
    /// Failed verification. A failover to this point must be forced.
    Damaged,
}

/// The progress and result of verifying a recovery point.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProofFigures {
    /// The point.
    pub point: u64,
    /// The point's root hash.
    pub root: Root,
    /// The total size of the point's disks.
    pub bytes: u64,
    /// The bytes read so far.
    pub read_bytes: u64,
    /// When the point was found intact.
    pub verified_at: Option<UnixMillis>,
    /// A description of damage that remains.
    #[serde(default, deserialize_with = "crate::received_text::clean")]
    pub damage: Option<String>,
    /// A description of repaired damage, and of the copies used.
    #[serde(default, deserialize_with = "crate::received_text::clean")]
    pub repaired: Option<String>,
    /// Whether another program has changed the point's files, so no VM should start from it before verification.
    pub touched: Since<4, bool>,
}
