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

use super::proofs::Damage;
use super::verify::wrong;
use crate::codes;
use crate::folder::chains::base::Base;
use crate::folder::chains::chain::{self, Overlay, OwnClusters, PointDisk};
use crate::folder::chains::fold::{Patch, write_folded};
use crate::folder::manifest::{DiskEntry, PointEntry};
use crate::folder::reading::export::PinnedPoint;
use crate::folder::reading::read_back::sound_leaves;
use crate::folder::store::ReplicaStore;
use crate::image::durable;
use crate::image::index::HashIndex;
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
        let right = wanted.is(data);
        if right {
            self.0.insert(wanted.hash, data.to_vec());
        }
        right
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
        self.open(entry)?.read_at(offset, &mut data)?;
        Ok(data)
    }
}

impl ReplicaStore {
    /// Returns up to `limit` leaves within `damage` that are wrong in a listed point, oldest point first. Performs
    /// blocking I/O.
    pub fn wanted(&self, damage: &[Damage], most: usize) -> Result<Vec<WantedLeaf>, Refusal> {
        let (mut wanted, mut seen) = (Vec::new(), BTreeSet::new());
        for point in &self.manifest.points {
            for part in wrong(self.layout(), point, damage)? {
                self.each_leaf(point, &part, &mut |leaf| {
                    if wanted.len() == most {
                        return ControlFlow::Break(());
                    }
                    if seen.insert(leaf.hash) {
                        wanted.push(leaf);
                    }
                    ControlFlow::Continue(())
                })?;
            }
        }
        Ok(wanted)
    }

    /// Calls `visit` for each leaf in a range until it breaks. Does nothing if the point has no valid leaf hashes.
    fn each_leaf(
        &self,
        point: &PointEntry,
        part: &Damage,
        each: &mut dyn FnMut(WantedLeaf) -> ControlFlow<()>,
    ) -> Result<(), Refusal> {
        let Some(entry) = point.disk(&part.disk) else { return Ok(()) };
        let Some(leaves) = sound_leaves(self.layout(), entry) else { return Ok(()) };
        let mut known = leaves.hashes_from(part.start / LEAF_BYTES)?;
        for leaf in part.start / LEAF_BYTES..part.end.min(entry.bytes).div_ceil(LEAF_BYTES) {
            let (offset, length) = (leaf * LEAF_BYTES, tree::node_length(entry.bytes, LEAF_BYTES, leaf));
            let Some(hash) = known.next_hash()? else { break };
            let (point, disk, disk_bytes) = (point.tip(), part.disk.clone(), entry.bytes);
            if each(WantedLeaf { point, disk, offset, length, hash, disk_bytes }).is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Returns the leaves in a range for which `source` has correct data. With `first_only`, stops after one.
    fn right_leaves(
        &self,
        point: &PointEntry,
        part: &Damage,
        source: &mut dyn LeafSource,
        one: bool,
    ) -> Result<Vec<(WantedLeaf, Vec<u8>)>, Refusal> {
        let mut right = Vec::new();
        self.each_leaf(point, part, &mut |leaf| {
            // The other copy may be damaged too, or lack the point. That is not an error here.
            if let Ok(data) = source.leaf(&leaf)
                && leaf.is(&data)
            {
                right.push((leaf, data));
            }
            if one && !right.is_empty() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok(right)
    }

    /// Repairs the ranges `damage` in every affected point, as far as `source` provides correct data.
    ///
    /// Returns the number of repaired leaves. Fails while the replica is being read or written. Performs blocking I/O.
    pub fn repair(&mut self, damage: &[Damage], source: &mut dyn LeafSource) -> Result<u64, Refusal> {
        self.refuse_overwritten()?;
        // A failed commit is not writing, and this very damage may have caused the failure.
        let written = self.applying.is_some() && self.fault().is_none();
        if self.shared.has_pins() || written {
            return Err(Refusal::new(
                Class::Refused,
                codes::POINT_IN_USE,
                "the replica cannot be repaired while it is being read or written",
            )
            .remedy("wait for the export, copy or test that is using the replica to finish, then try again"));
        }
        let (mut repaired, mut damage) = (0, damage.to_vec());
        // Oldest first: repairing a shared file also repairs the newer points.
        for point in self.manifest.points.clone() {
            damage.extend(self.begin_anew(&point, source)?);
            for part in wrong(self.layout(), &point, &damage)? {
                for (leaf, data) in self.right_leaves(&point, &part, source, false)? {
                    if self.manifest.doubted {
                        // The received parts were verified against the damaged content.
                        self.drop_parts()?;
                    }
                    repaired += u64::from(self.repair_leaf(&point, &leaf, data)?);
                    // The disk's index may describe the damaged content.
                    self.trusted.remove(&leaf.disk);
                }
            }
        }
        self.reconcile_repaired(repaired > 0)?;
        Ok(repaired)
    }

    /// Replaces each overlay of `point` that cannot be opened with an empty overlay on the previous point.
    ///
    /// The previous point must be readable, and `source` must have at least one correct leaf. Each such disk is first
    /// recorded as entirely damaged, and that damage is returned.
    fn begin_anew(&mut self, point: &PointEntry, source: &mut dyn LeafSource) -> Result<Vec<Damage>, Refusal> {
        let mut lost = Vec::new();
        for entry in &point.disks {
            let layout = self.layout().clone();
            let opens = |entry: &DiskEntry| PointDisk::open(&layout, &entry.file, entry.bytes).is_ok();
            let below = self.manifest.below(point, entry).filter(|below| opens(below)).cloned();
            let Some(below) = below.filter(|_| !opens(entry)) else { continue };
            let whole = Damage { disk: entry.target.clone(), start: 0, end: entry.bytes };
            if self.right_leaves(point, &whole, source, true)?.is_empty() {
                continue;
            }
            for shown in self.manifest.points.clone() {
                let disk = shown.disk(&entry.target).filter(|disk| shown.sequence >= point.sequence && !opens(disk));
                if let Some(disk) = disk {
                    let all = Damage { disk: entry.target.clone(), start: 0, end: disk.bytes };
                    let known = &mut self.proofs.of_mut(&shown).damage;
                    known.retain(|damage| damage.disk != entry.target);
                    known.push(all);
                }
            }
            self.proofs.save(&layout)?;
            tracing::warn!(vm = %self.manifest.vm, file = entry.file, "recreating a replica overlay file that cannot be opened");
            self.merging.abandon();
            let file = Overlay::create(&layout, &entry.file, &below.file, entry.bytes)?.complete()?;
            self.replace_layer(&entry.file, &file)?;
            lost.push(whole);
        }
        Ok(lost)
    }

    /// Writes the correct content of a leaf into the file that stores it. Returns false if no such file is found.
    fn repair_leaf(&mut self, point: &PointEntry, leaf: &WantedLeaf, data: Vec<u8>) -> Result<bool, Refusal> {
        let layout = self.layout().clone();
        let Some(entry) = point.disk(&leaf.disk) else { return Ok(false) };
        let Ok(names) = chain::chain(&layout, &entry.file) else { return Ok(false) };
        let mut owner = self.layers_for(point, leaf, &names)? - 1;
        // Write the whole leaf to the topmost layer that has any of it. Every point that reads that piece from this
        // layer also reads the rest of the leaf through it.
        let range = leaf.offset..leaf.offset + leaf.length;
        for (at, name) in names[..owner].iter().enumerate() {
            if OwnClusters::open(&layout.path(name))?.has_any(&range)? {
                owner = at;
                break;
            }
        }
        self.write_repaired(&names[owner..], entry.bytes, &Patch { offset: leaf.offset, data })?;
        Ok(true)
    }

    /// Returns how many of the topmost `names` may receive a leaf of `point`, at least one. Excludes the files of any
    /// older point in which the leaf differs, regardless of what damaged tables say.
    fn layers_for(&self, point: &PointEntry, leaf: &WantedLeaf, names: &[String]) -> Result<usize, Refusal> {
        for older in self.manifest.points.iter().rev().filter(|older| older.sequence < point.sequence) {
            let Some(entry) = older.disk(&leaf.disk) else { continue };
            let leaves = HashIndex::open(&self.layout().path(&entry.leaves)).ok().flatten();
            let leaves =
                leaves.filter(|leaves| leaves.node_bytes() == LEAF_BYTES && leaves.disk_bytes() == leaf.disk_bytes);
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
        let proofs = self.manifest.points.iter().filter_map(|point| self.proofs.of(point));
        let mut damage: Vec<Damage> = proofs.flat_map(|proof| proof.damage.clone()).collect();
        damage.sort_by(|one, other| (&one.disk, one.start, one.end).cmp(&(&other.disk, other.start, other.end)));
        damage.dedup();
        damage
    }

    /// Returns the ranges of `damage`, and of any damage recorded since, that are still wrong in `point`. Returns
    /// `damage` unchanged if the point is no longer listed. Performs blocking I/O.
    pub fn left_of(&self, point: &PointEntry, mut damage: Vec<Damage>) -> Result<Vec<Damage>, Refusal> {
        match self.manifest.points.iter().find(|listed| listed.tip() == point.tip()) {
            Some(listed) => {
                damage.extend(self.proofs.of(listed).into_iter().flat_map(|proof| proof.damage.clone()));
                wrong(self.layout(), listed, &damage)
            }
            None => Ok(damage),
        }
    }

    /// Applies `patch` to the topmost file of `names`, which is a chain down to its base.
    fn write_repaired(&mut self, names: &[String], bytes: u64, patch: &Patch) -> Result<(), Refusal> {
        self.merging.abandon();
        let layout = self.layout();
        let path = layout.path(&names[0]);
        let Some(below) = names.get(1) else {
            durable::set_read_only(&path, false)?;
            let written = Base::open(&path, bytes).and_then(|base| {
                base.write(patch.offset, &patch.data)?;
                base.sync()
            });
            durable::set_read_only(&path, true)?;
            return written;
        };
        let file = write_folded(layout, &names[..1], below, Some(patch), &mut |_| Ok(()))?.complete()?;
        self.replace_layer(&names[0], &file)
    }

    /// Verifies all recorded damage again and drops the ranges that are now correct.
    ///
    /// Clears the manifest's `doubted` flag once the newest point is intact. If the flag was set because of an external
    /// modification rather than recorded damage, the newest point is first read in full.
    fn reconcile_repaired(&mut self, repaired: bool) -> Result<(), Refusal> {
        let layout = self.layout().clone();
        let was_damaged = |store: &Self| {
            store
                .manifest
                .newest()
                .and_then(|newest| store.proofs.of(newest))
                .is_some_and(|proof| !proof.damage.is_empty())
        };
        let before = was_damaged(self);
        for point in self.manifest.points.clone() {
            let Some(damage) = self.proofs.of(&point).map(|proof| proof.damage.clone()) else { continue };
            let left = wrong(&layout, &point, &damage)?;
            self.proofs.of_mut(&point).damage = left;
        }
        self.record_stamps()?;
        self.proofs.save(&layout)?;
        if repaired && self.manifest.doubted && !was_damaged(self) && (before || self.verify_newest().is_ok()) {
            (self.manifest.doubted, self.doubt) = (false, None);
            self.save()?;
        }
        Ok(())
    }
}
