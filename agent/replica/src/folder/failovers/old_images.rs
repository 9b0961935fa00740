//! Tracks the images that a VM left behind on this node, and updates them to a recovery point for its return.
//!
//! The file `old-images` records which point each image contains. An entry is cleared before the first write, and
//! names the new point only after all written data has been read back from disk. After a crash, the image is compared
//! with the point leaf by leaf. All functions perform blocking I/O.

mod leaf_ranges;

use std::path::{Path, PathBuf};

use landfall_proto::id::{DiskTarget, Root, UnixMillis};
use landfall_proto::model::{DiskSpec, FailoverId, PointName};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use self::leaf_ranges::{align_to_leaves, mismatched_ranges};
use crate::codes;
use crate::evidence::{self, Data, Evidence, FileUse, User, Uses};
use crate::folder::branches::branch;
use crate::folder::manifest::{DiskEntry, Manifest, PointEntry};
use crate::folder::reading::diff::disk_difference;
use crate::folder::reading::export::{PinnedPoint, Progress};
use crate::folder::reading::read_back;
use crate::image::damage::{check_header, is_damage};
use crate::image::durable::{self, fault};
use crate::image::indirect::{network_name, stored_in};
use crate::image::qemu::{self, WritableImage};
use crate::image::unchanged::{Volumes, uncache};
use crate::image::{FileStamp, Image, ImageFormat, Source, file_system::mounts, links};

pub(crate) const RECORD_FILE: &str = "old-images";

/// The record of the images that a VM left behind on this node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OldImages {
    /// The failover that moved the VM away.
    pub left_by: FailoverId,
    /// The point that was made from the images, until it has been verified.
    #[serde(rename = "unheld")]
    unverified: Option<PointName>,
    /// Whether the images' point was saved as the branch `left_by`. If so, a missing branch was discarded or expired.
    pub is_held: bool,
    /// Whether the other site received all data of the images, in which case the branch expires.
    #[serde(default)]
    pub was_sent: bool,
    /// Where the file systems of the images were mounted.
    #[serde(default)]
    pub mount_points: Vec<PathBuf>,
    images: Vec<OldImage>,
    #[serde(skip)]
    file: PathBuf,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct OldImage {
    image: Image,
    /// The sequence number and root hash of the image's content, or `None` while the image is being written.
    holds: Option<(u64, Root)>,
    /// The file stamps from when the content was last known, or `None` if not hashed since the VM left.
    #[serde(default)]
    stamps: Option<Vec<FileStamp>>,
    /// Set to the reason if the image was newly created for the VM's return. No VM definition refers to it yet.
    #[serde(default)]
    new_because: Option<String>,
}

/// The inputs for updating old images.
pub struct Writing<'a> {
    /// The recovery point to write into the images.
    pub to: &'a PinnedPoint,
    /// The [`OldImages::points`] that are still listed.
    pub earlier: &'a [PinnedPoint],
    /// The other users of this host's files, as returned by [`with_neighbours`].
    pub uses: &'a Uses,
    /// The block devices that are still open exclusively from an earlier update.
    pub volumes: &'a mut Volumes,
}

/// Copies the record from a replica's `folder` into the `copy` that is about to replace it. If no branch has the
/// images' content, the record is dropped instead, so that the images are never overwritten.
pub(in crate::folder) fn copy_record(folder: &Path, copy: &Path) -> Result<(), Refusal> {
    let Some(old) = OldImages::read(folder).filter(|old| old.is_held) else { return Ok(()) };
    OldImages { file: copy.join(RECORD_FILE), ..old }.save()
}

/// Extends `uses` with the files needed by loop devices and by other images in the folders of `images`.
pub fn with_neighbours(uses: Uses, images: &[Image]) -> Uses {
    let mut uses = uses?;
    let loop_files = links::loop_devices().into_iter().map(|(device, file)| (device, vec![file]));
    let neighbours = images.iter().map(|image| stored_in(&image.path)).filter(|path| path.exists()).map(links::beside);
    let mut neighbours: Vec<_> = neighbours.collect::<Result<Vec<_>, _>>()?.into_iter().flatten().collect();
    for (other, needed) in &mut neighbours {
        // An image in `images` is written together with its data file, so it does not count as another user.
        if images.iter().any(|image| links::identity(&image.path) == links::identity(other)) {
            *needed = links::bases(other)?;
        }
    }
    for (other, needed) in neighbours.into_iter().chain(loop_files) {
        let user = User::Image(other);
        uses.extend(needed.into_iter().map(|path| FileUse { is_base: true, ..FileUse::named(path, &user) }));
    }
    Ok(uses)
}

/// Fails if `images` cannot receive the VM's `disks`, without reading their data. Used in both planning and execution.
pub fn refuse_unfit(images: &[Image], disks: &[DiskSpec], uses: &Uses, volumes: &mut Volumes) -> Result<(), Refusal> {
    for image in images {
        let Some(disk) = disks.iter().find(|disk| disk.target == image.target) else { continue };
        if network_name(&image.path).is_none() && !stored_in(&image.path).exists() {
            return Err(unusable_image_error(image, "is missing"));
        }
        if let Some(why) = check_header(image).err().filter(is_damage) {
            return Err(Refusal::new(Class::Refused, codes::OLD_IMAGE_UNUSABLE, why.message));
        }
        if image.bytes > disk.bytes {
            return Err(unusable_image_error(image, "is larger than the VM's current disk"));
        }
        if image.bytes < disk.bytes && !qemu::can_grow(image) {
            let why = "is smaller than the VM's current disk and cannot be enlarged automatically";
            return Err(unusable_image_error(image, why));
        }
        links::written(&image.path)?.iter().try_for_each(|file| evidence::refuse_used(file, uses, |_| true))?;
        volumes.hold(&image.path)?;
    }
    Ok(())
}

impl OldImages {
    pub(super) fn empty(folder: &Path, left_by: FailoverId) -> Self {
        let (mount_points, images, file) = (Vec::new(), Vec::new(), folder.join(RECORD_FILE));
        Self { left_by, unverified: None, is_held: true, was_sent: true, mount_points, images, file }
    }

    pub(super) fn record(mut self, point: &PointEntry, sent_root: Root, images: &[Image]) -> Result<(), Refusal> {
        let old = |image: &Image| {
            let holds = Some((point.sequence, point.disk(&image.target)?.root));
            Some(OldImage { image: image.clone(), holds, stamps: None, new_because: None })
        };
        self.unverified = Some(PointName { sequence: point.sequence, root: point.root });
        (self.is_held, self.was_sent) = (false, point.root == sent_root);
        self.mount_points = images.iter().filter_map(|image| mounts::mount_point_of(stored_in(&image.path))).collect();
        self.images = images.iter().filter_map(old).collect();
        self.save()
    }

    /// Returns the point that was made from the images, if it is still listed.
    pub(super) fn point_to_hold(&mut self, manifest: &Manifest) -> Option<PointName> {
        // After a planned move, version 0.2.0 recorded the point only per image.
        self.was_sent |= self.unverified.is_none();
        let point = manifest.point(self.unverified.map(|point| point.sequence).or(self.points().next())?)?;
        Some(PointName { sequence: point.sequence, root: point.root })
    }

    pub(super) fn mark_held(&mut self, point: PointName) {
        (self.unverified, self.is_held) = (Some(point), true);
    }

    /// Postpones the expiry of the images' branch in the folder `replica`, if it expires, and saves the record.
    pub(super) fn postpone_expiry(&self, replica: &Path, until: UnixMillis) -> Result<(), Refusal> {
        let folder = branch::branch_folder(replica, self.left_by);
        if self.was_sent && self.unverified.is_some() && folder.exists() {
            branch::set_expiry(&folder, Some(until))?;
        }
        self.save()
    }

    /// Reads the record from the replica `folder`. Does not need an open store.
    pub fn read(folder: &Path) -> Option<Self> {
        let file = folder.join(RECORD_FILE);
        let record: Self = serde_json::from_slice(&std::fs::read(&file).ok()?).ok()?;
        Some(Self { file, ..record })
    }

    /// Removes the record: the VM runs from its images again, or never will.
    pub fn forget(self) -> Result<(), Refusal> {
        durable::remove(&self.file)?;
        durable::sync_folder(durable::folder_of(&self.file))
    }

    /// Drops the images of `excluded` disks, which version 0.2.0 may have recorded.
    pub fn leave_out(&mut self, excluded: &[DiskTarget]) {
        self.images.retain(|old| old.new_because.is_some() || !excluded.contains(&old.image.target));
    }

    /// Returns all recorded images.
    pub fn images(&self) -> Vec<Image> {
        self.filter_images(|_| true)
    }

    /// Returns the images that were newly created for the VM's return, each with the reason.
    pub fn new_images(&self) -> Vec<(Image, String)> {
        self.images.iter().filter_map(|old| Some((old.image.clone(), old.new_because.clone()?))).collect()
    }

    /// Returns the partly written images that a VM definition may refer to. No VM may start from them.
    pub fn unfinished(&self) -> Vec<Image> {
        self.filter_images(|old| old.holds.is_none() && old.new_because.is_none())
    }

    fn filter_images(&self, predicate: impl Fn(&OldImage) -> bool) -> Vec<Image> {
        self.images.iter().filter(|old| predicate(old)).map(|old| old.image.clone()).collect()
    }

    /// Assigns `disk` a new, empty image at `path`. The previous image file is left unchanged.
    pub fn replace(&mut self, disk: &DiskSpec, path: PathBuf, why: String) -> Result<(), Refusal> {
        let image = Image { target: disk.target.clone(), path, format: ImageFormat::Qcow2, bytes: disk.bytes };
        // Once dropped from this record, a partly written image would no longer prevent its VM from starting.
        if let Some(unfinished) = self.unfinished().iter().find(|old| old.target == disk.target) {
            return Err(unusable_image_error(unfinished, "is half written"));
        }
        qemu::create(&image)?;
        self.images.retain(|old| old.image.target != disk.target);
        self.images.push(OldImage { image, holds: None, stamps: None, new_because: Some(why) });
        self.save()
    }

    /// Deletes the newly created images that are unused and contain only data of a recovery point.
    pub fn remove_new(&mut self, uses: &Uses) -> Result<(), Refusal> {
        for at in (0..self.images.len()).rev() {
            let OldImage { image, holds, stamps, new_because: Some(_) } = &self.images[at] else { continue };
            let is_unchanged = |stamps: &Vec<_>| Volumes::default().is_unchanged(&image.path, stamps).unwrap_or(false);
            let is_unchanged = holds.is_none() || stamps.as_ref().is_some_and(is_unchanged);
            if evidence::decide(vec![(image.path.clone(), Data::Copied { is_unchanged, is_held: true })], uses).is_ok()
            {
                durable::remove(&image.path)?;
                self.images.remove(at);
                self.save()?;
            }
        }
        Ok(())
    }

    /// Returns the sequence numbers of the points that the images contain.
    pub fn points(&self) -> impl Iterator<Item = u64> {
        self.images.iter().filter_map(|old| Some(old.holds?.0))
    }

    /// Returns the sequence number of the point that the image of `target` contains.
    pub fn point_of(&self, target: &DiskTarget) -> Option<u64> {
        Some(self.images.iter().find(|old| old.image.target == *target)?.holds?.0)
    }

    /// Fails unless all images may be overwritten. The first call can take hours, and later ones reuse its results.
    pub fn check(&mut self, writing: &mut Writing<'_>, progress: Progress<'_>) -> Result<(), Refusal> {
        let to = writing.to.entry();
        let disks: Vec<_> =
            to.disks.iter().map(|disk| DiskSpec { target: disk.target.clone(), bytes: disk.bytes }).collect();
        refuse_unfit(&self.images(), &disks, writing.uses, writing.volumes)?;
        if let Some(point) = self.unverified.filter(|_| self.is_held) {
            match writing.earlier.iter().find(|pinned| pinned.entry().root == point.root) {
                Some(pinned) => pinned.verify(&mut |_| progress(0))?,
                None => self.verify_former_branch(progress)?,
            }
            self.unverified = None;
        }
        for at in 0..self.images.len() {
            if to.disk(&self.images[at].image.target).is_some() {
                self.overwrite_evidence(at, writing, &mut |_| progress(0))?;
            }
        }
        Ok(())
    }

    /// Writes the ranges that differ from the target point into the images. `progress` receives a percentage and can
    /// abort. If there is no evidence that an image may be overwritten, the error's field names the disk.
    pub fn update(&mut self, writing: &mut Writing<'_>, progress: Progress<'_>) -> Result<(), Refusal> {
        // Check all images before writing any, so that a VM that cannot return keeps its images unchanged.
        self.check(writing, progress)?;
        let to = writing.to.entry();
        let pending = (0..).zip(&self.images).filter_map(|(at, old)| Some((at, to.disk(&old.image.target)?)));
        let pending: Vec<(usize, &DiskEntry)> = pending.collect();
        let total_bytes = pending.iter().map(|(_, disk)| disk.bytes).sum::<u64>().max(1);
        let mut done = 0;
        for (at, disk) in pending {
            let mut report = |offset: u64| progress((u128::from(done + offset) * 100 / u128::from(total_bytes)) as u64);
            if self.images[at].holds.is_none_or(|(_, root)| root != disk.root) {
                // Check again, because writing the previous images may have taken hours.
                let evidence = self.overwrite_evidence(at, writing, &mut |_| report(0))?;
                self.write_image(at, (disk, &evidence), writing, &mut report)?;
                self.images[at].stamps = Some(writing.volumes.record(&self.images[at].image.path)?);
            }
            self.images[at].holds = Some((to.sequence, disk.root));
            self.save()?;
            done += disk.bytes;
        }
        Ok(())
    }

    /// Returns the evidence that an image may be overwritten. Hashes the image unless it is known to be unchanged.
    fn overwrite_evidence(
        &mut self,
        index: usize,
        writing: &mut Writing<'_>,
        progress: Progress<'_>,
    ) -> Result<Evidence, Refusal> {
        let OldImage { image, holds, stamps, new_because } = &mut self.images[index];
        let is_unchanged = match (*holds, stamps.as_deref()) {
            // The image is partly written, and no VM has been allowed to start from it since.
            (None, _) => true,
            (_, Some(stamps)) if writing.volumes.is_unchanged(&image.path, stamps)? => true,
            (Some((_, root)), _) => {
                uncache(&image.path)?;
                let actual =
                    read_back::compute_root(&WritableImage::open(image, writing.volumes)?, &mut |piece, _| {
                        progress(piece.offset)
                    })?;
                *stamps = (actual == Some(root.0)).then(|| writing.volumes.record(&image.path)).transpose()?;
                stamps.is_some()
            }
        };
        let data = Data::Copied { is_unchanged, is_held: self.is_held || new_because.is_some() };
        let files = links::written(&image.path)?.into_iter().map(|file| (file, data));
        evidence::decide(files.collect(), writing.uses).map_err(|why| why.field(image.target.as_str()))
    }

    fn write_image(
        &mut self,
        index: usize,
        (disk, evidence): (&DiskEntry, &Evidence),
        Writing { to, earlier, volumes, .. }: &Writing<'_>,
        progress: Progress<'_>,
    ) -> Result<(), Refusal> {
        let leaves = to.valid_leaf_hashes(disk)?;
        let source = to.open_disk(disk)?;
        if self.images[index].image.bytes < disk.bytes {
            self.images[index].holds = None;
            self.save()?;
            qemu::grow(evidence, &self.images[index].image, disk.bytes)?;
            self.images[index].image.bytes = disk.bytes;
        }
        let OldImage { image, holds, .. } = self.images[index].clone();
        let writable = WritableImage::open(&image, volumes)?;
        let is_base = |point: &&PinnedPoint| {
            holds.is_some_and(|(_, root)| point.entry().disk(&disk.target).is_some_and(|disk| disk.root == root))
        };
        let ranges = match earlier.iter().find(is_base) {
            Some(base) => align_to_leaves(&disk_difference(base, to, &disk.target, usize::MAX)?.ranges, disk.bytes),
            None => mismatched_ranges(&writable, 0..disk.bytes, &leaves, progress)?,
        };
        self.images[index].holds = None;
        self.save()?;
        for range in &ranges {
            read_back::verify_range(
                &source,
                range.clone(),
                &leaves,
                &mut |piece, mismatches| match mismatches.first() {
                    Some((range, why)) => Err(to.damaged_error(disk, range.clone(), why)),
                    None => {
                        progress(piece.offset)?;
                        writable.write_at(evidence, piece.offset, piece.length, piece.data)
                    }
                },
            )?;
        }
        writable.flush()?;
        // Reopen and evict, so that verification reads the disk rather than QEMU's or the kernel's cache.
        drop(writable);
        uncache(&image.path)?;
        let writable = WritableImage::open(&image, volumes)?;
        for range in ranges {
            if !mismatched_ranges(&writable, range, &leaves, progress)?.is_empty() {
                return Err(unusable_image_error(&image, "returned different data when read back after writing"));
            }
        }
        Ok(())
    }

    /// Verifies the branch in the former replica folder where it remained when a copy replaced the replica. Succeeds if
    /// there is no such branch: it was then discarded or has expired.
    fn verify_former_branch(&self, progress: Progress<'_>) -> Result<(), Refusal> {
        branch::ensure_listable(durable::folder_of(&self.file))?;
        let former_folders = branch::former_folders(durable::folder_of(&self.file));
        let mut branches = former_folders.iter().flat_map(|folder| branch::described_in(folder));
        let Some(saved_branch) = branches.find(|branch| branch.id == self.left_by) else { return Ok(()) };
        let disks = saved_branch.disks(&[])?;
        for OldImage { image, holds, .. } in self.images.iter().filter(|old| old.new_because.is_none()) {
            let Some((_, root)) = holds else { continue };
            let branch_root = match disks.iter().find(|disk| disk.target == image.target) {
                Some(disk) => read_back::compute_root(&Source::open(disk)?, &mut |_, _| progress(0))?,
                None => None,
            };
            if branch_root != Some(root.0) {
                let why = format!("holds data that branch {} does not have", self.left_by);
                return Err(unusable_image_error(image, &why));
            }
        }
        Ok(())
    }

    fn save(&self) -> Result<(), Refusal> {
        let bytes = serde_json::to_vec_pretty(self).map_err(|error| fault("write", &self.file, &error.into()))?;
        durable::replace(&self.file, &bytes)
    }
}

fn unusable_image_error(image: &Image, why: &str) -> Refusal {
    let message = format!("the image {} {why}", quoted(&image.path.to_string_lossy()));
    Refusal::new(Class::Refused, codes::OLD_IMAGE_UNUSABLE, message)
}

/// Returns true if the replica in `folder` is available and has no [`OldImages`] record, not even an unreadable one.
/// Performs blocking I/O.
pub fn has_no_old_images(folder: &Path) -> bool {
    folder.join(crate::folder::layout::MANIFEST).exists()
        && folder.join(RECORD_FILE).try_exists().is_ok_and(|exists| !exists)
}

#[cfg(test)]
#[path = "old_images_tests.rs"]
mod tests;
