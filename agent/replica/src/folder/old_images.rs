//! The images that a VM had on this node before it left, and bringing them up to a point so that it runs from them again.
//!
//! The record says what each image holds. It says "unknown" before the first byte is written, and names the new point only
//! after all that was written has been read back. After a crash the image is compared with the point, leaf by leaf.
//! Everything here blocks.

use std::ops::Range;
use std::path::PathBuf;

use landfall_proto::id::Root;
use landfall_proto::model::{PointName, PromotionId};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use super::diff::disk_difference;
use super::export::{PinnedPoint, Progress};
use super::manifest::DiskEntry;
use super::read_back::{self, sound_leaves};
use super::store::ReplicaStore;
use crate::image::durable::{self, fault};
use crate::image::qemu::Writable;
use crate::image::{FileStamp, HashIndex, Image, LEAF_BYTES, Readable};

const RECORD: &str = "old-images";

/// What is known of a VM's old images.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OldImages {
    /// The failover by which the VM left.
    pub left_by: PromotionId,
    /// The point that was made of the images, as long as it is the only other place with what they have.
    unheld: Option<PointName>,
    /// Whether that point is held as the branch `left_by`.
    pub is_held: bool,
    images: Vec<OldImage>,
    #[serde(skip)]
    file: PathBuf,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct OldImage {
    image: Image,
    /// The point whose disk it holds, and that disk's root; `None` while it is being written.
    holds: Option<(u64, Root)>,
    /// Whether it has been hashed since the VM left.
    is_checked: bool,
    /// When its file was last written then.
    written_nanos: Option<i128>,
}

impl ReplicaStore {
    /// Records that `images` hold the point `sequence`. With `is_branch` the other site never got that content.
    pub fn record_old_images(
        &self,
        left_by: PromotionId,
        is_branch: bool,
        sequence: u64,
        images: &[Image],
    ) -> Result<(), Refusal> {
        let point = self.manifest.point(sequence).ok_or_else(|| Refusal::not_found("point", &sequence.to_string()))?;
        let old = |image: &Image| {
            let holds = Some((sequence, point.disk(&image.target)?.root));
            Some(OldImage { image: image.clone(), holds, is_checked: false, written_nanos: None })
        };
        let (images, file) = (images.iter().filter_map(old).collect(), self.layout().path(RECORD));
        let unheld = is_branch.then_some(PointName { sequence, root: point.root });
        OldImages { left_by, unheld, is_held: false, images, file }.save()
    }

    /// The record of the images with which the VM left by `left_by`.
    pub fn old_images(&self, left_by: PromotionId) -> Option<OldImages> {
        let file = self.layout().path(RECORD);
        let found: OldImages = serde_json::from_slice(&std::fs::read(&file).ok()?).ok()?;
        (found.left_by == left_by).then_some(OldImages { file, ..found })
    }

    /// The VM runs from its images again, so the record says nothing any more.
    pub fn forget_old_images(&self) -> Result<(), Refusal> {
        durable::remove(&self.layout().path(RECORD))?;
        durable::sync_folder(self.layout().folder())
    }

    /// Keeps what only the old copy wrote as a branch, which stays until an operator removes it.
    pub fn hold_old_point(&mut self, old: &mut OldImages) -> Result<(), Refusal> {
        let Some(point) = old.unheld.filter(|_| !old.is_held) else { return Ok(()) };
        if !self.branches.contains_key(&old.left_by) {
            if self.manifest.point(point.sequence).is_none() {
                let message = "only the old images have what the old copy wrote: its recovery point is gone";
                return Err(Refusal::new(Class::Refused, "old_point_gone", message));
            }
            self.begin_run(old.left_by, point, false)?.make(&|_| false, &mut |_| Ok(()))?;
            self.retain_branch(old.left_by)?;
        }
        old.is_held = true;
        old.save()
    }
}

impl OldImages {
    /// The images.
    pub fn images(&self) -> Vec<Image> {
        self.images.iter().map(|old| old.image.clone()).collect()
    }

    /// Those that hold no point: nothing may start from them.
    pub fn unfinished(&self) -> Vec<Image> {
        self.images.iter().filter(|old| old.holds.is_none()).map(|old| old.image.clone()).collect()
    }

    /// The points that the images hold.
    pub fn points(&self) -> impl Iterator<Item = u64> {
        self.images.iter().filter_map(|old| Some(old.holds?.0))
    }

    /// Writes into the images what differs from `to`. `earlier` has those of [`OldImages::points`] that are still
    /// listed. `progress` gets the percent.
    pub fn update(&mut self, to: &PinnedPoint, earlier: &[PinnedPoint], progress: Progress<'_>) -> Result<(), Refusal> {
        let disks = self.images.iter().filter_map(|old| Some((&old.image, to.entry().disk(&old.image.target)?)));
        if let Some((image, _)) = disks.clone().find(|(image, disk)| image.bytes != disk.bytes) {
            return Err(unusable(image, "has another size than the disk has now"));
        }
        if let Some(point) = self.unheld {
            // A branch that is gone was discarded by an operator.
            let held = earlier.iter().find(|held| held.entry().sequence == point.sequence);
            held.map_or(Ok(()), |held| held.verify(&mut |_| progress(0)))?;
            self.unheld = None;
        }
        // All of them before any is written: a VM that cannot come home keeps its images as they are.
        for at in 0..self.images.len() {
            self.check(at, &mut |_| progress(0))?;
        }
        let (all, mut done) = (self.images.iter().map(|old| old.image.bytes).sum::<u64>().max(1), 0);
        for at in 0..self.images.len() {
            let Image { target, bytes, .. } = self.images[at].image.clone();
            if let Some(disk) = to.entry().disk(&target) {
                let mut within = |offset: u64| progress((u128::from(done + offset) * 100 / u128::from(all)) as u64);
                self.write(at, (to, disk), earlier, &mut within)?;
            }
            done += bytes;
        }
        self.save()
    }

    /// Refuses an image that does not hold what the record says: what it has instead is nowhere else.
    fn check(&mut self, at: usize, progress: Progress<'_>) -> Result<(), Refusal> {
        let old = &mut self.images[at];
        let written_nanos = last_written(&old.image)?;
        let Some((_, root)) = old.holds.filter(|_| !old.is_checked || old.written_nanos != written_nanos) else {
            return Ok(());
        };
        let image = Writable::open(&old.image)?;
        let found = read_back::root(&image, &mut |piece, _| progress(piece.offset));
        image.close();
        if found? != Some(root.0) {
            return Err(unusable(&old.image, "was changed after the VM had left"));
        }
        (old.is_checked, old.written_nanos) = (true, last_written(&old.image)?);
        Ok(())
    }

    fn write(
        &mut self,
        at: usize,
        (to, disk): (&PinnedPoint, &DiskEntry),
        earlier: &[PinnedPoint],
        progress: Progress<'_>,
    ) -> Result<(), Refusal> {
        let (OldImage { image, holds, .. }, sequence) = (self.images[at].clone(), to.entry().sequence);
        if holds.is_none_or(|(_, root)| root != disk.root) {
            let lost = || to.damaged(disk, 0..disk.bytes, "its leaf hashes are lost");
            let (leaves, source) = (sound_leaves(to.layout(), disk).ok_or_else(lost)?, to.open(disk)?);
            let written = Writable::open(&image)?;
            let is_base = |point: &&PinnedPoint| {
                holds.is_some_and(|(_, root)| point.entry().disk(&disk.target).is_some_and(|disk| disk.root == root))
            };
            let ranges = match earlier.iter().find(is_base) {
                Some(base) => whole_leaves(&disk_difference(base, to, &disk.target, usize::MAX)?.ranges, disk.bytes),
                None => differing(&written, 0..disk.bytes, &leaves, progress)?,
            };
            self.images[at].holds = None;
            self.save()?;
            for range in &ranges {
                read_back::compare(&source, range.clone(), &leaves, &mut |piece, wrong| match wrong.first() {
                    Some((range, why)) => Err(to.damaged(disk, range.clone(), why)),
                    None => {
                        written.write_at(piece.offset, piece.length, piece.data).and_then(|()| progress(piece.offset))
                    }
                })?;
            }
            written.flush()?;
            for range in ranges {
                if !differing(&written, range, &leaves, &mut |_| Ok(()))?.is_empty() {
                    return Err(unusable(&image, "does not give back what was written into it"));
                }
            }
            written.close();
        }
        let written_nanos = last_written(&image)?;
        self.images[at] = OldImage { image, holds: Some((sequence, disk.root)), is_checked: true, written_nanos };
        self.save()
    }

    fn save(&self) -> Result<(), Refusal> {
        let bytes = serde_json::to_vec_pretty(self).map_err(|error| fault("write", &self.file, &error.into()))?;
        durable::replace(&self.file, &bytes)
    }
}

fn last_written(image: &Image) -> Result<Option<i128>, Refusal> {
    Ok(FileStamp::of(&image.path)?.map(|stamp| stamp.mtime_nanos))
}

/// The leaves of `content` within `range` that do not have their hashes, joined.
fn differing(
    content: &dyn Readable,
    range: Range<u64>,
    leaves: &HashIndex,
    progress: Progress<'_>,
) -> Result<Vec<Range<u64>>, Refusal> {
    let mut found = Vec::new();
    read_back::compare(content, range, leaves, &mut |piece, wrong| {
        wrong.into_iter().for_each(|(range, _)| join(&mut found, range));
        progress(piece.offset)
    })?;
    Ok(found)
}

/// `ranges`, each an offset and a length, widened to leaves.
fn whole_leaves(ranges: &[(u64, u64)], bytes: u64) -> Vec<Range<u64>> {
    let mut found = Vec::new();
    for (offset, length) in ranges {
        join(&mut found, offset - offset % LEAF_BYTES..(offset + length).next_multiple_of(LEAF_BYTES).min(bytes));
    }
    found
}

fn join(ranges: &mut Vec<Range<u64>>, next: Range<u64>) {
    match ranges.last_mut() {
        Some(last) if next.start <= last.end => last.end = next.end,
        _ => ranges.push(next),
    }
}

fn unusable(image: &Image, why: &str) -> Refusal {
    let message = format!("the image {} {why}", quoted(&image.path.to_string_lossy()));
    Refusal::new(Class::Refused, "old_image_unusable", message)
}

#[cfg(test)]
#[path = "old_images_test.rs"]
mod tests;
