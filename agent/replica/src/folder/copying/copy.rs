//! The source side of a replica copy: serves a replica's files to another node.
//!
//! The listing is a snapshot of the manifest and the files of its points, which remain pinned until the source is
//! dropped. Pinned files do not change: overlays are written once, merges wait, and hash logs only grow. A source created
//! while an earlier source exists therefore lists all of the earlier data unchanged.
//!
//! Unless `freeze` is set, the replica still accepts new points, up to
//! [`POINTS_MAX`](crate::folder::manifest::POINTS_MAX) including the pinned ones. Trailing zeroes of a chunk are
//! omitted, so holes cost no bandwidth.
//!
//! A test or failover does not wait for a copy. If it shortens a chain, reads fail and the copy must restart.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;

use landfall_proto::message::data::{CopyListing, DIGEST_BYTES, DIGESTS_MAX, EXTENT_MAX, RUNS_MAX};
use landfall_proto::refusal::Class;
use landfall_proto::{Code, Refusal};

use crate::folder::chains::chain;
use crate::folder::core::Core;
use crate::folder::damage::Verifier;
use crate::folder::journal::{Journal, transfer};
use crate::folder::layout::{MANIFEST, hash_log_name};
use crate::folder::pins::Pin;
use crate::folder::store::ReplicaStore;
use crate::image::durable::fault;
use crate::image::file_system::holes;

/// A replica's files, pinned for one copy. Methods perform blocking I/O and may run concurrently with the store.
#[derive(Debug)]
pub struct CopySource {
    pin: Pin,
    manifest: Vec<u8>,
    listing: CopyListing,
    /// The store's count of replaced files at the time of the listing.
    replacements: u64,
    /// The most recently read file, kept open because a file's chunks are requested consecutively.
    open_file: Option<(String, File)>,
}

impl ReplicaStore {
    /// Opens the replica's files for a copy.
    ///
    /// With `freeze`, the store accepts no new data until the source is dropped. Freezing fails while a change set is
    /// fully staged, because the copy would lack it.
    pub fn copy_source(&mut self, freeze: bool) -> Result<CopySource, Refusal> {
        // A change set that is still being applied is followed by merges, which would change files during the copy.
        if self.intake.applying.is_some() || (freeze && self.state().staged_whole) {
            let message = "the replica cannot be copied until the received changes are applied";
            return Err(Refusal::new(Class::Failed, Code::StagedPending.word(), message)
                .remedy("try again once the replica host has applied or discarded the changes"));
        }
        if self.manifest().points.is_empty() {
            return Err(
                Refusal::not_found("point", "newest").remedy("wait for initial replication to create the first point")
            );
        }
        self.detect_external_changes()?;
        // Run small merges now. Large merges wait until the copy ends.
        self.apply_retention()?;
        CopySource::new(&self.core, &self.verifier, freeze)
    }
}

impl CopySource {
    fn new(core: &Core, verifier: &Verifier, freeze: bool) -> Result<Self, Refusal> {
        let sequences = core.manifest.points.iter().map(|point| point.sequence).collect();
        let pin = Pin::for_copy(&core.shared, sequences, freeze);
        let mut names = BTreeSet::new();
        for disk in core.manifest.points.iter().flat_map(|point| &point.disks) {
            names.extend(chain::chain(core.layout(), &disk.file)?);
            names.insert(disk.leaves.clone());
            names.extend(Some(hash_log_name(&disk.leaves)).filter(|log| core.layout().path(log).exists()));
        }
        let manifest = core.manifest.encode()?;
        let mut files = vec![(MANIFEST.to_owned(), manifest.len() as u64)];
        for name in names {
            let path = core.layout().path(&name);
            let meta = std::fs::metadata(&path).map_err(|error| fault("inspect", &path, &error))?;
            files.push((name, meta.len()));
        }
        files.extend(Journal::of(core.folder())?.metadata_files());
        let damaged =
            core.manifest.points.iter().filter(|point| verifier.is_damaged(core, point)).map(|point| point.sequence);
        let listing = CopyListing { files, damaged: damaged.collect() };
        Ok(Self { pin, manifest, listing, replacements: core.shared.replacements(), open_file: None })
    }

    /// Returns true if the replica has been frozen ever since the listing was made.
    pub fn is_frozen(&self) -> bool {
        self.pin.is_freeze_active()
    }

    /// Returns the listing of files to copy.
    pub fn listing(&self) -> &CopyListing {
        &self.listing
    }

    /// Returns the file names and sizes, starting with the manifest.
    pub fn files(&self) -> &[(String, u64)] {
        &self.listing.files
    }

    /// Returns the BLAKE3 hashes of up to `count` chunks of [`DIGEST_BYTES`], starting at `offset` of a listed file.
    pub fn digests(&mut self, file: &str, offset: u64, count: u32) -> Result<Vec<[u8; 32]>, Refusal> {
        if file == MANIFEST || count > DIGESTS_MAX || !offset.is_multiple_of(DIGEST_BYTES) {
            let text = format!("{offset} (+{count})");
            return Err(Refusal::invalid("offset", &text, "request at most 1,024 pieces of 64 KiB of a disk's file"));
        }
        let size = self.listing.files.iter().find(|(name, _)| name == file).map_or(0, |(_, size)| *size);
        let (mut digests, mut at) = (Vec::new(), offset);
        while at < size && digests.len() < count as usize {
            let length = (size - at).min(DIGEST_BYTES);
            let mut piece = self.read(file, at, length as u32)?;
            piece.resize(length as usize, 0);
            digests.push(*blake3::hash(&piece).as_bytes());
            at += length;
        }
        Ok(digests)
    }

    /// Returns the start and end of the next data ranges (not holes) of a listed file, starting at `offset`.
    ///
    /// Ranges are widened to multiples of [`DIGEST_BYTES`], up to the end of the file. Fewer than [`RUNS_MAX`] ranges
    /// means that no more follow.
    pub fn runs(&self, file: &str, offset: u64) -> Result<Vec<(u64, u64)>, Refusal> {
        let (size, path) = (self.listed_size(file)?, self.pin.shared().layout.path(file));
        let handle = File::open(&path).map_err(|error| fault("open", &path, &error))?;
        let (mut runs, mut at) = (Vec::new(), offset);
        while at < size
            && runs.len() < RUNS_MAX
            && let Some(data) = holes::next_data(&handle, at).map_err(|error| fault("read", &path, &error))?
        {
            at = data.end.min(size).next_multiple_of(DIGEST_BYTES).min(size);
            runs.push((data.start - data.start % DIGEST_BYTES, at));
        }
        Ok(runs)
    }

    /// Fails if `store` has been reopened or a listed file replaced, so that what was read may be out of date.
    pub(super) fn ensure_valid_for(&self, store: &ReplicaStore) -> Result<(), Refusal> {
        if !std::ptr::eq(self.pin.shared(), &*store.core.shared) {
            let message = "the replica was reopened while it was being copied";
            return Err(Refusal::new(Class::Failed, Code::NotListed.word(), message).remedy("start the copy again"));
        }
        self.listed_size(MANIFEST).map(drop)
    }

    /// Returns true if the listed manifest is still that of `store`.
    pub(super) fn has_manifest_of(&self, store: &ReplicaStore) -> Result<bool, Refusal> {
        Ok(store.manifest().encode()? == self.manifest)
    }

    /// Returns the size of a listed file. Fails if the listing is out of date.
    fn listed_size(&self, file: &str) -> Result<u64, Refusal> {
        if self.pin.shared().replacements() != self.replacements {
            let message = "a test or failover changed the replica's files while they were being copied";
            return Err(Refusal::new(Class::Failed, Code::NotListed.word(), message).remedy("start the copy again"));
        }
        let size = self.listing.files.iter().find(|(name, _)| name == file).map(|(_, size)| *size);
        size.ok_or_else(|| Refusal::not_found("file", file).remedy("read one of the listed files"))
    }

    /// Reads `length` bytes at `offset` of a listed file, omitting trailing zeroes.
    pub fn read(&mut self, file: &str, offset: u64, length: u32) -> Result<Vec<u8>, Refusal> {
        let size = if transfer::is_log(file) { u64::MAX } else { self.listed_size(file)? };
        let end = offset.checked_add(u64::from(length)).filter(|end| *end <= size);
        if end.is_none() || length as usize > EXTENT_MAX {
            let text = format!("{offset} (+{length})");
            return Err(Refusal::invalid("offset", &text, "read at most 512 KiB within the file"));
        }
        let mut piece = vec![0; length as usize];
        if file == MANIFEST {
            piece.copy_from_slice(&self.manifest[offset as usize..offset as usize + length as usize]);
            return Ok(piece);
        }
        let path = self.pin.shared().layout.path(file);
        if transfer::is_log(file) || transfer::is_journal_metadata(file) {
            transfer::read_best_effort(&path, offset, &mut piece);
            return Ok(trim_trailing_zeroes(piece));
        }
        let open_file = match self.open_file.take().filter(|(name, _)| name == file) {
            Some(open_file) => open_file,
            None => (file.to_owned(), File::open(&path).map_err(|error| fault("open", &path, &error))?),
        };
        let (_, handle) = self.open_file.insert(open_file);
        handle.read_exact_at(&mut piece, offset).map_err(|error| fault("read", &path, &error))?;
        Ok(trim_trailing_zeroes(piece))
    }
}

fn trim_trailing_zeroes(mut piece: Vec<u8>) -> Vec<u8> {
    piece.truncate(piece.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
    piece
}
