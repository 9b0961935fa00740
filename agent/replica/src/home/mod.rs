//! Updates a VM's disks at its home site to a recovery point at the other site, for a failback or a restore.
//!
//! The update proceeds in *rounds*: each fetches the differences from one recovery point into a log, verifies the log,
//! and writes it to the images. The differences are computed from the sender's hash indexes of the images, so the other
//! site need not retain the point of an earlier round. All functions perform blocking I/O.
//!
//! | module | purpose |
//! |---|---|
//! | this module | persists the state of the images, and indexes them |
//! | `leaf_comparison` | finds the leaves that differ from a recovery point |
//! | `old_copy` | saves the images' previous content as a branch at the other site |
//! | `prefill` | fills a new image from a similar disk on this host |
//! | `rounds` | logs, verifies and writes the differences |
//! | `restore` | lets a restore fetch its log while the VM still runs |
//! | `sources` | serves rounds at the other site |

mod leaf_comparison;
mod old_copy;
mod prefill;
pub mod restore;
mod rounds;
pub mod sources;
#[cfg(test)]
mod sources_tests;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Root};
use landfall_proto::message::data::Extent;
use landfall_proto::message::rounds::{OfferedPoint, OldCopyBranch};
use landfall_proto::model::{DiskSpec, FailoverId};
use landfall_proto::seam::Clock;
pub use leaf_comparison::ReplicaHost;
pub use rounds::Scope;
use serde::{Deserialize, Serialize};

use crate::evidence::{self, Data, Uses};
use crate::folder::export::Progress;
use crate::image::durable::{self, fault};
use crate::image::extent::Order;
use crate::image::qemu::{self, WritableImage};
use crate::image::unchanged::{Volumes, uncache};
use crate::image::{
    Baseline, ExtentSink, FileStamp, HashIndex, Image, ImageFormat, IndexFolder, IndexForm, data_bytes, scan, space,
};

/// A disk image at the VM's home site, and its last known content.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HomeDisk {
    /// The image's path, format and size.
    pub image: Image,
    /// The reason for creating a new image, which no VM definition refers to yet. `None` for an existing image.
    pub new_because: Option<String>,
    /// The root hash of the image's content, or `None` until the image has been read.
    root: Option<Root>,
    /// The metadata of the image's files at the time `root` was last confirmed.
    stamps: Vec<FileStamp>,
}

/// A completed round, after which the images matched a recovery point.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct WholeRound {
    /// The recovery point that was written.
    pub point: OfferedPoint,
    /// The images that contain the point. A later round may be about to replace a disk's image.
    pub disks: Vec<HomeDisk>,
}

/// The state that is persisted to survive a crash.
#[derive(Default, Serialize, Deserialize)]
struct PersistedState {
    disks: Vec<HomeDisk>,
    /// The branch that preserves the images' content from before the first round.
    branch: Option<OldCopyBranch>,
    /// The last completed round, whose recovery point the images contain.
    holds: Option<WholeRound>,
    round: Option<rounds::OpenRound>,
    /// Whether an image may be larger than the disk in the recovery point. The excess is left untouched.
    #[serde(default)]
    keeps_tails: bool,
}

/// The home disks of one VM. Keep this value between rounds to avoid rereading volumes and logs.
pub struct HomeDisks {
    /// Exclusive handles to the images that are block devices or network volumes.
    pub volumes: Volumes,
    record: PersistedState,
    file: PathBuf,
    indexes: IndexFolder,
    /// The destination branch and the progress of an unfinished upload of the images' previous content.
    uploaded: Option<(FailoverId, Order)>,
    log: Option<rounds::OpenLog>,
}

struct ProgressSink<'a>(Progress<'a>);

impl ExtentSink for ProgressSink<'_> {
    fn extent(&mut self, _: Extent) -> Result<(), Refusal> {
        Ok(())
    }

    fn progress(&mut self, offset: u64) -> Result<(), Refusal> {
        (self.0)(offset)
    }
}

impl HomeDisks {
    /// Loads the state from `file`, or starts empty if the file is missing. No sender may use `indexes` concurrently.
    pub fn open(file: &Path, indexes: IndexFolder) -> Result<Self, Refusal> {
        let read = |opened| {
            serde_json::from_reader(std::io::BufReader::new(opened)).map_err(|error| fault("read", file, &error.into()))
        };
        Ok(Self {
            volumes: Volumes::default(),
            record: durable::open_if_there(file)?.map(read).transpose()?.unwrap_or_default(),
            file: file.to_owned(),
            indexes: indexes.with_form(IndexForm::Leaves),
            uploaded: None,
            log: None,
        })
    }

    fn save(&self) -> Result<(), Refusal> {
        let bytes = serde_json::to_vec(&self.record).map_err(|error| fault("write", &self.file, &error.into()))?;
        durable::replace(&self.file, &bytes)
    }

    /// Returns all disks.
    pub fn disks(&self) -> &[HomeDisk] {
        &self.record.disks
    }

    /// Returns the disk named `target`.
    pub fn disk(&self, target: &DiskTarget) -> Option<&HomeDisk> {
        self.record.disks.iter().find(|disk| disk.image.target == *target)
    }

    /// Returns the last completed round.
    pub fn holds(&self) -> Option<&WholeRound> {
        self.record.holds.as_ref()
    }

    /// Returns the branch that preserves the images' previous content, if it exists yet.
    pub fn branch(&self) -> Option<OldCopyBranch> {
        self.record.branch
    }

    /// Adds an existing `image` of the VM. The image must be read and saved to a branch before any further write.
    pub fn add_old(&mut self, image: Image) -> Result<(), Refusal> {
        self.record.branch = None;
        self.replace_disk(HomeDisk { image, new_because: None, root: None, stamps: Vec::new() })
    }

    /// Creates an empty image for `disk` at `path`, for the reason `why`. The disk's previous image is left untouched.
    pub fn add_new(&mut self, disk: &DiskSpec, path: PathBuf, why: String) -> Result<(), Refusal> {
        let image = Image { target: disk.target.clone(), path, format: ImageFormat::Qcow2, bytes: disk.bytes };
        qemu::create(&image)?;
        self.replace_disk(HomeDisk { image, new_because: Some(why), root: None, stamps: Vec::new() })
    }

    fn replace_disk(&mut self, new: HomeDisk) -> Result<(), Refusal> {
        self.drop_round()?;
        self.record.disks.retain(|disk| disk.image.target != new.image.target);
        self.record.disks.push(new);
        self.save()
    }

    /// Enlarges a disk's image to the size in `wanted`, if it is smaller. The image must then be read again.
    pub fn grow(&mut self, wanted: &DiskSpec, uses: &Uses) -> Result<(), Refusal> {
        let Some(mut disk) = self.disk(&wanted.target).filter(|disk| disk.image.bytes < wanted.bytes).cloned() else {
            return Ok(());
        };
        let data =
            Data::Copied { is_unchanged: true, is_held: self.record.branch.is_some() || disk.new_because.is_some() };
        let evidence = evidence::decide(vec![(disk.image.path.clone(), data)], uses)?;
        disk.root = None;
        self.replace_disk(disk.clone())?;
        qemu::grow(&evidence, &disk.image, wanted.bytes)
    }

    /// Deletes newly created images that the last completed round does not use, as no VM definition will refer to them.
    pub fn remove_unused(&mut self, uses: &Uses) -> Result<(), Refusal> {
        let used_disks = self.record.holds.as_ref().map_or(&[][..], |round| &round.disks);
        let is_unused = |disk: &mut HomeDisk| {
            disk.new_because.is_some()
                && used_disks.iter().all(|used| used.image.path != disk.image.path)
                && evidence::decide(
                    vec![(disk.image.path.clone(), Data::Copied { is_unchanged: true, is_held: true })],
                    uses,
                )
                .is_ok()
        };
        self.record.disks.extract_if(.., is_unused).try_for_each(|disk| durable::remove(&disk.image.path))?;
        self.save()
    }

    /// Returns true if the image of `target` is known to match its hash index.
    pub fn is_known(&self, target: &DiskTarget) -> bool {
        self.disk(target).is_some_and(|disk| {
            self.volumes.is_unchanged(&disk.image.path, &disk.stamps).unwrap_or(false) && self.index(target).is_ok()
        })
    }

    /// Reads and indexes the image of `target`, unless its index is current. If another program has modified the image,
    /// a new branch is required before the next write.
    pub fn read(&mut self, target: &DiskTarget, clock: &dyn Clock, progress: Progress<'_>) -> Result<(), Refusal> {
        let Some(position) = self.disk_position(target).filter(|_| !self.is_known(target)) else { return Ok(()) };
        let HomeDisk { mut image, root: old_root, .. } = self.record.disks[position].clone();
        // Delete the old index first, so that a disk never has two at a time.
        self.retain_indexes(Some(target))?;
        uncache(&image.path)?;
        let content = WritableImage::open(&image, &self.volumes)?;
        image.bytes = crate::image::Readable::bytes(&content);
        let index_bytes = IndexForm::Leaves.bytes(image.bytes, data_bytes(&content)?);
        let _reservation =
            space::reserve(durable::folder_of(&self.indexes.fuzzy_path(target)), "an index", index_bytes)?;
        let writer = self.indexes.begin(target, image.bytes)?;
        let root = scan(&content, 0, Baseline::None, writer, clock, &mut ProgressSink(progress))?.root;
        drop(content);
        self.indexes.keep(target, &root)?;
        if old_root.is_some_and(|old_root| old_root != root) {
            self.record.branch = None;
            self.drop_round()?;
        }
        self.record.disks[position].image = image;
        self.record_root_hash(target, root)?;
        self.save()
    }

    fn disk_position(&self, target: &DiskTarget) -> Option<usize> {
        self.record.disks.iter().position(|disk| disk.image.target == *target)
    }

    fn record_root_hash(&mut self, target: &DiskTarget, root: Root) -> Result<(), Refusal> {
        for disk in self.record.disks.iter_mut().filter(|disk| disk.image.target == *target) {
            disk.stamps = self.volumes.record(&disk.image.path)?;
            disk.root = Some(root);
        }
        Ok(())
    }

    /// Records the files' metadata again. Opening an image for writing changes it, even if nothing is written.
    fn refresh_stamps(&mut self, target: &DiskTarget) -> Result<(), Refusal> {
        self.root(target).map_or(Ok(()), |root| self.record_root_hash(target, root))
    }

    fn root(&self, target: &DiskTarget) -> Option<Root> {
        self.disk(target)?.root
    }

    fn index(&self, target: &DiskTarget) -> Result<HashIndex, Refusal> {
        let index = self.root(target).map(|root| self.indexes.find(target, &root)).transpose()?;
        index.flatten().ok_or_else(|| Refusal::not_found("index", target.as_str()))
    }

    fn retain_indexes(&self, except: Option<&DiskTarget>) -> Result<(), Refusal> {
        let disks = self.record.disks.iter().filter(|disk| Some(&disk.image.target) != except);
        self.indexes.retain(&disks.filter_map(|disk| Some((disk.image.target.clone(), disk.root?))).collect::<Vec<_>>())
    }
}
