//! The commands in the consensus log, and the results of applying them.
//!
//! Preconditions are checked when a command is applied, so every node gets the same result.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::id::{
    DiskFormat, DiskTarget, Epoch, Fingerprint, Fqdn, MemberId, NodeName, Position, PrimaryPattern, RequestId,
    Revision, SenderEpoch, Term, UnixMillis, VmId,
};
use crate::level::{Level, Since};
use crate::model::{
    AuthorizationEntry, Bandwidth, CaLine, FailoverId, FailoverStep, Found, Frequency, HandOff, LogMark, MemberList,
    NetworkChange, Peer, Replica, Right, Succession, Ticket, VmSpec,
};
use crate::refusal::Refusal;

/// One entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// The client's request ID, so that a retry gets the original result.
    pub request: Option<RequestId>,
    /// The proposer's wall clock time. Applying a command must not read any other clock.
    pub at: UnixMillis,
    /// The term of the proposing owner (leader). The proposal is rejected once a newer claim is applied. `None` only
    /// for [`Command::Found`] and [`Command::Lead`], which need no owner.
    pub term: Option<Term>,
    /// The command to apply.
    pub command: Command,
}

/// A change of the committed state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Initializes the cluster. Always the first command.
    Found(Box<Found>),
    /// Makes this member, the Raft leader, the owner, which serves the cluster's client access point (CAP). The entry's
    /// position becomes the term.
    Lead(MemberId),
    /// A no-op that checks that writes still commit and apply.
    Probe,
    /// Stores a join token or pairing code.
    AddTicket(Ticket),
    /// Deletes a ticket.
    RevokeTicket(u64),
    /// Admits a node. The entry's position becomes its ID. A retry with the same key gets the same ID.
    Join {
        /// The ticket that the node presented.
        ticket: u64,
        /// The node's key.
        key: Fingerprint,
        /// The node's name.
        node: NodeName,
        /// The name for the node's certificate.
        fqdn: Fqdn,
        /// The node's control address.
        control: SocketAddr,
        /// The node's data address.
        data: SocketAddr,
    },
    /// Updates a member's addresses.
    Readdress {
        /// The member.
        member: MemberId,
        /// The new control address.
        control: SocketAddr,
        /// The new data address.
        data: SocketAddr,
        /// The external address for other sites.
        outside: Since<4, super::External>,
    },
    /// Removes a member permanently.
    Remove(MemberId),
    /// Changes settings atomically.
    Set {
        /// New values by key; `None` returns a setting to its default.
        changes: BTreeMap<String, Option<String>>,
        /// The expected current revision. The command fails if the settings have changed since.
        expect: Option<Revision>,
        /// Who made the change, for the settings history.
        by: String,
    },
    /// Adds or replaces an authorization entry.
    Authorize(AuthorizationEntry),
    /// Removes an authorization entry, and stops replicating the VMs that it covered.
    Deauthorize(PrimaryPattern),
    /// Pairs with another cluster.
    Pair {
        /// The peer.
        peer: Box<Peer>,
        /// The redeemed pairing code and the key that used it. `None` on the side that ran `peer accept`.
        ticket: Option<(u64, Fingerprint)>,
    },
    /// Updates a paired cluster's member list. Fails if the list is older than the current one.
    Relist(MemberList),
    /// Removes a paired cluster.
    Unpair(Fqdn),
    /// Creates a replica, or returns this primary's existing replica. The storage location and trust group come from
    /// the authorization table when the command is applied.
    Place {
        /// The VM.
        vm: Box<VmSpec>,
        /// The primary's CAP name, verified from its certificate.
        primary: Fqdn,
        /// The chosen node.
        host: MemberId,
        /// The change set interval.
        frequency: Frequency,
        /// The number of older recovery points to retain.
        recovery_points: u8,
        /// The epoch of an unreachable replica host that has acknowledged nothing. The replica then moves to `host`.
        instead_of: Option<Epoch>,
        /// The failover that the primary runs under, or `None` if the VM has never failed over.
        lineage: Option<FailoverId>,
        /// The allocated size of the primary's images in bytes.
        allocated: Since<2, Option<u64>>,
    },
    /// Updates a replica after the primary's disks or adapters changed.
    Respecify {
        /// The VM's current specification.
        vm: Box<VmSpec>,
        /// The primary's CAP.
        primary: Fqdn,
    },
    /// Assigns a node to copy the replica and join the in-sync set (`Some`), or cancels the copy (`None`).
    Copy {
        /// The replica.
        vm: VmId,
        /// The replica's expected epoch.
        epoch: Epoch,
        /// The node.
        to: Option<MemberId>,
    },
    /// Adds the node assigned to copy the replica to the in-sync set, once it has all acknowledged data.
    Admit {
        /// The replica.
        vm: VmId,
        /// The replica's expected epoch.
        epoch: Epoch,
        /// The node.
        member: MemberId,
        /// The log entry that assigned the copy.
        begun: Position,
    },
    /// Removes a lagging or surplus node from the in-sync set, or stops it from joining.
    Leave {
        /// The replica.
        vm: VmId,
        /// The replica's expected epoch.
        epoch: Epoch,
        /// The node.
        member: MemberId,
    },
    /// Records that the replica has its first point, after which `Place` can no longer move it.
    Acknowledged {
        /// The replica.
        vm: VmId,
        /// The epoch of the replica host's assignment.
        epoch: Epoch,
    },
    /// Starts (`Some`) or cancels (`None`) moving a replica to another node. An in-sync node takes over immediately,
    /// and the entry's position becomes the epoch.
    Handover {
        /// The replica.
        vm: VmId,
        /// The replica's expected epoch.
        epoch: Epoch,
        /// The new replica host.
        to: Option<MemberId>,
    },
    /// Makes the in-sync node `to` the replica host. The entry's position becomes the epoch.
    Assign {
        /// The replica.
        vm: VmId,
        /// The replica's expected epoch.
        epoch: Epoch,
        /// The new replica host.
        to: MemberId,
    },
    /// Rebuilds the replica on `to`, because no in-sync node is alive. The entry's position becomes the epoch.
    Seed {
        /// The replica.
        vm: VmId,
        /// The replica's expected epoch.
        epoch: Epoch,
        /// The node to rebuild the replica on.
        to: MemberId,
    },
    /// Records the first complete point on the node that rebuilds the replica, making that node the replica host and
    /// the only in-sync node.
    Seeded {
        /// The replica.
        vm: VmId,
        /// The epoch at which the rebuild (`Seed`) was assigned.
        epoch: Epoch,
    },
    /// Removes a replica.
    RemoveReplica {
        /// The replica.
        vm: VmId,
        /// The primary's CAP name if the primary requested the removal, or `None` for a local request.
        primary: Option<Fqdn>,
    },
    /// Enables replication of a VM of this cluster.
    Enable {
        /// The VM.
        vm: Box<VmSpec>,
        /// The CAP to replicate to.
        to: Fqdn,
        /// The change set interval.
        frequency: Frequency,
        /// The number of older recovery points to retain.
        recovery_points: u8,
        /// When to start the initial replication, or `None` to start immediately.
        starts_at: Option<UnixMillis>,
        /// The sender's bandwidth limit.
        limit: Option<Bandwidth>,
        /// The disks excluded from replication, which `vm` omits.
        excluded: Vec<DiskTarget>,
        /// The formats of the VM's images.
        formats: Since<2, BTreeMap<DiskTarget, DiskFormat>>,
    },
    /// Disables the replication of a VM.
    Disable(VmId),
    /// Updates a primary after its sender saw the VM's disks or adapters change.
    Reshape(Box<VmSpec>),
    /// Claims the sender role for the node that now has the VM. If the current sender has not released the role and is
    /// not `down`, the claimant is recorded as a rival.
    AcquireSender {
        /// The VM.
        vm: VmId,
        /// The claiming node.
        member: MemberId,
        /// The expected current sender epoch.
        epoch: SenderEpoch,
        /// Whether the owner considers the current sender down, and the VM runs on the claiming node.
        down: bool,
    },
    /// Gives up a node's sender role or rival claim, because the VM has left that node.
    ReleaseSender {
        /// The VM.
        vm: VmId,
        /// The node.
        member: MemberId,
    },
    /// Pauses a VM's replication, whether this cluster is its primary or its replica side.
    Pause(VmId),
    /// Resumes a VM's replication, or starts a scheduled initial replication early.
    Resume(VmId),
    /// Makes the sender resync the VM before sending more changes.
    Resync(VmId),
    /// A step of a failover.
    Failover {
        /// The VM.
        vm: VmId,
        /// The step.
        step: Box<FailoverStep>,
    },
    /// Changes the IP addresses that adapters get after a failover.
    Network(Box<NetworkChange>),
    /// Changes the replication options of a VM of this cluster. Fields that are `None` are unchanged.
    Adjust {
        /// The VM.
        vm: VmId,
        /// The change set interval.
        frequency: Option<Frequency>,
        /// The number of older recovery points to retain.
        recovery_points: Option<u8>,
        /// The sender's bandwidth limit. An unlimited schedule removes the limit.
        limit: Option<Bandwidth>,
    },
    /// Makes this member step down as owner (leader). No command is executed until another node commits a `Lead`.
    Yield(MemberId),
    /// Starts or stops draining a node. A drained node gets no new replicas, and its replicas are moved away.
    Drain {
        /// The node.
        member: MemberId,
        /// True to drain the node.
        on: bool,
    },
    /// Records each member's log progress, so that a node can detect a rollback of its data directory. Also checks that
    /// writes still commit and apply, and records the leader's retention time.
    Mark(BTreeMap<MemberId, LogMark>, Since<10, Option<UnixMillis>>),
    /// Starts a CA rotation. Both CAs are trusted until [`Command::RetireCa`].
    RotateCa(Box<Succession>),
    /// Records that a member has a certificate from `ca`, and also the CA's key if the member may issue.
    Renewed {
        /// The member.
        member: MemberId,
        /// The new CA.
        ca: Fingerprint,
    },
    /// Records that a paired cluster has committed this cluster's new CA.
    Followed {
        /// The peer.
        cap: Fqdn,
        /// The new CA.
        ca: Fingerprint,
    },
    /// Completes a CA rotation: only `ca` is trusted from now on.
    RetireCa {
        /// The new CA.
        ca: Fingerprint,
        /// Whether the operator forces this although some nodes or peers have not switched.
        give_up: bool,
    },
    /// Updates the CAs of a paired cluster.
    Follow {
        /// The peer.
        cap: Fqdn,
        /// The CAs that the peer sent.
        line: Box<CaLine>,
    },
    /// Records that the replica cluster has ended its side of a disabled replication, or never will.
    HalfEnded {
        /// The VM.
        vm: VmId,
        /// The other cluster.
        cap: Fqdn,
        /// The log position at which replication was disabled here. A later disable is tracked separately.
        at: Position,
    },
    /// Raises the cluster's level once all members support it, so that newer formats may be committed.
    Raise(Level),
    /// Makes another cluster the primary of a replica. The replica keeps its host and its points.
    TakeOver {
        /// The VM.
        vm: Box<VmSpec>,
        /// The new primary's CAP name, verified from its certificate.
        primary: Fqdn,
        /// The change set interval.
        frequency: Frequency,
        /// The number of older recovery points to retain. Never lowers the current number.
        recovery_points: u8,
        /// The failover that the primary runs under, or `None` if the VM has never failed over.
        lineage: Option<FailoverId>,
        /// The replaced primary's newest point, which is retained.
        retains: Since<4, Option<u64>>,
    },
    /// Records the image formats that a VM's sender reports, for disks without a committed format.
    RecordFormats {
        /// The VM.
        vm: VmId,
        /// The format of each disk. Formats that are already committed are unchanged.
        formats: BTreeMap<DiskTarget, DiskFormat>,
    },
    /// Records a replica's size on its host, which is the disk space that another copy needs.
    Measured {
        /// The replica.
        vm: VmId,
        /// The epoch of the replica host's assignment.
        epoch: Epoch,
        /// The disk space used.
        bytes: u64,
    },
    /// Records the conditions that operators were notified of.
    Notified(super::notified::Notified),
    /// Updates an authorization entry, creating it if necessary.
    Amend(PrimaryPattern, Box<super::Amendment>),
    /// Saves a VM's original definition, if this cluster is the VM's home.
    RetainDefinition {
        /// The VM.
        vm: VmId,
        /// The definition to save.
        definition: Box<super::HomeDefinition>,
    },
    /// Changes the plan, a run or the kept points of the site.
    Site(Box<super::SiteChange>),
}

/// The result of a successful command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The command was applied and returns no data.
    Done,
    /// The member has become the owner (leader).
    Leads {
        /// The new owner's term.
        term: Term,
        /// Whether there was no previous owner or it yielded, so no other node still holds the owner's resources, such
        /// as the floating IP address.
        vacant: bool,
    },
    /// The node was admitted with this ID.
    Joined(MemberId),
    /// The settings are at this revision.
    Set(Revision),
    /// The VMs whose replication the command stopped.
    Stopped(Vec<VmId>),
    /// The replica is placed.
    Placed {
        /// The replica's current record.
        replica: Box<Replica>,
        /// Whether this command created or moved the replica.
        created: bool,
    },
    /// The replica's epoch after the command.
    Epoch(Epoch),
    /// The VM's sender epoch after the command.
    SenderEpoch(SenderEpoch),
    /// The state of a VM's handover.
    HandOff(HandOff),
    /// This cluster's committed record of the right to run a VM.
    Right(Right),
}

/// The result of a command. It is the same on every node, and is cached for retries of the request.
pub type Answer = Result<Outcome, Refusal>;
