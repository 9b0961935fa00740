//! Repairs damaged leaves (64 KiB ranges) with data from another copy of the replica.
//!
//! Data is accepted only if it matches the leaf's hash. A damaged overlay is rewritten with the correct data and
//! renamed over the old file. A base image is repaired in place, which changes none of its tables. An overlay that
//! cannot be opened is replaced by an empty one, and every leaf that differs from the previous point is then repaired.
//! A crash leaves either the damage or the repair.

use std::collections::{BTreeMap, BTreeSet};

use landfall_proto::Refusal;
use landfall_proto::id::DiskTarget;
use landfall_proto::message::data::Tip;

use crate::folder::chains::base::Base;
use crate::folder::chains::chain::{self, Overlay, OwnClusters, PointDisk};
use crate::folder::chains::fold::{Patch, write_folded};
use crate::folder::core::Core;
use crate::folder::damage::Verifier;
use crate::folder::damage::proofs::Damage;
use crate::folder::damage::verify::confirm_damage;
use crate::folder::manifest::{DiskEntry, PointEntry};
use crate::folder::merging::MergeQueue;
use crate::folder::reading::export::PinnedPoint;
use crate::folder::reading::read_back::{open_leaves, open_valid_leaves};
use crate::image::durable;
use crate::image::source::Readable;
use crate::image::tree::{self, Hash, LEAF_BYTES};

/// A damaged leaf to request from another copy, with the hash that verifies the response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WantedLeaf {
    /// A recovery point that contains the leaf.
    pub point: Tip,
    /// The disk.
    pub disk: DiskTarget,
    /// The leaf's offset in the disk.
    pub offset: u64,
    /// The leaf's length in bytes.
    pub length: u64,
    /// The hash of the correct content.
    pub hash: Hash,
    /// The size of the disk at the point, in bytes.
    pub disk_bytes: u64,
}

impl WantedLeaf {
    /// Returns true if `data` is the correct content of the leaf.
    pub fn is(&self, data: &[u8]) -> bool {
        data.len() as u64 == self.length && tree::data_hash(self.disk_bytes, self.offset, data) == self.hash
    }
}

/// A source of leaf data for repairs, such as another copy of the replica.
pub trait LeafSource {
    /// Returns the content of a leaf, which the caller must verify. Performs blocking I/O.
    fn leaf(&mut self, wanted: &WantedLeaf) -> Result<Vec<u8>, Refusal>;
}

/// Leaf data fetched from other copies, keyed by hash.
#[derive(Debug, Default)]
pub struct Fetched(BTreeMap<Hash, Vec<u8>>);

impl Fetched {
    /// Stores `data` and returns true if it is the correct content of the leaf.
    pub fn take(&mut self, wanted: &WantedLeaf, data: &[u8]) -> bool {
        let is_valid = wanted.is(data);
        if is_valid {
            self.0.insert(wanted.hash, data.to_vec());
        }
        is_valid
    }

    /// Returns true if the leaf has been fetched.
    pub fn has(&self, wanted: &WantedLeaf) -> bool {
        self.0.contains_key(&wanted.hash)
    }
}

impl LeafSource for Fetched {
    fn leaf(&mut self, wanted: &WantedLeaf) -> Result<Vec<u8>, Refusal> {
        self.0.get(&wanted.hash).cloned().ok_or_else(|| Refusal::not_found("leaf", &wanted.offset.to_string()))
    }
}

impl PinnedPoint {
    /// Reads `length` bytes at `offset` of a disk. The requester verifies the data. Performs blocking I/O.
    pub fn read_leaf(&self, disk: &DiskTarget, offset: u64, length: u32) -> Result<Vec<u8>, Refusal> {
        let entry = self.entry().disk(disk).ok_or_else(|| Refusal::not_found("disk", disk.as_str()))?;
        if u64::from(length) > LEAF_BYTES || offset.checked_add(length.into()).is_none_or(|end| end > entry.bytes) {
            let remedy = "request at most 64 KiB within the disk";
            return Err(Refusal::invalid("length", &length.to_string(), remedy));
        }
        let mut data = vec![0; length as usize];
        self.open_disk(entry)?.read_at(offset, &mut data)?;
        Ok(data)
    }
}

pub(super) fn wanted_leaves(core: &Core, damage: &[Damage], limit: usize) -> Result<Vec<WantedLeaf>, Refusal> {
    let (mut wanted, mut seen_hashes) = (Vec::new(), BTreeSet::new());
    for point in &core.manifest.points {
        for range in confirm_damage(core.layout(), point, damage)? {
            for_each_leaf(core, point, &range, &mut |leaf| {
                let has_capacity = wanted.len() < limit;
                wanted.extend((has_capacity && seen_hashes.insert(leaf.hash)).then_some(leaf));
                has_capacity
            })?;
        }
    }
    Ok(wanted)
}

/// Calls `visit` for each leaf in a range while it returns true. Does nothing without valid leaf hashes.
fn for_each_leaf(
    core: &Core,
    point: &PointEntry,
    range: &Damage,
    visit: &mut dyn FnMut(WantedLeaf) -> bool,
) -> Result<(), Refusal> {
    let Some(entry) = point.disk(&range.disk) else { return Ok(()) };
    let Some(leaves) = open_valid_leaves(core.layout(), entry) else { return Ok(()) };
    let mut hashes = leaves.hashes_from(range.start / LEAF_BYTES)?;
    for leaf in range.start / LEAF_BYTES..range.end.min(entry.bytes).div_ceil(LEAF_BYTES) {
        let (offset, length) = (leaf * LEAF_BYTES, tree::node_length(entry.bytes, LEAF_BYTES, leaf));
        let Some(hash) = hashes.next_hash()? else { break };
        let (point, disk, disk_bytes) = (point.tip(), range.disk.clone(), entry.bytes);
        if !visit(WantedLeaf { point, disk, offset, length, hash, disk_bytes }) {
            break;
        }
    }
    Ok(())
}

/// Returns the leaves in a range for which `source` has correct data. With `first_only`, stops after one.
pub(super) fn fetch_valid_leaves(
    core: &Core,
    point: &PointEntry,
    range: &Damage,
    source: &mut dyn LeafSource,
    first_only: bool,
) -> Result<Vec<(WantedLeaf, Vec<u8>)>, Refusal> {
    let mut valid = Vec::new();
    for_each_leaf(core, point, range, &mut |leaf| {
        // The other copy may be damaged too, or lack the point. That is not an error here.
        if let Ok(data) = source.leaf(&leaf)
            && leaf.is(&data)
        {
            valid.push((leaf, data));
        }
        !first_only || valid.is_empty()
    })?;
    Ok(valid)
}

/// Replaces each overlay of `point` that cannot be opened with an empty overlay on the previous point.
///
/// The previous point must be readable, and `source` must have at least one correct leaf. Each such disk is first
/// recorded as entirely damaged, and that damage is returned.
pub(super) fn recreate_broken_overlays(
    core: &Core,
    verifier: &mut Verifier,
    merge_queue: &mut MergeQueue,
    point: &PointEntry,
    source: &mut dyn LeafSource,
) -> Result<Vec<Damage>, Refusal> {
    let (layout, mut lost_disks) = (core.layout(), Vec::new());
    for entry in &point.disks {
        let can_open = |entry: &DiskEntry| PointDisk::open(layout, &entry.file, entry.bytes).is_ok();
        let below = core.manifest.below(point, entry).filter(|below| can_open(below));
        let Some(below) = below.filter(|_| !can_open(entry)) else { continue };
        let whole = Damage { disk: entry.target.clone(), start: 0, end: entry.bytes };
        if fetch_valid_leaves(core, point, &whole, source, true)?.is_empty() {
            continue;
        }
        for listed in &core.manifest.points {
            let disk = listed.disk(&entry.target).filter(|disk| listed.sequence >= point.sequence && !can_open(disk));
            if let Some(disk) = disk {
                let whole_disk = Damage { disk: entry.target.clone(), start: 0, end: disk.bytes };
                let recorded_damage = &mut verifier.proofs.of_mut(listed).damage;
                recorded_damage.retain(|damage| damage.disk != entry.target);
                recorded_damage.push(whole_disk);
            }
        }
        verifier.proofs.save(layout)?;
        tracing::warn!(vm = %core.manifest.vm, file = entry.file, "recreating a replica overlay file that cannot be opened");
        merge_queue.abandon();
        let file = Overlay::create(layout, &entry.file, &below.file, entry.bytes)?.complete()?;
        verifier.replace_layer(core, &entry.file, &file)?;
        lost_disks.push(whole);
    }
    Ok(lost_disks)
}

/// Returns the file that stores `leaf` and the files below it, or `None` if no such file is found.
pub(super) fn layers_of(core: &Core, point: &PointEntry, leaf: &WantedLeaf) -> Result<Option<Vec<String>>, Refusal> {
    let Some(entry) = point.disk(&leaf.disk) else { return Ok(None) };
    let Ok(mut names) = chain::chain(core.layout(), &entry.file) else { return Ok(None) };
    // Exclude the files of any older point in which the leaf differs, regardless of what damaged tables say.
    let mut lowest = names.len() - 1;
    for older in core.manifest.points.iter().rev().filter(|older| older.sequence < point.sequence) {
        let Some(entry) = older.disk(&leaf.disk) else { continue };
        let leaves = open_leaves(core.layout(), entry).ok().flatten().filter(|_| entry.bytes == leaf.disk_bytes);
        let hash = leaves.map(|leaves| leaves.read(leaf.offset / LEAF_BYTES, 1)).transpose()?.unwrap_or_default();
        if let Some(at) = names.iter().position(|name| *name == entry.file).filter(|_| hash.first() != Some(&leaf.hash))
        {
            lowest = at.saturating_sub(1);
            break;
        }
    }
    // Write the whole leaf to the topmost layer that has any of it. Every point that reads some of the leaf from
    // this layer also reads the rest of the leaf through it.
    let range = leaf.offset..leaf.offset + leaf.length;
    for (at, name) in names[..lowest].iter().enumerate() {
        if OwnClusters::open(&core.layout().path(name))?.has_any(&range)? {
            lowest = at;
            break;
        }
    }
    Ok(Some(names.split_off(lowest)))
}

/// Applies `patch` to the topmost file of `names`, which is a chain down to its base. `bytes` is the disk's size.
pub(super) fn apply_patch(
    core: &Core,
    verifier: &mut Verifier,
    names: &[String],
    bytes: u64,
    patch: &Patch,
) -> Result<(), Refusal> {
    let layout = core.layout();
    let path = layout.path(&names[0]);
    let Some(below) = names.get(1) else {
        verifier.announce_write(core, &names[0])?;
        durable::set_read_only(&path, false)?;
        let written = Base::open(&path, bytes).and_then(|base| {
            base.write(patch.offset, &patch.data)?;
            base.sync()
        });
        durable::set_read_only(&path, true)?;
        return written;
    };
    let file = write_folded(layout, &names[..1], below, Some(patch), &mut |_| Ok(()))?.complete()?;
    verifier.replace_layer(core, &names[0], &file)
}
