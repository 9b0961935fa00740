//! Going back in time: the trail of a replica, labelled points, and the differences that a restore fetches.

use serde::{Deserialize, Serialize};

use crate::id::{DiskTarget, NodeName, Root, UnixMillis, VmId};
use crate::level::Form;
use crate::message::data::DataRequest;
use crate::message::point::Point;
use crate::model::{DiskSpec, HeldPoint, Label, PointName, SameDisk, SeenDisk};
use crate::refusal::Refusal;

/// The most rows of one listing, which fit into a control frame. An hour of 5 s cycles has fewer ticks.
pub const ROWS_MAX: u16 = 1000;

/// Which point or tick is meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Which {
    /// The one with this number.
    Number(u64),
    /// The newest that had arrived by this time.
    Before(UnixMillis),
}

/// Which ticks are to be listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Window {
    /// The earliest arrival.
    pub from: UnixMillis,
    /// The latest.
    pub to: UnixMillis,
    /// The most rows. If there are more ticks, a row stands for several.
    pub rows: u16,
}

/// A request about the past of one VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum RewindRequest {
    /// What does its trail hold?
    List(Window),
    /// Make this a point unless it is one, and keep it for some minutes. Asked again until it is made.
    Make(Which),
    /// Keep its newest point, which is this one, under this label, whose `until` counts from now. Only from its primary.
    Label(Label),
    /// Which is the newest tick that had arrived by this time? Only from a member.
    Find(UnixMillis),
    /// Take a point now, with this text and for so many seconds. Only from a member, to the sender.
    Create(String, u64),
    /// What would a restore of these disks do? Only from a member, to the sender.
    Plan(Vec<(DiskSpec, Root)>),
    /// The point of this number, which is about to be sent, has these disks. Only from its primary.
    Disks(Form<6>, u64, Vec<SeenDisk>),
    /// Which disks of the point with this root does the newest point still have?
    SameDisks(Form<6>, Root),
    /// Why does each point stay?
    Holds(Form<6>),
    /// A step of its restore.
    Restore(Form<8>, crate::internal::RestoreRequest),
}

/// The answer to a [`RewindRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum RewindAnswer {
    /// To List.
    Listing(Box<TrailListing>),
    /// To Make, Find and Create. Only Make gets the disks.
    Point(Point, Vec<(DiskSpec, Root)>),
    /// To Make: not yet.
    Making,
    /// To Label and Disks.
    Done,
    /// To Plan, a sentence each.
    Notes(Vec<String>),
    /// To SameDisks, with the root of the newest point.
    SameDisks(Form<6>, Root, Vec<SameDisk>),
    /// To Holds, oldest first.
    Holds(Form<6>, Vec<HeldPoint>),
}

/// The past of a VM as one node has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrailListing {
    /// The node.
    pub node: NodeName,
    /// The setting `rewind` of its site, in seconds.
    pub rewind_seconds: Option<u64>,
    /// What its trail holds.
    pub trail: TrailFigures,
    /// Its points, oldest first.
    pub points: Vec<Point>,
    /// Their labels.
    pub labels: Vec<Label>,
}

/// What a trail holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrailFigures {
    /// When its first and its last tick arrived.
    pub span: Option<(UnixMillis, UnixMillis)>,
    /// How many ticks it has.
    pub ticks: u64,
    /// The room that it takes.
    pub stored_bytes: u64,
    /// The newest times without a tick that can be used, oldest first.
    pub gaps: Vec<Gap>,
    /// The ticks of the window, oldest first.
    pub rows: Vec<TickRow>,
}

/// A time that a trail does not reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// The last tick before it.
    pub from: UnixMillis,
    /// The first one after it, or the end of the trail.
    pub to: UnixMillis,
    /// Whether a damaged log is the cause.
    pub is_damage: bool,
}

/// One tick, or several in a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TickRow {
    /// The number of the last of them.
    pub sequence: u64,
    /// When that arrived.
    pub at: UnixMillis,
    /// How many they are.
    pub ticks: u64,
    /// The bytes that they changed.
    pub bytes: u64,
}

/// A primary asks for what turns one point of its VM into another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchHello {
    /// The VM.
    pub vm: VmId,
    /// What its disks hold.
    pub from: PointName,
    /// What they are to hold.
    pub to: PointName,
    /// The disks. Extents name them by their place in this list.
    pub disks: Vec<DiskTarget>,
    /// How many extents the primary has already.
    pub resume_at: u64,
}

/// Where a fetch goes on. The holder reads nothing before that place.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchPlace {
    /// The disk, by its place in [`FetchHello::disks`].
    pub disk: u16,
    /// The end of the last extent that the primary has.
    pub offset: u64,
}

/// What the primary does with the extents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum FetchUse {
    /// It logs all of them before it writes one.
    Log,
    /// It is about to write them in place, so the replica must have all its copies.
    FirstPart,
    /// It has written some in place.
    LaterPart,
}

/// A frame of the answer to a [`FetchHello`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FetchAnswer {
    /// An extent, packed or not, or the end.
    Part(DataRequest),
    /// Nothing yet, but the holder reads on.
    Working,
    /// Refused or failed; the stream ends.
    Refused(Refusal),
}
