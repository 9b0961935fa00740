//! Reading a point back and proving it, leaf by leaf; what follows for the other points that share what is damaged.
//!
//! Points share files: a range of a disk is the business of every point that shows it out of the same file. Which those
//! are is not computed from tables that may be damaged themselves: a damaged leaf is read through each listed point,
//! and a point is damaged where what it shows does not have the hash that it lists.

use std::ops::Range;

use landfall_proto::Refusal;
use landfall_proto::id::UnixMillis;

use super::proofs::{Damage, RANGES_MAX};
use crate::folder::chains::chain::{self, PointDisk};
use crate::folder::layout::Layout;
use crate::folder::manifest::{DiskEntry, PointEntry};
use crate::folder::reading::export::PinnedPoint;
use crate::folder::reading::read_back::{self, Wrong, sound_leaves};
use crate::folder::store::ReplicaStore;
use crate::image::index::HashIndex;
use crate::image::pieces::Piece;
use crate::image::tree::{self, LEAF_BYTES};

type Reading<'a> = &'a mut dyn FnMut(u64, u64) -> Result<(), Refusal>;

impl PinnedPoint {
    /// Reads every disk and returns all that is not what the point lists; empty where it is whole. Blocks for as long
    /// as that takes. `progress` gets how far the disks are done, and how much of the last step was data; it may end it.
    pub fn examine(&self, progress: Reading<'_>) -> Result<Vec<Damage>, Refusal> {
        let (mut damage, mut done) = (Vec::new(), 0);
        for entry in &self.entry().disks {
            let content = self.open(entry).ok();
            examine_disk(self.layout(), entry, content.as_ref(), &mut damage, &mut |at, data| {
                progress(done + at, data)
            })?;
            done += entry.bytes;
        }
        Ok(damage)
    }
}

/// Reads a disk of a point and adds to `damage` what is not what the point lists: all of it where it cannot be opened.
pub(in crate::folder) fn examine_disk(
    layout: &Layout,
    entry: &DiskEntry,
    content: Option<&PointDisk>,
    damage: &mut Vec<Damage>,
    progress: Reading<'_>,
) -> Result<(), Refusal> {
    let Some(content) = content else {
        push(damage, entry, 0..entry.bytes);
        return Ok(());
    };
    let leaves = sound_leaves(layout, entry);
    let mut is_unread = false;
    let mut each = |piece: &Piece<'_>, wrong: Vec<Wrong>| {
        match leaves {
            Some(_) => wrong.into_iter().for_each(|(range, _)| push(damage, entry, range)),
            None => is_unread |= !wrong.is_empty(),
        }
        progress(piece.offset + piece.length, piece.data.map_or(0, |data| data.len() as u64))
    };
    if let Some(leaves) = &leaves {
        return read_back::compare(content, 0..entry.bytes, leaves, &mut each);
    }
    // Without leaf hashes only the whole can be judged.
    if read_back::root(content, &mut each)? != Some(entry.root.0) || is_unread {
        push(damage, entry, 0..entry.bytes);
    }
    Ok(())
}

pub(in crate::folder) fn range_of(entry: &DiskEntry, leaf: u64) -> Range<u64> {
    let start = leaf * LEAF_BYTES;
    start..start + tree::node_length(entry.bytes, LEAF_BYTES, leaf)
}

/// Adds a range, joined with the last one where they meet. Past the bound the last range takes in what follows.
pub(in crate::folder) fn push(damage: &mut Vec<Damage>, entry: &DiskEntry, range: Range<u64>) {
    let full = damage.len() >= RANGES_MAX;
    match damage.last_mut().filter(|last| last.disk == entry.target && (last.end == range.start || full)) {
        Some(last) => last.end = range.end,
        None if full => {}
        None => damage.push(Damage { disk: entry.target.clone(), start: range.start, end: range.end }),
    }
}

/// The leaves of `damage` that a point shows wrong, as ranges. One whose chain cannot be opened shows all of it wrong.
pub(in crate::folder) fn wrong(layout: &Layout, point: &PointEntry, damage: &[Damage]) -> Result<Vec<Damage>, Refusal> {
    let mut found = Vec::new();
    for part in damage {
        let Some(entry) = point.disk(&part.disk) else { continue };
        let end = part.end.min(entry.bytes);
        let Ok(content) = PointDisk::open(layout, &entry.file, entry.bytes) else {
            push(&mut found, entry, 0..entry.bytes);
            continue;
        };
        let leaves = HashIndex::open(&layout.path(&entry.leaves))?.filter(|leaves| leaves.node_bytes() == LEAF_BYTES);
        let Some(leaves) = leaves.filter(|leaves| leaves.disk_bytes() == entry.bytes) else {
            examine_disk(layout, entry, Some(&content), &mut found, &mut |_, _| Ok(()))?;
            continue;
        };
        let range = part.start - part.start % LEAF_BYTES..end.next_multiple_of(LEAF_BYTES);
        read_back::compare(&content, range, &leaves, &mut |_, wrong| {
            wrong.into_iter().for_each(|(range, _)| push(&mut found, entry, range));
            Ok(())
        })?;
    }
    Ok(found)
}

impl ReplicaStore {
    /// Takes in what reading a point back found, at `at` by the wall clock, durably: it is proven, or it is damaged,
    /// with every other listed point that shows the damage. A damaged head is compared with its primary by the next
    /// change set. Returns the points that are damaged. Blocks.
    ///
    /// `known` is what [`ReplicaStore::damage_of`] said of the point when the reading began. What was found since is
    /// looked at again: the reading may have passed there while it was whole.
    pub fn take_examined(
        &mut self,
        point: &PointEntry,
        at: UnixMillis,
        damage: &[Damage],
        known: &[Damage],
    ) -> Result<Vec<u64>, Refusal> {
        let layout = self.layout().clone();
        let mut damaged = Vec::new();
        let of_newest = |store: &Self| store.manifest.newest().map(|newest| store.damage_of(newest));
        let was_known = of_newest(self);
        for listed in self.manifest.points.clone() {
            let own = (listed.sequence, listed.root) == (point.sequence, point.root);
            let found = if own {
                let mut news = self.damage_of(&listed);
                news.retain(|part| !known.contains(part) && !damage.contains(part));
                [damage, &wrong(&layout, &listed, &news)?].concat()
            } else {
                wrong(&layout, &listed, damage)?
            };
            if !own && found.is_empty() {
                continue;
            }
            let proof = self.proofs.of_mut(&listed);
            proof.suspect &= !own;
            if found.is_empty() {
                proof.verified_at = Some(at);
            } else {
                damaged.push(listed.sequence);
                proof.verified_at = None;
            }
            proof.damage = found;
        }
        self.proofs.trim(&self.manifest);
        self.proofs.save(&layout)?;
        let newest = self.manifest.newest().map(|newest| newest.sequence);
        if newest.is_some_and(|newest| damaged.contains(&newest)) {
            // Parts that mend known damage must outlast the next reading of it.
            if !self.manifest.doubted || of_newest(self) != was_known {
                self.drop_unsound_parts()?;
            }
            self.doubt_newest(damage)?;
        }
        Ok(damaged)
    }

    /// The newest content is not what it should be: it is compared before anything is built upon it.
    fn doubt_newest(&mut self, damage: &[Damage]) -> Result<(), Refusal> {
        for part in damage {
            self.trusted.remove(&part.disk);
        }
        if !self.manifest.doubted {
            self.manifest.doubted = true;
            self.save()?;
        }
        Ok(())
    }

    /// Has every point be read back soon where nothing could be built upon them because a file is damaged.
    pub(in crate::folder) fn suspect_files(&mut self, refusal: &Refusal) {
        if !chain::is_damage(refusal) {
            return;
        }
        for point in self.manifest.points.clone() {
            self.proofs.of_mut(&point).suspect = true;
        }
        if let Err(refusal) = self.proofs.save_lightly(self.layout()) {
            tracing::warn!(vm = %self.manifest.vm, %refusal, "failed to record that the recovery points need to be verified");
        }
    }

    /// What is known to be damaged of a point.
    pub fn damage_of(&self, point: &PointEntry) -> Vec<Damage> {
        let overwritten = Some(self.overwritten_of(point)).filter(|damage| !damage.is_empty());
        overwritten.or_else(|| Some(self.proofs.of(point)?.damage.clone())).unwrap_or_default()
    }

    /// Whether a point is known to be damaged.
    pub(in crate::folder) fn is_damaged(&self, point: &PointEntry) -> bool {
        !self.damage_of(point).is_empty()
    }

    /// The points whose files somebody else touched since they were read.
    pub fn suspects(&self) -> Vec<u64> {
        let suspect = |point: &&PointEntry| self.proofs.of(point).is_some_and(|proof| proof.suspect);
        self.manifest.points.iter().filter(suspect).map(|point| point.sequence).collect()
    }

    /// What is damaged, a line; `None` where nothing is known to be.
    pub fn damage(&self) -> Option<String> {
        let points = self.manifest.points.iter().filter_map(|point| {
            let damage = Some(self.damage_of(point)).filter(|damage| !damage.is_empty())?;
            let ranges: Vec<String> = damage.iter().take(3).map(Damage::to_string).collect();
            let more = damage.len().saturating_sub(ranges.len());
            let more = if more > 0 { format!(" and {more} more ranges") } else { String::new() };
            Some(format!("point {} is damaged: {}{more}", point.sequence, ranges.join("; ")))
        });
        let lines: Vec<String> = points.collect();
        (!lines.is_empty()).then(|| lines.join("; "))
    }
}
