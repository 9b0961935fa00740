//! The destination side of a replica copy: imports a replica's files from another node.
//!
//! Files are written to a hidden sibling folder, verified there, and then swapped with the replica's folder, which is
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
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::alike::Parts;
use super::check::Checked;
use crate::codes;
use crate::folder::chains::chain;
use crate::folder::damage::proofs::{Damage, Proofs};
use crate::folder::failovers::branch::{branches_in, kept_name, refuse_named};
use crate::folder::failovers::old_images;
use crate::folder::failovers::run::remove_folder;
use crate::folder::layout::{FILES_MAX, Layout, MANIFEST, is_plain};
use crate::folder::leftover;
use crate::folder::manifest::{self, Manifest, POINTS_MAX, PointEntry};
use crate::folder::pins::FolderLock;
use crate::folder::trail::copying::{CopiedLogs, is_records};
use crate::image::durable::{self, fault};
use crate::image::tree;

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
    pub(in crate::folder) next: (usize, u64),
    asked: VecDeque<(usize, CopyStep)>,
    open: Option<(usize, File)>,
    received: u64,
    /// Files of the current listing that are already complete locally.
    pub(in crate::folder) kept: BTreeSet<String>,
    /// The ranges to request, for the files of this pass that are not fetched in full.
    pub(in crate::folder) alike: BTreeMap<String, Parts>,
    checked: Checked,
    pub(in crate::folder) logs: CopiedLogs,
}

impl Import {
    /// Starts importing the files in `listing`, to become the replica of `vm` in `folder`.
    pub fn begin(folder: &Path, vm: VmId, listing: CopyListing) -> Result<Self, Refusal> {
        check_list(&listing)?;
        let temporary = temporary(folder, vm);
        refuse_named(folder)?;
        remove_folder(&temporary)?;
        fs::create_dir_all(&temporary).map_err(|error| fault("create", &temporary, &error))?;
        let layout = Layout::new(&temporary);
        Ok(Self {
            vm,
            folder: folder.to_owned(),
            layout,
            files: listing.files,
            damaged: listing.damaged,
            next: (0, 0),
            asked: VecDeque::new(),
            open: None,
            received: 0,
            kept: BTreeSet::new(),
            alike: BTreeMap::new(),
            checked: Checked::default(),
            logs: CopiedLogs::default(),
        })
    }

    /// Removes the leftovers, if any, of an interrupted import for the replica of `vm` in `folder`.
    pub fn discard(folder: &Path, vm: VmId) -> Result<(), Refusal> {
        remove_folder(&temporary(folder, vm))
    }

    /// Hard-links the files of points that the local replica shares with the source, and returns the number of files.
    ///
    /// These files are not transferred, but are verified like all others. Call only in the first pass, before
    /// requesting data.
    pub fn reuse(&mut self, theirs: &Manifest) -> Result<usize, Refusal> {
        let Some(own) = leftover::manifest_of(&self.folder, self.vm).filter(|own| !own.doubted) else { return Ok(0) };
        let here = Layout::new(&self.folder);
        let _lock = FolderLock::take(&here)?;
        let is_here = |point: &&PointEntry| {
            let same = |other: &PointEntry| other.tip() == point.tip() && other.disks == point.disks;
            own.points.iter().any(same)
        };
        let mut names = BTreeSet::new();
        // Only a common prefix of the points can be reused, because each overlay depends on those below it.
        for disk in theirs.points.iter().take_while(is_here).flat_map(|point| &point.disks) {
            // With a broken local chain, fall back to a full copy.
            let Ok(chain) = chain::chain(&here, &disk.file) else { return Ok(0) };
            names.extend(chain);
            names.insert(disk.leaves.clone());
        }
        for name in &names {
            let (from, to) = (here.path(name), self.layout.path(name));
            durable::step("link copy")
                .and_then(|()| fs::hard_link(&from, &to))
                .map_err(|error| fault("link", &from, &error))?;
        }
        self.kept = names;
        Ok(self.kept.len())
    }

    /// Starts the next pass with a newer `listing` of the same copy. Keeps the files that are still listed and removes
    /// the rest. The manifest is always fetched again.
    pub fn again(&mut self, listing: CopyListing) -> Result<(), Refusal> {
        check_list(&listing)?;
        self.complete()?;
        let CopyListing { files, damaged } = listing;
        let listed: BTreeSet<&(String, u64)> = files.iter().collect();
        let (mut kept, mut lost) = (BTreeSet::new(), false);
        for file in self.files.iter().filter(|(name, _)| name != MANIFEST) {
            if listed.contains(file) {
                kept.insert(file.0.clone());
            } else {
                durable::remove(&self.layout.path(&file.0))?;
                lost |= !is_records(&file.0);
            }
        }
        if lost {
            self.checked = Checked::default();
        }
        (self.files, self.damaged, self.kept, self.next) = (files, damaged, kept, (0, 0));
        Ok(())
    }

    /// Returns the next range to request, or `None` once all are requested. Requests may be pipelined.
    pub fn next_step(&mut self) -> Option<CopyStep> {
        loop {
            let (at, offset) = self.next;
            let (name, size) = self.files.get(at)?;
            let part = if self.kept.contains(name) { None } else { self.next_part(name, *size, offset) };
            let Some((offset, length)) = part else {
                self.next = (at + 1, 0);
                continue;
            };
            let step = CopyStep { file: name.clone(), offset, length };
            self.next = (at, offset + u64::from(length));
            self.asked.push_back((at, step.clone()));
            return Some(step);
        }
    }

    /// Writes the response to the oldest pending request. A short `piece` is implicitly padded with zeroes.
    pub fn feed(&mut self, piece: &[u8]) -> Result<(), Refusal> {
        let Some((at, step)) = self.asked.pop_front().filter(|(_, step)| piece.len() <= step.length as usize) else {
            return Err(bad_list("data that was not requested"));
        };
        let path = self.layout.path(&step.file);
        if self.open.as_ref().is_none_or(|(open, _)| *open != at) {
            self.close()?;
            let file = match self.alike.contains_key(&step.file) {
                true => File::options().write(true).open(&path).map_err(|error| fault("open", &path, &error))?,
                false => durable::create(&path)?,
            };
            file.set_len(self.files[at].1).map_err(|error| fault("write", &path, &error))?;
            self.open = Some((at, file));
        }
        if let Some((_, file)) = &self.open {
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

    fn close(&mut self) -> Result<(), Refusal> {
        let Some((at, file)) = self.open.take() else { return Ok(()) };
        let path = self.layout.path(&self.files[at].0);
        durable::sync(&file, &path)?;
        if self.files[at].0 != MANIFEST {
            durable::set_read_only(&path, true)?;
        }
        Ok(())
    }

    /// Syncs the files of the current pass. Fails if the pass is incomplete.
    pub(in crate::folder) fn complete(&mut self) -> Result<(), Refusal> {
        self.close()?;
        self.sync_alike()?;
        if !self.asked.is_empty() || self.next.0 < self.files.len() {
            return Err(bad_list("an incomplete copy of the replica"));
        }
        Ok(())
    }

    /// Verifies the points that are new in this pass.
    ///
    /// Returns the points that are damaged here but not reported as damaged by the source. Either the source has not
    /// noticed the damage yet, or this copy is unusable.
    pub fn check(&mut self) -> Result<Vec<u64>, Refusal> {
        let manifest = self.verified()?;
        Ok(self.unexpected(&manifest).map(|(point, _)| point.sequence).collect())
    }

    fn unexpected<'a>(&'a self, manifest: &'a Manifest) -> impl Iterator<Item = (&'a PointEntry, &'a [Damage])> {
        let damaged = manifest.points.iter().map(|point| (point, self.checked.damage(point)));
        damaged.filter(|(point, damage)| !damage.is_empty() && !self.damaged.contains(&point.sequence))
    }

    fn verified(&mut self) -> Result<Manifest, Refusal> {
        self.complete()?;
        let path = self.layout.path(MANIFEST);
        let manifest = Manifest::load(&path)?.ok_or_else(|| manifest::bad(&path, "is missing"))?;
        if manifest.vm != self.vm {
            return Err(manifest::bad(&path, &format!("belongs to VM {}, not {}", manifest.vm, self.vm)));
        }
        // Take the results out, so that they are discarded if verification fails.
        let mut checked = std::mem::take(&mut self.checked);
        checked.check(&self.layout, &manifest)?;
        self.checked = checked;
        Ok(manifest)
    }

    /// Verifies the last pass and moves the copy to the replica's folder, ready to be opened.
    ///
    /// Returns the points that are damaged both here and at the source. If verification fails, the replica's folder is
    /// unchanged.
    pub fn finish(mut self) -> Result<Vec<u64>, Refusal> {
        let mut manifest = self.verified()?;
        if let Some((point, damage)) = self.unexpected(&manifest).next() {
            return Err(damaged(point, damage));
        }
        self.checked.reconcile_indexes(&self.layout, &manifest)?;
        // Save the results, so that opening the store does not verify the files again.
        let (mut proofs, mut carried) = (Proofs::default(), Vec::new());
        for point in &manifest.points {
            let damage = self.checked.damage(point);
            if !damage.is_empty() {
                proofs.of_mut(point).damage = damage.to_vec();
                carried.push(point.sequence);
            }
        }
        if !manifest.doubted && manifest.newest().is_some_and(|newest| carried.contains(&newest.sequence)) {
            manifest.doubted = true;
            manifest.save(&self.layout.path(MANIFEST))?;
        }
        proofs.stamp(&self.layout, &manifest)?;
        proofs.save(&self.layout)?;
        durable::sync_folder(self.layout.folder())?;
        self.place()?;
        Ok(carried)
    }

    /// Replaces the replica's folder with the copy. The old folder is deleted unless it contains branches.
    fn place(&self) -> Result<(), Refusal> {
        let (from, to) = (self.layout.folder(), self.folder.as_path());
        let parent = durable::folder_of(to);
        if !to.exists() {
            durable::rename(from, to)?;
            return durable::sync_folder(parent);
        }
        let _lock = FolderLock::take(&Layout::new(to))?;
        refuse_named(to)?;
        old_images::carry_over(to, from)?;
        if !branches_in(to).is_empty() {
            // Branches must survive, and they need the old folder's files. The two renames are not atomic, but an
            // importing node is not in the in-sync set, so a crash between them costs at most another copy.
            let kept = kept_name(to);
            durable::rename(to, &kept)?;
            durable::rename(from, to)?;
            durable::sync_folder(parent)?;
            return old_images::forget_in(&kept);
        }
        durable::step("exchange")
            .and_then(|()| renameat_with(CWD, from, CWD, to, RenameFlags::EXCHANGE).map_err(Into::into))
            .map_err(|error| fault("exchange", to, &error))?;
        durable::sync_folder(parent)?;
        remove_folder(from)
    }
}

/// Returns the temporary folder into which a replica is imported.
fn temporary(folder: &Path, vm: VmId) -> PathBuf {
    leftover::beside(folder, vm, leftover::IMPORT)
}

fn damaged(point: &PointEntry, damage: &[Damage]) -> Refusal {
    let ranges: Vec<String> = damage.iter().take(3).map(Damage::to_string).collect();
    let message = format!("the copy of point {} is damaged: {}", point.sequence, ranges.join("; "));
    Refusal::new(Class::Failed, Code::Damaged.word(), message)
        .remedy("copy the replica again, or copy it from another host")
}

fn check_list(CopyListing { files, damaged }: &CopyListing) -> Result<(), Refusal> {
    if damaged.len() > POINTS_MAX {
        return Err(bad_list(&format!("{} damaged points", damaged.len())));
    }
    if files.len() > FILES_MAX || !files.iter().any(|(name, _)| name == MANIFEST) {
        return Err(bad_list(&format!("{} files, or no manifest", files.len())));
    }
    let mut names = BTreeSet::new();
    for (name, size) in files {
        if !is_plain(name) || *size > FILE_BYTES_MAX || !names.insert(name) {
            return Err(bad_list(&format!("an invalid file entry, {} ({size} bytes)", quoted(name))));
        }
    }
    Ok(())
}

fn bad_list(what: &str) -> Refusal {
    Refusal::new(Class::Failed, codes::BAD_COPY, format!("the other host sent {what}")).remedy("copy the replica again")
}
