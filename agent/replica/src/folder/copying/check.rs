//! Proving that the files of a copy give the points that its manifest lists, without reading anything twice.
//!
//! The first point of a disk is read whole, which also makes its index. Each later one is an overlay of its own on the
//! point before: where the overlay has nothing it shows what was found there, right or damaged; where it has something
//! that is read. So a point costs what it changed, and at the end the index of the newest content is there as well.
//! What has no such relation to the point before is read whole. What is not right is put down, leaf by leaf, for each
//! point that shows it. Everything blocks.

use std::collections::BTreeMap;
use std::ops::Range;

use landfall_proto::Refusal;
use landfall_proto::id::DiskTarget;

use crate::folder::chains::chain::{self, OwnClusters, PointDisk};
use crate::folder::damage::proofs::{Damage, RANGES_MAX};
use crate::folder::damage::verify::{examine_disk, push, range_of};
use crate::folder::layout::{Layout, spare_name};
use crate::folder::manifest::{DiskEntry, Manifest, PointEntry};
use crate::folder::reading::read_back::sound_leaves;
use crate::folder::receiving::fill::make_index;
use crate::image::block_hashes;
use crate::image::durable;
use crate::image::index::{HashIndex, UNKNOWN};
use crate::image::leaves::{LeafWriter, PAGE_LEAVES};
use crate::image::regions::REGION_BYTES;
use crate::image::source::Readable;
use crate::image::tree::{self, BLOCK_BYTES, LEAF_BYTES};

/// What was read so far. It holds only as long as no file of the copy changes or goes.
#[derive(Debug, Default)]
pub(in crate::folder) struct Checked {
    points: Vec<PointEntry>,
    /// What is not right, of the points of which anything is not.
    damage: BTreeMap<u64, Vec<Damage>>,
    /// What the index of each disk describes.
    indexed: BTreeMap<DiskTarget, IndexedDisk>,
}

/// What was read of a disk at a point.
#[derive(Clone, Debug)]
struct IndexedDisk {
    entry: DiskEntry,
    /// What is not right there; the index says nothing of it.
    damage: Vec<Damage>,
}

impl IndexedDisk {
    fn is_damaged(&self, range: &Range<u64>) -> bool {
        self.damage.iter().any(|part| part.start < range.end && range.start < part.end)
    }
}

impl Checked {
    /// Checks every point of `manifest` that was not checked before.
    pub(in crate::folder) fn check(&mut self, layout: &Layout, manifest: &Manifest) -> Result<(), Refusal> {
        for point in &manifest.points {
            if self.points.contains(point) {
                continue;
            }
            let mut damage = Vec::new();
            for disk in &point.disks {
                damage.extend(self.check_disk(layout, disk)?);
            }
            damage.truncate(RANGES_MAX);
            if !damage.is_empty() {
                self.damage.insert(point.sequence, damage);
            }
            self.points.push(point.clone());
        }
        Ok(())
    }

    /// What is not right of a point that was checked.
    pub(in crate::folder) fn damage(&self, point: &PointEntry) -> &[Damage] {
        self.damage.get(&point.sequence).map_or(&[], Vec::as_slice)
    }

    /// Makes the indexes durable that describe the newest point, and removes the others: they are made anew when they
    /// are needed.
    pub(super) fn reconcile_indexes(&self, layout: &Layout, manifest: &Manifest) -> Result<(), Refusal> {
        let newest = manifest.newest();
        for (target, known) in &self.indexed {
            let path = layout.index(target);
            let wanted = newest.and_then(|point| point.disk(target)) == Some(&known.entry) && known.damage.is_empty();
            match HashIndex::open_writable(&path)?.filter(|_| wanted) {
                Some(mut index) => {
                    index.set_root(Some(known.entry.root))?;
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
            Some(before) => match chain::apart(layout, &disk.file, &before.entry.file, disk.bytes)? {
                Some(layers) if !layers.is_empty() => check_overlays(layout, disk, &before, &layers)?,
                _ => check_whole(layout, disk)?,
            },
            None => check_whole(layout, disk)?,
        };
        self.indexed.insert(disk.target.clone(), IndexedDisk { entry: disk.clone(), damage: damage.clone() });
        Ok(damage)
    }
}

fn check_whole(layout: &Layout, disk: &DiskEntry) -> Result<Vec<Damage>, Refusal> {
    let (content, index) = (PointDisk::open(layout, &disk.file, disk.bytes)?, layout.index(&disk.target));
    let read = make_index(layout, &disk.target, &content);
    if read.as_ref().is_ok_and(|root| *root == disk.root) {
        if sound_leaves(layout, disk).is_none() {
            write_leaves(layout, disk)?;
        }
        return Ok(Vec::new());
    }
    // Read once more, to say where.
    let mut damage = Vec::new();
    examine_disk(layout, disk, Some(&content), &mut damage, &mut |_, _| Ok(()))?;
    match read {
        Ok(_) => {}
        // Whatever it was, it was not in what the files say.
        Err(refusal) if damage.is_empty() => return Err(refusal),
        Err(_) => durable::remove(&index)?,
    }
    if damage.is_empty() {
        // It does not read the same twice.
        push(&mut damage, disk, 0..disk.bytes);
    }
    Ok(damage)
}

/// Makes the leaf hashes of a disk anew out of its index, which is of content that has its root.
fn write_leaves(layout: &Layout, disk: &DiskEntry) -> Result<(), Refusal> {
    let Some(index) = HashIndex::open(&layout.index(&disk.target))? else { return Ok(()) };
    let path = layout.path(&disk.leaves);
    // The level is not known here, but whoever wrote a sparse file knew it.
    let thin = HashIndex::open(&path)?.is_some_and(|damaged| damaged.is_thin());
    // It may be linked to the file that is damaged, which is not this copy's.
    durable::remove(&path)?;
    let mut leaves = LeafWriter::create(&path, disk.bytes, thin, &layout.path(&spare_name(&disk.target)))?;
    for first in (0..tree::node_count(disk.bytes, LEAF_BYTES)).step_by(PAGE_LEAVES as usize) {
        match index.zero_regions(first * LEAF_BYTES / REGION_BYTES)? * REGION_BYTES >= PAGE_LEAVES * LEAF_BYTES {
            true => leaves.write(&mut [UNKNOWN; PAGE_LEAVES as usize])?,
            false => leaves.write(&mut index.node_hashes(LEAF_BYTES, first, PAGE_LEAVES as u32)?)?,
        }
    }
    leaves.finish()?;
    durable::set_read_only(&path, true)
}

/// Checks the overlays that set `disk` `apart` from what was read as `before`, and brings its index up to date.
fn check_overlays(
    layout: &Layout,
    disk: &DiskEntry,
    before: &IndexedDisk,
    apart: &[String],
) -> Result<Vec<Damage>, Refusal> {
    let (leaves, earlier) = (sound_leaves(layout, disk), sound_leaves(layout, &before.entry));
    let index = HashIndex::open_writable(&layout.index(&disk.target))?;
    let (Some(leaves), Some(earlier), Some(mut index)) = (leaves, earlier, index) else {
        return check_whole(layout, disk);
    };
    index.set_root(None)?;
    let content = PointDisk::open(layout, &disk.file, disk.bytes)?;
    let mut own = apart.iter().map(|name| OwnClusters::open(&layout.path(name))).collect::<Result<Vec<_>, _>>()?;
    let (mut now, mut then) = (leaves.hashes_from(0)?, earlier.hashes_from(0)?);
    let (mut damage, mut buffer) = (Vec::new(), vec![0; LEAF_BYTES as usize]);
    let mut leaf = 0;
    while leaf < leaves.count() {
        let zeroes = now.zeroes_ahead()?.min(then.zeroes_ahead()?);
        if let quiet @ 1.. = quiet_leaves(&own, before, leaf..leaf + zeroes)? {
            now.skip(quiet);
            then.skip(quiet);
            leaf += quiet;
            continue;
        }
        let (wanted, old) = (now.next_hash()?, then.next_hash()?);
        let range = range_of(disk, leaf);
        leaf += 1;
        let (start, was_damaged) = (range.start, before.is_damaged(&range));
        // Each is asked, since each goes on from where it was asked last.
        let mut touched = false;
        for layer in &mut own {
            touched |= layer.touch(&range)?;
        }
        if !touched {
            // What is below shows, and where its hash is another one the overlay should have had something.
            if was_damaged || wanted != old {
                push(&mut damage, disk, range);
            }
            continue;
        }
        let data = &mut buffer[..(range.end - start) as usize];
        let read = content.read_at(start, data);
        if read.is_err() || wanted != Some(tree::data_hash(disk.bytes, start, data)) {
            push(&mut damage, disk, range);
        } else if was_damaged || wanted != old {
            index.patch(start / BLOCK_BYTES, &block_hashes::of_data(start, data))?;
        }
    }
    Ok(damage)
}

/// How many of `leaves`, from the first on and in whole regions, no layer has and were not damaged `before`.
fn quiet_leaves(layers: &[OwnClusters], before: &IndexedDisk, leaves: Range<u64>) -> Result<u64, Refusal> {
    let (start, mut end) = (leaves.start * LEAF_BYTES, leaves.end * LEAF_BYTES);
    for part in before.damage.iter().filter(|part| start < part.end) {
        end = end.min(part.start.max(start));
    }
    for layer in layers {
        let mut at = start;
        while at < end
            && let (false, until) = layer.run_at(at)?
        {
            at = until;
        }
        end = end.min(at);
    }
    Ok((end - start) / REGION_BYTES * (REGION_BYTES / LEAF_BYTES))
}
