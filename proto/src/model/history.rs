//! Committed changes to a VM's lineage at this site: rewinds, changes of home, restarts while failed over, and the
//! dates and labels of points. Also protects a recovered VM from a *suspect* (possibly compromised) site.

use serde::{Deserialize, Serialize};

use crate::id::{Epoch, Fqdn, MemberId, NodeName, StorageName, TrustGroup, UnixMillis, VmId};
use crate::model::{FailoverId, FailoverStep, Loss, PointName, Return, SeenDisk, TakenIn, VmSpec};
use crate::refusal::Refusal;

/// A state change for one VM. Requires format level 5.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum HistoryStep {
    /// An unplanned failover, after which the VM's own site is suspect.
    Recover(Box<FailoverStep>),
    /// A step requested by the other site. Rejected if that site is suspect and the step would stop the VM here.
    Obey(Box<FailoverStep>),
    /// Reopens a split-brain decision, because the other site refuses to abandon this branch.
    Reopen(FailoverId),
    /// Starts a test failover of a VM that currently runs at this site.
    Test {
        /// The test's ID.
        id: FailoverId,
        /// The recovery point to start from.
        point: PointName,
        /// The node that has the point.
        node: MemberId,
    },
    /// Stops a VM at this site, saves its writes, and restarts it from an older point.
    Rewind(Box<Rewind>),
    /// Replicates a VM to the given site from now on, without changing its home. Makes a failover final.
    Redirect(Fqdn),
    /// Like `Redirect`, but also makes the given site the VM's home.
    Rehome(Fqdn),
    /// Makes this site the home of a VM that has moved here.
    Adopt,
    /// Reverses replication to this site, although no node has the VM's old copy any more.
    ReturnEmpty {
        /// The failover that is being reversed.
        back: Return,
        /// The earlier failover that the VM ran under before this one, if any.
        parent: Option<FailoverId>,
        /// The site that runs the VM, verified from its certificate.
        from: Fqdn,
        /// The node that receives the initial replication.
        host: MemberId,
    },
    /// Moves a VM that was failed over to its home site back into its original images. The VM is off, and this point
    /// has all its writes.
    MoveIn(PointName),
    /// Like [`FailoverStep::Returned`], with the point that the replica host imported from the old disks.
    TakenIn(FailoverId, TakenIn),
    /// A step of the VM while it is failed over to this site.
    Stay(StayStep),
    /// Like [`FailoverStep::Depart`], but proceeds even if the other site lacks the memory.
    DepartOvercommitted(FailoverId),
    /// A step of the VM's failback.
    Failback(super::FailbackStep),
}

/// A state change for a VM that is failed over to this site. Here, a *run* is the VM's time on one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum StayStep {
    /// Continues the replica from an earlier point, which is listed again under a new number.
    Fork {
        /// The epoch of the replica host that chose the number.
        epoch: Epoch,
        /// The run that produces the replica's next points. `None` after a cancelled failover, when the primary
        /// produces them again.
        run: Option<FailoverId>,
        /// The earlier point.
        from: PointName,
        /// The point's new number.
        number: u64,
    },
    /// Records the disks of a point taken from the failed-over VM.
    Disks {
        /// The point's number.
        point: u64,
        /// The disks.
        seen: Vec<SeenDisk>,
    },
    /// Requests a lossless restart of the VM on another host.
    PlanRestart {
        /// The ID of the new run.
        id: FailoverId,
        /// The destination host.
        to: MemberId,
    },
    /// Cancels a planned restart.
    RecallRestart(FailoverId),
    /// Moves the VM and its replica to another host. Unless the restart was planned, the previous host is lost.
    Restart {
        /// The replica's expected epoch.
        epoch: Epoch,
        /// The new run.
        id: FailoverId,
        /// The destination host, which has a copy of the replica.
        to: MemberId,
    },
    /// Records the newest point on the destination host, which the new run starts from.
    RestartFrom(FailoverId, PointName),
    /// Applies a change, provided that the given run is still current.
    Change(FailoverId, StayChange),
    /// Records that the named host has stopped its instance of the VM from an ended run.
    Vacated(FailoverId, NodeName),
}

/// A change to a failed-over VM during its run on one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum StayChange {
    /// Updates the VM's specification, which omits the disks that are not replicated.
    Describe(Box<VmSpec>),
    /// Records whether the VM is intentionally off.
    StayOff(bool),
    /// Carries out a planned restart unless it was cancelled. The VM is off, and its points have all its writes.
    HandOver(FailoverId),
    /// Returns the VM to its previous location, because its host failed to start it with this error. The host has
    /// blocked the VM from starting and verified that it never ran.
    GiveBack(Box<Refusal>),
}

/// The stale copy of a VM that a failover left at a site, which has not become a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldCopy {
    /// The site.
    pub site: Fqdn,
    /// The failover.
    pub back: Return,
    /// The earlier failover that the VM ran under before `back`, if any.
    pub parent: Option<FailoverId>,
}

/// A VM's origin. It is shared with the replica site, which may have to run the VM next.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Provenance {
    /// The VM.
    pub vm: VmId,
    /// The VM's home site, or `None` if the VM runs there.
    pub home: Option<Fqdn>,
    /// The VM's old copies that are not yet resolved.
    pub old_copies: Vec<OldCopy>,
}

/// A failover to an older point, for a VM that is already at this site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewind {
    /// The ID of the new failover.
    pub id: FailoverId,
    /// The recovery point to start from.
    pub point: PointName,
    /// The data lost by starting from that point.
    pub loss: Loss,
    /// The node that has both the VM and the point.
    pub node: MemberId,
    /// The storage location of the point.
    pub storage: StorageName,
    /// The trust group that the replica gets.
    pub trust_group: TrustGroup,
}

/// An update to the arrival times of a replica's points, by the replica host's clock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dating {
    /// The replica.
    pub vm: VmId,
    /// The epoch of the replica host's assignment.
    pub epoch: Epoch,
    /// The points that have no date yet, each with its arrival time.
    pub add: Vec<(PointName, UnixMillis)>,
    /// The numbers of dated points that are no longer listed.
    pub drop: Vec<u64>,
}

/// A label that retains a recovery point until a given time, in addition to normal retention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Label {
    /// The point.
    pub point: PointName,
    /// The operator's description, for display only.
    #[serde(deserialize_with = "crate::received_text::clean")]
    pub text: String,
    /// The expiry time.
    pub until: UnixMillis,
    /// Whether this is an undo point, holding the state that a restore overwrote.
    pub undoes: bool,
}

impl Label {
    /// The default retention in days.
    pub const DAYS: u64 = 7;
    /// The maximum retention in days.
    pub const DAYS_MAX: u64 = 90;
    /// The label for the target point of an in-place restore.
    pub const IN_PLACE: &str = "the target of a restore in place";
    const TEXT_MAX: usize = 100;

    /// Fails if `text` is not a single short line, or `seconds` exceeds the maximum retention.
    pub fn check(text: &str, seconds: u64) -> Result<(), Refusal> {
        if text.chars().count() > Self::TEXT_MAX || text.contains(char::is_control) {
            return Err(Refusal::invalid("label", text, "give one line of at most 100 characters"));
        }
        // Compare whole days, to tolerate clock skew between sites.
        match seconds / 86_400 {
            days if days > Self::DAYS_MAX => {
                Err(Refusal::invalid("keep", &format!("{days}d"), "specify a retention of at most 90d"))
            }
            _ => Ok(()),
        }
    }
}
