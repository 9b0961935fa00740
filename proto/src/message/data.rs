//! Messages of `landfall-data/1`, used from a sender to the replica host and between nodes that copy a
//! replica.
//!
//! Each bidirectional stream is a session for one VM. The client sends [`Hello`] and receives [`Welcome`]. It then
//! sends [`DataRequest`] frames, each answered by a [`DataAnswer`]. Frames with disk content ([`DataRequest::Fill`],
//! [`DataRequest::Extent`] and their compressed forms) are pipelined, and only answered on failure.

use serde::{Deserialize, Serialize};

use crate::id::{DiskTarget, Epoch, Root, SenderEpoch, UnixMillis, VmId};
use crate::level::Since;
use crate::message::broker::Location;
use crate::message::control::{Consistency, Point};
use crate::message::pass::PassHello;
use crate::message::rewind::{FetchHello, FetchPlace, FetchUse};
use crate::model::DiskSpec;
use crate::refusal::Refusal;

/// Opens a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Hello {
    /// A primary's node sends change sets.
    Send {
        /// The VM.
        vm: VmId,
        /// The epoch of the replica's assignment, as the sender knows it.
        epoch: Epoch,
        /// The epoch at which the sender claimed the VM.
        sender_epoch: SenderEpoch,
        /// The VM's disks.
        disks: Vec<DiskSpec>,
        /// Up to [`POINTS_TOLD`] acknowledged points, so that a new replica host can report which are unreachable.
        known: Vec<Point>,
    },
    /// A member copies the replica's files.
    Copy {
        /// The VM.
        vm: VmId,
        /// The epoch at which the source node was assigned the replica.
        epoch: Epoch,
    },
    /// The replica host forwards change sets to a node that has a copy: see [`super::pass`].
    Pass(Box<PassHello>),
    /// A member repairs its copy with data from another copy: see [`super::leaves`].
    Leaves {
        /// The VM.
        vm: VmId,
    },
    /// A primary's node fetches the differences for a restore: see [`super::rewind`].
    Fetch(Box<FetchHello>),
    /// A replica host that runs a failed-over VM sends the VM's change sets to its local replica.
    SendOwn {
        /// The VM.
        vm: VmId,
        /// The epoch of the replica's assignment.
        epoch: Epoch,
        /// The VM's disks.
        disks: Vec<DiskSpec>,
    },
    /// The home site fetches a failed-over VM's changes in [rounds](super::rounds).
    Rounds(VmId),
    /// Like `Fetch`, but can start in the middle.
    FetchFrom {
        /// The point to fetch.
        fetch: Box<FetchHello>,
        /// The disk and offset to start at.
        start: FetchPlace,
        /// What the caller does with the data.
        purpose: FetchUse,
    },
    /// The replica host forwards the upload of a VM's old copy (its images at the home site, saved before a failback)
    /// to the host of the second copy.
    Branch(VmId),
    /// A replica host sends its recovery points to a third site, on behalf of the VM's primary site.
    Forward {
        /// The VM.
        vm: VmId,
        /// The epoch of the replica's assignment at the third site.
        epoch: Epoch,
        /// The position in the sender's log at which it began to forward.
        sender_epoch: SenderEpoch,
        /// The VM's disks.
        disks: Vec<DiskSpec>,
        /// The failover at the sender's site that has created the points, if any.
        failover: Option<crate::model::FailoverId>,
    },
}

/// The answer to [`Hello`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Welcome {
    /// The session is accepted.
    Ready {
        /// The base of the next change set: the newest listed point or, since level 7, the last batch (part) after it.
        newest: Option<Tip>,
        /// A change set that an earlier session durably staged. It can be resumed if the resulting root hash is the
        /// same.
        staged: Option<Staged>,
        /// Whether a replica without a listed point has content to resync against, from a seed or an interrupted
        /// initial replication.
        comparable: bool,
        /// Up to [`POINTS_TOLD`] listed points, oldest first. A sender that has just taken over does not know them.
        points: Vec<Point>,
        /// Whether this node has recently confirmed that it is still the replica host.
        confirmed: bool,
    },
    /// The replica has moved to another node.
    Moved(Location),
    /// This node is not the VM's replica host and does not know which node is.
    NotHere,
    /// The session is rejected. Nothing was changed.
    Refused(Refusal),
    /// A keep-alive like [`DataAnswer::Working`]. Another `Welcome` follows.
    Working,
}

/// The maximum number of points exchanged when a session opens: the newest, plus up to 24 older retained points.
pub const POINTS_TOLD: usize = 25;

/// Identifies the content of a recovery point or of a [batch](super::part).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tip {
    /// The sequence number.
    pub sequence: u64,
    /// The root hash of the content.
    pub root: Root,
}

/// A partially received change set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Staged {
    /// The resulting recovery point.
    pub tip: Tip,
    /// The number of extents that are durably stored.
    pub extents: u64,
}

/// A frame of a sending session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataRequest {
    /// Requests hash tree nodes of the replica's current content.
    Compare {
        /// The disk.
        disk: DiskTarget,
        /// The size of a node of the tree in bytes: a power of two from 4 KiB to 1 GiB.
        node_bytes: u32,
        /// The first node.
        first: u64,
        /// The number of nodes, at most [`COMPARE_MAX`].
        count: u32,
    },
    /// Writes content into a replica that has no recovery point yet. A later `Begin` and `End` create the first point.
    Fill(Extent),
    /// Starts a change set.
    Begin(ChangeSet),
    /// An extent of the change set. Extents are ordered by disk and offset.
    Extent(Extent),
    /// Ends the change set. The receiver stages, verifies, syncs and acknowledges it.
    End {
        /// The number of extents in the change set.
        extents: u64,
    },
    /// The sender ends the session.
    Bye,
    /// Like `Fill`, but compressed.
    FillPacked(Packed),
    /// Like `Extent`, but compressed.
    ExtentPacked(Packed),
}

/// The maximum number of hashes per response. At 32 bytes each, they fit a data frame of 1 MiB.
pub const COMPARE_MAX: u32 = 16_384;

/// The header of a change set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeSet {
    /// The content that the change set applies to, or `None` if there is no point yet and the content was resynced.
    pub base: Option<Tip>,
    /// The resulting content.
    pub tip: Tip,
    /// The root hash of each disk, in the order of the VM's disks.
    pub disks: Vec<(DiskSpec, Root)>,
    /// The capture time, by the sender's wall clock.
    pub taken_at: UnixMillis,
    /// The consistency of the captured state.
    pub consistency: Consistency,
    /// Whether the point is retained once a newer point exists. The replica host sets this and ignores the sender's
    /// value.
    pub stays: bool,
    /// The number of extents that an earlier session staged, which are not sent again.
    pub resume_at: u64,
    /// What the sender knows about how the content came from the replica's newest point.
    pub descent: Since<10, Descent>,
    /// Whether the sender has ruled out writes that reached the VM's volumes while the VM was off.
    pub comparison: Since<10, Comparison>,
}

/// The state of the comparison that follows a cold start of a VM whose volumes a write map tracks.
///
/// The map lets the sender take recovery points at once, but it cannot show what another host or a merged snapshot has
/// written while the VM was off. The sender therefore compares the whole volumes with the replica meanwhile.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Comparison {
    /// No comparison is under way, so this point is confirmed. In a batch, it means nothing.
    #[default]
    Done,
    /// The comparison has not ended, so this point may lack such writes. In a batch, it means nothing.
    Pending,
    /// The comparison has found a difference, so the points that were sent as `Pending` are damaged. The content of this
    /// change set comes from a resync: if it is a point, that point is confirmed.
    Failed,
}

/// How the content of a change set relates to the replica's newest point.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Descent {
    /// Change tracking explains every difference. This is also assumed of a sender that is too old to say.
    #[default]
    Tracked,
    /// A resync has found differences, so the content may be older, or that of another disk.
    Unknown,
    /// Like `Unknown`, and these disks have lost almost all their data.
    Emptied(Vec<DiskTarget>),
}

/// Changed content of one disk, 4 KiB aligned except at a disk's end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// Index of the disk in the VM's disks.
    pub disk: u16,
    /// Byte offset.
    pub offset: u64,
    /// The new content.
    pub content: Content,
}

/// The content of an extent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
    /// Up to [`EXTENT_MAX`] bytes and their BLAKE3 hash. Since level 7, this may be a tagged hash of the block hashes.
    Data(#[serde(with = "crate::codec::bytes")] Vec<u8>, [u8; 32]),
    /// A run of this many zero bytes.
    Zero(u64),
}

/// An extent compressed with zstd for transfer. Storage, comparison and hashing use the uncompressed content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Packed {
    /// Index of the disk in the VM's disks.
    pub disk: u16,
    /// Byte offset.
    pub offset: u64,
    /// The uncompressed length, at most [`EXTENT_MAX`]. It is checked before allocating.
    pub length: u32,
    /// The hash of the raw content, as in [`Content::Data`].
    pub hash: [u8; 32],
    /// One zstd frame.
    #[serde(with = "crate::codec::bytes")]
    pub frame: Vec<u8>,
}

/// The maximum size of an extent's content. With its header, an extent is well below the data frame limit.
pub const EXTENT_MAX: usize = 512 * 1024;

/// The answer to a [`DataRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataAnswer {
    /// The response to `Compare`: the BLAKE3 chaining values of the tree nodes, in order.
    Hashes(Vec<[u8; 32]>),
    /// The response to `Begin`.
    Go,
    /// The response to `End`: the change set is durably staged on the nodes in `point.copies`.
    Acknowledged {
        /// The point.
        point: Point,
        /// Whether the replica host could confirm its assignment with a quorum.
        confirmed: bool,
    },
    /// The replica has moved to another node.
    Moved(Location),
    /// The request was rejected or failed. The change set in flight is discarded.
    Refused(Refusal),
    /// A keep-alive: the replica host is making progress but has no response yet. May arrive at any time.
    Working,
}

/// The size of the file chunk that one digest covers.
pub const DIGEST_BYTES: u64 = 64 * 1024;

/// The maximum number of digests per response. They cover 64 MiB, which can be read within a copy session's timeout.
pub const DIGESTS_MAX: u32 = 1024;

/// The maximum number of allocated ranges per response, which take 64 KiB.
pub const RUNS_MAX: usize = 4096;

/// A frame of a copying session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyRequest {
    /// Lists the replica's files. With `freeze`, the replica host accepts no change sets until the session ends.
    List {
        /// Whether to stop accepting change sets.
        freeze: bool,
    },
    /// Reads a range of a file.
    Read {
        /// The file's name in the replica's folder.
        file: String,
        /// Byte offset.
        offset: u64,
        /// The length in bytes, at most [`EXTENT_MAX`].
        length: u32,
    },
    /// Requests the BLAKE3 hash of each [`DIGEST_BYTES`] chunk in a range, so the caller can skip chunks that it has.
    Digests {
        /// The file's name in the replica's folder.
        file: String,
        /// Byte offset, a multiple of [`DIGEST_BYTES`].
        offset: u64,
        /// The number of chunks, at most [`DIGESTS_MAX`]. A file's last chunk may be shorter.
        count: u32,
    },
    /// Reports that the copy is complete, verified and durable. Depending on the copy's purpose, the caller becomes the
    /// replica host or joins the in-sync set. Only valid after a `List` with `freeze`.
    Complete,
    /// Requests the allocated ranges of a sparse file.
    Runs {
        /// The file's name in the replica's folder.
        file: String,
        /// The byte offset to start at.
        offset: u64,
    },
}

/// A replica's files at one moment, for a copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyListing {
    /// File names, without any directory component, and sizes.
    pub files: Vec<(String, u64)>,
    /// The numbers of damaged points that could not be repaired. Their files are copied unchanged.
    pub damaged: Vec<u64>,
}

/// The answer to a [`CopyRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyAnswer {
    /// The response to `List`.
    Files(CopyListing),
    /// The caller is now the replica host, at this epoch.
    Handed(Epoch),
    /// The caller is now in the in-sync set.
    Admitted,
    /// The BLAKE3 hashes of the chunks, in order.
    Digests(Vec<[u8; 32]>),
    /// The response to `Read`. If it is shorter than requested, the remaining bytes are zero.
    Piece(#[serde(with = "crate::codec::bytes")] Vec<u8>),
    /// The request was rejected or failed.
    Refused(Refusal),
    /// The start and end of the next allocated ranges. Fewer than [`RUNS_MAX`] ranges mean that none follow.
    Runs(Vec<(u64, u64)>),
}
