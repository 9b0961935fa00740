//! What a replica site commits about restores, and about a primary that has gone back in time.

use serde::{Deserialize, Serialize};

use super::{Command, FailoverId, PointName, SiteChange};
use crate::id::{Epoch, UnixMillis, VmId};
use crate::level::Form;

/// A primary's report that a VM's disks are older than its replica, and that replication waits for an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BehindReport {
    /// The number of the recovery point that has the newer data.
    pub point: u64,
    /// The number of the replica's newest point. Any later point shows that the wait has ended.
    pub newest: u64,
}

/// A state change that the replica site commits for a restore or a failback.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryStep {
    /// Pins a recovery point for a restore until the given time. A time in the past releases the point.
    Pin(PointName, UnixMillis),
    /// A pinned point is listed again as the newest.
    Relist {
        /// The epoch of the replica host's assignment.
        epoch: Epoch,
        /// The pinned point.
        from: PointName,
        /// The point's new sequence number.
        number: u64,
        /// The point that was the newest.
        previous: PointName,
        /// The time until which `previous` is retained.
        until: UnixMillis,
    },
    /// Makes a failback read the VM's live disks. Holds the failback's ID and the number of the newest point.
    ServeDisks(FailoverId, u64),
    /// The saved images (branch) with this ID are no longer the newest state of the VM at this site.
    ForgetImages(FailoverId),
    /// Retains the last point before a restore until the given time, if a slot is free.
    KeepPrevious(PointName, UnixMillis),
    /// Records the VM's latest restore, or forgets it.
    Restore(Option<ReportedRestore>),
    /// Pins the point that `vm restore --as` reads until the given time, in place of an earlier one.
    PinSource(Form<10>, PointName, UnixMillis),
}

impl RecoveryStep {
    /// Returns the command that commits this step for `vm`.
    pub fn command(self, vm: VmId) -> Command {
        Command::Site(Box::new(SiteChange::Recovery(vm, self)))
    }
}

/// What the replica site knows of a restore that has not been followed by a recovery point yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedRestore {
    /// The point to which the VM is restored.
    pub target: PointName,
    /// The newest point before the first write. It has the state that the restore replaces.
    pub replaced: PointName,
    /// When the primary site reported that the disks are written, or `None` if it has not.
    pub finished_at: Option<UnixMillis>,
}
