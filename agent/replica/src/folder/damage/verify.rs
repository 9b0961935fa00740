//! Verifies a recovery point leaf by leaf, and finds the other points that share any damage.
//!
//! Points share files, so one damaged range can affect several points. The qcow2 tables may be damaged too, so they are
//! not used to find those points. Instead, each damaged leaf is read through every listed point and compared with that
//! point's hash.

use std::ops::Range;

use landfall_proto::Refusal;
use landfall_proto::id::UnixMillis;

use super::Verifier;
use super::proofs::{Damage, RANGES_MAX};
use crate::folder::chains::chain::{self, PointDisk};
use crate::folder::core::Core;
use crate::folder::layout::Layout;
use crate::folder::manifest::{DiskEntry, PointEntry};
use crate::folder::reading::export::PinnedPoint;
use crate::folder::reading::read_back::{self, BadLeaf, ReadProgress, open_leaves, open_valid_leaves};
use crate::image::source::pieces::Piece;
use crate::image::tree::LEAF_BYTES;

impl PinnedPoint {
    /// Reads every disk and returns the ranges that do not match the point's hashes. Performs blocking I/O.
    ///
    /// `progress` receives the bytes covered so far and the data bytes of the last step. An error from it aborts the
    /// read. With `rebuilds_hashes`, it must not pause, because a failback may be waiting for the damaged hashes.
    pub fn examine(&self, rebuilds_hashes: bool, progress: ReadProgress<'_>) -> Result<Vec<Damage>, Refusal> {
        let (mut damage, mut done) = (Vec::new(), 0);
        for entry in &self.entry().disks {
            let mut on_read = |at: u64, data: u64| progress(done + at, data);
            let needs_rebuild = rebuilds_hashes && open_valid_leaves(self.layout(), entry).is_none();
            // A rebuild verifies the data too. It can also fail for lack of space, which is not damage.
            if !needs_rebuild || self.rebuild_leaf_hashes(entry, &mut on_read).is_err() {
                let content = self.open_disk(entry).ok();
                find_disk_damage(self.layout(), entry, content.as_ref(), &mut damage, &mut on_read)?;
            }
            done += entry.bytes;
        }
        Ok(damage)
    }
}

/// Reads one disk of a point and adds mismatching ranges to `damage`. Without `content`, adds the whole disk.
pub(in crate::folder) fn find_disk_damage(
    layout: &Layout,
    entry: &DiskEntry,
    content: Option<&PointDisk>,
    damage: &mut Vec<Damage>,
    progress: ReadProgress<'_>,
) -> Result<(), Refusal> {
    let Some(content) = content else {
        push_damage(damage, entry, 0..entry.bytes);
        return Ok(());
    };
    let leaves = open_valid_leaves(layout, entry);
    let mut has_read_error = false;
    let mut on_piece = |piece: &Piece<'_>, mismatches: Vec<BadLeaf>| {
        match leaves {
            Some(_) => mismatches.into_iter().for_each(|(range, _)| push_damage(damage, entry, range)),
            None => has_read_error |= !mismatches.is_empty(),
        }
        progress(piece.offset + piece.length, piece.data.map_or(0, |data| data.len() as u64))
    };
    if let Some(leaves) = &leaves {
        return read_back::verify_range(content, 0..entry.bytes, leaves, &mut on_piece);
    }
    // Without leaf hashes, only the disk as a whole can be verified.
    if read_back::compute_root(content, &mut on_piece)? != Some(entry.root.0) || has_read_error {
        push_damage(damage, entry, 0..entry.bytes);
    }
    Ok(())
}

/// Appends a range, joining it with an adjacent last range. When the list is full, extends the disk's last range.
///
/// No range is dropped, because a repair fixes only the listed ranges.
pub(in crate::folder) fn push_damage(damage: &mut Vec<Damage>, entry: &DiskEntry, range: Range<u64>) {
    let is_full = damage.len() >= RANGES_MAX;
    match damage.last_mut().filter(|last| last.disk == entry.target && (last.end == range.start || is_full)) {
        Some(last) => (last.start, last.end) = (last.start.min(range.start), last.end.max(range.end)),

        None => damage.push(Damage { disk: entry.target.clone(), start: range.start, end: range.end }),
    }
}

/// Returns the ranges within `damage` that do not match in `point`. A disk that cannot be opened is all damaged.
pub(in crate::folder) fn confirm_damage(
    layout: &Layout,
    point: &PointEntry,
    damage: &[Damage],
) -> Result<Vec<Damage>, Refusal> {
    let mut confirmed = Vec::new();
    for suspect in damage {
        let Some(entry) = point.disk(&suspect.disk) else { continue };
        let end = suspect.end.min(entry.bytes);
        let Ok(content) = PointDisk::open(layout, &entry.file, entry.bytes) else {
            push_damage(&mut confirmed, entry, 0..entry.bytes);
            continue;
        };
        let Some(leaves) = open_leaves(layout, entry)? else {
            find_disk_damage(layout, entry, Some(&content), &mut confirmed, &mut |_, _| Ok(()))?;
            continue;
        };
        let range = suspect.start - suspect.start % LEAF_BYTES..end.next_multiple_of(LEAF_BYTES);
        read_back::verify_range(&content, range, &leaves, &mut |_, bad_leaves| {
            bad_leaves.into_iter().for_each(|(range, _)| push_damage(&mut confirmed, entry, range));
            Ok(())
        })?;
    }
    Ok(confirmed)
}

impl Verifier {
    /// If `refusal` reports a damaged file, marks every point as suspect so that it is verified soon.
    pub(in crate::folder) fn suspect_points_on_damage(&mut self, core: &Core, refusal: &Refusal) {
        if !chain::is_damage(refusal) {
            return;
        }
        for point in core.manifest.points.clone() {
            self.proofs.of_mut(&point).suspect = true;
        }
        if let Err(refusal) = self.proofs.save_lightly(core.layout()) {
            tracing::warn!(vm = %core.manifest.vm, %refusal, "failed to record that the recovery points need to be verified");
        }
    }

    pub(in crate::folder) fn damage_of(&self, core: &Core, point: &PointEntry) -> Vec<Damage> {
        let overwritten = Some(self.overwritten_disks(core, point)).filter(|damage| !damage.is_empty());
        overwritten.or_else(|| Some(self.proofs.of(point)?.damage.clone())).unwrap_or_default()
    }

    /// Returns true if `point` is known to be damaged.
    pub(in crate::folder) fn is_damaged(&self, core: &Core, point: &PointEntry) -> bool {
        !self.damage_of(core, point).is_empty()
    }

    /// Durably records the result of verifying `point`. See `ReplicaStore::take_examined`.
    pub(in crate::folder) fn record_examined(
        &mut self,
        core: &Core,
        point: &PointEntry,
        at: UnixMillis,
        damage: &[Damage],
        prior_damage: &[Damage],
    ) -> Result<Vec<u64>, Refusal> {
        let (layout, mut damaged) = (core.layout(), Vec::new());
        for listed in &core.manifest.points {
            let is_examined = (listed.sequence, listed.root) == (point.sequence, point.root);
            let point_damage = if is_examined {
                let mut new_damage = self.damage_of(core, listed);
                new_damage.retain(|range| !prior_damage.contains(range) && !damage.contains(range));
                [damage, &confirm_damage(layout, listed, &new_damage)?].concat()
            } else {
                confirm_damage(layout, listed, damage)?
            };
            if !is_examined && point_damage.is_empty() {
                continue;
            }
            let proof = self.proofs.of_mut(listed);
            proof.suspect &= !is_examined;
            if point_damage.is_empty() {
                proof.verified_at = Some(at);
            } else {
                damaged.push(listed.sequence);
                proof.verified_at = None;
            }
            proof.damage = point_damage;
        }
        self.proofs.trim(&core.manifest);
        self.proofs.save(layout)?;
        Ok(damaged)
    }

    pub(in crate::folder) fn describe_damage(&self, core: &Core) -> Option<String> {
        let points = core.manifest.points.iter().filter_map(|point| {
            let damage = Some(self.damage_of(core, point)).filter(|damage| !damage.is_empty())?;
            let ranges: Vec<String> = damage.iter().take(3).map(Damage::to_string).collect();
            let more = damage.len().saturating_sub(ranges.len());
            let more = if more > 0 { format!(" and {more} more ranges") } else { String::new() };
            Some(format!("point {} is damaged: {}{more}", point.sequence, ranges.join("; ")))
        });
        let lines: Vec<String> = points.collect();
        (!lines.is_empty()).then(|| lines.join("; "))
    }

    pub(in crate::folder) fn recorded_damage(&self, point: &PointEntry) -> &[Damage] {
        self.proofs.of(point).map(|proof| proof.damage.as_slice()).unwrap_or_default()
    }

    pub(in crate::folder) fn recheck_damage(&mut self, core: &Core) -> Result<(), Refusal> {
        for point in &core.manifest.points {
            let Some(proof) = self.proofs.of(point) else { continue };
            let remaining = confirm_damage(core.layout(), point, &proof.damage)?;
            self.proofs.of_mut(point).damage = remaining;
        }
        self.record_stamps(core)?;
        self.proofs.save(core.layout())
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::Root;

    use super::*;
    use crate::folder::reading::read_back::leaf_byte_range;

    #[test]
    fn list_of_damaged_ranges_at_its_size_limit_still_records_damage_on_further_disks() {
        let mut damage = Vec::new();
        for target in ["vda", "vdb"] {
            let disk = DiskEntry {
                target: target.parse().unwrap(),
                bytes: 1 << 30,
                root: Root([0; 32]),
                file: String::new(),
                leaves: String::new(),
            };
            (0..=RANGES_MAX as u64).for_each(|leaf| push_damage(&mut damage, &disk, leaf_byte_range(&disk, 2 * leaf)));
        }
        let end = (2 * RANGES_MAX as u64 + 1) * LEAF_BYTES;
        assert_eq!(damage[RANGES_MAX..], [Damage { disk: "vdb".parse().unwrap(), start: 0, end }]);
    }
}
