//! Verifies that the files of a replica copy match the points in its manifest, without reading data twice.
//!
//! The first point of a disk is read in full, which also builds the disk's index. For each later point, only the
//! clusters in its overlays are read; all other ranges inherit the previous point's result. The cost of a point is thus
//! proportional to its changes, and the index ends up describing the newest point. A point that shares no files with
//! its predecessor is read in full.
//!
//! Damage is recorded per leaf (64 KiB), for every affected point. All functions perform blocking I/O.

use std::collections::BTreeMap;
use std::ops::Range;

use landfall_proto::Refusal;
use landfall_proto::id::DiskTarget;

use crate::folder::chains::chain::{self, OwnClusters, PointDisk};
use crate::folder::damage::proofs::Damage;
use crate::folder::damage::verify::{find_disk_damage, push_damage};
use crate::folder::layout::{Layout, spare_leaves_name};
use crate::folder::manifest::{DiskEntry, Manifest, PointEntry};
use crate::folder::reading::read_back::{leaf_byte_range, matches_own_root, open_valid_leaves, with_rebuilt_leaves};
use crate::folder::receiving::fill::build_index;
use crate::image::index::leaves::{LeafWriter, PAGE_LEAVES};
use crate::image::index::regions::REGION_BYTES;
use crate::image::index::{HashIndex, UNKNOWN};
use crate::image::source::Readable;
use crate::image::tree::{self, BLOCK_BYTES, LEAF_BYTES};
use crate::image::{block_hashes, durable};

/// The verification results so far. Valid only while no file of the copy is changed or removed.
#[derive(Debug, Default)]
pub(in crate::folder) struct CopyVerifier {
    points: Vec<PointEntry>,
    /// The damaged ranges of each damaged point, by sequence number.
    damage: BTreeMap<u64, Vec<Damage>>,
    /// The content that each disk's index currently describes.
    indexed: BTreeMap<DiskTarget, IndexedDisk>,
}

/// The verification result for one disk of one point.
#[derive(Clone, Debug)]
struct IndexedDisk {
    entry: DiskEntry,
    /// The damaged ranges, for which the index is not valid.
    damage: Vec<Damage>,
}

impl IndexedDisk {
    fn is_damaged(&self, range: &Range<u64>) -> bool {
        self.damage.iter().any(|damaged| damaged.start < range.end && range.start < damaged.end)
    }
}

impl CopyVerifier {
    /// Verifies every point of `manifest` that has not been verified yet.
    pub(in crate::folder) fn check(&mut self, layout: &Layout, manifest: &Manifest) -> Result<(), Refusal> {
        for point in &manifest.points {
            if self.points.contains(point) {
                continue;
            }
            let mut damage = Vec::new();
            for disk in &point.disks {
                for range in self.check_disk(layout, disk)? {
                    push_damage(&mut damage, disk, range.start..range.end);
                }
            }
            if !damage.is_empty() {
                self.damage.insert(point.sequence, damage);
            }
            self.points.push(point.clone());
        }
        Ok(())
    }

    /// Returns the damaged ranges of a verified point.
    pub(in crate::folder) fn damage(&self, point: &PointEntry) -> &[Damage] {
        self.damage.get(&point.sequence).map_or(&[], Vec::as_slice)
    }

    /// Syncs the indexes that describe the newest point and removes the others, which are rebuilt on demand.
    pub(super) fn reconcile_indexes(&self, layout: &Layout, manifest: &Manifest) -> Result<(), Refusal> {
        let newest = manifest.newest();
        for (target, indexed) in &self.indexed {
            let path = layout.index(target);
            let is_current =
                newest.and_then(|point| point.disk(target)) == Some(&indexed.entry) && indexed.damage.is_empty();
            match HashIndex::open_writable(&path)?.filter(|_| is_current) {
                Some(mut index) => {
                    index.set_root(Some(indexed.entry.root))?;
                    index.sync()?;
                }
                None => durable::remove(&path)?,
            }
        }
        Ok(())
    }

    fn check_disk(&mut self, layout: &Layout, disk: &DiskEntry) -> Result<Vec<Damage>, Refusal> {
        let before = self.indexed.remove(&disk.target).filter(|before| before.entry.bytes == disk.bytes);
        let damage = match before {
            Some(before) if before.entry.file == disk.file && before.entry.root == disk.root => before.damage,
            Some(before) => match chain::unshared_files(layout, &disk.file, &before.entry.file, disk.bytes)? {
                Some(layers) if !layers.is_empty() => check_overlays(layout, disk, &before, &layers)?,
                _ => check_whole_disk(layout, disk)?,
            },
            None => check_whole_disk(layout, disk)?,
        };
        self.indexed.insert(disk.target.clone(), IndexedDisk { entry: disk.clone(), damage: damage.clone() });
        Ok(damage)
    }
}

fn check_whole_disk(layout: &Layout, disk: &DiskEntry) -> Result<Vec<Damage>, Refusal> {
    let (content, index) = (PointDisk::open(layout, &disk.file, disk.bytes)?, layout.index(&disk.target));
    let root_result = build_index(layout, &disk.target, &content);
    if root_result.as_ref().is_ok_and(|root| *root == disk.root) {
        if open_valid_leaves(layout, disk).is_none() {
            rebuild_leaf_hashes(layout, disk)?;
        }
        return Ok(Vec::new());
    }
    // Read the disk again to locate the damage.
    let mut damage = Vec::new();
    find_disk_damage(layout, disk, Some(&content), &mut damage, &mut |_, _| Ok(()))?;
    match root_result {
        Ok(_) => {}
        // The error was not caused by the content of the files.
        Err(refusal) if damage.is_empty() => return Err(refusal),
        Err(_) => durable::remove(&index)?,
    }
    if damage.is_empty() {
        // The two reads disagree, so treat the whole disk as damaged.
        push_damage(&mut damage, disk, 0..disk.bytes);
    }
    Ok(damage)
}

/// Rebuilds a disk's leaf hash file from its index, which must describe content with the expected root.
fn rebuild_leaf_hashes(layout: &Layout, disk: &DiskEntry) -> Result<(), Refusal> {
    let Some(index) = HashIndex::open(&layout.index(&disk.target))? else { return Ok(()) };
    let mut path = layout.path(&disk.leaves);
    if HashIndex::open(&path)?.is_some_and(|old| old.root() != Some(disk.root) && matches_own_root(&old)) {
        // Only the hash log is damaged, and other points may need the file as it is.
        path = layout.path(&with_rebuilt_leaves(disk).leaves);
    }
    // Unlink first: the path may be a hard link to a damaged file outside this copy.
    durable::remove(&path)?;
    let mut leaves = LeafWriter::create(&path, disk.bytes, &layout.path(&spare_leaves_name(&disk.target)))?;
    for first in (0..tree::node_count(disk.bytes, LEAF_BYTES)).step_by(PAGE_LEAVES as usize) {
        match index.zero_regions(first * LEAF_BYTES / REGION_BYTES)? * REGION_BYTES >= PAGE_LEAVES * LEAF_BYTES {
            true => leaves.write(&mut [UNKNOWN; PAGE_LEAVES as usize])?,
            false => leaves.write(&mut index.node_hashes(LEAF_BYTES, first, PAGE_LEAVES as u32)?)?,
        }
    }
    leaves.finish()?;
    durable::set_read_only(&path, true)
}

/// Verifies the `unshared` overlays, in which `disk` differs from `before`, and updates the disk's index.
fn check_overlays(
    layout: &Layout,
    disk: &DiskEntry,
    before: &IndexedDisk,
    unshared: &[String],
) -> Result<Vec<Damage>, Refusal> {
    let (leaves, old_leaves) = (open_valid_leaves(layout, disk), open_valid_leaves(layout, &before.entry));
    let index = HashIndex::open_writable(&layout.index(&disk.target))?;
    let (Some(leaves), Some(old_leaves), Some(mut index)) = (leaves, old_leaves, index) else {
        return check_whole_disk(layout, disk);
    };
    index.set_root(None)?;
    let content = PointDisk::open(layout, &disk.file, disk.bytes)?;
    let mut layers =
        unshared.iter().map(|name| OwnClusters::open(&layout.path(name))).collect::<Result<Vec<_>, _>>()?;
    let (mut new_hashes, mut old_hashes) = (leaves.hashes_from(0)?, old_leaves.hashes_from(0)?);
    let (mut damage, mut buffer) = (Vec::new(), vec![0; LEAF_BYTES as usize]);
    let mut leaf = 0;
    while leaf < leaves.count() {
        let zeroes = new_hashes.zeroes_ahead()?.min(old_hashes.zeroes_ahead()?);
        if let skippable @ 1.. = count_skippable_leaves(&layers, before, leaf..leaf + zeroes)? {
            new_hashes.skip(skippable);
            old_hashes.skip(skippable);
            leaf += skippable;
            continue;
        }
        let (expected, old) = (new_hashes.next_hash()?, old_hashes.next_hash()?);
        let range = leaf_byte_range(disk, leaf);
        leaf += 1;
        let (start, was_damaged) = (range.start, before.is_damaged(&range));
        // No short-circuiting: each layer's cursor must advance.
        let mut is_in_overlay = false;
        for layer in &mut layers {
            is_in_overlay |= layer.touch(&range)?;
        }
        if !is_in_overlay {
            // The leaf is inherited from the previous point. If its hash differs, the overlay has lost a cluster.
            if was_damaged || expected != old {
                push_damage(&mut damage, disk, range);
            }
            continue;
        }
        let data = &mut buffer[..(range.end - start) as usize];
        let read = content.read_at(start, data);
        if read.is_err() || expected != Some(tree::data_hash(disk.bytes, start, data)) {
            push_damage(&mut damage, disk, range);
        } else if was_damaged || expected != old {
            index.patch(start / BLOCK_BYTES, &block_hashes::hash_data(start, data))?;
        }
    }
    Ok(damage)
}

/// Counts the leading `leaves` that no layer allocates and that are undamaged in `before`, in whole regions.
fn count_skippable_leaves(layers: &[OwnClusters], before: &IndexedDisk, leaves: Range<u64>) -> Result<u64, Refusal> {
    let (start, mut end) = (leaves.start * LEAF_BYTES, leaves.end * LEAF_BYTES);
    for damaged in before.damage.iter().filter(|damaged| start < damaged.end) {
        end = end.min(damaged.start.max(start));
    }
    for layer in layers {
        let mut at = start;
        while at < end
            && let (false, until) = layer.span_at(at)?
        {
            at = until;
        }
        end = end.min(at);
    }
    Ok((end - start) / REGION_BYTES * (REGION_BYTES / LEAF_BYTES))
}
