//! Items for Landfall's other crates. They are not part of the public API, and can change in any release.

use serde::{Deserialize, Serialize};

use crate::id::{Epoch, Root, UnixMillis, VmId};
use crate::level::Form;
use crate::message::rounds::OldCopyBranch;
use crate::model::{Command, DiskSpec, PointName, PromotionId, SiteChange};

/// Something that a failback does to a VM only if an operator at its home has allowed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Consent {
    /// Store an encrypted disk without encryption.
    Unencrypted,
    /// Overwrite its images, although an unreachable host may use them.
    Overwrite,
}

/// Identifies a file on a shared file system, which each host may mount at another path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedFile {
    /// Its inode number.
    pub inode: u64,
    /// Its name, without the folder.
    pub name: String,
    /// Its modification time, in seconds and nanoseconds.
    pub modified: (i64, i64),
}

impl SharedFile {
    /// Whether both are the same file. A hard link has another name, and NFS may have cached an older time.
    pub fn matches(&self, other: &Self) -> bool {
        self.inode == other.inode && (self.name == other.name || self.modified == other.modified)
    }
}

/// What an operator has allowed a run to do. It is committed together with the run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunChoices {
    /// A failover may start VMs that still run at their own site.
    pub may_run_twice: bool,
    /// A move may begin although memory or disk space is short.
    pub overcommit: bool,
    /// Differences that fit into no log are written in parts.
    pub in_place: bool,
    /// A restore does not save the VM's present state.
    pub no_undo: bool,
    /// A restore may delete a damaged image.
    pub discard_damaged: bool,
    /// The folder for the images that replace damaged ones.
    pub image_dir: Option<String>,
    /// A failback does not save the old copy.
    pub discard_old_copy: bool,
    /// The plan of a failback has announced that it reads the disks of running VMs.
    pub reads_live_disks: bool,
}

/// Stands in for the branch of images that need none: an operator has discarded their content, or a point has it.
pub const NO_BRANCH: OldCopyBranch = OldCopyBranch { id: PromotionId(0), was_sent: true, is_whole: true };

/// What the site of a VM that is being restored asks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreRequest {
    /// To the VM's own host: what would a restore of these disks do?
    Plan(Vec<(DiskSpec, Root)>, RunChoices),
    /// Keep this point until it is released.
    Pin(PointName),
    /// The disks hold this pinned point, so list it again as the newest.
    Relist(PointName),
    /// The restore to this point is complete.
    Release(PointName),
    /// It has ended early, and may be repeated: keep the point for another week.
    Postpone(PointName),
}

/// What the site of a replica commits for a restore or a failback.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryStep {
    /// A restore needs this point until that time. A time that has passed releases it.
    Pin(PointName, UnixMillis),
    /// A pinned point is listed again as the newest.
    Relist {
        /// The holder's assignment.
        epoch: Epoch,
        /// The point.
        from: PointName,
        /// Its new number.
        number: u64,
        /// The point that was the newest.
        previous: PointName,
        /// Until when that one stays.
        until: UnixMillis,
    },
    /// The failback with this token reads the VM's own disks. The holder's newest point has this number.
    ServeDisks(PromotionId, u64),
    /// This branch is no longer the newest state of the VM at this site.
    ForgetImages(PromotionId),
}

impl RecoveryStep {
    /// The command that commits it for `vm`.
    pub fn command(self, vm: VmId) -> Command {
        Command::Site(Form, Box::new(SiteChange::Recovery(Form, vm, self)))
    }
}

/// The number of a state that was read from a VM's own disks, and is in no recovery point.
pub const UNSTORED: u64 = 0;
