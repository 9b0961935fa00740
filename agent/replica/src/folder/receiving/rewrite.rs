//! Applies a change set straight to the bases if nobody needs the point before: each byte is written twice, not thrice.
//!
//! From the first write until the new point is listed, the listed point is not whole. So the log is read back and the
//! room is reserved first, a marker is made durable, and readers are refused while it exists. After a crash the same
//! extents are written again, which gives the same bytes.

use landfall_proto::Refusal;
use landfall_proto::message::data::ChangeSet;
use landfall_proto::planted::{self, Bug};
use landfall_proto::refusal::Class;

use crate::folder::chains::base::Base;
use crate::folder::chains::chain;
use crate::folder::layout::{APPLYING, REWRITING, point_name};
use crate::folder::manifest::DiskEntry;
use crate::folder::store::ReplicaStore;
use crate::image::digest::Digest;
use crate::image::durable;

/// What stays free beside the changed bytes: a file system that copies on write cannot reserve room, and says it does.
const SLACK_BYTES: u64 = 1 << 20;

impl ReplicaStore {
    /// Decides whether `set` overwrites the bases, and makes that durable. A rewrite that has begun goes on.
    pub(super) fn begin_rewrite(&mut self, set: &ChangeSet, digest: &Digest) -> Result<(), Refusal> {
        let marker = self.layout().path(REWRITING);
        if !self.rewriting {
            if !self.overwritten.is_empty() {
                return Ok(());
            }
            let Some(bases) = self.bases_to_rewrite(set, digest)? else { return Ok(()) };
            if let Err(refusal) = bases.iter().try_for_each(|(disk, entry)| self.reserve(*disk, entry, digest)) {
                tracing::debug!(vm = %self.manifest.vm, %refusal, "the change set gets an overlay");
                return self.record_stamps();
            }
            if !planted::is(Bug::RewriteNotMarked) {
                durable::create(&marker)?;
            }
            self.rewriting = true;
        }
        durable::sync_folder(self.layout().folder())
    }

    /// Ends a rewrite once its point is listed. The folder is for the caller to sync.
    pub(super) fn end_rewrite(&mut self) -> Result<(), Refusal> {
        self.rewriting = false;
        durable::remove(&self.layout().path(REWRITING))
    }

    /// Finds a rewrite that a crash has cut off; a marker without its log is left over.
    pub(in crate::folder) fn recover_rewrite(&mut self) -> Result<(), Refusal> {
        self.rewriting = self.layout().path(REWRITING).exists();
        if self.layout().path(APPLYING).exists() { Ok(()) } else { self.end_rewrite() }
    }

    /// Refuses to read the listed point while its bases are overwritten in part.
    pub(in crate::folder) fn check_whole(&self) -> Result<(), Refusal> {
        if !self.rewriting {
            return Ok(());
        }
        let why = self.fault().map_or("its disk has failed", |fault| &fault.message);
        Err(Refusal::new(Class::Failed, "point_incomplete", format!("the newest point is only applied in part: {why}"))
            .remedy(
                "mend the fault: the point is then completed automatically. `landfall point list` shows other copies",
            ))
    }

    /// The changed disks by their number in `set`, if each is a base that nobody else needs.
    fn bases_to_rewrite(&self, set: &ChangeSet, digest: &Digest) -> Result<Option<Vec<(usize, DiskEntry)>>, Refusal> {
        let [point] = self.manifest.points.as_slice() else { return Ok(None) };
        let is_needed = self.manifest.recovery_points > 0 || self.shared.is_pinned(point.sequence);
        let is_sound = !self.manifest.doubted && !self.is_damaged(point);
        if is_needed || !is_sound || !self.shared.has_new_forms() {
            return Ok(None);
        }
        let mut bases = Vec::new();
        for (number, (spec, root)) in set.disks.iter().enumerate() {
            let Some(entry) = point.disk(&spec.target).filter(|entry| entry.bytes == spec.bytes) else {
                return Ok(None);
            };
            let has_overlay = self.layout().path(&point_name(&spec.target, set.tip.sequence)).exists();
            if has_overlay || chain::chain(self.layout(), &entry.file)?.len() > 1 {
                return Ok(None);
            }
            bases.extend((entry.root != *root).then(|| (number, entry.clone())));
        }
        let has_room = durable::free_bytes(self.layout().folder())? > digest.counts.bytes.saturating_add(SLACK_BYTES);
        Ok(Some(bases).filter(|bases| has_room && !bases.is_empty()))
    }

    /// Reads the extents of one disk back, and reserves their room in its base.
    fn reserve(&self, disk: usize, entry: &DiskEntry, digest: &Digest) -> Result<(), Refusal> {
        let (layout, path) = (self.layout(), self.layout().path(&entry.file));
        durable::set_read_only(&path, false)?;
        let base = Base::open(&path, entry.bytes);
        durable::set_read_only(&path, true)?;
        let base = base?;
        digest.each_extent(&layout.path(APPLYING), disk, |extent| base.reserve(extent).map(|()| layout.pulse.beat()))
    }
}
