//! Reads a disk image as the bytes that the guest sees.
//!
//! [`Source`] opens an [`Image`] read-only: a raw file, a block device, or a qcow2 file with its backing chain. It can
//! also read an NBD export, which may provide a dirty bitmap. Reads return the current content, so the caller must
//! freeze the disk to get a consistent view. Errors for a missing, truncated or invalid image include its path. All
//! functions perform blocking I/O.

pub(super) mod direct;
pub(crate) mod pieces;

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::refusal::{Class, quoted};

use super::blocks::Blocks;
use super::durable::fault;
use super::file::{Image, ImageFormat};
use super::nbd::{self, Export, NbdClient};
pub use super::qcow2::layers::Layers;
use super::qemu::{self, Server};
use super::scan::skip::FileStamp;
use super::{file_system::holes, tree};
use crate::codes;

/// A contiguous range of a disk that is either all data or all hole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stretch {
    /// Whether the range is known to be zeroes and need not be read.
    pub hole: bool,
    /// The length in bytes, at least 1.
    pub length: u64,
}

impl Stretch {
    /// Rounds the stretch to a multiple of `node_bytes`, up to `max`. A node that is only partly a hole counts as data.
    pub(crate) fn align_to_nodes(self, node_bytes: u64, max: u64) -> Self {
        match self {
            _ if self.length == max => self,
            Self { hole: true, length } if length >= node_bytes => {
                Self { hole: true, length: length - length % node_bytes }
            }
            Self { length, .. } => Self { hole: false, length: length.next_multiple_of(node_bytes).min(max) },
        }
    }
}

/// Readable disk content, such as an image or a recovery point. Reads perform blocking I/O.
pub trait Readable: Sync {
    /// Returns the size of the disk.
    fn bytes(&self) -> u64;
    /// Returns the stretch of data or hole at `offset`, limited to `max` bytes. `offset` must be within the disk, and
    /// `max` at least 1.
    fn span_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal>;
    /// Fills `buffer` with the bytes at `offset`. The whole range must be within the disk.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal>;
    /// Returns true if reads bypass the page cache. Without read-ahead, reads should be large and concurrent.
    fn is_direct(&self) -> bool {
        false
    }
}

/// Wraps a disk so that its data and hole stretches are aligned to `node_bytes`.
pub(super) struct NodeAligned<'a> {
    pub content: &'a dyn Readable,
    pub node_bytes: u64,
}

impl Readable for NodeAligned<'_> {
    fn bytes(&self) -> u64 {
        self.content.bytes()
    }

    fn span_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
        Ok(self.content.span_at(offset, max)?.align_to_nodes(self.node_bytes, max))
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal> {
        self.content.read_at(offset, buffer)
    }

    fn is_direct(&self) -> bool {
        self.content.is_direct()
    }
}

/// A disk image, open for reading.
pub struct Source {
    path: PathBuf,
    bytes: u64,
    backend: Backend,
    /// The disk name to include in read errors.
    pub(super) disk: Option<String>,
}

enum Backend {
    Raw { file: File, sparse: bool },
    Qcow2(Box<Layers>),
    View(Box<NbdClient>),
    Served { view: Box<NbdClient>, _server: Server },
}

impl Source {
    /// Opens `image`. Fails if its size differs from the size that the VM service reported.
    pub fn open(image: &Image) -> Result<Self, Refusal> {
        tree::check_size(&image.target, image.bytes)?;
        let backend = match image.format {
            format if qemu::is_needed(&image.path, format) => return Self::open_via_qemu(image),
            ImageFormat::Qcow2 => {
                let layers = Layers::open(&image.path)?;
                if layers.bytes() != image.bytes {
                    return Err(size_mismatch_error(&image.path, layers.bytes(), image.bytes));
                }
                Backend::Qcow2(Box::new(layers))
            }
            _ => open_raw(&image.path, image.bytes)?,
        };
        Ok(Self { disk: None, path: image.path.clone(), bytes: image.bytes, backend })
    }

    /// Like [`Source::open`], but also accepts qcow2 with an external data file or volume. The VM must remain stopped.
    pub fn open_at_rest(image: &Image) -> Result<Self, Refusal> {
        match image.format {
            ImageFormat::Qcow2 if super::qcow2::has_data_file(&image.path) => Self::open_via_qemu(image),
            _ => Self::open(image),
        }
    }

    fn annotate_error(&self, offset: u64, why: Refusal) -> Refusal {
        match &self.disk {
            Some(disk) => super::damage::annotate_read_error(disk, offset, why),
            None => why,
        }
    }

    fn open_via_qemu(image: &Image) -> Result<Self, Refusal> {
        let (view, _server) = Server::open(image)?;
        if view.bytes() != image.bytes {
            return Err(size_mismatch_error(&image.path, view.bytes(), image.bytes));
        }
        Ok(Self {
            disk: None,
            path: image.path.clone(),
            bytes: image.bytes,
            backend: Backend::Served { view: Box::new(view), _server },
        })
    }

    /// Opens an NBD export. Fails unless its size is `bytes`.
    pub fn view(export: &Export, bytes: u64) -> Result<Self, Refusal> {
        let view = NbdClient::open(export, nbd::DEADLINE)?;
        if view.bytes() != bytes {
            return Err(size_mismatch_error(&export.socket, view.bytes(), bytes));
        }
        Ok(Self { disk: None, path: export.socket.clone(), bytes, backend: Backend::View(Box::new(view)) })
    }

    /// Returns sorted, block-aligned ranges that cover at least all writes in the NBD export's dirty bitmap, or `None`
    /// if there is no bitmap.
    pub fn changed(&self) -> Result<Option<Vec<Range<u64>>>, Refusal> {
        match &self.backend {
            Backend::View(view) => view.dirty_ranges().map_err(|why| self.annotate_error(0, why)),
            Backend::Raw { .. } | Backend::Qcow2(_) | Backend::Served { .. } => Ok(None),
        }
    }

    /// Like [`Source::changed`], but never widens the ranges, however scattered the writes are.
    pub fn changed_blocks(&self) -> Result<Option<Blocks>, Refusal> {
        let Backend::View(view) = &self.backend else { return Ok(None) };
        let mut blocks = Blocks::default();
        let is_tracked =
            view.for_each_dirty_range(&mut |range| blocks.insert(range)).map_err(|why| self.annotate_error(0, why))?;
        Ok(is_tracked.then_some(blocks))
    }

    /// Returns the file's stamp for [`super::may_skip`], or `None` unless the disk is exactly one regular file.
    pub fn stamp(&self) -> Result<Option<FileStamp>, Refusal> {
        match &self.backend {
            Backend::View(_) => Ok(None),
            Backend::Qcow2(layers) if layers.file_count() > 1 => Ok(None),
            _ => FileStamp::of(&self.path),
        }
    }
}

fn size_mismatch_error(path: &Path, actual: u64, expected: u64) -> Refusal {
    let quoted_path = quoted(&path.to_string_lossy());
    let why = if actual < expected { "is truncated and" } else { "was resized and" };
    Refusal::new(
        Class::Failed,
        codes::IMAGE_SIZE,
        format!("{quoted_path} {why} now has a virtual size of {actual} bytes instead of {expected}"),
    )
    .field("path")
    .remedy(
        "restore the image if it is damaged. If it was resized on purpose, no action is needed: the new size is \
             detected automatically",
    )
}

fn open_raw(path: &Path, bytes: u64) -> Result<Backend, Refusal> {
    let mut file = File::open(path).map_err(|error| fault("open", path, &error))?;
    let meta = file.metadata().map_err(|error| fault("inspect", path, &error))?;
    if meta.is_dir() {
        return Err(fault("open", path, &io::Error::other("the path is a directory, not a disk image")));
    }
    // A block device's metadata has no length, so seek to the end to find its size.
    let actual_bytes = file.seek(SeekFrom::End(0)).map_err(|error| fault("inspect", path, &error))?;
    if actual_bytes != bytes {
        return Err(size_mismatch_error(path, actual_bytes, bytes));
    }
    // This is only a hint, so errors are ignored.
    let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Sequential);
    Ok(Backend::Raw { file, sparse: meta.is_file() })
}

impl Readable for Source {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn span_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
        match &self.backend {
            Backend::Raw { file, sparse: true } => holes::stretch_at(file, &self.path, offset, max),
            Backend::Raw { sparse: false, .. } => Ok(Stretch { hole: false, length: max }),
            Backend::Qcow2(layers) => layers.span_at(offset, max),
            Backend::View(view) | Backend::Served { view, .. } => view.span_at(offset, max),
        }
        .map_err(|why| self.annotate_error(offset, why))
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal> {
        match &self.backend {
            Backend::Qcow2(layers) => layers.read_at(offset, buffer),
            Backend::View(view) | Backend::Served { view, .. } => view.read_at(offset, buffer),
            Backend::Raw { file, .. } => file.read_exact_at(buffer, offset).map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => size_mismatch_error(&self.path, offset, self.bytes),
                _ => fault("read", &self.path, &error),
            }),
        }
        .map_err(|why| self.annotate_error(offset, why))
    }
}

#[cfg(test)]
mod tests {
    use std::fs::OpenOptions;
    use std::process::Command;

    use landfall_kit::content::{random_bytes, with_qemu_img};

    use super::*;
    use crate::image::test_disk::read_all;

    fn image(path: &Path, format: ImageFormat, bytes: u64) -> Image {
        Image { target: "vda".parse().unwrap(), path: path.to_owned(), format, bytes }
    }

    #[test]
    fn a_sparse_raw_file_shows_its_holes_and_all_its_bytes() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("disk.raw");
        let file = OpenOptions::new().create(true).truncate(true).write(true).open(&path).unwrap();
        file.set_len(4 << 20).unwrap();
        file.write_all_at(&random_bytes(65_536, 1), 1 << 20).unwrap();
        let source = Source::open(&image(&path, ImageFormat::Raw, 4 << 20)).unwrap();
        assert!(source.span_at(0, 4 << 20).unwrap().hole);
        assert!(!source.span_at(1 << 20, 4 << 20).unwrap().hole);
        assert_eq!(source.span_at(3 << 20, 1 << 20).unwrap(), Stretch { hole: true, length: 1 << 20 });
        assert_eq!(read_all(&source), std::fs::read(&path).unwrap());
    }

    #[test]
    fn missing_truncated_and_foreign_images_are_refused_with_their_path_and_a_remedy() {
        let folder = tempfile::tempdir().unwrap();
        let none = folder.path().join("none.raw");
        let short = folder.path().join("short.raw");
        std::fs::write(&short, vec![1; 65_536]).unwrap();
        for (path, format, bytes, code) in [
            (&none, ImageFormat::Raw, 65_536, "missing_file"),
            (&none, ImageFormat::Qcow2, 65_536, "missing_file"),
            (&short, ImageFormat::Raw, 131_072, "image_size"),
            (&short, ImageFormat::Qcow2, 65_536, "bad_image"),
            (&folder.path().to_owned(), ImageFormat::Raw, 65_536, "io_error"),
        ] {
            let refusal = Source::open(&image(path, format, bytes)).err().unwrap();
            assert_eq!(refusal.code, code, "{refusal}");
            assert!(refusal.message.contains(path.to_str().unwrap()) && refusal.remedy.is_some(), "{refusal}");
        }
    }

    #[test]
    fn qcow2_with_backing_file_reads_correctly_and_truncated_image_is_refused() {
        with_qemu_img("qcow2 sources", |qemu_img| {
            let folder = tempfile::tempdir().unwrap();
            let (raw, base, top) = ("base.raw", "base.qcow2", "top.qcow2");
            let content = random_bytes(3 << 20, 5);
            std::fs::write(folder.path().join(raw), &content).unwrap();
            let run = |args: &[&str]| {
                let output = Command::new(qemu_img).current_dir(folder.path()).args(args).output().unwrap();
                assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
            };
            run(&["convert", "-f", "raw", "-O", "qcow2", raw, base]);
            run(&["create", "-q", "-f", "qcow2", "-b", base, "-F", "qcow2", top, "4M"]);
            let source = Source::open(&image(&folder.path().join(top), ImageFormat::Qcow2, 4 << 20)).unwrap();
            let mut expected = content.clone();
            expected.resize(4 << 20, 0);
            assert_eq!(read_all(&source), expected);
            assert_eq!(source.stamp().unwrap(), None);

            let whole_base = folder.path().join(base);
            let length = std::fs::metadata(&whole_base).unwrap().len();
            let single = Source::open(&image(&whole_base, ImageFormat::Qcow2, 3 << 20)).unwrap();
            assert!(single.stamp().unwrap().is_some());
            for cut in [length / 2, length / 3, 200_000, 1000, 50] {
                OpenOptions::new().write(true).open(&whole_base).unwrap().set_len(cut).unwrap();
                let opened = Source::open(&image(&whole_base, ImageFormat::Qcow2, 3 << 20));
                let refusal = opened.and_then(|source| scan_all(&source)).unwrap_err();
                assert_eq!(refusal.code, "bad_image", "cut to {cut}: {refusal}");
            }
        });
    }

    fn scan_all(source: &Source) -> Result<(), Refusal> {
        let mut at = 0;
        while at < source.bytes() {
            at += source.span_at(at, source.bytes() - at)?.length;
        }
        Ok(())
    }
}
