//! Messages for rewind and restore: a replica's rewind journal and its rewind points, labelled recovery
//! points, and the differences that a restore fetches.

use serde::{Deserialize, Serialize};

use crate::id::{DiskTarget, NodeName, Root, UnixMillis, VmId, VmName};
use crate::level::Form;
use crate::message::point::Point;
use crate::model::RunChoices;
use crate::model::{DiskSpec, HeldPoint, Label, PointName, SameDisk, SeenDisk};

/// The maximum number of rows in a listing. They fit a control frame, and cover an hour of 5 s cycles.
pub const ROWS_MAX: u16 = 1000;

/// Selects a recovery point or rewind point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Which {
    /// The point with this sequence number.
    Number(u64),
    /// The newest point that had arrived by this time.
    Before(UnixMillis),
}

/// The time range of rewind points to list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Window {
    /// The earliest arrival time.
    pub from: UnixMillis,
    /// The latest arrival time.
    pub to: UnixMillis,
    /// The maximum number of rows. If there are more rewind points, each row aggregates several.
    pub rows: u16,
}

/// A request about a VM's recovery points or rewind journal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum RewindRequest {
    /// Lists the rewind journal.
    List(Window),
    /// Turns a rewind point into a recovery point if needed, and retains it for a few minutes. Polled until done.
    Make(Which),
    /// Labels and retains the newest point. The label's `until` is relative to now. Only the primary may send this.
    Label(Label),
    /// Finds the newest rewind point that had arrived by this time. Only a member may send this.
    Find(UnixMillis),
    /// Asks the sender to take a point now, with a label and a retention in seconds. Only a member may send this.
    Create(String, u64),
    /// Asks the sender what a restore of these disks would do. Only a member may send this.
    Plan(Vec<(DiskSpec, Root)>),
    /// Announces the disks of the numbered point that is about to be sent. Only the primary may send this.
    Disks(u64, Vec<SeenDisk>),
    /// Asks which disks of the point with this root hash still exist in the newest point.
    SameDisks(Root),
    /// Asks why each point is retained.
    Holds,
    /// A step of the VM's restore.
    Restore(RestoreRequest),
    /// Reports that the VM's disks are older than the replica, or withdraws that. Only the primary may send this.
    Behind(Option<crate::model::BehindReport>),
    /// Lets the replica's points replace newer ones at the VM's third site. Only a member may send this.
    ForwardOlder(Form<10>),
    /// Makes a recovery point into a new VM on the node. Only a member may send this.
    NewVm(Form<10>, Box<NewVmRequest>),
}

/// A recovery point to make into a new VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewVmRequest {
    /// The new VM's name.
    pub name: VmName,
    /// The recovery point.
    pub point: PointName,
    /// The point's disks and their root hashes.
    pub disks: Vec<(DiskSpec, Root)>,
    /// Whether the node stores the point. Otherwise it has the VM, whose replica site stores the point.
    pub is_local: bool,
    /// The directory in which the new VM gets its own, if the operator has chosen one.
    pub image_dir: Option<String>,
    /// Whether to stop after the checks.
    pub dry_run: bool,
}

/// A new VM that was made from a recovery point, or the plan for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewVmReport {
    /// The new VM's UUID, or `None` after a dry run.
    pub id: Option<VmId>,
    /// The directory of the new VM's files.
    pub folder: String,
    /// The estimated disk space of its images.
    pub needed_bytes: u64,
    /// What the operator should know, such as the devices that the new VM lacks.
    #[serde(deserialize_with = "crate::received_text::clean")]
    pub notes: Vec<String>,
}

/// The answer to a [`RewindRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum RewindAnswer {
    /// The response to `List`.
    Listing(Box<JournalListing>),
    /// The response to `Make`, `Find` and `Create`. The disks are only filled in for `Make`.
    Point(Point, Vec<(DiskSpec, Root)>),
    /// The response to `Make` while the point is still being built.
    Making,
    /// The response to `Label` and `Disks`.
    Done,
    /// The response to `Plan`, as human-readable messages.
    Notes(#[serde(deserialize_with = "crate::received_text::clean")] Vec<String>),
    /// The response to `SameDisks`, with the root hash of the newest point.
    SameDisks(Root, Vec<SameDisk>),
    /// The response to `Holds`, oldest first.
    Holds(Vec<HeldPoint>),
    /// The response to `NewVm`.
    NewVm(Form<10>, NewVmReport),
}

/// A VM's rewind journal and recovery points on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalListing {
    /// The node.
    pub node: NodeName,
    /// The site's `rewind` setting, in seconds.
    pub rewind_seconds: Option<u64>,
    /// A summary of the rewind journal.
    pub journal: JournalFigures,
    /// The recovery points, oldest first.
    pub points: Vec<Point>,
    /// The labels of the recovery points.
    pub labels: Vec<Label>,
}

/// A summary of a rewind journal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalFigures {
    /// The arrival times of the first and last rewind points.
    pub span: Option<(UnixMillis, UnixMillis)>,
    /// The number of rewind points.
    pub rewind_points: u64,
    /// The disk space that the journal uses.
    pub stored_bytes: u64,
    /// The most recent periods without a usable rewind point, oldest first.
    pub gaps: Vec<Gap>,
    /// The rewind points in the requested window, oldest first.
    pub rows: Vec<RewindRow>,
}

/// A period that the rewind journal does not cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// The time of the last rewind point before the gap.
    pub from: UnixMillis,
    /// The time of the first rewind point after the gap, or the end of the journal.
    pub to: UnixMillis,
    /// Whether the gap is caused by a damaged file of the journal.
    pub is_damage: bool,
}

/// One or more consecutive rewind points.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RewindRow {
    /// The sequence number of the row's last rewind point.
    pub sequence: u64,
    /// The arrival time of the row's last rewind point.
    pub at: UnixMillis,
    /// The number of rewind points in the row.
    pub rewind_points: u64,
    /// The total bytes changed.
    pub bytes: u64,
}

/// A primary's request for the extents that turn one recovery point of its VM into another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchHello {
    /// The VM.
    pub vm: VmId,
    /// The point that the VM's disks currently contain.
    pub from: PointName,
    /// The point to restore.
    pub to: PointName,
    /// The disks. Extents refer to them by index in this list.
    pub disks: Vec<DiskTarget>,
    /// How many extents the primary has already.
    pub resume_at: u64,
}

/// The position at which a fetch resumes. The replica host reads nothing before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchPlace {
    /// The index of the disk in [`FetchHello::disks`].
    pub disk: u16,
    /// The end of the last extent that the primary has.
    pub offset: u64,
}

/// How the primary applies the fetched extents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum FetchUse {
    /// The primary logs all extents before writing any.
    Log,
    /// The primary is about to write the first batch in place, so all copies of the replica must be in sync.
    FirstPart,
    /// The primary has already written some extents in place.
    LaterPart,
}

/// A request from the site of a VM that is being restored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreRequest {
    /// Asks the VM's host what a restore would do. Lists the target point's disks and their root hashes.
    Plan(Vec<(DiskSpec, Root)>, RunChoices),
    /// Retains this recovery point until it is released.
    Pin(PointName),
    /// Lists this pinned point again as the newest, because the VM's disks now contain it.
    Relist(PointName),
    /// Releases the point, because the restore is complete.
    Release(PointName),
    /// Retains the point for another week, because the restore ended early and may be retried.
    Postpone(PointName),
    /// Retains the newest point for a week, because the VM's disks are about to be overwritten with the given point.
    KeepNewest(PointName),
    /// Reports that the VM's disks contain this point, whether or not it can be listed again.
    Finished(PointName),
    /// Retains the point from which a new VM is made for a week, or releases it if the flag is false.
    PinSource(Form<10>, PointName, bool),
}
