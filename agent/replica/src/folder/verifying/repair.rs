//! Repairs damaged leaves (64 KiB ranges) with data from another copy of the replica.
//!
//! Data is accepted only if it matches the leaf's hash. A damaged overlay is rewritten with the correct data and
//! renamed over the old file. A base image is repaired in place, which changes none of its tables. An overlay that
//! cannot be opened is replaced by an empty one, and every leaf that differs from the previous point is then repaired.
//! A crash leaves either the damage or the repair.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use landfall_proto::Refusal;
use landfall_proto::id::DiskTarget;
use landfall_proto::message::data::Tip;
use landfall_proto::refusal::Class;

use crate::codes;
use crate::folder::chains::base::Base;
use crate::folder::chains::chain::{self, Overlay, OwnClusters, PointDisk};
use crate::folder::chains::fold::{Patch, write_folded};
use crate::folder::damage::proofs::Damage;
use crate::folder::damage::verify::confirm_damage;
use crate::folder::manifest::{DiskEntry, PointEntry};
use crate::folder::reading::export::PinnedPoint;
use crate::folder::reading::read_back::{open_leaves, open_valid_leaves};
use crate::folder::store::ReplicaStore;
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

impl ReplicaStore {
    /// Returns up to `limit` leaves within `damage` that are wrong in a listed point, oldest point first. Performs
    /// blocking I/O.
    pub fn wanted(&self, damage: &[Damage], limit: usize) -> Result<Vec<WantedLeaf>, Refusal> {
        let (mut wanted, mut seen_hashes) = (Vec::new(), BTreeSet::new());
        for point in &self.core.manifest.points {
            for range in confirm_damage(self.layout(), point, damage)? {
                self.for_each_leaf(point, &range, &mut |leaf| {
                    if wanted.len() == limit {
                        return ControlFlow::Break(());
                    }
                    if seen_hashes.insert(leaf.hash) {
                        wanted.push(leaf);
                    }
                    ControlFlow::Continue(())
                })?;
            }
        }
        Ok(wanted)
    }

    /// Calls `visit` for each leaf in a range until it breaks. Does nothing if the point has no valid leaf hashes.
    fn for_each_leaf(
        &self,
        point: &PointEntry,
        range: &Damage,
        visit: &mut dyn FnMut(WantedLeaf) -> ControlFlow<()>,
    ) -> Result<(), Refusal> {
        let Some(entry) = point.disk(&range.disk) else { return Ok(()) };
        let Some(leaves) = open_valid_leaves(self.layout(), entry) else { return Ok(()) };
        let mut hashes = leaves.hashes_from(range.start / LEAF_BYTES)?;
        for leaf in range.start / LEAF_BYTES..range.end.min(entry.bytes).div_ceil(LEAF_BYTES) {
            let (offset, length) = (leaf * LEAF_BYTES, tree::node_length(entry.bytes, LEAF_BYTES, leaf));
            let Some(hash) = hashes.next_hash()? else { break };
            let (point, disk, disk_bytes) = (point.tip(), range.disk.clone(), entry.bytes);
            if visit(WantedLeaf { point, disk, offset, length, hash, disk_bytes }).is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Returns the leaves in a range for which `source` has correct data. With `first_only`, stops after one.
    fn fetch_valid_leaves(
        &self,
        point: &PointEntry,
        range: &Damage,
        source: &mut dyn LeafSource,
        first_only: bool,
    ) -> Result<Vec<(WantedLeaf, Vec<u8>)>, Refusal> {
        let mut valid = Vec::new();
        self.for_each_leaf(point, range, &mut |leaf| {
            // The other copy may be damaged too, or lack the point. That is not an error here.
            if let Ok(data) = source.leaf(&leaf)
                && leaf.is(&data)
            {
                valid.push((leaf, data));
            }
            if first_only && !valid.is_empty() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok(valid)
    }

    /// Repairs the ranges `damage` in every affected point, as far as `source` provides correct data.
    ///
    /// Returns the number of repaired leaves. Fails while the replica is being read or written. Performs blocking I/O.
    pub fn repair(&mut self, damage: &[Damage], source: &mut dyn LeafSource) -> Result<u64, Refusal> {
        self.verifier.ensure_not_overwritten()?;
        // A change set that failed to apply does not block the repair, since this damage may have caused the failure.
        let is_writing = self.intake.applying.is_some() && self.fault().is_none();
        if self.core.shared.has_pins() || is_writing {
            return Err(Refusal::new(
                Class::Refused,
                codes::POINT_IN_USE,
                "the replica cannot be repaired while it is being read or written",
            )
            .remedy("wait for the export, copy or test that is using the replica to finish, then try again"));
        }
        let (mut repaired, mut damage) = (0, damage.to_vec());
        // Oldest first: repairing a shared file also repairs the newer points.
        for point in self.core.manifest.points.clone() {
            damage.extend(self.recreate_broken_overlays(&point, source)?);
            for range in confirm_damage(self.layout(), &point, &damage)? {
                for (leaf, data) in self.fetch_valid_leaves(&point, &range, source, false)? {
                    if self.core.manifest.doubted {
                        // The batches (parts) received so far were verified against the damaged content.
                        self.drop_parts()?;
                    }
                    repaired += u64::from(self.repair_leaf(&point, &leaf, data)?);
                    // The disk's index may describe the damaged content.
                    self.intake.trusted_indexes.remove(&leaf.disk);
                }
            }
        }
        self.recheck_damage(repaired > 0)?;
        Ok(repaired)
    }

    /// Replaces each overlay of `point` that cannot be opened with an empty overlay on the previous point.
    ///
    /// The previous point must be readable, and `source` must have at least one correct leaf. Each such disk is first
    /// recorded as entirely damaged, and that damage is returned.
    fn recreate_broken_overlays(
        &mut self,
        point: &PointEntry,
        source: &mut dyn LeafSource,
    ) -> Result<Vec<Damage>, Refusal> {
        let mut lost_disks = Vec::new();
        for entry in &point.disks {
            let layout = self.layout().clone();
            let can_open = |entry: &DiskEntry| PointDisk::open(&layout, &entry.file, entry.bytes).is_ok();
            let below = self.core.manifest.below(point, entry).filter(|below| can_open(below)).cloned();
            let Some(below) = below.filter(|_| !can_open(entry)) else { continue };
            let whole = Damage { disk: entry.target.clone(), start: 0, end: entry.bytes };
            if self.fetch_valid_leaves(point, &whole, source, true)?.is_empty() {
                continue;
            }
            for listed in self.core.manifest.points.clone() {
                let disk =
                    listed.disk(&entry.target).filter(|disk| listed.sequence >= point.sequence && !can_open(disk));
                if let Some(disk) = disk {
                    let whole_disk = Damage { disk: entry.target.clone(), start: 0, end: disk.bytes };
                    let recorded_damage = &mut self.verifier.proofs.of_mut(&listed).damage;
                    recorded_damage.retain(|damage| damage.disk != entry.target);
                    recorded_damage.push(whole_disk);
                }
            }
            self.verifier.proofs.save(&layout)?;
            tracing::warn!(vm = %self.core.manifest.vm, file = entry.file, "recreating a replica overlay file that cannot be opened");
            self.merge_queue.abandon();
            let file = Overlay::create(&layout, &entry.file, &below.file, entry.bytes)?.complete()?;
            self.verifier.replace_layer(&self.core, &entry.file, &file)?;
            lost_disks.push(whole);
        }
        Ok(lost_disks)
    }

    /// Writes the correct content of a leaf into the file that stores it. Returns false if no such file is found.
    fn repair_leaf(&mut self, point: &PointEntry, leaf: &WantedLeaf, data: Vec<u8>) -> Result<bool, Refusal> {
        let layout = self.layout().clone();
        let Some(entry) = point.disk(&leaf.disk) else { return Ok(false) };
        let Ok(names) = chain::chain(&layout, &entry.file) else { return Ok(false) };
        let mut layer_index = self.count_candidate_layers(point, leaf, &names)? - 1;
        // Write the whole leaf to the topmost layer that has any of it. Every point that reads some of the leaf from
        // this layer also reads the rest of the leaf through it.
        let range = leaf.offset..leaf.offset + leaf.length;
        for (at, name) in names[..layer_index].iter().enumerate() {
            if OwnClusters::open(&layout.path(name))?.has_any(&range)? {
                layer_index = at;
                break;
            }
        }
        self.apply_patch(&names[layer_index..], entry.bytes, &Patch { offset: leaf.offset, data })?;
        Ok(true)
    }

    /// Returns how many files at the top of the chain `names` the repaired `leaf` may be written to, at least one.
    /// Excludes the files of any older point in which the leaf differs, regardless of what damaged tables say.
    fn count_candidate_layers(
        &self,
        point: &PointEntry,
        leaf: &WantedLeaf,
        names: &[String],
    ) -> Result<usize, Refusal> {
        for older in self.core.manifest.points.iter().rev().filter(|older| older.sequence < point.sequence) {
            let Some(entry) = older.disk(&leaf.disk) else { continue };
            let leaves = open_leaves(self.layout(), entry).ok().flatten().filter(|_| entry.bytes == leaf.disk_bytes);
            let hash = leaves.map(|leaves| leaves.read(leaf.offset / LEAF_BYTES, 1)).transpose()?.unwrap_or_default();
            if hash.first() == Some(&leaf.hash) {
                continue;
            }
            if let Some(at) = names.iter().position(|name| *name == entry.file) {
                return Ok(at.max(1));
            }
        }
        Ok(names.len())
    }

    /// Returns the known damaged ranges of all points.
    pub fn known_damage(&self) -> Vec<Damage> {
        let proofs = self.core.manifest.points.iter().filter_map(|point| self.verifier.proofs.of(point));
        let mut damage: Vec<Damage> = proofs.flat_map(|proof| proof.damage.clone()).collect();
        damage.sort_by(|left, right| (&left.disk, left.start, left.end).cmp(&(&right.disk, right.start, right.end)));
        damage.dedup();
        damage
    }

    /// Returns the ranges of `damage`, and of any damage recorded since, that are still wrong in `point`. Returns
    /// `damage` unchanged if the point is no longer listed. Performs blocking I/O.
    pub fn left_of(&self, point: &PointEntry, mut damage: Vec<Damage>) -> Result<Vec<Damage>, Refusal> {
        match self.core.manifest.points.iter().find(|listed| listed.tip() == point.tip()) {
            Some(listed) => {
                damage.extend(self.verifier.proofs.of(listed).into_iter().flat_map(|proof| proof.damage.clone()));
                confirm_damage(self.layout(), listed, &damage)
            }
            None => Ok(damage),
        }
    }

    /// Applies `patch` to the topmost file of `names`, which is a chain down to its base. `bytes` is the disk's size.
    fn apply_patch(&mut self, names: &[String], bytes: u64, patch: &Patch) -> Result<(), Refusal> {
        self.merge_queue.abandon();
        let layout = self.layout();
        let path = layout.path(&names[0]);
        let Some(below) = names.get(1) else {
            self.verifier.announce_write(&self.core, &names[0])?;
            durable::set_read_only(&path, false)?;
            let written = Base::open(&path, bytes).and_then(|base| {
                base.write(patch.offset, &patch.data)?;
                base.sync()
            });
            durable::set_read_only(&path, true)?;
            return written;
        };
        let file = write_folded(layout, &names[..1], below, Some(patch), &mut |_| Ok(()))?.complete()?;
        self.verifier.replace_layer(&self.core, &names[0], &file)
    }

    /// Verifies all recorded damage again and drops the ranges that are now correct.
    ///
    /// Clears the manifest's `doubted` flag once the newest point is intact. If the flag was set because of an external
    /// modification rather than recorded damage, the newest point is first read in full.
    fn recheck_damage(&mut self, did_repair: bool) -> Result<(), Refusal> {
        let layout = self.layout().clone();
        let is_newest_damaged = |store: &Self| {
            store
                .core
                .manifest
                .newest()
                .and_then(|newest| store.verifier.proofs.of(newest))
                .is_some_and(|proof| !proof.damage.is_empty())
        };
        let had_damage = is_newest_damaged(self);
        for point in self.core.manifest.points.clone() {
            let Some(damage) = self.verifier.proofs.of(&point).map(|proof| proof.damage.clone()) else { continue };
            let remaining = confirm_damage(&layout, &point, &damage)?;
            self.verifier.proofs.of_mut(&point).damage = remaining;
        }
        self.verifier.record_stamps(&self.core)?;
        self.verifier.proofs.save(&layout)?;
        if did_repair
            && self.core.manifest.doubted
            && !is_newest_damaged(self)
            && (had_damage || self.verify_newest().is_ok())
        {
            (self.core.manifest.doubted, self.verifier.doubt) = (false, None);
            self.core.save_manifest()?;
        }
        Ok(())
    }
}
