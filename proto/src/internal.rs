//! Items for Landfall's other crates. They are not part of the public API, and can change in any release.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncRead;

use crate::codec;
pub use crate::extension::*;
use crate::frame::{self, FrameError};
use crate::id::{DiskTarget, Epoch, MemberId, Root, StorageName, UnixMillis, VmId};
use crate::level::Form;
use crate::message::rounds::OldCopyBranch;
use crate::model::{Command, DiskSpec, ImageName, PointName, PromotionId, SiteChange};
pub use crate::replica_record::*;
pub use crate::selftest::{SELFTEST_BYTES_MAX, SELFTEST_DAY_DIVISOR, is_selftest, selftest_id};
pub use crate::unusual_change::{ChangeHold, ChangeStep, DataLoss, Replacement, UnusualChange};

/// When a finding alerts. Declared beside its code; a critical finding without a declaration is `Alerts`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Alert {
    /// After `notify_after`.
    Alerts,
    /// Without delay, because the condition never clears automatically.
    AlertsAtOnce,
    /// After three times `notify_after`, because the condition is normal for some minutes, or a more precise finding
    /// usually replaces it.
    AlertsLate,
}

/// A failback action that requires the consent of an operator at the VM's home site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Consent {
    /// Store an encrypted disk without encryption.
    Unencrypted,
    /// Overwrite the VM's images, although an unreachable host may be using them.
    Overwrite,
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

/// A primary's report that a VM's disks are older than its replica, and that replication waits for an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BehindReport {
    /// The number of the recovery point that has the newer data.
    pub point: u64,
    /// The number of the replica's newest point. Any later point shows that the wait has ended.
    pub newest: u64,
}

/// The identity of a disk that is excluded from replication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExcludedDisk {
    /// The disk's present or last name.
    pub target: DiskTarget,
    /// The disk's last known size, or 0.
    pub bytes: u64,
    /// The path hash of the disk's image, followed by those of its earlier images that are now backing files. Empty if
    /// the disk has never been seen.
    pub images: Vec<ImageName>,
    /// The path hashes of the image's backing files, into which it may be committed.
    pub backing: Vec<ImageName>,
}

impl ExcludedDisk {
    /// The maximum length of `images` and of `backing`, so that all disks of a VM fit a log entry.
    pub const PATHS_MAX: usize = 8;
}

/// The disks to which the exclusions of a VM belong.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exclusions {
    /// The excluded disks.
    pub disks: Vec<ExcludedDisk>,
    /// The names that have passed from an excluded disk to a replicated one, until an operator has seen the warning.
    pub reused: Vec<DiskTarget>,
}

/// The operator's options for a site run, committed together with the run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunChoices {
    /// A failover may start VMs that still run at their own site.
    pub may_run_twice: bool,
    /// A move may begin although memory or disk space is short.
    pub overcommit: bool,
    /// Changes too large to log first are written directly to the images, in batches.
    pub in_place: bool,
    /// A restore does not save the VM's present state.
    pub no_undo: bool,
    /// A restore may delete a damaged image.
    pub discard_damaged: bool,
    /// The folder for the images that replace damaged ones.
    pub image_dir: Option<String>,
    /// A failback does not save the old copy: the VM's images at its home site, which it overwrites.
    pub discard_old_copy: bool,
    /// The plan of a failback has announced that it reads the disks of running VMs.
    pub reads_live_disks: bool,
    /// The disks that a restore overwrites although other disks had their names at its point.
    pub overwrite: crate::level::Since<10, Vec<DiskTarget>>,
}

/// A placeholder for images that need not be saved as a branch, because an operator discarded their content or a
/// recovery point has it.
pub const NO_BRANCH: OldCopyBranch = OldCopyBranch { id: PromotionId(0), was_sent: true, is_whole: true };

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
    Finished(Form<9>, PointName),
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

/// A step of moving a replica to another storage location.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StorageStep {
    /// Asks every host with a copy to move it to this location.
    Request(StorageName),
    /// This host's files are in this location.
    Arrived(MemberId, StorageName),
    /// This host has given up moving its files to this location, for this reason.
    Failed(MemberId, StorageName, String),
}

impl StorageStep {
    /// Returns the command that commits this step for `vm`.
    pub fn command(self, vm: VmId) -> Command {
        Command::Site(Form, Box::new(SiteChange::Storage(Form, vm, self)))
    }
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
    ServeDisks(PromotionId, u64),
    /// The saved images (branch) with this ID are no longer the newest state of the VM at this site.
    ForgetImages(PromotionId),
    /// Retains the last point before a restore until the given time, if a slot is free.
    KeepPrevious(PointName, UnixMillis),
    /// Records the VM's latest restore, or forgets it.
    Restore(Form<9>, Option<ReportedRestore>),
}

impl RecoveryStep {
    /// Returns the command that commits this step for `vm`.
    pub fn command(self, vm: VmId) -> Command {
        Command::Site(Form, Box::new(SiteChange::Recovery(Form, vm, self)))
    }
}

/// Why the disks that an unplanned failover left behind may be in production, and so are more than an old copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecondVersion {
    /// The VM kept running through the failover.
    RanThrough,
    /// Since the failover, the old copy was started other than by its host's boot, or has run for an hour.
    RanLong,
    /// An operator has chosen this version over the failover, whose site did not follow that choice.
    Chosen,
    /// It may be in production for one of the first two reasons, but has run for less time than the failed-over VM.
    RanShorter(Form<10>),
}

/// What a site knows about the version of a VM that an unplanned failover left behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Divergence {
    /// The failover.
    pub id: PromotionId,
    /// At the site that the VM left: when the failover began by this site's clock, once the other site has reported it.
    pub failed_over_at: Option<UnixMillis>,
    /// Set if that version may be in production.
    pub second: Option<SecondVersion>,
}

/// The time of a failover, by the clock of the site that uses this value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailoverTime {
    /// The failover began at this time.
    At(UnixMillis),
    /// The failover began after the VM was last replicated, and before this time.
    Before(UnixMillis),
}

/// What one version of a VM has done since a failover, on one host or at a whole site.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionActivity {
    /// Whether it was running when the failover began, and kept running.
    pub ran_through: bool,
    /// How long it has run since.
    pub ran_millis: u64,
    /// How much its guest has written that was not replicated, or `None` if that is unknown.
    pub written_bytes: Option<u64>,
    /// Whether it is running now.
    pub is_running: bool,
    /// Whether it may also have run unobserved.
    pub has_gaps: bool,
    /// Whether it was started since, other than by its host's boot.
    pub was_started: crate::level::Since<10, bool>,
}

/// The sequence number for content that was read directly from a VM's disks and is in no recovery point.
pub const UNSTORED: u64 = 0;

/// Like [`frame::receive_sized`], but reads the frame into `buffer`, which a stream of frames can reuse.
pub async fn receive_reusing<T: DeserializeOwned, R: AsyncRead + Unpin>(
    stream: &mut R,
    buffer: &mut Vec<u8>,
    max: usize,
) -> Result<Option<(T, u64)>, FrameError> {
    match frame::read(stream, buffer, max).await {
        Ok(()) => Ok(Some((codec::decode(buffer)?, (frame::PREFIX_LEN + buffer.len()) as u64))),
        Err(FrameError::Ended) => Ok(None),
        Err(error) => Err(error),
    }
}
