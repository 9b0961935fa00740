//! Extends failback rounds with the operations that a restore needs.
//!
//! A restore reuses the sender's hash indexes instead of reading the images, and fetches its log while the VM runs.
//! Once the VM has stopped, a second (*late*) log covers the blocks that the guest wrote in the meantime.

use std::fs::Metadata;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Root};
use landfall_proto::message::rounds::{NO_BRANCH, OfferedPoint, RoundAnswer, RoundRequest};

use super::leaf_comparison::{ReplicaHost, protocol_error};
use super::rounds::{OpenLog, OutdatedDisk, Scope, leaf_requests};
use super::sources::index_hashes;
use super::{HomeDisk, HomeDisks};
use crate::image::file_system::allocation::{UnitCounter, allocation_unit, record_bytes};
use crate::image::file_system::shared_bytes;
use crate::image::indirect::stored_in;
use crate::image::restore::late_log;
use crate::image::tree::LEAF_BYTES;
use crate::image::{HashIndex, Image, IndexFolder, durable, links, zeroes};

/// Answers requests for hashes from a local index.
struct LocalIndex(HashIndex);

impl ReplicaHost for LocalIndex {
    fn ask(&mut self, requests: Vec<RoundRequest>) -> Result<Vec<RoundAnswer>, Refusal> {
        let answer = |request| match request {
            RoundRequest::Hashes { node_bytes, first, .. } => {
                index_hashes(&self.0, node_bytes, first).map(RoundAnswer::Hashes)
            }
            _ => Err(protocol_error()),
        };
        requests.into_iter().map(answer).collect()
    }
}

/// Estimates the disk space that writing the point open on `host` allocates for `disk`, whose content `index`
/// describes. Returns 0 for a volume.
fn estimate_growth(disk: &OutdatedDisk, index: &HashIndex, host: &mut dyn ReplicaHost) -> Result<u64, Refusal> {
    let file = stored_in(&disk.image.path);
    let Some(metadata) = file.metadata().ok().filter(Metadata::is_file) else { return Ok(0) };
    let allocates_all = links::is_empty(file) || links::has_snapshots(file);
    let unallocated = disk.image.bytes.saturating_sub(512 * metadata.blocks());
    let shared = shared_bytes(file);
    if !allocates_all && unallocated == 0 && shared == 0 {
        return Ok(0);
    }
    let is_zero = |range: Range<u64>| -> Result<bool, Refusal> {
        let first = range.start / LEAF_BYTES;
        let count = range.end.min(index.disk_bytes()).div_ceil(LEAF_BYTES) - first;
        let hashes = index.node_hashes(LEAF_BYTES, first, count as u32)?;
        Ok((first..).zip(hashes).all(|(leaf, hash)| hash == zeroes::node(index.disk_bytes(), LEAF_BYTES, leaf)))
    };
    let mut new_units = UnitCounter::new(allocation_unit(&disk.image));
    let mut rewritten = UnitCounter::new(record_bytes(file).unwrap_or_default().max(LEAF_BYTES));
    // The empty leaves of a unit that has data may be holes too.
    let mut gap_bytes = 0;
    disk.comparison(index).run(host, &mut |_, leaves| {
        for range in leaves.iter().map(|leaf| leaf * LEAF_BYTES..(leaf + 1) * LEAF_BYTES) {
            rewritten.add(&range);
            if new_units.has(&range) || !(allocates_all || is_zero(range.clone())?) {
                continue;
            }
            if allocates_all || is_zero(new_units.units_of(&range))? {
                new_units.add(&range);
            } else {
                gap_bytes += LEAF_BYTES;
            }
        }
        Ok(true)
    })?;
    if allocates_all {
        return Ok(new_units.bytes);
    }
    let in_holes = (new_units.bytes + gap_bytes).min(unallocated);
    Ok(in_holes.saturating_add(shared).min(in_holes.max(rewritten.bytes)))
}

/// The methods of [`HomeDisks`] that are not part of the public API.
pub trait Recovering {
    /// Records that `image` has the root hash `root`, and copies its index from `sender` instead of reading the image.
    /// Returns true if an index is available.
    fn assume(&mut self, image: &Image, root: Root, sender: &IndexFolder) -> Result<bool, Refusal>;
    /// Records that the image of `target` is unchanged since the call to `assume`. The VM must be stopped.
    fn confirm(&mut self, target: &DiskTarget) -> Result<(), Refusal>;
    /// Returns the root hash of the image of `target`, if known.
    fn content(&self, target: &DiskTarget) -> Option<Root>;
    /// Permits overwriting the images, because their content is saved in a recovery point for undoing the restore, or
    /// an operator has discarded it.
    fn allow_overwrite(&mut self) -> Result<(), Refusal>;
    /// Fetches the late log, which reverts the guest's writes since the round started. `point` may list additional
    /// disks after those of the round.
    fn fetch_late(&mut self, point: &OfferedPoint, host: &mut dyn ReplicaHost) -> Result<(), Refusal>;
    /// Estimates each image's growth when `point` is written, from hashes alone. A lack of space would otherwise be
    /// discovered only once the VM is off, or halfway through the batches.
    fn expected_growth(&self, point: &OfferedPoint, host: &mut dyn ReplicaHost) -> Result<Vec<(Image, u64)>, Refusal>;
    /// Returns true if applying the verified log yields exactly the round's recovery point.
    fn is_round_whole(&self) -> bool;
    /// Moves the images' hash indexes into the `sender` folder.
    fn hand_over_indexes(&self, sender: &IndexFolder) -> Result<(), Refusal>;
}

impl Recovering for HomeDisks {
    fn assume(&mut self, image: &Image, root: Root, sender: &IndexFolder) -> Result<bool, Refusal> {
        if self.indexes.find(&image.target, &root)?.is_none() {
            self.indexes.copy_from(sender, &image.target, &root)?;
        }
        self.record.disks.retain(|disk| disk.image.target != image.target);
        self.record.disks.push(HomeDisk {
            image: image.clone(),
            new_because: None,
            root: Some(root),
            stamps: Vec::new(),
        });
        self.record.keeps_tails = true;
        self.save().map(|()| self.index(&image.target).is_ok())
    }

    fn confirm(&mut self, target: &DiskTarget) -> Result<(), Refusal> {
        self.refresh_stamps(target)
    }

    fn content(&self, target: &DiskTarget) -> Option<Root> {
        self.root(target)
    }

    fn allow_overwrite(&mut self) -> Result<(), Refusal> {
        (self.record.branch, self.record.keeps_tails) = (Some(NO_BRANCH), true);
        self.save()
    }

    fn fetch_late(&mut self, point: &OfferedPoint, host: &mut dyn ReplicaHost) -> Result<(), Refusal> {
        let roots = self.roots();
        let round = self.record.round.clone().filter(|round| roots.iter().any(|root| !round.from.contains(root)));
        let Some(mut round) = round else { return Ok(()) };
        let late_path = late_log(&round.log);
        if round.is_whole != Some(true) || !point.disks.starts_with(&round.point.disks) || self.is_checked() {
            return self.drop_round();
        }
        durable::remove(&late_path)?;
        let mut log = OpenLog::resume(&late_path)?;
        for disk in self.outdated_disks(point, &Scope::Whole)? {
            let target = &disk.image.target;
            let index = self.index(target)?;
            let mut fetch = |host: &mut dyn ReplicaHost, leaves: &[u64]| {
                let answers =
                    host.ask(leaf_requests(&index, leaves, |known| RoundRequest::Blocks(disk.number, known))?)?;
                log.append_extents(&disk, answers).map(|()| true)
            };
            let logged = round
                .from
                .iter()
                .find(|(name, _)| name == target && usize::from(disk.number) < round.point.disks.len());
            match logged.map(|(_, root)| self.indexes.find(target, root)).transpose()?.flatten() {
                Some(old_index) => {
                    disk.comparison(&index).run(&mut LocalIndex(old_index), &mut |_, leaves| fetch(host, leaves))?
                }
                None => disk.comparison(&index).run(host, &mut fetch)?,
            };
        }
        log.writer.seal(None)?;
        (round.point, round.from) = (point.clone(), roots);
        self.record.round = Some(round);
        self.save()
    }

    fn expected_growth(&self, point: &OfferedPoint, host: &mut dyn ReplicaHost) -> Result<Vec<(Image, u64)>, Refusal> {
        let mut growth = Vec::new();
        for disk in self.outdated_disks(point, &Scope::Whole)? {
            let bytes = estimate_growth(&disk, &self.index(&disk.image.target)?, host)?;
            growth.extend((bytes > 0).then_some((disk.image, bytes)));
        }
        Ok(growth)
    }

    fn is_round_whole(&self) -> bool {
        self.record.round.as_ref().is_some_and(|round| round.is_whole == Some(true))
    }

    fn hand_over_indexes(&self, sender: &IndexFolder) -> Result<(), Refusal> {
        self.roots().iter().try_for_each(|(target, root)| self.indexes.move_to(sender, target, root))
    }
}
