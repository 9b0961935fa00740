//! What makes the index of a disk that of its next content, at the cost of what has changed.
//!
//! The index has the hash of each region of 4 MiB, so the root of the disk follows from those and from the blocks that
//! changed: for 100 GiB that is one megabyte. Nothing is written into the index meanwhile. What is to be overwritten in it
//! goes into a log, which is carried out once the new content is the one that counts:
//!
//! ```text
//!   0     magic; the root that the index has now
//!   40    overwrites: where, how many bytes, the bytes
//!   end   u64::MAX; the root that it has afterwards; BLAKE3 of all of this
//! ```
//!
//! Each overwrite is complete in itself: a log that was carried out in part is carried out once more, and the result is
//! the same.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::vec::IntoIter;

use landfall_proto::Refusal;
use landfall_proto::id::Root;
use landfall_proto::refusal::Class;

use super::durable::{self, fault};
use super::hashes::REGIONS_AHEAD;
use super::index::{BUFFER_BYTES, HASH_BYTES, HashIndex, UNKNOWN};
use super::regions::{self, REGION_BLOCKS, REGION_BYTES, Region};
use super::tree::{self, BLOCK_BYTES, Hash, LEAF_BYTES, Merger};
use super::zeroes;
use crate::codes;

const MAGIC: [u8; 8] = *b"LFREDO01";
const END: u64 = u64::MAX;
/// The longest overwrite: the hashes of a region.
const OVERWRITE_MAX: u32 = (REGION_BLOCKS * HASH_BYTES) as u32;

/// The changes of one disk against the index that it had.
pub struct IndexUpdate<'a> {
    index: &'a HashIndex,
    path: PathBuf,
    log: BufWriter<File>,
    check: blake3::Hasher,
    merger: Merger,
    /// The next region that is not merged yet, and the entries from there on.
    next: u64,
    ahead: IntoIter<Region>,
    changing: Option<Changing>,
}

/// The region that changes come for now.
struct Changing {
    number: u64,
    region: Region,
    hashes: Vec<Hash>,
    /// Those of its blocks that have changed, in order.
    blocks: Vec<usize>,
}

impl<'a> IndexUpdate<'a> {
    /// Begins the log at `path` of what changes against `index`, which has a table of regions.
    pub(super) fn create(path: &Path, index: &'a HashIndex) -> Result<Self, Refusal> {
        if !index.has_table() {
            return Err(fault("update", index.path(), &io::Error::other("an earlier version has written it")));
        }
        let log = BufWriter::with_capacity(BUFFER_BYTES, durable::create(path)?);
        let mut this = Self {
            index,
            path: path.to_owned(),
            log,
            check: blake3::Hasher::new(),
            merger: Merger::default(),
            next: 0,
            ahead: Vec::new().into_iter(),
            changing: None,
        };
        this.write(&MAGIC)?;
        this.write(&index.root().map_or([0; 32], |root| root.0))?;
        Ok(this)
    }

    /// The index that changes are found against.
    pub(super) fn index(&self) -> &'a HashIndex {
        self.index
    }

    /// The length of the log so far.
    pub(super) fn log_bytes(&self) -> u64 {
        self.check.count()
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), Refusal> {
        self.check.update(bytes);
        self.log.write_all(bytes).map_err(|error| fault("write", &self.path, &error))
    }

    fn overwrite(&mut self, at: u64, bytes: &[u8]) -> Result<(), Refusal> {
        self.write(&at.to_le_bytes())?;
        self.write(&(bytes.len() as u32).to_le_bytes())?;
        self.write(bytes)
    }

    /// Takes the new hash of `block`; blocks come in order.
    pub(super) fn change(&mut self, block: u64, hash: Hash) -> Result<(), Refusal> {
        let (number, at) = (block / REGION_BLOCKS, (block % REGION_BLOCKS) as usize);
        if self.changing.as_ref().is_none_or(|changing| changing.number != number) {
            self.merge_changing()?;
            self.merge_until(number)?;
            let region = self.next_region()?;
            let hashes = match region.hole_hash() {
                // Only the blocks that stay zeroes are hashed, once the region is done.
                Some(_) => vec![UNKNOWN; REGION_BLOCKS as usize],
                None => self.index.read(number * REGION_BLOCKS, REGION_BLOCKS)?,
            };
            self.changing = Some(Changing { number, region, hashes, blocks: Vec::new() });
        }
        if let Some(changing) = &mut self.changing {
            changing.hashes[at] = hash;
            changing.blocks.push(at);
        }
        Ok(())
    }

    fn next_region(&mut self) -> Result<Region, Refusal> {
        if self.ahead.len() == 0 {
            self.ahead = self.index.regions(self.next, REGIONS_AHEAD)?.into_iter();
        }
        self.next += 1;
        Ok(self.ahead.next().unwrap_or_default())
    }

    /// Merges the regions before `number`, in which nothing has changed.
    fn merge_until(&mut self, number: u64) -> Result<(), Refusal> {
        while self.next < number {
            let at = self.next;
            let region = self.next_region()?;
            match region.hash() {
                Some(hash) => self.merger.push_subtree(hash, REGION_BLOCKS),
                None => {
                    let hashes = self.index.read(at * REGION_BLOCKS, REGION_BLOCKS)?;
                    self.merge_blocks(at, &hashes, region.holes)?;
                }
            }
        }
        Ok(())
    }

    fn merge_changing(&mut self) -> Result<(), Refusal> {
        let Some(Changing { number, region, mut hashes, blocks }) = self.changing.take() else { return Ok(()) };
        let (first, mut holes) = (number * REGION_BLOCKS, region.holes);
        for block in &blocks {
            holes &= !(1 << (*block as u64 * BLOCK_BYTES / LEAF_BYTES));
        }
        if region.hole_hash().is_some() {
            // The index has no hashes of its blocks yet.
            for (block, hash) in (first..).zip(&mut hashes).filter(|(_, hash)| **hash == UNKNOWN) {
                *hash = zeroes::node(self.index.disk_bytes(), BLOCK_BYTES, block);
            }
            self.overwrite(self.index.place(first), hashes.as_flattened())?;
        } else {
            for run in blocks.chunk_by(|one, next| one + 1 == *next) {
                let (from, to) = (run[0], run[run.len() - 1] + 1);
                self.overwrite(self.index.place(first + from as u64), hashes[from..to].as_flattened())?;
            }
        }
        self.merge_blocks(number, &hashes, holes)
    }

    /// Merges the blocks of a region whose hash is not known; from now on it is.
    fn merge_blocks(&mut self, number: u64, hashes: &[Hash], holes: u64) -> Result<(), Refusal> {
        if hashes.contains(&UNKNOWN) {
            let message = format!("the index does not describe the disk at {}", number * REGION_BYTES);
            return Err(Refusal::new(Class::Failed, codes::INDEX_LOST, message)
                .remedy("the index is rebuilt automatically, by a comparison of both sides"));
        }
        if number >= regions::count(self.index.disk_bytes()) {
            hashes.iter().for_each(|hash| self.merger.push(*hash));
            return Ok(());
        }
        let hash = tree::merged(hashes);
        self.merger.push_subtree(hash, REGION_BLOCKS);
        self.overwrite(regions::place(number), &Region::of(hash, holes).bytes())
    }

    /// Completes the log, unsynced; the root that the disk has now.
    pub fn finish(mut self) -> Result<Root, Refusal> {
        self.merge_changing()?;
        self.merge_until(self.index.count().div_ceil(REGION_BLOCKS))?;
        let root = std::mem::take(&mut self.merger).finish(true).unwrap_or_default();
        self.write(&END.to_le_bytes())?;
        self.write(&root)?;
        let check = *self.check.finalize().as_bytes();
        self.write(&check)?;
        durable::step("write redo")
            .and_then(|()| self.log.flush())
            .map_err(|error| fault("write", &self.path, &error))?;
        Ok(Root(root))
    }
}

/// What a log is for: the root that its index has before and after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Step {
    pub from: Root,
    pub to: Root,
}

/// Reads the log at `path`; `None` where there is none, or one that is damaged.
pub(super) fn read_log(path: &Path) -> Result<Option<Step>, Refusal> {
    let Some(file) = durable::open_if_there(path)? else { return Ok(None) };
    read(file, &mut |_, _| Ok(())).map_err(|error| fault("read", path, &error))
}

/// Overwrites the index at `path` as the log says, and syncs it. Nobody may use it until that is done.
pub(super) fn carry_out(log: &Path, path: &Path) -> Result<Option<Root>, Refusal> {
    let Some(step) = read_log(log)? else { return Ok(None) };
    let Some(mut index) = HashIndex::open_writable(path)? else { return Ok(None) };
    let file = File::open(log).map_err(|error| fault("open", log, &error))?;
    read(file, &mut |at, bytes| index.overwrite(at, bytes)).map_err(|error| fault("write", path, &error))?;
    index.complete(step.to)?;
    Ok(Some(step.to))
}

fn read(file: File, each: &mut dyn FnMut(u64, &[u8]) -> io::Result<()>) -> io::Result<Option<Step>> {
    let mut from = Checked { file: BufReader::with_capacity(BUFFER_BYTES, file), check: blake3::Hasher::new() };
    match from.steps(each) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(None),
        done => done,
    }
}

struct Checked {
    file: BufReader<File>,
    check: blake3::Hasher,
}

impl Checked {
    fn take<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.file.read_exact(&mut bytes)?;
        self.check.update(&bytes);
        Ok(bytes)
    }

    fn steps(&mut self, each: &mut dyn FnMut(u64, &[u8]) -> io::Result<()>) -> io::Result<Option<Step>> {
        if self.take()? != MAGIC {
            return Ok(None);
        }
        let (from, mut bytes) = (Root(self.take()?), Vec::new());
        loop {
            let at = u64::from_le_bytes(self.take()?);
            if at == END {
                let to = Root(self.take()?);
                let check = *self.check.finalize().as_bytes();
                return Ok((self.take()? == check).then_some(Step { from, to }));
            }
            let length = u32::from_le_bytes(self.take()?);
            if length > OVERWRITE_MAX {
                return Ok(None);
            }
            bytes.resize(length as usize, 0);
            self.file.read_exact(&mut bytes)?;
            self.check.update(&bytes);
            each(at, &bytes)?;
        }
    }
}
