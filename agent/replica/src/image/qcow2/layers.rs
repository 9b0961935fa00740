//! Reads a qcow2 image and its backing chain as a single disk.

use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::path::{Path, PathBuf};

use landfall_proto::refusal::{Class, quoted};
use landfall_proto::{Code, Refusal};

use super::clusters::{ClusterMap, Mapping, read_up_to};
use crate::image::durable::fault;
use crate::image::source::{Readable, Stretch};
use crate::image::{file_system::holes, qcow2};

/// Adjacent data ranges are merged up to this length, which is enough for any single read.
const MAX_MERGED_BYTES: u64 = 4 << 20;

/// Minimum length worth querying the file system for holes. Shorter ranges can be read in the same time.
const MIN_HOLE_QUERY_BYTES: u64 = 64 << 10;

/// A qcow2 image and its backing chain, open for reading.
pub struct Layers {
    path: PathBuf,
    /// The qcow2 files, top first.
    images: Vec<ClusterMap>,
    /// The raw file at the bottom of the chain, if any, with its path and size.
    raw_base: Option<(File, PathBuf, u64)>,
}

/// The location of a range of disk bytes within the backing chain.
enum Location<'a> {
    /// In a file, at the given offset. Bytes past the end of the file read as zeroes.
    File(&'a File, &'a Path, u64),
    /// In a compressed cluster, given by its L2 entry and the offset within the cluster.
    Packed(&'a ClusterMap, u64, usize),
    /// Not stored: the range reads as zeroes.
    Zero,
}

impl Layers {
    /// Opens the image at `path`. Fails if it is missing, truncated or not a qcow2 image.
    pub fn open(path: &Path) -> Result<Self, Refusal> {
        let (layers, raw) = qcow2::chain(path)?;
        let images = layers.into_iter().map(ClusterMap::open).collect::<Result<Vec<_>, _>>()?;
        Ok(Self { path: path.to_owned(), images, raw_base: raw.map(open_raw).transpose()? })
    }

    /// Returns the number of files in the chain.
    pub(crate) fn file_count(&self) -> usize {
        self.images.len() + usize::from(self.raw_base.is_some())
    }

    fn truncated_error(&self, offset: u64, file_bytes: u64) -> Refusal {
        let quoted_path = quoted(&self.path.to_string_lossy());
        let message = format!(
            "{quoted_path} or one of its backing files is truncated (the data for disk offset {offset} is beyond byte \
             {file_bytes})"
        );
        Refusal::new(Class::Failed, Code::BadImage.word(), message)
            .field("path")
            .remedy("run `qemu-img check` on the image, and restore it from a backup if it is damaged")
    }

    /// Classifies the range from [`Layers::locate`] as data or hole. Preallocated, unwritten clusters count as holes.
    fn stretch_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
        match self.locate(offset, max)? {
            (Location::File(file, path, at), length @ MIN_HOLE_QUERY_BYTES..) => {
                holes::stretch_at(file, path, at, length)
            }
            (location, length) => Ok(Stretch { hole: matches!(location, Location::Zero), length }),
        }
    }

    /// Returns the location of the range at `offset` and its length, at most `max`.
    fn locate(&self, offset: u64, max: u64) -> Result<(Location<'_>, u64), Refusal> {
        let mut length = max;
        for image in &self.images {
            // An overlay reads as zeroes past the end of a smaller backing file.
            let Some(remaining) = image.layer.bytes.checked_sub(offset).filter(|remaining| *remaining > 0) else {
                return Ok((Location::Zero, length));
            };
            let (mapping, mapped_bytes) = image.map_range(offset, length.min(remaining))?;
            length = mapped_bytes;
            match mapping {
                Mapping::Below => {}
                Mapping::Zero => return Ok((Location::Zero, length)),
                Mapping::Packed(entry) => {
                    let within = (offset % image.layer.cluster_bytes) as usize;
                    return Ok((Location::Packed(image, entry, within), length));
                }
                Mapping::Here(at) => return self.locate_in_file(image, offset, at, length),
            }
        }
        let Some((file, path, bytes)) = &self.raw_base else { return Ok((Location::Zero, length)) };
        let Some(remaining) = bytes.checked_sub(offset).filter(|remaining| *remaining > 0) else {
            return Ok((Location::Zero, length));
        };
        Ok((Location::File(file, path, offset), length.min(remaining)))
    }

    fn locate_in_file<'a>(
        &self,
        image: &'a ClusterMap,
        offset: u64,
        at: u64,
        length: u64,
    ) -> Result<(Location<'a>, u64), Refusal> {
        let (path, end) = (&image.layer.path, at.saturating_add(length));
        // A file's last cluster may be incomplete. Any cluster beyond it was lost to truncation.
        if let Some(file_bytes) = image.length_if_below(end)?
            && end > file_bytes.next_multiple_of(image.layer.cluster_bytes)
        {
            let readable = file_bytes.next_multiple_of(image.layer.cluster_bytes).saturating_sub(at);
            return match readable {
                0 => Err(self.truncated_error(offset, file_bytes)),
                _ => Ok((Location::File(&image.file, path, at), readable)),
            };
        }
        Ok((Location::File(&image.file, path, at), length))
    }
}

fn open_raw(path: PathBuf) -> Result<(File, PathBuf, u64), Refusal> {
    // A block device's metadata has no length, so seek to the end to find its size.
    let opened = File::open(&path).and_then(|mut file| file.seek(SeekFrom::End(0)).map(|end| (file, end)));
    let (file, bytes) = opened.map_err(|error| fault("open", &path, &error))?;
    Ok((file, path, bytes))
}

impl Readable for Layers {
    fn bytes(&self) -> u64 {
        self.images.first().map_or(0, |image| image.layer.bytes)
    }

    fn span_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
        let Stretch { hole, mut length } = self.stretch_at(offset, max)?;
        while length < max && (hole || length < MAX_MERGED_BYTES) {
            // On error, end the stretch here. The next call starts at the damaged table and reports the error.
            match self.stretch_at(offset + length, max - length) {
                Ok(next) if next.hole == hole => length += next.length,
                _ => break,
            }
        }
        Ok(Stretch { hole, length })
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal> {
        let mut done = 0;
        while done < buffer.len() {
            let (location, length) = self.locate(offset + done as u64, (buffer.len() - done) as u64)?;
            let part = &mut buffer[done..done + length as usize];
            match location {
                Location::Zero => part.fill(0),
                Location::File(file, path, at) => {
                    let bytes_read = read_up_to(file, at, part).map_err(|error| fault("read", path, &error))?;
                    part[bytes_read..].fill(0);
                }
                Location::Packed(image, entry, within) => {
                    part.copy_from_slice(&image.read_compressed(entry)?[within..within + length as usize]);
                }
            }
            done += length as usize;
        }
        Ok(())
    }
}
