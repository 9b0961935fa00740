//! The *digest* of a received change set: each extent's block hashes, plus a CRC for verifying the log when it is read
//! back. The digest saves the replica host from hashing any byte twice.
//!
//! It is stored in an anonymous temporary file, and recomputed from the log after a crash. All functions perform
//! blocking I/O.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::message::data::{Content, Extent};
use landfall_proto::planted::{self, Bug};

use super::{ChangeSetReader, Counts, Images, Record};
use crate::image::durable::{fault, folder_of};
use crate::image::extent;
use crate::image::index::{BUFFER_BYTES, UNKNOWN};
use crate::image::tree::Hash;

/// The position and hashes of one extent, without its data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExtentDigest {
    /// The block numbers that the extent covers.
    pub blocks: Range<u64>,
    /// The hash of each block. Empty for an extent of zeroes.
    pub hashes: Vec<Hash>,
    checksum: u32,
}

impl ExtentDigest {
    /// Hashes `extent`, whose bounds must already have been checked.
    pub fn compute(extent: &Extent) -> Self {
        let (first, end) = extent::block_range(extent);
        Self { blocks: first..end, hashes: extent::hash_blocks(extent), checksum: checksum(extent) }
    }

    /// Returns the hash of `block`, or [`UNKNOWN`] in an extent of zeroes.
    pub fn hash(&self, block: u64) -> Hash {
        self.hashes.get((block - self.blocks.start) as usize).copied().unwrap_or(UNKNOWN)
    }
}

fn checksum(extent: &Extent) -> u32 {
    if let Content::Data(data, _) = &extent.content { crc32fast::hash(data) } else { 0 }
}

/// Computes a digest, extent by extent.
#[derive(Debug)]
pub struct DigestWriter {
    file: BufWriter<File>,
    folder: PathBuf,
    /// The byte range of each disk's entries in the file.
    disks: Vec<Range<u64>>,
    counts: Counts,
    data_bytes: u64,
    disk_data_bytes: Vec<u64>,
}

impl DigestWriter {
    /// Creates an empty digest in the directory that contains `log`.
    pub fn create(log: &Path) -> Result<Self, Refusal> {
        let folder = folder_of(log).to_owned();
        let file = tempfile::tempfile_in(&folder).map_err(|error| fault("create a file in", &folder, &error))?;
        Ok(Self {
            file: BufWriter::new(file),
            folder,
            disks: Vec::new(),
            counts: Counts::default(),
            data_bytes: 0,
            disk_data_bytes: Vec::new(),
        })
    }

    /// Appends the next validated `extent`, whose hashes are in `change`.
    pub fn push(&mut self, extent: &Extent, change: &ExtentDigest) -> Result<(), Refusal> {
        let ExtentDigest { ref blocks, ref hashes, checksum } = *change;
        let head = [blocks.start, blocks.end, hashes.len() as u64, checksum.into()].map(u64::to_le_bytes);
        let parts = [head.as_flattened(), hashes.as_flattened()];
        let written = parts.iter().try_for_each(|part| self.file.write_all(part));
        written.map_err(|error| fault("write a file in", &self.folder, &error))?;
        let (disk, end) = (usize::from(extent.disk), self.disks.last().map_or(0, |last| last.end));
        self.disks.resize(disk + 1, end..end);
        self.disks[disk].end += parts.iter().map(|part| part.len() as u64).sum::<u64>();
        self.counts.extents += 1;
        self.counts.bytes += extent::length(extent);
        self.data_bytes += extent::data_length(extent);
        self.disk_data_bytes.resize(disk + 1, 0);
        self.disk_data_bytes[disk] +=
            if planted::is(Bug::TrimsCounted) { extent::length(extent) } else { extent::data_length(extent) };
        Ok(())
    }

    /// Flushes the file and returns the finished digest.
    pub fn finish(self) -> Result<Digest, Refusal> {
        let Self { file, folder, disks, counts, data_bytes, disk_data_bytes } = self;
        let file = file.into_inner().map_err(|error| fault("write a file in", &folder, error.error()))?;
        Ok(Digest { file, folder, disks, counts, data_bytes, disk_data_bytes })
    }
}

/// The block hashes and checksums of all extents of a change set.
#[derive(Debug)]
pub struct Digest {
    file: File,
    folder: PathBuf,
    disks: Vec<Range<u64>>,
    /// The number and total length of the extents.
    pub counts: Counts,
    /// The length of the data extents only. This is the size shown to users, so that a trim does not look like
    /// ransomware.
    pub(crate) data_bytes: u64,
    /// Each disk's share of `data_bytes`, up to the last disk with an extent.
    pub(crate) disk_data_bytes: Vec<u64>,
}

impl Digest {
    /// Computes the digest of the file `log`, which `reader` has open. `sizes` holds the size of each disk.
    /// Data that the log lacks is read from `images`.
    pub fn compute(
        log: &Path,
        mut reader: ChangeSetReader,
        images: &Images,
        sizes: &[u64],
        heartbeat: &dyn Fn(),
    ) -> Result<Self, Refusal> {
        let mut writer = DigestWriter::create(log)?;
        while let Some(extent) = reader.next_extent_with(images)? {
            extent::check_place(&extent, sizes)?;
            writer.push(&extent, &ExtentDigest::compute(&extent))?;
            heartbeat();
        }
        writer.finish()
    }

    /// Iterates over the entries of `disk` in order.
    pub fn changes(&self, disk: usize) -> impl Iterator<Item = Result<ExtentDigest, Refusal>> {
        let remaining = self.disks.get(disk).cloned().unwrap_or_default();
        let mut file = BufReader::with_capacity(BUFFER_BYTES, RangeReader { file: &self.file, remaining });
        std::iter::from_fn(move || {
            let has_more = !file.buffer().is_empty() || !file.get_ref().remaining.is_empty();
            has_more.then(|| read_entry(&mut file).map_err(|error| fault("read a file in", &self.folder, &error)))
        })
    }

    /// Calls `visit` for every extent of `disk` in the sealed `log`, in order, except those that are already in
    /// the disk's image. Fails if an extent's checksum has changed.
    pub fn for_each_extent(
        &self,
        log: &Path,
        disk: usize,
        mut visit: impl FnMut(&Extent) -> Result<(), Refusal>,
    ) -> Result<(), Refusal> {
        let mut reader = ChangeSetReader::open_sealed(log)?.unhashed();
        for change in self.changes(disk) {
            let expected = change?.checksum;
            match reader.next_record_of(disk as u16)? {
                Some(Record::InImage) => {}
                Some(Record::Extent(extent)) if checksum(&extent) == expected => {
                    visit(&extent).map(|()| reader.reuse(extent))?;
                }
                _ => return Err(reader.damaged_error()),
            }
        }
        Ok(())
    }
}

fn read_entry(file: &mut impl Read) -> io::Result<ExtentDigest> {
    let mut head = [[0; 8]; 4];
    file.read_exact(head.as_flattened_mut())?;
    let [first, end, count, checksum] = head.map(u64::from_le_bytes);
    let mut hashes = vec![UNKNOWN; count.min(extent::BLOCKS_MAX) as usize];
    file.read_exact(hashes.as_flattened_mut())?;
    Ok(ExtentDigest { blocks: first..end, hashes, checksum: checksum as u32 })
}

/// Reads a range of a file with positional I/O, so that several threads can share the file.
struct RangeReader<'a> {
    file: &'a File,
    remaining: Range<u64>,
}

impl Read for RangeReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let max_bytes = buffer.len().min((self.remaining.end - self.remaining.start) as usize);
        let read = self.file.read_at(&mut buffer[..max_bytes], self.remaining.start)?;
        self.remaining.start += read as u64;
        Ok(read)
    }
}
