//! A VM's disks at its home, while a failback or a restore brings them to its points at the other site. Everything blocks.
//!
//! The sender's indexes say what the images hold, and each round is compared with them. So no round depends on an earlier
//! point that the other site would have to keep.
//!
//! | file | what happens there |
//! |---|---|
//! | this one | the record of the images, and reading them |
//! | `comparing` | which leaves differ from a point |
//! | `old_copy` | what the images hold becomes a branch at the other site |
//! | `rounds` | the differences are logged, checked and written |
//! | `restoring` | a restore logs while the VM still runs |
//! | `sources` | what the other site serves the rounds from |

mod comparing;
mod old_copy;
pub(crate) mod restoring;
mod rounds;
pub(crate) mod sources;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

pub use comparing::Holder;
use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Root};
use landfall_proto::message::data::Extent;
use landfall_proto::message::rounds::{OfferedPoint, OldCopyBranch};
use landfall_proto::model::{DiskSpec, PromotionId};
use landfall_proto::seam::Clock;
pub use rounds::Scope;
use serde::{Deserialize, Serialize};

use crate::evidence::{self, Data, Uses};
use crate::folder::export::Progress;
use crate::image::durable::{self, fault};
use crate::image::extent::Order;
use crate::image::qemu::{self, Writable};
use crate::image::unchanged::{Volumes, uncache};
use crate::image::{
    Baseline, ExtentSink, FileStamp, HashIndex, Image, ImageFormat, IndexFolder, IndexForm, data_bytes, room, scan,
};

/// One image.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HomeDisk {
    /// The image.
    pub image: Image,
    /// Why it was made for the VM's return, if it was: no definition names it yet.
    pub new_because: Option<String>,
    /// What it holds; `None` until it has been read.
    root: Option<Root>,
    /// Its files when that was last known.
    stamps: Vec<FileStamp>,
}

/// A round that is written.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct WholeRound {
    /// Its point.
    pub point: OfferedPoint,
    /// The images that hold it. A later round may be about to give a disk another one.
    pub disks: Vec<HomeDisk>,
}

/// What outlasts a crash.
#[derive(Default, Serialize, Deserialize)]
struct Record {
    disks: Vec<HomeDisk>,
    /// The branch that keeps what the images held before the first round.
    branch: Option<OldCopyBranch>,
    /// The last round that was written whole.
    holds: Option<WholeRound>,
    round: Option<rounds::OpenRound>,
    /// Whether an image may be larger than the point's disk. The rest of it then stays as it is.
    #[serde(default)]
    keeps_tails: bool,
}

/// The disks of one VM. Keeping this between rounds spares reading volumes and logs again.
pub struct HomeDisks {
    /// The images that are volumes, held.
    pub volumes: Volumes,
    record: Record,
    file: PathBuf,
    indexes: IndexFolder,
    /// How far the old copy is uploaded, and into which branch.
    uploaded: Option<(PromotionId, Order)>,
    log: Option<rounds::OpenLog>,
}

struct Reading<'a>(Progress<'a>);

impl ExtentSink for Reading<'_> {
    fn extent(&mut self, _: Extent) -> Result<(), Refusal> {
        Ok(())
    }

    fn progress(&mut self, offset: u64) -> Result<(), Refusal> {
        (self.0)(offset)
    }
}

impl HomeDisks {
    /// Opens the record in `file`, or begins it. No sender uses the `indexes` meanwhile.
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

    /// The images.
    pub fn disks(&self) -> &[HomeDisk] {
        &self.record.disks
    }

    /// That of `target`.
    pub fn disk(&self, target: &DiskTarget) -> Option<&HomeDisk> {
        self.record.disks.iter().find(|disk| disk.image.target == *target)
    }

    /// The last round that was written whole.
    pub fn holds(&self) -> Option<&WholeRound> {
        self.record.holds.as_ref()
    }

    /// The branch that keeps what the images held, once there is one.
    pub fn branch(&self) -> Option<OldCopyBranch> {
        self.record.branch
    }

    /// Takes an `image` of the old copy. It is read, and kept in a branch, before anything more is written.
    pub fn add_old(&mut self, image: Image) -> Result<(), Refusal> {
        self.record.branch = None;
        self.put(HomeDisk { image, new_because: None, root: None, stamps: Vec::new() })
    }

    /// Gives `disk` a new, empty image at `path`. The one that it had stays as it is.
    pub fn add_new(&mut self, disk: &DiskSpec, path: PathBuf, why: String) -> Result<(), Refusal> {
        let image = Image { target: disk.target.clone(), path, format: ImageFormat::Qcow2, bytes: disk.bytes };
        qemu::create(&image)?;
        self.put(HomeDisk { image, new_because: Some(why), root: None, stamps: Vec::new() })
    }

    fn put(&mut self, new: HomeDisk) -> Result<(), Refusal> {
        self.drop_round()?;
        self.record.disks.retain(|disk| disk.image.target != new.image.target);
        self.record.disks.push(new);
        self.save()
    }

    /// Makes the image of `wanted` as large as that, if it is smaller. It is then read again.
    pub fn grow(&mut self, wanted: &DiskSpec, uses: &Uses) -> Result<(), Refusal> {
        let Some(mut disk) = self.disk(&wanted.target).filter(|disk| disk.image.bytes < wanted.bytes).cloned() else {
            return Ok(());
        };
        let data =
            Data::Copied { is_unchanged: true, is_held: self.record.branch.is_some() || disk.new_because.is_some() };
        let evidence = evidence::decide(vec![(disk.image.path.clone(), data)], uses)?;
        disk.root = None;
        self.put(disk.clone())?;
        qemu::grow(&evidence, &disk.image, wanted.bytes)
    }

    /// Removes the new images that the last whole round does not have: no definition will name them.
    pub fn remove_unused(&mut self, uses: &Uses) -> Result<(), Refusal> {
        let held = self.record.holds.as_ref().map_or(&[][..], |whole| &whole.disks);
        let is_unused = |disk: &mut HomeDisk| {
            disk.new_because.is_some()
                && held.iter().all(|one| one.image.path != disk.image.path)
                && evidence::decide(
                    vec![(disk.image.path.clone(), Data::Copied { is_unchanged: true, is_held: true })],
                    uses,
                )
                .is_ok()
        };
        self.record.disks.extract_if(.., is_unused).try_for_each(|disk| durable::remove(&disk.image.path))?;
        self.save()
    }

    /// Whether the image of `target` is certainly as its index says.
    pub fn is_known(&self, target: &DiskTarget) -> bool {
        self.disk(target).is_some_and(|disk| {
            self.volumes.is_unchanged(&disk.image.path, &disk.stamps).unwrap_or(false) && self.index(target).is_ok()
        })
    }

    /// Reads the image of `target`, unless it is known. If somebody else has written it, that is kept in another branch.
    pub fn read(&mut self, target: &DiskTarget, clock: &dyn Clock, progress: Progress<'_>) -> Result<(), Refusal> {
        let Some(at) = self.place_of(target).filter(|_| !self.is_known(target)) else { return Ok(()) };
        let HomeDisk { mut image, root: before, .. } = self.record.disks[at].clone();
        // First, so that no disk has two indexes at a time.
        self.retain_indexes(Some(target))?;
        uncache(&image.path)?;
        let content = Writable::open(&image, &self.volumes)?;
        image.bytes = crate::image::Readable::bytes(&content);
        let index_bytes = IndexForm::Leaves.bytes(image.bytes, data_bytes(&content)?);
        let _room = room::reserve(durable::folder_of(&self.indexes.fuzzy_path(target)), "an index", index_bytes)?;
        let writer = self.indexes.begin(target, image.bytes)?;
        let root = scan(&content, 0, Baseline::None, writer, clock, &mut Reading(progress))?.root;
        drop(content);
        self.indexes.keep(target, &root)?;
        if before.is_some_and(|before| before != root) {
            self.record.branch = None;
            self.drop_round()?;
        }
        self.record.disks[at].image = image;
        self.record_root(target, root)?;
        self.save()
    }

    fn place_of(&self, target: &DiskTarget) -> Option<usize> {
        self.record.disks.iter().position(|disk| disk.image.target == *target)
    }

    fn record_root(&mut self, target: &DiskTarget, root: Root) -> Result<(), Refusal> {
        for disk in self.record.disks.iter_mut().filter(|disk| disk.image.target == *target) {
            disk.stamps = self.volumes.record(&disk.image.path)?;
            disk.root = Some(root);
        }
        Ok(())
    }

    /// Opening an image for writing changes its stamps, although Landfall has written nothing.
    fn renew_stamps(&mut self, target: &DiskTarget) -> Result<(), Refusal> {
        self.root(target).map_or(Ok(()), |root| self.record_root(target, root))
    }

    fn root(&self, target: &DiskTarget) -> Option<Root> {
        self.disk(target)?.root
    }

    fn index(&self, target: &DiskTarget) -> Result<HashIndex, Refusal> {
        let found = self.root(target).map(|root| self.indexes.find(target, &root)).transpose()?;
        found.flatten().ok_or_else(|| Refusal::not_found("index", target.as_str()))
    }

    fn retain_indexes(&self, except: Option<&DiskTarget>) -> Result<(), Refusal> {
        let disks = self.record.disks.iter().filter(|disk| Some(&disk.image.target) != except);
        self.indexes.retain(&disks.filter_map(|disk| Some((disk.image.target.clone(), disk.root?))).collect::<Vec<_>>())
    }
}
