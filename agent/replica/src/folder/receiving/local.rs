//! Imports content from this host rather than over the network: a seed, or the disks of a VM that ran here before its
//! replication was reversed.
//!
//! A seed is treated like any initial replication data: it is not a point, and the sender resyncs against it. The disks
//! of a stopped VM are consistent, so they become a verified point that a sender can use as its base. In both cases,
//! only the differences cross the network.

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Root, UnixMillis};
use landfall_proto::message::control::{Consistency, Point};
use landfall_proto::message::data::{ChangeSet, Extent, Tip};
use landfall_proto::model::DiskSpec;
use landfall_proto::refusal::Class;
use landfall_proto::seam::Clock;

use super::fill::fill_extent;
use crate::codes;
use crate::folder::layout::Layout;
use crate::folder::reading::export::Progress;
use crate::folder::store::{Epochs, ReplicaStore};
use crate::image::extent::data_length;
use crate::image::index::IndexWriter;
use crate::image::scan::{Baseline, ExtentSink, scan};
use crate::image::source::Readable;
use crate::image::space::Allowance;
use crate::image::tree::{self, content_root_of};

/// A local disk and a reader for its content.
pub type Local<'a> = (DiskSpec, &'a dyn Readable);

/// An extent sink that forwards extents and progress to callbacks.
struct CallbackSink<'a, F> {
    extent: F,
    progress: Progress<'a>,
}

impl<F: FnMut(Extent) -> Result<(), Refusal>> ExtentSink for CallbackSink<'_, F> {
    fn extent(&mut self, extent: Extent) -> Result<(), Refusal> {
        (self.extent)(extent)
    }

    fn progress(&mut self, offset: u64) -> Result<(), Refusal> {
        (self.progress)(offset)
    }
}

impl ReplicaStore {
    /// Fails if a seed would replace a point, or a staged change set that may become a point.
    pub fn check_unseeded(&self) -> Result<(), Refusal> {
        if self.core.manifest.points.is_empty() && self.state().staged.is_none_or(|staged| staged.tip.is_part()) {
            return Ok(());
        }
        let newest = self.core.manifest.newest().map_or(0, |point| point.sequence);
        let message =
            format!("no seed is needed, because the replica already has recovery points (the newest is {newest})");
        Err(Refusal::new(Class::Refused, codes::HAS_POINTS, message)
            .field("vm")
            .remedy("no action is needed: the differences are sent over the network"))
    }

    /// Imports a seed as initial replication data. Each disk comes with its expected root hash.
    ///
    /// If any disk fails, the whole seed is discarded. Data left by a crash is resynced as usual. Performs blocking
    /// I/O.
    pub fn take_seed(
        &mut self,
        disks: &[(Local<'_>, Root)],
        clock: &dyn Clock,
        progress: Progress<'_>,
    ) -> Result<(), Refusal> {
        self.check_unseeded()?;
        self.ensure_writable()?;
        // End any admitted session, whose view of the replica is about to become stale.
        self.intake.is_session_stale = true;
        let specs: Vec<DiskSpec> = disks.iter().map(|((spec, _), _)| spec.clone()).collect();
        tree::check_disks(&specs)?;
        self.drop_parts()?;
        self.set_filling_disks(&specs)?;
        self.core.save_manifest()?;
        let mut done_bytes = 0;
        for (number, ((spec, content), root)) in (0u16..).zip(disks) {
            let imported = self.fill_from(number, spec, *content, clock, &mut |bytes| progress(done_bytes + bytes));
            let verified = imported
                .and_then(|actual| if actual == *root { Ok(()) } else { Err(seed_damaged_error(&spec.target)) });
            if let Err(refusal) = verified {
                for spec in &specs {
                    self.intake.drop_filling(&self.core, &spec.target)?;
                }
                return Err(refusal);
            }
            done_bytes += spec.bytes;
        }
        Ok(())
    }

    /// Recreates a disk's initial replication image from local content, and returns its root hash.
    fn fill_from(
        &mut self,
        number: u16,
        spec: &DiskSpec,
        content: &dyn Readable,
        clock: &dyn Clock,
        progress: Progress<'_>,
    ) -> Result<Root, Refusal> {
        self.intake.drop_filling(&self.core, &spec.target)?;
        let writer = scratch_index(self.layout(), spec)?;
        let mut allowance = Allowance::new(self.folder(), "a replica")?;
        let filling = self.open_filling(spec)?;
        let extent = |extent: Extent| allowance.take(data_length(&extent)).and_then(|()| fill_extent(filling, &extent));
        let report = scan(content, number, Baseline::Zeroes, writer, clock, &mut CallbackSink { extent, progress })?;
        self.open_filling(spec)?.base.sync()?;
        Ok(report.root)
    }

    /// Creates a point from the disks of a stopped local VM, numbered `sequence` or just above the newest point.
    ///
    /// Returns the newest point instead if it has the same content, so this is idempotent. Performs blocking I/O.
    pub fn take_in(
        &mut self,
        epochs: &Epochs,
        disks: &[Local<'_>],
        (sequence, taken_at): (u64, UnixMillis),
        clock: &dyn Clock,
    ) -> Result<Point, Refusal> {
        let specs: Vec<DiskSpec> = disks.iter().map(|(spec, _)| spec.clone()).collect();
        self.check_epochs(epochs)?;
        self.drop_parts()?;
        // After a crash, commit a fully staged change set and start over with a partial one.
        let state = self.admit(epochs, &specs, &[])?;
        if state.staged_whole {
            self.commit()?;
        }
        self.drop_staged()?;
        self.ensure_writable()?;
        let is_first = self.core.manifest.points.is_empty();
        let mut roots = Vec::new();
        for (number, (spec, content)) in (0u16..).zip(disks) {
            let root = match is_first {
                true => self.fill_from(number, spec, *content, clock, &mut |_| Ok(()))?,
                false => {
                    let writer = scratch_index(self.layout(), spec)?;
                    scan(*content, number, Baseline::None, writer, clock, &mut |_: Extent| Ok(()))?.root
                }
            };
            roots.push((spec.clone(), root));
        }
        let root = content_root_of(&roots);
        if let Some(newest) =
            self.core.manifest.newest().filter(|newest| newest.root == root && !self.core.manifest.doubted)
        {
            return Ok(newest.point());
        }
        let newest = self.core.manifest.newest().map_or(0, |newest| newest.sequence);
        let tip = Tip { sequence: sequence.max(newest.saturating_add(1)), root };
        let base = self.state().newest;
        // This is the final state of a VM that ran here, so the other site's next change set must not absorb it.
        let (consistency, stays) = (Consistency::Off, true);
        let set = ChangeSet {
            base,
            tip,
            disks: roots,
            taken_at,
            consistency,
            stays,
            resume_at: 0,
            descent: Default::default(),
            comparison: Default::default(),
        };
        self.begin(epochs, &set)?;
        let mut extents = 0;
        let mut allowance = Allowance::new(self.folder(), "a replica")?;
        if !is_first {
            for (number, (spec, content)) in (0u16..).zip(disks) {
                let is_known = self.intake.newest_content(&self.core, &spec.target).is_some();
                let index = is_known.then(|| self.content_index(&spec.target)).transpose()?;
                let writer = scratch_index(self.layout(), spec)?;
                let mut append = |extent: Extent| {
                    extents += 1;
                    allowance.take(data_length(&extent))?;
                    self.append(epochs, &extent)
                };
                let baseline = index.as_ref().map_or(Baseline::Zeroes, Baseline::Index);
                scan(*content, number, baseline, writer, clock, &mut append)?;
            }
        }
        self.finish(epochs, extents)?;
        self.commit()
    }
}

/// Creates a throwaway index, since a scan always writes one.
fn scratch_index(layout: &Layout, spec: &DiskSpec) -> Result<IndexWriter, Refusal> {
    IndexWriter::create_thin(&layout.path(&format!("{}.taken.index", spec.target)), spec.bytes)
}

fn seed_damaged_error(target: &DiskTarget) -> Refusal {
    let message = format!("the image of disk {target} is damaged and does not match the checksum in the seed");
    Refusal::new(Class::Failed, codes::SEED_DAMAGED, message)
        .field("dir")
        .remedy("copy the file again, or run `landfall vm seed export` to create a new seed")
}

#[cfg(test)]
#[path = "local_tests.rs"]
mod tests;
