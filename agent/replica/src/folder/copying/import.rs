//! The destination side of a replica copy: imports a replica's files from another node.
//!
//! Files are written to a hidden sibling folder, verified there, and then take the place of the replica's folder, which is
//! untouched until then. An interrupted copy starts over.
//!
//! A copy makes several passes, one per listing. A file is kept from one pass to the next if its name and size are
//! unchanged. This is safe because the source keeps a listing's points pinned until it has made the next listing, and
//! pinned files do not change. Points are nevertheless verified by reading the local files, and all are verified again
//! if a file is removed or replaced.
//!
//! A point that the source lists as damaged is still copied, so that it does not block the intact points. Any damage
//! found in it is recorded; reused local files may even make it intact. A point that is damaged only at the destination
//! fails the copy. All functions perform blocking I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use landfall_proto::id::VmId;
use landfall_proto::message::data::CopyListing;
use landfall_proto::refusal::{Class, quoted};
use landfall_proto::{Code, Refusal};

use super::alike::FetchRanges;
use super::check::CopyVerifier;
use crate::codes;
use crate::folder::branches::branch::ensure_no_vm_images;
use crate::folder::branches::instance::remove_folder;
use crate::folder::chains::chain;
use crate::folder::damage::proofs::{Damage, Proofs};
use crate::folder::journal::segment::{LOGS_EXTENSION, RECORDS_EXTENSION};
use crate::folder::journal::transfer::is_journal_metadata;
use crate::folder::journal::{Journal, RewindPoint, Segment};
use crate::folder::layout::{FILES_MAX, Layout, MANIFEST, is_plain};
use crate::folder::manifest::{self, Manifest, POINTS_MAX, PointEntry};
use crate::folder::open_check::make_folder;
use crate::folder::pins::FolderLock;
use crate::folder::{leftover, replacement};
use crate::image::durable::{self, fault};
use crate::image::{index::hash_log, tree};

/// Maximum number of logs requested per batch.
const LOGS_PER_BATCH: usize = 1024;

/// The progress of copying the journal's logs.
#[derive(Debug, Default)]
struct LogCopyProgress {
    /// The sequence number of the newest rewind point whose log has been fetched or requested.
    last_sequence: u64,
    /// The rewind points whose logs are being fetched, and their segment.
    pending: Option<(Segment, Vec<RewindPoint>)>,
}

/// Maximum accepted file size: the base image of the largest disk, with its tables and a margin.
const FILE_BYTES_MAX: u64 = tree::MAX_DISK_BYTES + (tree::MAX_DISK_BYTES >> 8);

/// A file range to request from the source node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyStep {
    /// The file name.
    pub file: String,
    /// Byte offset.
    pub offset: u64,
    /// Length in bytes.
    pub length: u32,
}

/// An import of a replica from another node, in progress.
#[derive(Debug)]
pub struct Import {
    pub(in crate::folder) vm: VmId,
    pub(in crate::folder) folder: PathBuf,
    pub(in crate::folder) layout: Layout,
    pub(in crate::folder) files: Vec<(String, u64)>,
    /// The points that the source node reports as damaged.
    damaged: Vec<u64>,
    /// The file index and offset of the next chunk to request.
    pub(in crate::folder) next_request: (usize, u64),
    pending: VecDeque<(usize, CopyStep)>,
    open_file: Option<(usize, File)>,
    received: u64,
    /// Files of the current listing that are already complete locally.
    pub(in crate::folder) kept: BTreeSet<String>,
    /// The ranges to request, for the files of this pass that are not fetched in full.
    pub(in crate::folder) fetch_ranges: BTreeMap<String, FetchRanges>,
    verifier: CopyVerifier,
    logs: LogCopyProgress,
}

impl Import {
    /// Starts importing the files in `listing`, to become the replica of `vm` in `folder`.
    pub fn begin(folder: &Path, vm: VmId, listing: CopyListing) -> Result<Self, Refusal> {
        validate_listing(&listing)?;
        let temporary = import_folder(folder, vm);
        replacement::settle(folder, vm)?;
        ensure_no_vm_images(folder)?;
        remove_folder(&temporary)?;
        fs::create_dir_all(durable::folder_of(&temporary)).map_err(|error| fault("create", &temporary, &error))?;
        make_folder(&temporary)?;
        let layout = Layout::new(&temporary);
        Ok(Self {
            vm,
            folder: folder.to_owned(),
            layout,
            files: listing.files,
            damaged: listing.damaged,
            next_request: (0, 0),
            pending: VecDeque::new(),
            open_file: None,
            received: 0,
            kept: BTreeSet::new(),
            fetch_ranges: BTreeMap::new(),
            verifier: CopyVerifier::default(),
            logs: LogCopyProgress::default(),
        })
    }

    /// Removes the leftovers, if any, of an interrupted import for the replica of `vm` in `folder`.
    pub fn discard(folder: &Path, vm: VmId) -> Result<(), Refusal> {
        replacement::settle(folder, vm)?;
        remove_folder(&import_folder(folder, vm))
    }

    /// Hard-links the files of points that the local replica shares with the source, and returns the number of files.
    ///
    /// These files are not transferred, but are verified like all others. Call only in the first pass, before
    /// requesting data.
    pub fn reuse(&mut self, source: &Manifest) -> Result<usize, Refusal> {
        let Some(local) = leftover::manifest_of(&self.folder, self.vm).filter(|local| !local.doubted) else {
            return Ok(0);
        };
        let local_layout = Layout::new(&self.folder);
        let _lock = FolderLock::acquire(&local_layout)?;
        let is_local = |point: &&PointEntry| {
            let same = |other: &PointEntry| other.tip() == point.tip() && other.disks == point.disks;
            local.points.iter().any(same)
        };
        let mut names = BTreeSet::new();
        // Only a common prefix of the points can be reused, because each overlay depends on those below it.
        for disk in source.points.iter().take_while(is_local).flat_map(|point| &point.disks) {
            // With a broken local chain, fall back to a full copy.
            let Ok(chain) = chain::chain(&local_layout, &disk.file) else { return Ok(0) };
            names.extend(chain);
            names.insert(disk.leaves.clone());
        }
        durable::step("link copy").map_err(|error| fault("link", &self.folder, &error))?;
        // On a file system without hard links, the files are transferred instead.
        names.retain(|name| fs::hard_link(local_layout.path(name), self.layout.path(name)).is_ok());
        self.kept = names;
        Ok(self.kept.len())
    }

    /// Starts the next pass with a newer `listing` of the same copy. Keeps the files that are still listed and removes
    /// the rest. The manifest is always fetched again.
    pub fn again(&mut self, listing: CopyListing) -> Result<(), Refusal> {
        validate_listing(&listing)?;
        self.complete_pass()?;
        let CopyListing { files, damaged } = listing;
        let listed: BTreeSet<&(String, u64)> = files.iter().collect();
        let (mut kept, mut any_removed) = (BTreeSet::new(), false);
        for file in self.files.iter().filter(|(name, _)| name != MANIFEST) {
            // A new record can overwrite a torn one, so a hash log of the same size may have changed.
            let is_hash_log = file.0.ends_with(hash_log::SUFFIX);
            if listed.contains(file) && !is_hash_log {
                kept.insert(file.0.clone());
            } else {
                durable::remove(&self.layout.path(&file.0))?;
                // These two only grow, which leaves the verified points as they were.
                any_removed |= !is_journal_metadata(&file.0) && !is_hash_log;
            }
        }
        if any_removed {
            self.verifier = CopyVerifier::default();
        }
        (self.files, self.damaged, self.kept, self.next_request) = (files, damaged, kept, (0, 0));
        Ok(())
    }

    /// Returns the next range to request, or `None` once all are requested. Requests may be pipelined.
    pub fn next_step(&mut self) -> Option<CopyStep> {
        loop {
            let (file_index, offset) = self.next_request;
            let (name, size) = self.files.get(file_index)?;
            let range = if self.kept.contains(name) { None } else { self.next_range(name, *size, offset) };
            let Some((offset, length)) = range else {
                self.next_request = (file_index + 1, 0);
                continue;
            };
            let step = CopyStep { file: name.clone(), offset, length };
            self.next_request = (file_index, offset + u64::from(length));
            self.pending.push_back((file_index, step.clone()));
            return Some(step);
        }
    }

    /// Writes the response to the oldest pending request. A short `piece` is implicitly padded with zeroes.
    pub fn feed(&mut self, piece: &[u8]) -> Result<(), Refusal> {
        let Some((file_index, step)) = self.pending.pop_front().filter(|(_, step)| piece.len() <= step.length as usize)
        else {
            return Err(bad_copy_error("data that was not requested"));
        };
        let path = self.layout.path(&step.file);
        if self.open_file.as_ref().is_none_or(|(open_index, _)| *open_index != file_index) {
            self.close_file()?;
            let file = match self.fetch_ranges.contains_key(&step.file) {
                true => File::options().write(true).open(&path).map_err(|error| fault("open", &path, &error))?,
                false => durable::create(&path)?,
            };
            file.set_len(self.files[file_index].1).map_err(|error| fault("write", &path, &error))?;
            self.open_file = Some((file_index, file));
        }
        if let Some((_, file)) = &self.open_file {
            durable::step("write copy")
                .and_then(|()| file.write_all_at(piece, step.offset))
                .map_err(|error| fault("write", &path, &error))?;
        }
        self.received += piece.len() as u64;
        Ok(())
    }

    /// Returns the bytes received over all passes.
    pub fn received(&self) -> u64 {
        self.received
    }

    fn close_file(&mut self) -> Result<(), Refusal> {
        let Some((file_index, file)) = self.open_file.take() else { return Ok(()) };
        let path = self.layout.path(&self.files[file_index].0);
        durable::sync(&file, &path)?;
        if self.files[file_index].0 != MANIFEST {
            durable::set_read_only(&path, true)?;
        }
        Ok(())
    }

    /// Syncs the files of the current pass. Fails if the pass is incomplete.
    pub(in crate::folder) fn complete_pass(&mut self) -> Result<(), Refusal> {
        self.close_file()?;
        self.sync_prepared_files()?;
        if !self.pending.is_empty() || self.next_request.0 < self.files.len() {
            return Err(bad_copy_error("an incomplete copy of the replica"));
        }
        Ok(())
    }

    /// Verifies the points that are new in this pass.
    ///
    /// Returns the points that are damaged here but not reported as damaged by the source. Either the source has not
    /// noticed the damage yet, or this copy is unusable.
    pub fn check(&mut self) -> Result<Vec<u64>, Refusal> {
        let manifest = self.verify_pass()?;
        Ok(self.unexpected_damage(&manifest).map(|(point, _)| point.sequence).collect())
    }

    fn unexpected_damage<'a>(&'a self, manifest: &'a Manifest) -> impl Iterator<Item = (&'a PointEntry, &'a [Damage])> {
        let damaged = manifest.points.iter().map(|point| (point, self.verifier.damage(point)));
        damaged.filter(|(point, damage)| !damage.is_empty() && !self.damaged.contains(&point.sequence))
    }

    fn verify_pass(&mut self) -> Result<Manifest, Refusal> {
        self.complete_pass()?;
        let path = self.layout.path(MANIFEST);
        let manifest = Manifest::load(&path)?.ok_or_else(|| manifest::bad(&path, "is missing"))?;
        if manifest.vm != self.vm {
            return Err(manifest::bad(&path, &format!("belongs to VM {}, not {}", manifest.vm, self.vm)));
        }
        // Take the results out, so that they are discarded if verification fails.
        let mut verifier = std::mem::take(&mut self.verifier);
        verifier.check(&self.layout, &manifest)?;
        self.verifier = verifier;
        Ok(manifest)
    }

    /// Verifies the last pass and moves the copy to the replica's folder, ready to be opened.
    ///
    /// Returns the points that are damaged both here and at the source. If verification fails, the replica's folder is
    /// unchanged.
    pub fn finish(mut self) -> Result<Vec<u64>, Refusal> {
        let mut manifest = self.verify_pass()?;
        if let Some((point, damage)) = self.unexpected_damage(&manifest).next() {
            return Err(damaged_copy_error(point, damage));
        }
        self.verifier.reconcile_indexes(&self.layout, &manifest)?;
        // Save the results, so that opening the store does not verify the files again.
        let (mut proofs, mut damaged_points) = (Proofs::default(), Vec::new());
        for point in &manifest.points {
            let damage = self.verifier.damage(point);
            if !damage.is_empty() {
                proofs.of_mut(point).damage = damage.to_vec();
                damaged_points.push(point.sequence);
            }
        }
        if !manifest.doubted && manifest.newest().is_some_and(|newest| damaged_points.contains(&newest.sequence)) {
            manifest.doubted = true;
            manifest.save(&self.layout.path(MANIFEST))?;
        }
        proofs.stamp(&self.layout, &manifest)?;
        proofs.save(&self.layout)?;
        durable::sync_folder(self.layout.folder())?;
        replacement::install(self.layout.folder(), &self.folder, self.vm)?;
        Ok(damaged_points)
    }

    /// Verifies the journal logs received so far and queues the next batch. Returns false if no logs remain.
    ///
    /// Call once all requests have been answered. Intact logs that this node already has are hard-linked, not fetched.
    pub fn next_logs(&mut self) -> Result<bool, Refusal> {
        self.complete_pass()?;
        if let Some((segment, requested)) = self.logs.pending.take() {
            self.files.truncate(self.files.len() - requested.len());
            self.next_request = (self.files.len(), 0);
            let mut damaged = requested.iter().filter(|point| !is_log_intact(&segment, point));
            damaged.try_for_each(|point| segment.record_damage(point.tip.sequence))?;
            durable::sync_folder(&segment.path(LOGS_EXTENSION))?;
        }
        for segment in Journal::of(self.layout.folder())?.segments {
            segment.create_logs_folder()?;
            durable::set_read_only(&segment.path(RECORDS_EXTENSION), false)?;
            let until = self.logs.last_sequence;
            let batch =
                segment.rewind_points().flatten().filter(|point| point.log_bytes > 0 && point.tip.sequence > until);
            let (batch, mut requested) = (Vec::from_iter(batch.take(LOGS_PER_BATCH)), Vec::new());
            let Some(last) = batch.last() else { continue };
            self.logs.last_sequence = last.tip.sequence;
            for point in batch {
                let name = segment.log_name(&point);
                let path = self.layout.path(&name);
                if fs::hard_link(self.folder.join(&name), &path).is_err() || !is_log_intact(&segment, &point) {
                    durable::remove(&path)?;
                    self.files.push((name, point.log_bytes));
                    requested.push(point);
                }
            }
            self.logs.pending = Some((segment, requested));
            return Ok(true);
        }
        Ok(false)
    }
}

/// Returns the temporary folder into which a replica is imported.
fn import_folder(folder: &Path, vm: VmId) -> PathBuf {
    leftover::hidden_sibling(folder, vm, leftover::IMPORT)
}

fn damaged_copy_error(point: &PointEntry, damage: &[Damage]) -> Refusal {
    let ranges: Vec<String> = damage.iter().take(3).map(Damage::to_string).collect();
    let message = format!("the copy of point {} is damaged: {}", point.sequence, ranges.join("; "));
    Refusal::new(Class::Failed, Code::Damaged.word(), message)
        .remedy("copy the replica again, or copy it from another host")
}

fn validate_listing(CopyListing { files, damaged }: &CopyListing) -> Result<(), Refusal> {
    if damaged.len() > POINTS_MAX {
        return Err(bad_copy_error(&format!("{} damaged points", damaged.len())));
    }
    if files.len() > FILES_MAX || !files.iter().any(|(name, _)| name == MANIFEST) {
        return Err(bad_copy_error(&format!("{} files, or no manifest", files.len())));
    }
    let mut names = BTreeSet::new();
    for (name, size) in files {
        if !is_plain(name) || *size > FILE_BYTES_MAX || !names.insert(name) {
            return Err(bad_copy_error(&format!("an invalid file entry, {} ({size} bytes)", quoted(name))));
        }
    }
    Ok(())
}

fn bad_copy_error(what: &str) -> Refusal {
    Refusal::new(Class::Failed, codes::BAD_COPY, format!("the other host sent {what}")).remedy("copy the replica again")
}

fn is_log_intact(segment: &Segment, point: &RewindPoint) -> bool {
    segment.verify_log(point, 0, &mut { u64::MAX }).is_ok()
}
