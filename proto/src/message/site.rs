//! Messages about a site as a whole: its recovery plan, its runs (such as failovers and drills) and its test network.

use serde::{Deserialize, Serialize};

use super::admission::{Admission, Freshness, Verdict};
use crate::id::{Fqdn, MemberId, StorageName, UnixMillis, VmId, VmName};
use crate::level::{Form, Since};
use crate::message::point::Point;
use crate::message::rewind::{RewindAnswer, RewindRequest};
use crate::message::space::{Leftover, SiteSpace, SpaceNeed, VmLoad, VmUsage};
use crate::model::{Boot, DiskSpec, FailoverId, GuestNetwork, PointName, Proven, SiteRun, StepFile, VmPlan};
use crate::refusal::Refusal;

/// A request from a paired cluster. It only concerns VMs that are replicated between the two clusters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SiteRequest {
    /// Shares the recovery plans of the caller's VMs.
    Plans(Vec<(VmId, VmPlan)>),
    /// Reports the caller's VMs that have no replica.
    Unprotected(Vec<VmName>),
    /// Reports which of the receiver's VMs have booted in the caller's drills.
    Proofs(Vec<(VmId, Proven)>),
    /// Reports that an operator has set a VM's boot order and health check port.
    Boot(VmId, Boot),
    /// Starts the receiver's half of a run that moves VMs to the receiver.
    Arrive {
        /// The caller's half of the run.
        run: Box<SiteRun>,
        /// Only return the plan (a dry run).
        check: bool,
    },
    /// Asks for the progress of the receiver's half of a run.
    Half(FailoverId),
    /// Starts a failback of the caller's VMs. A run that lists no VMs covers all except those it excludes.
    Failback {
        /// The run that the caller's operator requested.
        run: Box<SiteRun>,
        /// Only return the plan (a dry run).
        check: bool,
    },
    /// Cancels a run at an operator's request.
    Cancel(FailoverId),
    /// Plans a move of the run's VMs to the receiver. The list has the disks of VMs that are not replicated now.
    Rehearse(Box<SiteRun>, Vec<(VmId, Vec<DiskSpec>)>),
    /// Asks whether the receiver would abandon its branch of a VM in favor of the caller's.
    Obeys(VmId),
    /// Reports VMs that no longer exist on any of the caller's nodes, although all nodes are reachable.
    Gone(Vec<VmId>),
    /// Reports how many of the caller's VMs have no replica and are not exempt from protection.
    Unexempt(u32),
    /// Reports which sites these VMs came from.
    Provenances(Vec<crate::model::Provenance>),
    /// Reports the complete set of VMs that cannot be replicated until an operator fixes them.
    Stuck(Vec<VmId>),
    /// Shares the network configurations reported by the guests of the caller's VMs.
    GuestNetworks(Vec<(VmId, GuestNetwork)>),
    /// A request about the recovery points or rewind journal of one of the caller's VMs.
    Rewind(VmId, RewindRequest),
    /// Reports whether the caller has subnet mapping rules for the receiver's VMs.
    HasRules(bool),
    /// Asks how much disk space the receiver would need to take over these VMs.
    Needs(Vec<VmLoad>),
    /// Asks whether a VM would start at the receiver if the caller stopped it now.
    Admit {
        /// The VM.
        vm: VmId,
        /// Whether to start the VM even if memory is short.
        overcommit: bool,
    },
    /// Asks how much disk space the receiver has for the caller's replicas.
    Space,
    /// Asks whether the receiver started a VM during its failback.
    Takeover {
        /// The VM.
        vm: VmId,
        /// Whether the caller believes that it did.
        is_believed: bool,
    },
    /// Like `Failback`, with options.
    FailbackWith {
        /// The failback.
        run: Box<SiteRun>,
        /// Whether to check it without starting it.
        dry_run: bool,
        /// The options.
        choices: crate::model::RunChoices,
    },
    /// Fails if a disk of the VM is unreadable.
    CheckStorage(VmId),
    /// Asks what would keep the receiver from starting the caller's VMs.
    Readiness,
    /// Reports an unplanned failover at the caller.
    FailedOver {
        /// The VM.
        vm: VmId,
        /// The failover.
        failover: FailoverId,
        /// How long ago it began.
        age_ms: u64,
    },
    /// Asks what the receiver's version of a VM has done since an unplanned failover.
    Activity(VmId),
    /// Like `Admit` without `overcommit`, but the listed VMs are already on their way and get their memory first.
    AdmitAfter(VmId, Vec<VmId>),
    /// A request about VMs that have a third site.
    Extension(crate::extension::ExtensionRequest),
    /// Reports the cancelled failovers of the receiver's VMs, and asks for those of the caller's.
    LeftOff(Form<10>, Vec<CancelledFailover>),
    /// Lists all VMs of the two sites whose replication is paused at the caller.
    Paused(Form<10>, Vec<VmId>),
}

/// A VM's last failover, which was cancelled or given up. Its times are ages, because the sites' clocks may differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CancelledFailover {
    /// The VM.
    pub vm: VmId,
    /// How long ago the failover began.
    pub began_ms_ago: u64,
    /// How long ago it ended.
    pub ended_ms_ago: u64,
}

/// The plan of a run, with the warnings and blockers to show to the operator beforehand.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunPlan {
    /// The run.
    pub run: SiteRun,
    /// Notes on VMs that get special treatment.
    #[serde(deserialize_with = "crate::received_text::clean")]
    pub notes: Vec<(VmId, String)>,
    /// Warnings about the run.
    #[serde(deserialize_with = "crate::received_text::clean")]
    pub warnings: Vec<String>,
    /// The problems that prevent the run from starting.
    pub blockers: Vec<Refusal>,
}

/// The response to a [`SiteRequest`] that returns data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SiteAnswer {
    /// The response to `Arrive` and `Failback`.
    Plan(RunPlan),
    /// The response to `Half`, or `None` if there is no such run.
    Half(Option<SiteRun>),
    /// The response to `Rewind`.
    Rewind(RewindAnswer),
    /// The response to `Needs`, with one entry per file system.
    Needs(Vec<SpaceNeed>),
    /// The response to `Admit`.
    Admission(Admission),
    /// The response to `Space`.
    Space(SiteSpace),
    /// The response to `Takeover`: when the VM was started.
    Takeover(Option<UnixMillis>),
    /// Answers `Readiness` with the obstacles.
    Readiness(Vec<Refusal>),
    /// The response to `FailedOver`: whether the receiver has a second version that no operator has given up.
    SecondVersion(Option<crate::model::SecondVersion>),
    /// The response to `Activity`, and the same verdict as in `SecondVersion`.
    Activity(crate::model::VersionActivity, Option<crate::model::SecondVersion>),
    /// The response to `Extension`.
    Extension(crate::extension::ExtensionAnswer),
    /// The response to `LeftOff`: the reported VMs that have not run since, and the failovers that the receiver has
    /// cancelled.
    LeftOff(Form<10>, Vec<VmId>, Vec<CancelledFailover>),
}

/// A request from a member of the same cluster, mostly on behalf of a run or the web page.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MemberRequest {
    /// Asks for the node's observed status of these VMs.
    Signs(Vec<VmId>),
    /// Requests a chunk of a VM's screenshot from a run.
    Screenshot {
        /// The run.
        run: FailoverId,
        /// The VM.
        vm: VmId,
        /// The byte offset to continue at.
        offset: u64,
    },
    /// Delivers Ethernet frames, each with its network segment, to the node's VMs in a drill.
    Frames(FailoverId, Vec<(String, Vec<u8>)>),
    /// Asks for a VM's replication samples from the last day.
    History(VmId),
    /// Asks whether the guest of a test failover responds.
    Guest(VmId),
    /// Lists or copies guest files from a recovery point on the node.
    Files(FilesRequest),
    /// Briefly pins the replica's newest point, because a failover is about to start from it.
    Choose(VmId),
    /// Asks what would happen to a VM's old images on the node if the VM failed back with these disks.
    OldImages(VmId, Vec<DiskSpec>),
    /// Lists the node's remaining recovery points of a VM whose replication has ended.
    Former(VmId),
    /// Lists the node's saved branches of a VM.
    Branches(VmId),
    /// Asks for the newest point of a replica that the node had seen by the given time.
    SeenBy(VmId, UnixMillis),
    /// Exports the disks of a VM's branch.
    ExportBranch {
        /// The VM.
        vm: VmId,
        /// The branch.
        branch: FailoverId,
        /// The folder to write to.
        folder: String,
    },
    /// Makes a branch the starting content of a test or failover.
    BeginFrom {
        /// The VM.
        vm: VmId,
        /// The branch.
        branch: FailoverId,
        /// The test or failover.
        failover: FailoverId,
    },
    /// Deletes recovery points of a VM at an operator's request.
    RemovePoints(VmId, Vec<PointName>),
    /// Asks for the free space in the node's storage locations.
    Space,
    /// Lists the node's hook scripts.
    Steps,
    /// Operates on a proxied TCP connection to the node's test copy of a VM in a drill.
    Connection(VmId, ConnectionVerb),
    /// A request about a VM's recovery points or rewind journal.
    Rewind(VmId, RewindRequest),
    /// Lists a VM's running export and seed operations on the node.
    Exports(VmId),
    /// Stops a VM's running export and seed operations on the node.
    StopExports(VmId),
    /// Asks how much data a VM would take to the given site, and how much local disk space the move needs.
    Departure(VmId, Fqdn),
    /// Asks how much disk space the node would need to receive a VM from the given site.
    Arrival(VmLoad, Fqdn),
    /// Hands a failed-over VM that an operator declared lost on this node to another host. `None` is a dry run.
    GiveUpInstance(VmId, Option<MemberId>),
    /// Asks whether a VM would start on the node.
    Verdict(VmId, Freshness),
    /// Asks whether the node could fail back these disks of a VM in rounds, without a replica.
    TakesRounds(VmId, Vec<DiskSpec>),
    /// Asks whether the node has stopped reading a VM whose replication is paused.
    IsFree(VmId),
    /// Like `IsFree`, but also removes the VM's dirty bitmaps once reading has stopped.
    DropBitmaps(VmId),
    /// Asks for a VM's size and write volume.
    Usage(VmId),
    /// Asks whether the node still has files of a VM's test failover.
    HasTestFiles(VmId, FailoverId),
    /// Asks when a VM last ran on the node.
    LastRun(VmId),
    /// Asks which other VMs on the node use these images of a VM.
    ImageUsers(VmId, Vec<SharedFile>),
    /// Fails if damaged or full storage prevents a new recovery point of the VM.
    CheckStorage(VmId),
    /// Asks how much disk space the replica of each of a VM's images would need.
    EstimateImages(VmId),
    /// Asks what a VM has done on the node since a failover.
    Activity(VmId, crate::model::FailoverTime),
    /// Lists the node's replica folders for a range of VM IDs.
    Folders {
        /// The lowest ID.
        first: VmId,
        /// The highest ID, inclusive.
        last: VmId,
    },
    /// Imports one of the node's replica folders.
    Import(Box<crate::replica_record::ImportRequest>),
    /// Watches the given site's connections to the node for keep-alives, which takes a few seconds.
    Listen(Fqdn),
    /// Asks for the status of the node's forwarder of a VM, which sends its points to a third site.
    Forwarder(VmId),
    /// Asks how much of its quota each primary site uses on the node.
    QuotaUse(Form<10>),
    /// Deletes the node's files of a VM that is no longer replicated, provided that they came from the given site.
    RemoveFiles(Form<10>, VmId, Fqdn),
    /// Reads a page of the node's event history.
    Events(Form<10>, EventPage),
    /// Lists the node's replica folders that are not replicas of the site.
    Leftovers(Form<10>),
}

/// A position in a log of events: the number of a segment, and a byte offset in it.
pub type EventCursor = (u64, u64);

/// The logs of a node's history. Each has its own size limit, so none can displace another's entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventLog {
    /// The events that belong to no other log.
    #[default]
    Other,
    /// Users' requests, and the results of runs.
    Requests,
    /// The records of each VM's RPO.
    Rpo,
}

/// Selects a page of one of a node's logs of events, which are read from the newest event backwards.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventPage {
    /// The log to read.
    pub log: EventLog,
    /// Where the previous page ended, or `None` for the first page.
    pub before: Option<EventCursor>,
    /// Omits events before this time.
    pub since: Option<UnixMillis>,
    /// Omits events at or after this time.
    pub until: Option<UnixMillis>,
    /// Omits events that do not concern this site.
    pub peer: Option<Fqdn>,
}

/// The progress of a running export or seed operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportFigures {
    /// The command that started the operation, such as `vm seed import`.
    pub command: String,
    /// The folder being written or read.
    pub folder: String,
    /// The start time.
    pub started_at: UnixMillis,
    /// The bytes processed so far.
    pub done_bytes: u64,
    /// The total size of the disks, or 0 until it is known.
    pub total_bytes: u64,
}

/// An operation on a proxied TCP connection to a VM in a drill. Requests carry a connection ID and a stream offset, so
/// a lost or repeated request never corrupts the stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConnectionVerb {
    /// Only checks whether the port is open.
    Try(u16),
    /// Opens a connection to the port.
    Open(u16),
    /// Sends as much as the VM accepts within a second.
    Send {
        /// The number of the connection.
        connection: u64,
        /// The position of `data` in the stream.
        offset: u64,
        /// The bytes. Empty data signals EOF.
        data: Vec<u8>,
    },
    /// `(connection, offset)`: waits up to a second for more data.
    Receive(u64, u64),
    /// Closes the connection.
    Close(u64),
}

/// The result of a [`ConnectionVerb`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionNews {
    /// The connection ID.
    pub connection: u64,
    /// The number of bytes sent.
    pub sent: u64,
    /// The data received.
    pub received: Vec<u8>,
    /// Whether the VM has closed its sending direction.
    pub has_ended: bool,
}

/// The disk space at one storage location of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FreeSpace {
    /// The location.
    pub storage: StorageName,
    /// The bytes that are free.
    pub free: u64,
    /// The bytes that replication leaves for failovers.
    pub reserve: u64,
}

/// A saved branch (a diverged version of a VM) on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptBranch {
    /// The branch's ID.
    pub id: FailoverId,
    /// The recovery point that backs the branch's images, if any.
    pub point: Option<u64>,
    /// The branch's image files.
    pub files: Vec<String>,
    /// When the branch is deleted, or `None` if only an operator deletes it.
    pub expires_at: Option<UnixMillis>,
    /// When the branch's files were last written.
    pub written_at: Since<10, Option<UnixMillis>>,
    /// The disk space that the branch uses.
    pub bytes: Since<10, Option<u64>>,
}

/// A request to list or copy guest files from a recovery point.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilesRequest {
    /// The replica.
    pub vm: VmId,
    /// The point.
    pub point: u64,
    /// The path in the guest.
    pub path: String,
    /// The file system that `path` begins at, if not the guest's root.
    pub file_system: Option<String>,
    /// The destination folder on the replica host, or `None` to only list `path`.
    pub folder: Option<String>,
}

/// The result of a `FilesRequest`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundFiles {
    /// The listing in `ls -l` format, or notes about a copy.
    pub lines: Vec<String>,
    /// The number of omitted lines.
    pub left_out: u64,
    /// The copy's path and its size in bytes.
    pub written: Option<(String, u64)>,
}

/// The status of a VM in a run, as one node observes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signs {
    /// The node's current failover step, as shown by `failover status`.
    pub step: String,
    /// The error of the current step, if any.
    pub fault: Option<Refusal>,
    /// Whether the VM runs on the node, or `None` if unknown.
    pub running: Option<bool>,
    /// Whether the other site has received a point since this site became the VM's primary.
    pub is_sent: bool,
    /// The progress of writing the VM's original images. At 100, the VM can move into them.
    pub written_percent: Option<u8>,
    /// Why the VM does not run from its original images.
    pub note: Option<String>,
    /// The branch that preserves the writes of the VM's old copy.
    pub branch: Option<FailoverId>,
    /// The result of probing the guest.
    pub guest: GuestSigns,
    /// How much the node has fetched in all rounds of a failback.
    pub copied_bytes: Since<10, u64>,
}

/// Whether a guest has booted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum GuestSigns {
    /// The guest has not been probed yet.
    #[default]
    Unknown,
    /// The node cannot probe the guest.
    Unaskable,
    /// The named probe target, such as `port 443`, has not responded yet.
    Silent(String),
    /// The named probe target has responded.
    Answers(String),
}

impl GuestSigns {
    /// Returns the result of probing a TCP port of the guest.
    pub fn of_port(port: u16, is_open: bool) -> Self {
        let probe_target = format!("port {port}");
        if is_open { Self::Answers(probe_target) } else { Self::Silent(probe_target) }
    }
}

/// A VM's replication statistics for an interval of a few minutes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    /// The start of the interval.
    pub at: UnixMillis,
    /// The maximum age of the newest recovery point during the interval, in seconds.
    pub lag_seconds: u64,
    /// The disk content transferred during the interval.
    pub bytes: u64,
}

/// The response to a [`MemberRequest`] that returns data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MemberAnswer {
    /// The response to `Signs`, in the order of the request.
    Signs(Vec<Signs>),
    /// The response to `Screenshot`. Empty at the end of the image.
    Bytes(Vec<u8>),
    /// The response to `History`, oldest first.
    History(Vec<Sample>),
    /// The response to `Guest`.
    Guest(GuestSigns),
    /// The response to `Files`.
    Files(FoundFiles),
    /// The response to `Choose` and `SeenBy`: the point's number.
    Chosen(u64),
    /// The response to `OldImages` (messages), `ExportBranch` (files) and `BeginFrom` (empty).
    Notes(Vec<String>),
    /// The response to `Former`: the storage location, and the points, oldest first.
    Former(StorageName, Vec<Point>),
    /// The response to `Branches`.
    Branches(Vec<KeptBranch>),
    /// The response to `RemovePoints` and `RemoveFiles`: the bytes freed.
    Freed(u64),
    /// The response to `Space`.
    Space(Vec<FreeSpace>),
    /// The response to `Steps`.
    Steps(Vec<StepFile>),
    /// The response to `Connection`.
    Connection(ConnectionNews),
    /// The response to `Rewind`.
    Rewind(RewindAnswer),
    /// The response to `Exports` and `StopExports`.
    Exports(Vec<ExportFigures>),
    /// The response to `Departure`.
    Departure(VmLoad, Vec<SpaceNeed>),
    /// The response to `Arrival`.
    Arrival(Vec<SpaceNeed>),
    /// The response to `Verdict`.
    Verdict(Box<Verdict>),
    /// The response to `Usage`.
    Usage(VmUsage),
    /// The response to `HasTestFiles`.
    HasTestFiles(bool),
    /// The response to `LastRun`.
    LastRun {
        /// Whether the VM is running.
        is_running: bool,
        /// When its images were last written.
        written_at: Option<UnixMillis>,
    },
    /// The response to `ImageUsers`: for each image, the ID and name of a VM that uses it.
    ImageUsers(Vec<Option<(VmId, String)>>),
    /// The response to `EstimateImages`: the images as they would be without compression.
    Images(Vec<super::control::LocalImage>),
    /// The response to `Activity`.
    Activity(crate::model::VersionActivity),
    /// The response to `Folders`.
    Folders(crate::replica_record::FoundFolders),
    /// The response to `Import`.
    Imported(crate::replica_record::ImportReport),
    /// The response to `Listen`.
    Listened {
        /// Whether anything arrived.
        heard: bool,
        /// The site's hosts that would have been heard, or `None` if the link is too slow to tell.
        covered: Option<Vec<MemberId>>,
    },
    /// The response to `Forwarder`, or `None` if the node does not forward the VM.
    Forwarder(Option<Box<super::statistics::SenderFigures>>),
    /// The response to `QuotaUse`: the bytes of each primary site that has a quota.
    QuotaUse(Form<10>, Vec<(Fqdn, u64)>),
    /// The response to `Events`: one line of JSON for each event, and where to continue unless the log has ended.
    Events(Form<10>, Vec<u8>, Option<EventCursor>),
    /// The response to `Leftovers`, truncated to fit into a message.
    Leftovers(Form<10>, Vec<Leftover>),
}

/// Identifies a file on a shared file system, which each host may mount at another path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedFile {
    /// The inode number.
    pub inode: u64,
    /// The file name, without its directory.
    pub name: String,
    /// The modification time, in seconds and nanoseconds.
    pub modified: (i64, i64),
}

impl SharedFile {
    /// Returns true if both are the same file. Either the name (a hard link) or the time (NFS caching) may differ.
    pub fn matches(&self, other: &Self) -> bool {
        self.inode == other.inode && (self.name == other.name || self.modified == other.modified)
    }
}
