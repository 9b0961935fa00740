//! Reads a running VM's raw file or volume with `O_DIRECT`, bypassing both QEMU and the page cache.
//!
//! The file is open only during a read, so that a volume can be deactivated as soon as its VM stops. All functions
//! perform blocking I/O.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;

use landfall_proto::Refusal;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::{Readable, Stretch};
use crate::image::durable::fault;
use crate::image::file_system::{ZFS, holes};
use crate::image::index::regions::REGION_BYTES;
use crate::image::links::metadata_identity;
use crate::image::tree::BLOCK_BYTES;

/// The strictest alignment that `O_DIRECT` requires of a read's address, offset and length.
const ALIGNMENT: usize = BLOCK_BYTES as usize;

/// The default ZFS record size, which is also the size of the smallest hole.
const ZFS_RECORD_BYTES: u64 = 128 << 10;

/// A buffer aligned for `O_DIRECT` reads.
#[derive(Debug, Default)]
pub(crate) struct AlignedBuffer(Vec<u8>);

impl AlignedBuffer {
    /// Returns an aligned slice of `length` bytes, reallocating the buffer if it is too small.
    pub(crate) fn slice_mut(&mut self, length: usize) -> &mut [u8] {
        if self.0.len() < length + ALIGNMENT {
            self.0 = vec![0; length + ALIGNMENT];
        }
        let start = self.0.as_ptr().align_offset(ALIGNMENT);
        &mut self.0[start..start + length]
    }

    /// Returns the first `length` bytes of the slice last returned by [`AlignedBuffer::slice_mut`].
    pub(super) fn filled(&self, length: usize) -> &[u8] {
        let start = self.0.as_ptr().align_offset(ALIGNMENT);
        &self.0[start..start + length]
    }
}

/// A file or volume that contains exactly the raw bytes of a disk, read with `O_DIRECT`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectFile {
    path: PathBuf,
    bytes: u64,
    /// The [`identity`](crate::image::links::identity) of the file, checked on each read to detect a replacement.
    identity: (u64, u64),
}

impl DirectFile {
    /// Returns a reader if `path` supports direct reads and its size is exactly `bytes`. A larger file is rejected
    /// because the disk could start at any offset in it.
    pub fn at(path: PathBuf, bytes: u64) -> Option<Self> {
        let file = Self { identity: crate::image::links::identity(&path)?, path, bytes };
        let size_matches = file.open().ok()?.seek(SeekFrom::End(0)).is_ok_and(|end| end == bytes);
        (size_matches && file.read_at(0, &mut [0]).is_ok()).then_some(file)
    }

    /// Returns true if `path` refers to this file.
    pub fn is(&self, path: &std::path::Path) -> bool {
        crate::image::links::identity(path) == Some(self.identity)
    }

    /// Returns a stretch of data if the ZFS record at `offset` is non-zero. Any holes within it are read as zeroes.
    fn probe_data(&self, offset: u64, max: u64) -> Result<Option<Stretch>, Refusal> {
        let mut record = vec![0; ZFS_RECORD_BYTES.min(max).min(self.bytes.saturating_sub(offset)) as usize];
        self.read_at(offset, &mut record)?;
        Ok(record.iter().any(|byte| *byte != 0).then(|| Stretch { hole: false, length: max.min(REGION_BYTES) }))
    }

    fn open(&self) -> Result<File, Refusal> {
        let opened = || {
            let file = File::options().read(true).custom_flags(OFlags::DIRECT.bits() as i32).open(&self.path)?;
            match metadata_identity(&file.metadata()?) == self.identity {
                true => Ok(file),
                false => Err(io::Error::other("the image was replaced by another file")),
            }
        };
        opened().map_err(|error| fault("open", &self.path, &error))
    }
}

/// Fills an unaligned `buffer` by reading the enclosing aligned blocks. The file's last block may be short.
fn read_unaligned(file: &File, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
    let (mut blocks, padding) = (AlignedBuffer::default(), offset as usize % ALIGNMENT);
    let blocks = blocks.slice_mut((padding + buffer.len()).next_multiple_of(ALIGNMENT));
    let mut filled = 0;
    while filled < padding + buffer.len() {
        match file.read_at(&mut blocks[filled..], offset - padding as u64 + filled as u64)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            more => filled += more,
        }
    }
    buffer.copy_from_slice(&blocks[padding..padding + buffer.len()]);
    Ok(())
}

impl Readable for DirectFile {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn span_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
        let file = self.open()?;
        if !file.metadata().is_ok_and(|stat| stat.is_file()) {
            return Ok(Stretch { hole: false, length: max });
        }
        // Seeking for holes in a busy ZFS file waits for a transaction group to be written
        // (`zfs_dmu_offset_next_sync`), so holes are only queried where the file reads as zeroes.
        let is_zfs = rustix::fs::fstatfs(&file).is_ok_and(|stat| stat.f_type as u32 == ZFS);
        match if is_zfs { self.probe_data(offset, max)? } else { None } {
            Some(data) => Ok(data),
            None => holes::stretch_at(&file, &self.path, offset, max),
        }
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal> {
        let file = self.open()?;
        let is_aligned =
            [buffer.as_ptr().addr(), offset as usize, buffer.len()].iter().all(|value| value % ALIGNMENT == 0);
        let read = if is_aligned { file.read_exact_at(buffer, offset) } else { read_unaligned(&file, offset, buffer) };
        read.map_err(|error| fault(&format!("read offset {offset} of"), &self.path, &error))
    }

    fn is_direct(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use landfall_kit::content::{StepClock, random_bytes};
    use landfall_proto::message::data::Extent;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::image::{Baseline, HashIndex, IndexWriter, extent, scan, search_range};

    const REGION: usize = REGION_BYTES as usize;

    /// Overwrites some ranges of all sizes, with data or with zeroes.
    fn change(content: &mut [u8], random: &mut StdRng) {
        for _ in 0..random.random_range(0..6) {
            let start = random.random_range(0..content.len());
            let end = (start + (1 << random.random_range(0..24))).min(content.len());
            match random.random_bool(0.5) {
                true => content[start..end].fill(0),
                false => content[start..end].copy_from_slice(&random_bytes(end - start, random.random())),
            }
        }
    }

    #[test]
    fn direct_io_copy_and_change_search_match_disk_content() {
        let folder = tempfile::tempdir().unwrap();
        let (path, index_path) = (folder.path().join("disk"), folder.path().join("index"));
        for seed in landfall_kit::seed()..landfall_kit::seed() + landfall_kit::rounds(8, 300) {
            let mut random = StdRng::seed_from_u64(seed);
            let bytes = 4 * REGION + [0, 512, 70_001][seed as usize % 3];
            let mut content = [random_bytes(2 * REGION, seed), vec![0; bytes - 2 * REGION]].concat();
            change(&mut content, &mut random);
            std::fs::write(&path, &content).unwrap();
            let Some(disk) = DirectFile::at(path.clone(), bytes as u64) else {
                return landfall_kit::say_skipped("direct reads", "the temporary folder has none");
            };
            let (mut copy, writer) = (vec![0; bytes], IndexWriter::create_sparse(&index_path, bytes as u64).unwrap());
            let mut apply = |sent: Extent| {
                let landfall_proto::message::data::Content::Data(data, _) = &sent.content else { panic!() };
                copy[sent.offset as usize..][..extent::length(&sent) as usize].copy_from_slice(data);
                Ok(())
            };
            let root = scan(&disk, 0, Baseline::Zeroes, writer, &StepClock::default(), &mut apply).unwrap().root;
            assert!(copy == content && root.0 == *blake3::hash(&content).as_bytes(), "seed {seed}");

            change(&mut content, &mut random);
            File::options().write(true).open(&path).unwrap().write_all_at(&content, 0).unwrap();
            let index = HashIndex::open(&index_path).unwrap().unwrap();
            let mut found = Vec::new();
            search_range(&disk, &index, 0..bytes as u64, &mut |block| found.push(block), &mut |_| {}).unwrap();
            let blocks = (0..).step_by(ALIGNMENT).zip(copy.chunks(ALIGNMENT).zip(content.chunks(ALIGNMENT)));
            for (offset, (before, now)) in blocks {
                assert_eq!(found.iter().any(|range| range.contains(&offset)), before != now, "seed {seed}, {offset}");
            }
        }
    }

    #[test]
    fn direct_io_probe_finds_data_without_seeking() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("disk");
        std::fs::write(&path, [vec![0; 2 * REGION + 9000], vec![1; 2 * REGION]].concat()).unwrap();
        let Some(disk) = DirectFile::at(path, 4 * REGION_BYTES + 9000) else { return };
        let length = |offset, max| disk.probe_data(offset, max).unwrap().map(|data| data.length);
        assert_eq!(length(0, disk.bytes), None, "only a seek tells how long a hole is");
        assert_eq!(length(2 * REGION_BYTES, 2 * REGION_BYTES), Some(REGION_BYTES));
        assert_eq!(length(4 * REGION_BYTES, 9000), Some(9000));
    }

    #[test]
    fn direct_io_refuses_resized_or_replaced_file() {
        let folder = tempfile::tempdir().unwrap();
        let (path, other) = (folder.path().join("disk"), folder.path().join("other"));
        [&path, &other].into_iter().for_each(|file| std::fs::write(file, vec![1; REGION]).unwrap());
        assert_eq!(DirectFile::at(path.clone(), REGION_BYTES - 512), None);
        let Some(disk) = DirectFile::at(path.clone(), REGION_BYTES) else { return };
        std::fs::rename(other, path).unwrap();
        assert!(disk.read_at(0, &mut [0]).unwrap_err().message.contains("another file"));
    }
}
