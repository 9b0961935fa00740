//! A qcow2 image with everything that it is based on, as one disk.

use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::path::{Path, PathBuf};

use landfall_proto::refusal::{Class, quoted};
use landfall_proto::{Code, Refusal};

use super::clusters::{Clusters, Place, read_to_end};
use super::durable::fault;
use super::source::{Readable, Stretch};
use super::{holes, qcow2};

/// Up to which length runs of data are joined: beyond any one read.
const DATA_JOINED: u64 = 4 << 20;

/// From which length on it is worth asking the file system for holes: less is read in the same time.
const SPARSE_FROM: u64 = 64 << 10;

/// A qcow2 image with everything that it is based on, open for reading.
pub struct Layers {
    path: PathBuf,
    /// The qcow2 files, top first.
    images: Vec<Clusters>,
    /// A base that has the disk byte for byte, and its size.
    raw: Option<(File, PathBuf, u64)>,
}

/// Where a run of bytes is, over all files.
enum Spot<'a> {
    /// In a file, from this offset on; past the file's end there are zeroes.
    File(&'a File, &'a Path, u64),
    /// In a compressed cluster, from this offset in it on.
    Packed(&'a Clusters, u64, usize),
    /// Nowhere: they are zeroes.
    Zero,
}

impl Layers {
    /// Opens the image at `path`; refuses what is missing, truncated or no qcow2 image.
    pub fn open(path: &Path) -> Result<Self, Refusal> {
        let (layers, raw) = qcow2::chain(path)?;
        let images = layers.into_iter().map(Clusters::open).collect::<Result<Vec<_>, _>>()?;
        Ok(Self { path: path.to_owned(), images, raw: raw.map(open_raw).transpose()? })
    }

    /// How many files it is.
    pub(super) fn files(&self) -> usize {
        self.images.len() + usize::from(self.raw.is_some())
    }

    fn truncated(&self, offset: u64, found: u64) -> Refusal {
        let shown = quoted(&self.path.to_string_lossy());
        let message = format!(
            "{shown} or one of its backing files is truncated (the data for disk offset {offset} is beyond byte \
             {found})"
        );
        Refusal::new(Class::Failed, Code::BadImage.word(), message)
            .field("path")
            .remedy("run `qemu-img check` on the image, and restore it from a backup if it is damaged")
    }

    /// As [`Layers::find`], but a cluster that is allocated and was never written counts as the hole that it is in its
    /// file.
    fn find_hole(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
        match self.find(offset, max)? {
            (Spot::File(file, path, at), length @ SPARSE_FROM..) => holes::run_at(file, path, at, length),
            (spot, length) => Ok(Stretch { hole: matches!(spot, Spot::Zero), length }),
        }
    }

    /// Where the bytes from `offset` on are, and how many of them, at most `max`.
    fn find(&self, offset: u64, max: u64) -> Result<(Spot<'_>, u64), Refusal> {
        let mut length = max;
        for image in &self.images {
            // What is based on a shorter disk has zeroes past its end.
            let Some(here) = image.layer.bytes.checked_sub(offset).filter(|here| *here > 0) else {
                return Ok((Spot::Zero, length));
            };
            let (place, found) = image.find(offset, length.min(here))?;
            length = found;
            match place {
                Place::Below => {}
                Place::Zero => return Ok((Spot::Zero, length)),
                Place::Packed(entry) => {
                    let within = (offset % image.layer.cluster_bytes) as usize;
                    return Ok((Spot::Packed(image, entry, within), length));
                }
                Place::Here(at) => return self.in_file(image, offset, at, length),
            }
        }
        let Some((file, path, bytes)) = &self.raw else { return Ok((Spot::Zero, length)) };
        let Some(here) = bytes.checked_sub(offset).filter(|here| *here > 0) else { return Ok((Spot::Zero, length)) };
        Ok((Spot::File(file, path, offset), length.min(here)))
    }

    fn in_file<'a>(&self, image: &'a Clusters, offset: u64, at: u64, length: u64) -> Result<(Spot<'a>, u64), Refusal> {
        let (path, end) = (&image.layer.path, at.saturating_add(length));
        // The last cluster of a file may end early; what was cut off further in is missing data.
        if let Some(found) = image.ends_before(end)?
            && end > found.next_multiple_of(image.layer.cluster_bytes)
        {
            let whole = found.next_multiple_of(image.layer.cluster_bytes).saturating_sub(at);
            return match whole {
                0 => Err(self.truncated(offset, found)),
                _ => Ok((Spot::File(&image.file, path, at), whole)),
            };
        }
        Ok((Spot::File(&image.file, path, at), length))
    }
}

fn open_raw(path: PathBuf) -> Result<(File, PathBuf, u64), Refusal> {
    // A block device has no length of its own; its end is where seeking gets to.
    let opened = File::open(&path).and_then(|mut file| file.seek(SeekFrom::End(0)).map(|end| (file, end)));
    let (file, bytes) = opened.map_err(|error| fault("open", &path, &error))?;
    Ok((file, path, bytes))
}

impl Readable for Layers {
    fn bytes(&self) -> u64 {
        self.images.first().map_or(0, |image| image.layer.bytes)
    }

    fn run_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
        let Stretch { hole, mut length } = self.find_hole(offset, max)?;
        while length < max && (hole || length < DATA_JOINED) {
            // A damaged table fails the run that begins at it.
            match self.find_hole(offset + length, max - length) {
                Ok(next) if next.hole == hole => length += next.length,
                _ => break,
            }
        }
        Ok(Stretch { hole, length })
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal> {
        let mut done = 0;
        while done < buffer.len() {
            let (spot, length) = self.find(offset + done as u64, (buffer.len() - done) as u64)?;
            let part = &mut buffer[done..done + length as usize];
            match spot {
                Spot::Zero => part.fill(0),
                Spot::File(file, path, at) => {
                    let got = read_to_end(file, at, part).map_err(|error| fault("read", path, &error))?;
                    part[got..].fill(0);
                }
                Spot::Packed(image, entry, within) => {
                    part.copy_from_slice(&image.unpacked(entry)?[within..within + length as usize]);
                }
            }
            done += length as usize;
        }
        Ok(())
    }
}
