//! Messages on `landfall-data/1` that forward change sets from the replica host to a node with another copy.
//!
//! The replica host opens a stream with [`PassHello`] in a [`Hello`](super::data::Hello). The other node sends a
//! [`PassAnswer`] for the hello and for each [`PassRequest::End`] and [`PassRequest::Apply`]. Other frames are only
//! answered on failure, which ends the stream. A node applies a staged change set only after the replica host confirms
//! that the whole in-sync set has staged it.

use serde::{Deserialize, Serialize};

use crate::id::{Epoch, Fingerprint, SenderEpoch, UnixMillis, VmId};
use crate::message::data::{ChangeSet, Extent, Tip};
use crate::refusal::Refusal;

/// Opens a forwarding session, and describes the state of the replica host's copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PassHello {
    /// The VM.
    pub vm: VmId,
    /// The epoch of the replica host's assignment.
    pub epoch: Epoch,
    /// The CA fingerprint of the primary cluster.
    pub cluster: Fingerprint,
    /// The sender's epoch in the primary cluster.
    pub sender: SenderEpoch,
    /// The newest point that the replica host lists.
    pub newest: Tip,
    /// A change set that the replica host has fully staged but not listed, and may have acknowledged. The other node
    /// discards any different staged change set.
    pub staged: Option<Tip>,
}

/// A frame from the replica host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum PassRequest {
    /// Starts a change set.
    Begin(ChangeSet),
    /// An extent of the change set. Extents are ordered by disk and offset.
    Extent(Extent),
    /// Ends the change set. The receiver stages, verifies, syncs and acknowledges it.
    End {
        /// The number of extents in the change set.
        extents: u64,
    },
    /// Applies and lists a change set that the whole in-sync set has staged.
    Apply(Tip),
    /// The time at which the change set started arriving at the replica host. Follows `Begin` if rewind is enabled.
    Dated(Tip, UnixMillis),
}

/// A response to the replica host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PassAnswer {
    /// The response to the hello: the state of this node's copy.
    Stands {
        /// The newest listed point.
        newest: Option<Tip>,
        /// The change set that is fully and durably staged.
        staged: Option<Tip>,
    },
    /// The response to `End`: the change set is fully and durably staged.
    Staged(Tip),
    /// The response to `Apply`: the point is listed.
    Applied(Tip),
    /// The request was rejected or failed. The stream ends.
    Refused(Refusal),
}
