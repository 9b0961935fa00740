//! Moves a replica to another folder of the same host, while it keeps receiving change sets.
//!
//! The points and the rewind journal are copied and verified in passes, as between hosts. Once a pass has ended and
//! the replica has not changed since it began, the store switches to the copy:
//!
//! 1. The copy, which contains the file `moving`, is renamed to its final path and opened.
//! 2. The old folder is renamed to a hidden name. From then on, the copy is the replica.
//! 3. After the caller has recorded the new location, [`clean_up`] deletes `moving` and the old folder.
//!
//! After a crash, the old folder is still the replica if it has its name. Otherwise [`has_arrived`] returns true. All
//! functions perform blocking I/O.

use std::fs;
use std::path::Path;

use landfall_proto::id::VmId;
use landfall_proto::message::data::RUNS_MAX;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Code, Refusal};

use super::branch_files::BranchCopy;
use super::copy::CopySource;
use super::import::Import;
use crate::codes;
use crate::folder::branches::branch::ensure_no_vm_images;
use crate::folder::failovers::old_images::RECORD_FILE;
use crate::folder::layout::MANIFEST;
use crate::folder::leftover::{self, has_points, hidden_sibling, manifest_of};
use crate::folder::record::{read_record, write_record};
use crate::folder::store::ReplicaStore;
use crate::image::Ranges;
use crate::image::durable::{self, none_if_missing};

/// Marks a folder as the product of a move, which alone may be deleted if the move does not finish.
const MARKER: &str = "moving";

/// Name suffix of the old folder between the switch and its deletion.
const MOVED: &str = ".moved";

/// The bytes that one call copies. The caller can cancel between calls.
const SLICE_BYTES: u64 = 16 << 20;

/// A move of a replica, in progress. It pins the replica's points until it is dropped.
#[derive(Debug)]
pub struct Relocation {
    source: CopySource,
    import: Import,
    branches: BranchCopy,
}

/// What a [`Relocation`] needs after a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RelocationStep {
    /// The replica is being read, or is receiving a change set.
    Wait,
    /// The replica has changed since the pass began.
    NextPass,
    /// The copy is complete.
    Switch,
}

impl Relocation {
    /// Begins the first pass of moving `store` to the folder `to`. Fails if that folder has files of another origin.
    pub fn begin(store: &mut ReplicaStore, to: &Path) -> Result<Self, Refusal> {
        let vm = store.manifest().vm;
        ensure_no_vm_images(store.folder())?;
        store.verifier.ensure_not_overwritten()?;
        if to.exists() && fs::remove_dir(to).is_err() {
            let message =
                format!("{} already exists, and may hold other recovery points", quoted(&to.to_string_lossy()));
            return Err(Refusal::new(Class::Refused, codes::FILE_EXISTS, message)
                .remedy("check it with `landfall storage list`, then delete it or move it away"));
        }
        let source = store.copy_source(false)?;
        let import = Import::begin(to, vm, source.listing().clone())?;
        let branches = BranchCopy::plan(store.folder(), import.layout.folder())?;
        let mut relocation = Self { source, import, branches };
        relocation.skip_holes().map(|()| relocation)
    }

    /// Begins another pass, which copies what has changed in `store`.
    pub fn next_pass(&mut self, store: &mut ReplicaStore) -> Result<(), Refusal> {
        self.source.ensure_valid_for(store)?;
        // The previous source is dropped only after the new one exists, so the points stay pinned without a gap.
        self.source = store.copy_source(false)?;
        self.import.again(self.source.listing().clone())?;
        if !self.branches.is_current()? {
            self.branches = BranchCopy::plan(store.folder(), self.import.layout.folder())?;
        }
        self.skip_holes()
    }

    fn skip_holes(&mut self) -> Result<(), Refusal> {
        for (file, bytes) in self.import.large_files() {
            let mut data = Ranges::new(bytes);
            let mut next = Some(0);
            while let Some(offset) = next {
                let runs = self.source.runs(&file, offset)?;
                next = runs.last().map(|(_, end)| *end).filter(|_| runs.len() >= RUNS_MAX);
                runs.into_iter().for_each(|(start, end)| data.push(start..end));
            }
            self.import.skip_holes(&file, bytes, data)?;
        }
        Ok(())
    }

    /// Copies a slice of the current pass and returns the bytes written, or `None` once the pass is complete and
    /// verified. Does not need the store.
    pub fn copy_some(&mut self) -> Result<Option<u64>, Refusal> {
        if let Some(bytes) = self.branches.copy_some()? {
            return Ok(Some(bytes));
        }
        let received_before = self.import.received();
        let mut read_bytes = 0;
        while read_bytes < SLICE_BYTES {
            if let Some(step) = self.import.next_step() {
                self.import.feed(&self.source.read(&step.file, step.offset, step.length)?)?;
                read_bytes += u64::from(step.length);
            } else if !self.import.next_logs()? {
                return self.verify().map(|()| None);
            }
        }
        Ok(Some(self.import.received() - received_before))
    }

    fn verify(&mut self) -> Result<(), Refusal> {
        if let Some(point) = self.import.check()?.first() {
            let message = format!("the copy of recovery point {point} is damaged");
            return Err(Refusal::new(Class::Failed, Code::Damaged.word(), message)
                .remedy(format!("check the original with `landfall point verify VM --point {point}`")));
        }
        // Verification has written the indexes. Sync them now, so that the switch holds the store only briefly.
        let manifest = manifest_of(self.import.layout.folder(), self.import.vm);
        for disk in manifest.iter().filter_map(|manifest| manifest.newest()).flat_map(|point| &point.disks) {
            let path = self.import.layout.index(&disk.target);
            durable::open_if_there(&path)?.map_or(Ok(()), |index| durable::sync(&index, &path))?;
        }
        Ok(())
    }

    /// Returns what to do after a complete pass. The answer holds for as long as the caller keeps `store` locked.
    pub fn next_step(&self, store: &ReplicaStore) -> Result<RelocationStep, Refusal> {
        self.source.ensure_valid_for(store)?;
        // The copy has neither staged data nor batches, and both may have been acknowledged.
        let is_receiving =
            store.intake.staging.is_some() || store.intake.applying.is_some() || store.last_part().is_some();
        let is_read = store.core.shared.has_several_readers()
            || store.core.shared.is_replaying()
            || !store.branches.runs.is_empty();
        Ok(if is_receiving || is_read {
            RelocationStep::Wait
        } else if self.source.has_manifest_of(store)? && self.branches.is_current()? {
            RelocationStep::Switch
        } else {
            RelocationStep::NextPass
        })
    }

    /// Makes `store` use the copy. Its replication session continues. On failure, `store` keeps its folder.
    pub fn switch(self, store: &mut ReplicaStore) -> Result<(), Refusal> {
        if self.next_step(store)? != RelocationStep::Switch {
            return Err(Refusal::new(Class::Failed, Code::NotListed.word(), "the replica has changed during its move"));
        }
        let vm = self.import.vm;
        let from = store.folder().to_owned();
        let to = self.import.folder.clone();
        ensure_no_vm_images(&from)?;
        store.verifier.ensure_not_overwritten()?;
        let old_images = from.join(RECORD_FILE);
        if let Some(bytes) = none_if_missing("read", &old_images, fs::read(&old_images))? {
            durable::replace(&self.import.layout.path(RECORD_FILE), &bytes)?;
        }
        // The copy must be importable from the moment it is the replica (R24). The agent rewrites a damaged record.
        if let Ok(Some(record)) = read_record(&from, vm) {
            write_record(self.import.layout.folder(), &record)?;
        }
        durable::replace(&self.import.layout.path(MARKER), b"")?;
        self.import.finish()?;
        let mut moved = ReplicaStore::open_acknowledged(&to, vm, store.core.shared.policy())?;
        if let Some(fault) = moved.fault() {
            return Err(fault.clone());
        }
        let aside = hidden_sibling(&from, vm, MOVED);
        durable::rename(&from, &aside)?;
        if let Err(refusal) = durable::sync_folder(durable::folder_of(&from)) {
            // The old folder could reappear after a power cut, so the copy must not receive anything.
            return durable::rename(&aside, &from).and(Err(refusal));
        }
        moved.intake.session_disks = std::mem::take(&mut store.intake.session_disks);
        moved.intake.renamed_disks = std::mem::take(&mut store.intake.renamed_disks);
        moved.intake.is_session_stale = store.intake.is_session_stale;
        moved.intake.disks_at_once = store.intake.disks_at_once;
        *store = moved;
        Ok(())
    }
}

fn is_missing(path: &Path) -> bool {
    path.try_exists().is_ok_and(|exists| !exists)
}

/// Returns true if the replica of `vm` is in `to` and no longer in `from`, after a switch or a move by hand. `from` is
/// `None` if its storage location is no longer configured.
pub fn has_arrived(from: Option<&Path>, to: &Path, vm: VmId) -> bool {
    // Without the renamed old folder, a marked copy may be outdated, and `from` merely unmounted.
    let has_switched = from.is_some_and(|from| hidden_sibling(from, vm, MOVED).exists());
    from.is_none_or(|from| is_missing(&from.join(MANIFEST)))
        && has_points(to, vm)
        && (has_switched || is_missing(&to.join(MARKER)))
}

/// Deletes what a move has left at `other`: the old folder of a finished move, or the copy of an unfinished one. The
/// caller must have recorded that the replica is in `current`. Does nothing if it is not there.
pub fn clean_up(current: &Path, other: &Path, vm: VmId) -> Result<(), Refusal> {
    let old = hidden_sibling(other, vm, MOVED);
    let is_abandoned = other.join(MARKER).exists() && is_missing(&hidden_sibling(current, vm, MOVED));
    if !(old.exists() || is_abandoned) || is_same_folder(current, other) || !has_points(current, vm) {
        return Ok(());
    }
    durable::remove(&current.join(MARKER))?;
    durable::sync_folder(current)?;
    if is_abandoned {
        // Rename first, so that a crash cannot leave a part of the copy without its marker.
        leftover::remove(&leftover::rename_for_removal(other, vm)?)?;
    }
    leftover::remove(&old).map(drop)
}

/// Returns true if two storage locations lead to the same folder.
fn is_same_folder(first: &Path, second: &Path) -> bool {
    fs::canonicalize(first).is_ok_and(|first| fs::canonicalize(second).is_ok_and(|second| first == second))
}

#[cfg(test)]
#[path = "relocation_tests.rs"]
mod tests;
