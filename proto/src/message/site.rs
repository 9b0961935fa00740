//! What agents ask each other about a site as a whole: its plan, its runs and its test network.

use serde::{Deserialize, Serialize};

use super::admission::{Admission, Freshness, Verdict};
use crate::id::{Fqdn, MemberId, StorageName, UnixMillis, VmId, VmName};
use crate::level::Form;
use crate::message::point::Point;
use crate::message::rewind::{RewindAnswer, RewindRequest};
use crate::message::room::{RoomNeed, SiteRoom, VmLoad, VmUsage};
use crate::model::{Boot, DiskSpec, GuestNetwork, PointName, PromotionId, Proven, SiteRun, StepFile, VmPlan};
use crate::refusal::Refusal;

/// A request of a paired cluster. It only ever concerns VMs that are replicated between the two.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SiteRequest {
    /// These are the plans of our VMs.
    Plans(Vec<(VmId, VmPlan)>),
    /// These VMs of ours have no replica.
    Unprotected(Vec<VmName>),
    /// Your VMs have booted in our drills.
    Proofs(Vec<(VmId, Proven)>),
    /// An operator has given this VM its order and port.
    Boot(VmId, Boot),
    /// These VMs are to move to you: begin your half of the run.
    Arrive {
        /// Our half.
        run: Box<SiteRun>,
        /// Only say what you would do.
        check: bool,
    },
    /// How far is your half of this run?
    Half(PromotionId),
    /// Bring our VMs home. The run names them, or none for all but those that it leaves out.
    Failback {
        /// What an operator has asked here.
        run: Box<SiteRun>,
        /// Only say what you would do.
        check: bool,
    },
    /// An operator wants this run cancelled.
    Cancel(PromotionId),
    /// What would you do if the VMs of this run moved to you? Those that are not replicated now have these disks.
    Rehearse(Form<5>, Box<SiteRun>, Vec<(VmId, Vec<DiskSpec>)>),
    /// Would you drop your branch of this VM if we kept ours?
    Obeys(Form<5>, VmId),
    /// No node of ours has these VMs any more, although all answer.
    Gone(Form<5>, Vec<VmId>),
    /// So many VMs of ours have no replica, and are not exempt.
    Unexempt(Form<5>, u32),
    /// Where these VMs have come from.
    Provenances(Form<5>, Vec<crate::model::Provenance>),
    /// Exactly these VMs cannot be sent until a person mends them.
    Stuck(Form<5>, Vec<VmId>),
    /// The guests of our VMs have said so.
    GuestNetworks(Form<5>, Vec<(VmId, GuestNetwork)>),
    /// About the past of this VM of ours.
    Rewind(Form<5>, VmId, RewindRequest),
    /// Whether we have rules of subnets for your VMs.
    HasRules(Form<6>, bool),
    /// Which room would you need if these VMs moved to you?
    Needs(Form<7>, Vec<VmLoad>),
    /// Would this VM start with you, if we stopped it now?
    Admit {
        /// The form.
        form: Form<7>,
        /// The VM.
        vm: VmId,
        /// Whether it is to start although memory is short.
        overcommit: bool,
    },
    /// How much room do you have for our replicas?
    Room(Form<7>),
    /// Have you started this VM during its failback? The flag says whether we believe so.
    Takeover(Form<8>, VmId, bool),
    /// As `Failback`, with options. The flag asks only for the plan.
    FailbackWith(Form<8>, Box<SiteRun>, bool, crate::internal::RunChoices),
    /// Refuse if a disk of this VM is unreadable.
    CheckStorage(Form<8>, VmId),
    /// Asks what would keep the other site from starting the VMs of the asking site.
    Readiness(Form<8>),
}

/// A run as it would begin, with what a person should know before.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunPlan {
    /// The run.
    pub run: SiteRun,
    /// What happens to single VMs beside the usual.
    pub notes: Vec<(VmId, String)>,
    /// What to think of before.
    pub warnings: Vec<String>,
    /// Why it would be refused.
    pub blockers: Vec<Refusal>,
}

/// The answer to a [`SiteRequest`] that has more to say than "done".
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SiteAnswer {
    /// To Arrive and Failback.
    Plan(RunPlan),
    /// To Half; `None` if there is no such run.
    Half(Option<SiteRun>),
    /// To Rewind.
    Rewind(Form<5>, RewindAnswer),
    /// To Needs, one for each file system.
    Needs(Form<7>, Vec<RoomNeed>),
    /// To Admit.
    Admission(Form<7>, Admission),
    /// To Room.
    Room(Form<7>, SiteRoom),
    /// To Takeover: when.
    Takeover(Form<8>, Option<UnixMillis>),
    /// Answers `Readiness` with the obstacles.
    Readiness(Form<8>, Vec<Refusal>),
}

/// A request of a member, for a run or for the page.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MemberRequest {
    /// What do you see of these VMs?
    Signs(Vec<VmId>),
    /// Give me the picture of this VM's screen in this run, from this byte on.
    Screenshot {
        /// The run.
        run: PromotionId,
        /// The VM.
        vm: VmId,
        /// How much of it the asker has.
        offset: u64,
    },
    /// Pass these Ethernet frames, each with its segment, to your VMs of this drill.
    Frames(PromotionId, Vec<(String, Vec<u8>)>),
    /// What have you recorded of this VM's replication during the last day?
    History(VmId),
    /// Does the guest of this test failover answer?
    Guest(VmId),
    /// List or copy a file of a guest out of a point that you hold.
    Files(FilesRequest),
    /// Keep your newest point of this replica for a moment: a failover is about to begin from it.
    Choose(VmId),
    /// What would become of the images that this VM has left with you, if it came home with these disks?
    OldImages(Form<5>, VmId, Vec<DiskSpec>),
    /// Which points do you have of this VM, of which the cluster keeps no replica any more?
    Former(Form<5>, VmId),
    /// Which branches of this VM do you keep?
    Branches(Form<5>, VmId),
    /// Which is the newest point of this replica that you have seen by this time?
    SeenBy(Form<5>, VmId, UnixMillis),
    /// Write the disks of this branch of this VM into this folder.
    ExportBranch(Form<5>, VmId, PromotionId, String),
    /// The disks of this branch of this VM are those with which this test or failover begins.
    BeginFrom(Form<5>, VmId, PromotionId, PromotionId),
    /// An operator wants these points of this VM removed.
    RemovePoints(Form<5>, VmId, Vec<PointName>),
    /// How much room do your storage locations have?
    Room(Form<5>),
    /// Which steps do you have?
    Steps(Form<5>),
    /// Do this with a TCP connection to your copy of this VM in a drill.
    Connection(Form<5>, VmId, ConnectionVerb),
    /// About the past of this VM.
    Rewind(Form<5>, VmId, RewindRequest),
    /// Which exports and seeds of this VM are under way with you?
    Exports(Form<7>, VmId),
    /// Stop them.
    StopExports(Form<7>, VmId),
    /// What would this VM take along to that site, and which room would you need for its leaving?
    Departure(Form<7>, VmId, Fqdn),
    /// Which room would you need if this VM came to you from that site?
    Arrival(Form<7>, VmLoad, Fqdn),
    /// A person calls your run of this failed-over VM lost. Give the VM to this host; without one, only say whether you would.
    GiveUpRun(Form<7>, VmId, Option<MemberId>),
    /// Would this VM start on you?
    Verdict(Form<7>, VmId, Freshness),
    /// Could you write these disks of this VM in rounds, without a replica?
    TakesRounds(Form<7>, VmId, Vec<DiskSpec>),
    /// Have you stopped reading this VM, which is paused?
    IsFree(Form<7>, VmId),
    /// The same; and if so, drop its bitmaps.
    DropBitmaps(Form<7>, VmId),
    /// What does this VM hold and write?
    Usage(Form<7>, VmId),
    /// Do you still have files of this test failover of this VM?
    HasTestFiles(Form<8>, VmId, PromotionId),
    /// When did this VM last run on you?
    LastRun(Form<8>, VmId),
    /// Which of your other VMs use these images of this VM?
    ImageUsers(Form<8>, VmId, Vec<crate::internal::SharedFile>),
    /// Refuse if damaged or full storage keeps this VM from making a recovery point.
    CheckStorage(Form<8>, VmId),
}

/// An export or a seed that is under way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportFigures {
    /// The command that has begun it, such as `vm seed import`.
    pub command: String,
    /// The folder that it writes or reads.
    pub folder: String,
    /// When it began.
    pub started_at: UnixMillis,
    /// How far it has got in the disks.
    pub done_bytes: u64,
    /// The sizes of the disks together; 0 until they are known.
    pub total_bytes: u64,
}

/// What is done with a TCP connection to a copy in a drill. Each has a number, and counts its bytes in both directions,
/// so that a request that is lost or repeated never changes what is passed on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConnectionVerb {
    /// Only finds out whether this port is open.
    Try(u16),
    /// Opens one to this port.
    Open(u16),
    /// After so many bytes, it sends as many of these as the copy takes within a second. None end that direction.
    Send(u64, u64, Vec<u8>),
    /// After so many bytes, it waits a second for more.
    Receive(u64, u64),
    /// Ends it.
    Close(u64),
}

/// What has come of a [`ConnectionVerb`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionNews {
    /// The number of the connection.
    pub connection: u64,
    /// How many of the bytes were sent.
    pub sent: u64,
    /// What was received.
    pub received: Vec<u8>,
    /// Whether the copy sends no more.
    pub has_ended: bool,
}

/// The room at one storage location of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageRoom {
    /// The location.
    pub storage: StorageName,
    /// The bytes that are free.
    pub free: u64,
    /// The bytes that replication leaves for failovers.
    pub reserve: u64,
}

/// A branch that a node keeps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptBranch {
    /// Its identity.
    pub id: PromotionId,
    /// The point that its images are based on, if they are.
    pub point: Option<u64>,
    /// Its images.
    pub files: Vec<String>,
    /// When it is removed; `None` if only an operator does that.
    pub expires_at: Option<UnixMillis>,
}

/// Which file of a guest is wanted.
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
    /// The folder of the holder to copy it into; `None` lists it.
    pub folder: Option<String>,
}

/// What was found of a guest's file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundFiles {
    /// The listing, as `ls -l` writes it; for a copy, what to know of it.
    pub lines: Vec<String>,
    /// How many more lines there are.
    pub left_out: u64,
    /// The copy, and its size in bytes.
    pub written: Option<(String, u64)>,
}

/// What one node sees of a VM in a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signs {
    /// What the node does for its failover: a word of `failover status`.
    pub step: String,
    /// Why that fails.
    pub fault: Option<Refusal>,
    /// Whether the VM runs there; `None` if the node does not know.
    pub running: Option<bool>,
    /// Whether the other site has a point of it since this site became its primary.
    pub is_sent: bool,
    /// How much of its own images is written; 100 once it can move.
    pub written_percent: Option<u8>,
    /// Why it does not run from its own images.
    pub note: Option<String>,
    /// The branch that keeps what its old copy wrote.
    pub branch: Option<PromotionId>,
    /// What its guest says.
    pub guest: GuestSigns,
}

/// Whether a guest has booted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum GuestSigns {
    /// It has not been asked yet.
    #[default]
    Unknown,
    /// The node has no way to ask it.
    Unaskable,
    /// This has not answered yet, such as `port 443`.
    Silent(String),
    /// This has answered.
    Answers(String),
}

impl GuestSigns {
    /// What a TCP port of the guest shows.
    pub fn of_port(port: u16, is_open: bool) -> Self {
        let what = format!("port {port}");
        if is_open { Self::Answers(what) } else { Self::Silent(what) }
    }
}

/// Some minutes of a VM's replication.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    /// When they began.
    pub at: UnixMillis,
    /// The greatest age of the newest point in them, in seconds.
    pub lag_seconds: u64,
    /// The content that was transferred in them.
    pub bytes: u64,
}

/// The answer to a [`MemberRequest`] that has more to say than "done".
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MemberAnswer {
    /// To Signs, in the order of the request.
    Signs(Vec<Signs>),
    /// To Screenshot; empty after its end.
    Bytes(Vec<u8>),
    /// To History, oldest first.
    History(Vec<Sample>),
    /// To Guest.
    Guest(GuestSigns),
    /// To Files.
    Files(FoundFiles),
    /// To Choose and SeenBy: the point's number.
    Chosen(u64),
    /// To OldImages, a sentence each; to ExportBranch, the files; to BeginFrom, none.
    Notes(Form<5>, Vec<String>),
    /// To Former: where the points lie, and the points, oldest first.
    Former(Form<5>, StorageName, Vec<Point>),
    /// To Branches.
    Branches(Form<5>, Vec<KeptBranch>),
    /// To RemovePoints: the bytes that have become free.
    Freed(Form<5>, u64),
    /// To Room.
    Room(Form<5>, Vec<StorageRoom>),
    /// To Steps.
    Steps(Form<5>, Vec<StepFile>),
    /// To Connection.
    Connection(Form<5>, ConnectionNews),
    /// To Rewind.
    Rewind(Form<5>, RewindAnswer),
    /// To Exports and StopExports.
    Exports(Form<7>, Vec<ExportFigures>),
    /// To Departure.
    Departure(Form<7>, VmLoad, Vec<RoomNeed>),
    /// To Arrival.
    Arrival(Form<7>, Vec<RoomNeed>),
    /// To Verdict.
    Verdict(Form<7>, Box<Verdict>),
    /// To Usage.
    Usage(Form<7>, VmUsage),
    /// To HasTestFiles.
    HasTestFiles(Form<8>, bool),
    /// To LastRun: whether it runs, and when its images were last written.
    LastRun(Form<8>, bool, Option<UnixMillis>),
    /// To ImageUsers: for each image, one such VM and its name.
    ImageUsers(Form<8>, Vec<Option<(VmId, String)>>),
}

// The names under which these were released.
#[doc(hidden)]
pub use self::{MemberAnswer as JobAnswer, MemberRequest as JobRequest};
