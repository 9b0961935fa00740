//! Applies a change set directly to the base images when the previous point is not needed.
//!
//! Each byte is then written twice (log and base) instead of three times. The listed point is inconsistent from the
//! first write until the new point is listed. The log is therefore verified and disk space is reserved beforehand, and
//! a durable marker file keeps readers out. After a crash, writing the same extents again gives the same result.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use landfall_proto::Refusal;
use landfall_proto::message::data::ChangeSet;
use landfall_proto::planted::{self, Bug};

use crate::folder::chains::base::Base;
use crate::folder::chains::chain;
use crate::folder::core::Core;
use crate::folder::damage::Verifier;
use crate::folder::layout::{APPLYING, Layout, REWRITING, point_name};
use crate::folder::manifest::DiskEntry;
use crate::folder::store::ReplicaStore;
use crate::image::change_set::digest::Digest;
use crate::image::durable;

/// Free space required beyond the changed bytes. A copy-on-write file system only pretends to reserve space.
const FREE_MARGIN_BYTES: u64 = 1 << 20;

/// A base's tables and its disk's hashes take less than the disk size divided by this number.
const METADATA_DIVISOR: u64 = 64;
/// The `statfs(2)` magic numbers of ext4, XFS and tmpfs.
const IN_PLACE_FILE_SYSTEMS: [u64; 3] = [0xef53, 0x5846_5342, 0x0102_1994];

type Bases = Vec<(usize, DiskEntry)>;

/// Returns true if the file system of `folder` overwrites blocks without allocating new ones.
fn overwrites_in_place(folder: &Path) -> bool {
    rustix::fs::statfs(folder).is_ok_and(|stats| IN_PLACE_FILE_SYSTEMS.contains(&(stats.f_type as u64)))
}

impl ReplicaStore {
    /// Decides whether `set` overwrites the bases in place, and records that. A started rewrite continues. The
    /// caller must sync the folder before it writes to a base.
    pub(super) fn begin_rewrite(&mut self, set: &ChangeSet, digest: &Digest) -> Result<(), Refusal> {
        if self.intake.rewriting {
            return Ok(());
        }
        let Some(bases) = rewritable_bases(&self.core, &self.verifier, set)? else { return Ok(()) };
        let layout = self.core.layout();
        let cow_bytes = if overwrites_in_place(layout.folder()) { 0 } else { digest.counts.bytes };
        if durable::free_bytes(layout.folder())? <= cow_bytes.saturating_add(FREE_MARGIN_BYTES) || bases.is_empty() {
            return Ok(());
        }
        bases.iter().try_for_each(|(_, entry)| self.verifier.announce_write(&self.core, &entry.file))?;
        if let Err(refusal) = bases.iter().try_for_each(|(disk, entry)| reserve_in_base(layout, *disk, entry, digest)) {
            tracing::debug!(vm = %self.core.manifest.vm, %refusal, "the change set is stored as an overlay");
            return self.verifier.record_stamps(&self.core);
        }
        if !planted::is(Bug::RewriteNotMarked) {
            durable::create(&layout.path(REWRITING))?;
        }
        self.intake.rewriting = true;
        Ok(())
    }

    /// Returns the most that the replica can grow by if `set` is applied in place, or `None` if it cannot be.
    pub fn growth_by(&self, set: &ChangeSet) -> Option<u64> {
        let bases =
            rewritable_bases(&self.core, &self.verifier, set).ok()?.filter(|_| overwrites_in_place(self.folder()))?;
        let unallocated = |(_, entry): &(usize, DiskEntry)| {
            let allocated = std::fs::metadata(self.layout().path(&entry.file)).map_or(0, |file| 512 * file.blocks());
            entry.bytes.saturating_sub(allocated) + entry.bytes / METADATA_DIVISOR
        };
        Some(bases.iter().map(unallocated).sum::<u64>() + FREE_MARGIN_BYTES)
    }
}

/// Returns the changed disks with their indexes in `set`, if all can be rewritten in place.
fn rewritable_bases(core: &Core, verifier: &Verifier, set: &ChangeSet) -> Result<Option<Bases>, Refusal> {
    let [point] = core.manifest.points.as_slice() else { return Ok(None) };
    let has_parts = set.tip.is_part() || core.last_part().is_some();
    let is_needed = has_parts || core.manifest.recovery_points > 0 || core.shared.is_pinned(point.sequence);
    let is_intact = !core.manifest.doubted && !verifier.is_damaged(core, point) && verifier.overwritten.is_empty();
    if is_needed || !is_intact {
        return Ok(None);
    }
    let mut bases = Vec::new();
    for (number, (spec, root)) in set.disks.iter().enumerate() {
        let Some(entry) = point.disk(&spec.target).filter(|entry| entry.bytes == spec.bytes) else {
            return Ok(None);
        };
        let has_overlay = core.layout().path(&point_name(&spec.target, set.tip.sequence)).exists();
        if has_overlay || chain::chain(core.layout(), &entry.file)?.len() > 1 {
            return Ok(None);
        }
        bases.extend((entry.root != *root).then(|| (number, entry.clone())));
    }
    Ok(Some(bases))
}

/// Verifies one disk's extents in the log, and reserves space for them in its base image.
fn reserve_in_base(layout: &Layout, disk: usize, entry: &DiskEntry, digest: &Digest) -> Result<(), Refusal> {
    let path = layout.path(&entry.file);
    durable::set_read_only(&path, false)?;
    let base = Base::open(&path, entry.bytes);
    durable::set_read_only(&path, true)?;
    let base = base?;
    digest.for_each_extent(&layout.path(APPLYING), disk, |extent| base.reserve(extent).map(|()| layout.pulse.beat()))
}
