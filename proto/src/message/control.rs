//! Messages of `landfall-control/1`, used between the agents of a cluster and, for some requests, between paired
//! clusters.

use serde::{Deserialize, Serialize};

use crate::id::{Epoch, Fingerprint, MemberId, NodeName, Position, Revision, Root, Term, UnixMillis, VmId};
use crate::message::broker::{Location, Place};
pub use crate::message::ca::{CaKey, News};
pub use crate::message::cycle::{Compared, InFlight, Statistics};
pub use crate::message::difference::{DIFFERENCE_RANGES_MAX, DiskDifference};
pub use crate::message::faults::{FAULT_TEXT_MAX, FAULTS_MAX, StagingFaults};
use crate::message::index::{IndexAnswer, IndexRequest};
pub use crate::message::local::{FilesUse, InstanceFigures, LocalImage, LocalVm, StoredFiles, VmFiles};
pub use crate::message::point::{Consistency, Point, PointState, ProofFigures};
pub use crate::message::reach::Reach;
use crate::message::reading::Note;
use crate::message::site::{MemberAnswer, MemberRequest, SiteAnswer, SiteRequest};
pub use crate::message::statistics::{Figures, ReplicaFigures, SenderFigures};
pub use crate::message::traffic::Traffic;
use crate::model::{Answer, Command, FailoverId, HandOff, LogMark, PointName, Return, Right, Succession};
use crate::refusal::Refusal;

/// A request between agents. Requests marked *peer* are accepted from paired clusters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ControlRequest {
    /// Asks the owner (leader) to commit a command. The owner checks its lease, adds its term and time, and returns the
    /// result of applying the command.
    Propose {
        /// The ID that makes retries idempotent.
        request: Option<crate::id::RequestId>,
        /// The command.
        command: Box<Command>,
    },
    /// Forwards a primary's `Place` request to the owner.
    Place {
        /// The DNS name (client access point, CAP) of the primary's cluster, which the forwarding agent verified from
        /// its certificate.
        primary: crate::id::Fqdn,
        /// The request.
        place: Box<Place>,
    },
    /// Checks that the node is alive and its replica storage works.
    Probe,
    /// Asks the node to probe another member on the caller's behalf.
    ProbeFor(MemberId),
    /// Waits until the node has applied `position` and its VM service has registered the replica. Sent by the owner.
    AwaitRegistered {
        /// The owner's term. The receiver rejects a stale term.
        term: Term,
        /// The replica.
        vm: VmId,
        /// The epoch of the replica's assignment.
        epoch: Epoch,
        /// The log position of the assignment.
        position: Position,
    },
    /// *peer*: reports that a VM's replica has moved to another node.
    Moved {
        /// The VM.
        vm: VmId,
        /// The new location.
        to: Location,
    },
    /// *peer*: exchanges the member lists and CAs of the two clusters.
    Members(Box<News>),
    /// Asks for the node's statistics on a VM, as its replica host or sender.
    Figures(VmId),
    /// Waits until the node's VM service has acknowledged this revision of the settings.
    AwaitSettings(Revision),
    /// Lists the VMs of the node's VM service.
    Vms,
    /// Asks the owner to confirm its lease and commit position. A replica host uses this to confirm its assignment.
    Confirm,
    /// Forwards a user's export of a recovery point to the replica host.
    Export {
        /// The replica.
        vm: VmId,
        /// The recovery point, or `None` for the newest.
        point: Option<u64>,
        /// The folder on the executing node.
        folder: String,
    },
    /// *peer*: reports that a VM's replica is no longer paused, so the sender can retry immediately.
    Resumed(VmId),
    /// Asks a VM's sender to reset the VM's statistics.
    ResetStatistics(VmId),
    /// *peer*: asks for the node's wall clock time.
    Clock,
    /// *peer*: the caller has released the right to run a VM, and asks the receiver to accept the right, decline it or
    /// report its decision.
    HandOff {
        /// The VM.
        vm: VmId,
        /// The ID of the planned failover.
        id: FailoverId,
        /// The position in the caller's log that orders this handover.
        order: Position,
        /// The recovery point at which the VM was released.
        point: PointName,
        /// The requested action.
        wish: HandOffRequest,
    },
    /// *peer*: asks whether a VM runs at the receiving site. An error says what prevents it from running.
    Runs(VmId),
    /// Asks for the node's progress on a VM's failover.
    Run(VmId),
    /// *peer*: asks the node to dial both of the caller's ports at their listed addresses, and to report the results.
    ReachBack,
    /// Forwards a user's request to export a VM's disks as a seed, or to import a seed into the replica.
    Seed {
        /// The VM.
        vm: VmId,
        /// The folder on the executing node.
        folder: String,
        /// True to import the seed, false to export it.
        import: bool,
    },
    /// Requests a new certificate for a node that has no CA key.
    Renew {
        /// The caller's SubjectPublicKeyInfo, DER.
        public_key: Vec<u8>,
    },
    /// Verifies a recovery point against its hashes, or reports the progress of the verification.
    Prove {
        /// The replica.
        vm: VmId,
        /// The recovery point. `None` means the point being verified, or else the newest.
        point: Option<u64>,
        /// Whether to start a verification if none is running.
        begin: bool,
    },
    /// Asks the replica host which byte ranges differ between two recovery points.
    Difference {
        /// The replica.
        vm: VmId,
        /// The first point.
        from: u64,
        /// The second point.
        to: u64,
        /// The maximum number of ranges to list.
        limit: u32,
    },
    /// Deletes a saved branch of a VM from the node.
    DropBranch {
        /// The VM.
        vm: VmId,
        /// The failover that created the branch.
        id: FailoverId,
        /// Only check whether the node has the branch.
        look: bool,
    },
    /// *peer*: reverses replication, asking a VM's former primary to keep a replica now that the caller runs the VM.
    Return {
        /// The VM.
        vm: VmId,
        /// The failover that is being reversed.
        back: Return,
        /// The earlier failover that the VM ran under before this one, if any.
        parent: Option<FailoverId>,
        /// Only report the problems that prevent the reversal.
        check: bool,
    },
    /// *peer*: reports that the caller runs a branch (a diverged version) of the receiver's VM.
    Branch {
        /// The VM.
        vm: VmId,
        /// The failover that created the branch.
        id: FailoverId,
        /// The earlier failover that the VM ran under before this one, if any.
        parent: Option<FailoverId>,
        /// The recovery point that the branch started from.
        point: PointName,
    },
    /// *peer*: asks whether the receiver runs a branch of the caller's VM.
    Branches(VmId),
    /// *peer*: resolves a split brain in favor of the primary. The receiver abandons its branch and reports the
    /// outcome.
    Abandon {
        /// The VM.
        vm: VmId,
        /// The failover that created the receiver's branch.
        id: FailoverId,
        /// Only report the outcome.
        look: bool,
    },
    /// *peer*: resolves a split brain in favor of the caller's branch. The receiver, which is the primary, gives up the
    /// VM.
    GiveUp {
        /// The VM.
        vm: VmId,
        /// The failover that created the caller's branch.
        id: FailoverId,
    },
    /// Asks the owner (leader) to make another member the owner.
    HandOver {
        /// The next owner, or `None` for the best candidate.
        to: Option<MemberId>,
    },
    /// Asks whether the node is the owner (leader) or receives heartbeats from a leader.
    Hears,
    /// Checks that the node could configure the cluster's floating IP address. The response is `Done` or an error.
    CouldHoldAddress,
    /// *peer*: asks which cluster has the right to run a VM. Sent after `cluster recover` starts a new incarnation.
    Rights {
        /// The VM.
        vm: VmId,
        /// The start of the caller's current incarnation. Rights released before it must no longer be accepted.
        before: Position,
        /// Whether an operator has decided that the caller has the right.
        contested: bool,
    },
    /// Asks how far the caller's Raft log had advanced, as far as the receiver knows. Sent after a restart, to detect a
    /// rollback of the caller's data directory.
    Recall,
    /// Asks the owner to replace the current CA with a new CA.
    RotateCa {
        /// Only report which nodes would not get the new key.
        dry_run: bool,
    },
    /// Distributes the key of the next CA. Sent by the owner.
    KeepCa {
        /// The owner's term. The receiver rejects a stale term.
        term: Term,
        /// The next CA, and its cross-certificate from the current CA.
        step: Box<Succession>,
        /// The next CA's private key.
        key: CaKey,
    },
    /// Requests the private key of a CA. Sent by a data node that lacks the key.
    AskCa(Fingerprint),
    /// Lists the node's files of a VM.
    Files(VmId),
    /// Lists the replicas that the node has files of, in UUID order, starting after the given VM.
    Stored(Option<VmId>),
    /// Lists the VMs of the node's VM service, in UUID order, starting after the given VM.
    VmsAfter(Option<VmId>),
    /// Asks for the VM service's notes on a VM, or with `None`, for all notes that are findings.
    Notes(Option<VmId>),
    /// Requests the hash indexes of a VM that has migrated from the receiver to the caller.
    Index(VmId, IndexRequest),
    /// Starts a VM (`true`) or shuts it down (`false`).
    Power(VmId, bool),
    /// Asks when the node last received anything from the given paired cluster.
    Heard(crate::id::Fqdn),
    /// Asks how a failover to the receiver would change the caller's VM. The response is `Notes`.
    Rehearsal(VmId),
    /// *peer*: a request about a site's plan or runs.
    Site(Box<SiteRequest>),
    /// A request between members of one cluster, mostly on behalf of a site run.
    Job(Box<MemberRequest>),
}

/// The action that a primary cluster requests from the replica cluster in a handover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HandOffRequest {
    /// Accept the right to run the VM.
    Take,
    /// Decline the right, unless it was already accepted.
    Decline,
    /// Only report the state of the handover.
    Look,
}

/// The answer to a [`ControlRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ControlAnswer {
    /// The response to `Propose`.
    Applied {
        /// The result of applying the command.
        answer: Answer,
        /// The position of the command's log entry.
        position: Position,
    },
    /// The response to `Place`.
    Broker(Box<crate::message::broker::BrokerAnswer>),
    /// The response to `Probe`.
    Alive {
        /// The storage locations and replicas that cannot accept new data, and why.
        faults: StagingFaults,
    },
    /// The response to `ProbeFor`: whether the member responded.
    Reached(bool),
    /// The request succeeded.
    Done,
    /// The response to `Members`.
    Members(Box<News>),
    /// The response to `Figures`.
    Figures(Box<Figures>),
    /// The response to `Vms`.
    Vms(Vec<LocalVm>),
    /// The response to `Confirm`.
    Confirmed {
        /// The owner's term.
        term: Term,
        /// The owner's applied position, which covers every commit before the request.
        position: Position,
    },
    /// The response to `Export`: the files written on the executing node.
    Exported {
        /// The executing node.
        node: NodeName,
        /// The point.
        point: u64,
        /// Each disk with its size in bytes and the BLAKE3 hash of its raw image.
        files: Vec<(String, u64, Root)>,
    },
    /// The request was rejected or failed. Nothing was changed.
    Refused(Refusal),
    /// The response to `Clock`.
    Clock(UnixMillis),
    /// The response to `HandOff`.
    HandOff(HandOff),
    /// The response to `Runs`. `None` means unknown.
    Runs(Option<bool>),
    /// The response to `Run`.
    Run(Option<Box<InstanceFigures>>),
    /// The response to `ReachBack`.
    ReachedBack {
        /// The control port.
        control: Reach,
        /// The data port.
        data: Reach,
    },
    /// The response to `Seed`: the contents of the seed folder on the executing node.
    Seeded {
        /// The executing node.
        node: NodeName,
        /// The capture time, by the clock of the node that wrote the seed.
        taken_at: UnixMillis,
        /// Each disk with its size in bytes and the BLAKE3 hash of its raw image.
        files: Vec<(String, u64, Root)>,
    },
    /// The response to `Prove`.
    Proof(ProofFigures),
    /// The response to `Difference`.
    Difference(Vec<DiskDifference>),
    /// The response to `Return`. Without blockers, the reversal was done or, for a check, is possible.
    Return {
        /// The problems that prevent the reversal, each with a remedy.
        blockers: Vec<Refusal>,
    },
    /// The response to `Branches`: the failover that created the branch, the failover before it, and the branch's
    /// starting point.
    Branch(Option<(FailoverId, Option<FailoverId>, PointName)>),
    /// The response to `HandOver`.
    HandedOver {
        /// The new owner.
        owner: MemberId,
        /// The new owner's term.
        term: Term,
        /// An upper bound on the time without an owner: from when the old owner stopped until it saw the new owner act.
        gap_ms: u64,
    },
    /// The response to `Hears`.
    Hears(bool),
    /// The response to `Renew`: the new DER-encoded certificate.
    Renewed(Vec<u8>),
    /// The response to `Rights`.
    Right(Right),
    /// The response to `Recall`.
    Recalled {
        /// The caller's log position, as recorded in the committed state.
        noted: Option<LogMark>,
        /// The caller's log position as the responder saw it while leader in the current term, committed or not.
        led: Option<LogMark>,
    },
    /// The response to `RotateCa`.
    Rotates {
        /// Nodes that did not get the key.
        missed: Vec<NodeName>,
        /// The log entry that started the rotation, or the last applied entry for a dry run.
        position: Position,
    },
    /// The response to `AskCa`.
    CaKey(CaKey),
    /// The response to `Files`.
    Files(Box<VmFiles>),
    /// The response to `Stored`. The flag is true if more pages follow.
    Stored(Vec<StoredFiles>, bool),
    /// The response to `VmsAfter`. The flag is true if more pages follow.
    VmsAfter(Vec<LocalVm>, bool),
    /// The response to `Notes`.
    Notes(Vec<Note>),
    /// The response to `Index`.
    Index(IndexAnswer),
    /// The response to `Heard`: the milliseconds since the last contact.
    Heard(Option<u64>),
    /// The response to `Site`.
    Site(Box<SiteAnswer>),
    /// The response to `Job`.
    Job(Box<MemberAnswer>),
}
