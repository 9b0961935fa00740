//! Creates, opens and merges the qcow2 files of a replica's backing chains.
//!
//! A [`base`](super::base) image has all its tables preallocated, so later writes change only data clusters and an
//! interrupted merge can be repeated. An overlay is written once, under a temporary name, and is read-only afterwards.
//! Backing file names have no directory component, so the folder can be moved. All functions perform blocking I/O.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use imago::format::PreallocateMode;
use imago::qcow2::Qcow2;
use imago::{
    FormatAccess, FormatCreateBuilder, FormatDriverBuilder, PermissiveImplicitOpenGate, Storage, StorageCreateOptions,
};
use landfall_proto::message::data::{Content, Extent};
use landfall_proto::refusal::{Class, quoted};
use landfall_proto::{Code, Refusal};
use parking_lot::Mutex;
use roaring::RoaringBitmap;

use super::fold::Budget;
use super::job::{Job, Outcome};
use crate::folder::layout::{Layout, is_plain};
use crate::image::durable::{self, WRITE_BACK_BYTES, fault};
use crate::image::extent;
use crate::image::qcow2;
use crate::image::qcow2::block_on::block_on;
use crate::image::qcow2::clusters::{ClusterMap, Mapping};
use crate::image::source::{Layers, Readable, Stretch};
use crate::image::tree::{BLOCK_BYTES, LEAF_BYTES};

/// qcow2 sizes are whole sectors. A disk that ends in the middle of a sector is padded with zeroes.
const SECTOR_BYTES: u64 = 512;
/// Maximum size of an overlay's L1 table. Each reader of a chain keeps the L1 tables of all layers in memory.
const L1_TABLE_BYTES_MAX: u64 = 256 << 10;

/// Preferred maximum number of clusters in a base image, which corresponds to 2 MiB of tables.
const BASE_CLUSTERS_MAX: u64 = 1 << 18;

/// Maximum size at which the image library creates a base. `growth` adds the rest, many times faster. Without hole
/// punching, the library would also write zeroes to parts of a larger base.
const INITIAL_BASE_BYTES_MAX: u64 = 64 << 20;

type ImagoFile = imago::file::File;

pub(in crate::folder) fn damaged_error(path: &Path, why: &str) -> Refusal {
    Refusal::new(Class::Failed, Code::Damaged.word(), format!("{} {why}", quoted(&path.to_string_lossy())))
        .field("path")
        .remedy(
            "run `landfall vm resync` at the primary site to resend the damaged data, or restore the replica from \
         another copy",
        )
}

/// Returns true if the error reports a chain file with damaged tables or an invalid backing file.
pub(in crate::folder) fn is_damage(refusal: &Refusal) -> bool {
    matches!(Code::of(refusal), Some(Code::Damaged | Code::BadImage))
}

/// Returns the virtual size of the image for a disk of size `bytes`.
pub(super) fn image_bytes(bytes: u64) -> u64 {
    bytes.next_multiple_of(SECTOR_BYTES)
}

/// Returns the cluster size of an overlay for a disk of size `bytes`.
///
/// This is one block for disks up to 64 GiB. Beyond that, the size doubles until the L1 table is small enough. Larger
/// clusters are costly: the backing data around each changed block must be copied, and copied again by every fold or
/// merge.
pub(in crate::folder) fn overlay_cluster_bytes(bytes: u64) -> u64 {
    let mut cluster = BLOCK_BYTES;
    // The L1 table has an 8-byte entry per L2 table, and each L2 table maps `cluster / 8` clusters.
    while bytes.div_ceil(cluster * cluster / 8) * 8 > L1_TABLE_BYTES_MAX {
        cluster *= 2;
    }
    cluster
}

/// Returns the cluster size of a base image for a disk of size `bytes`.
///
/// A base has no copy-on-write cost, so its clusters grow with the disk, up to the qcow2 maximum. The tables of a 2 TiB
/// disk then take 10 MiB instead of 320 MiB.
fn base_cluster_bytes(bytes: u64) -> u64 {
    (bytes / BASE_CLUSTERS_MAX).next_power_of_two().clamp(LEAF_BYTES, 2 << 20)
}

fn create_file(path: &Path) -> Result<ImagoFile, Refusal> {
    // A failed attempt can leave a draft that is read-only already, and on a NAS even root may be unable to write to it.
    durable::none_if_missing("remove", path, std::fs::remove_file(path))?;
    let options = StorageCreateOptions::new().filename(path);
    durable::step("create image")
        .and_then(|()| block_on(Box::pin(ImagoFile::create_open(options))))
        .map_err(|error| fault("create", path, &error))
}

fn sync_path(path: &Path) -> Result<(), Refusal> {
    let file = File::open(path).map_err(|error| fault("open", path, &error))?;
    durable::sync(&file, path).map(|()| durable::uncache_if_large(&file))
}

/// Creates and syncs a zero-filled base image at `path`, with all tables for a disk of size `bytes`.
pub fn create_base(path: &Path, bytes: u64) -> Result<(), Refusal> {
    let temporary = durable::temporary(path);
    let file = create_file(&temporary)?;
    let builder = Qcow2::<ImagoFile>::create_builder(file)
        .size(image_bytes(bytes).min(INITIAL_BASE_BYTES_MAX))
        .cluster_size(base_cluster_bytes(bytes) as usize);
    block_on(Box::pin(builder.preallocate(PreallocateMode::FormatAllocate).create()))
        .map_err(|error| fault("create", &temporary, &error))?;
    if bytes > INITIAL_BASE_BYTES_MAX {
        super::growth::grow(&temporary, image_bytes(bytes))?;
    }
    sync_path(&temporary)?;
    durable::rename(&temporary, path)?;
    durable::sync_folder(durable::folder_of(path))
}

/// Creates and syncs an empty overlay at `path`, backed by the replica file `backing`, for another program to write.
///
/// `up` is the relative path from the overlay's folder to the replica folder. The caller must sync the folder.
pub fn create_writable(layout: &Layout, backing: &str, up: &str, path: &Path, bytes: u64) -> Result<(), Refusal> {
    chain(layout, backing)?;
    let file = create_file(path)?;
    let builder = Qcow2::<ImagoFile>::create_builder(file)
        .size(image_bytes(bytes))
        .backing(format!("{up}{backing}"), "qcow2".to_owned());
    block_on(Box::pin(builder.create())).map_err(|error| fault("create", path, &error))?;
    sync_path(path)
}

/// Deletes an incomplete file when dropped. On full storage, it would keep the last free space from a failover.
struct PartialFile(Option<PathBuf>);

impl PartialFile {
    fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        if let Some(path) = &self.0 {
            // If this fails, the file is removed the next time the folder is opened.
            _ = durable::remove(path);
        }
    }
}

/// An overlay that is being written. The file has a temporary name, and is deleted unless it is completed.
pub struct Overlay {
    image: FormatAccess<ImagoFile>,
    partial: PartialFile,
    path: PathBuf,
    pub(in crate::folder) cluster_bytes: u64,
    /// The backing chain, opened only if clusters are larger than a block.
    backing: Option<Layers>,
    /// The clusters already allocated in this overlay.
    allocated: Mutex<RoaringBitmap>,
    /// The same file, for what the image library does not offer.
    file: File,
    /// The part of the file whose writeback is started next.
    unwritten: Mutex<Range<u64>>,
}

impl Overlay {
    /// Creates the overlay `name` on top of `backing`, for a disk of size `bytes`.
    pub fn create(layout: &Layout, name: &str, backing: &str, bytes: u64) -> Result<Self, Refusal> {
        let path = layout.path(name);
        chain(layout, backing)?;
        let temporary = durable::temporary(&path);
        let file = create_file(&temporary)?;
        let partial = PartialFile(Some(temporary.clone()));
        let builder = Qcow2::<ImagoFile>::create_builder(file)
            .size(image_bytes(bytes))
            .cluster_size(overlay_cluster_bytes(bytes) as usize)
            .backing(backing.to_owned(), "qcow2".to_owned());
        let opened = builder.create_open(PermissiveImplicitOpenGate::default(), |file| {
            Ok(Qcow2::<ImagoFile>::builder(file).write(true))
        });
        let image = block_on(Box::pin(opened)).map_err(|error| fault("create", &temporary, &error))?;
        let cluster_bytes = overlay_cluster_bytes(bytes);
        let backing_chain = (cluster_bytes > BLOCK_BYTES).then(|| Layers::open(&layout.path(backing))).transpose()?;
        Ok(Self {
            image: FormatAccess::new(image),
            partial,
            path,
            cluster_bytes,
            backing: backing_chain,
            allocated: Mutex::default(),
            file: File::open(&temporary).map_err(|error| fault("open", &temporary, &error))?,
            unwritten: Mutex::default(),
        })
    }

    /// Copies the clusters that `range` covers only partly from the backing chain.
    ///
    /// The image library could do this, but would load and cache whole tables of the base: 2 MiB for a single block.
    fn copy_partial_clusters(&self, range: Range<u64>) -> Result<(), Refusal> {
        let Some(backing) = &self.backing else { return Ok(()) };
        let cluster_index = |offset: u64| (offset / self.cluster_bytes) as u32;
        let mut allocated = self.allocated.lock();
        for edge in [range.start, range.end] {
            let start = edge - edge % self.cluster_bytes;
            if start < edge && allocated.insert(cluster_index(start)) {
                let mut cluster = vec![0; self.cluster_bytes.min(self.image.size().saturating_sub(start)) as usize];
                backing.read_at(start, &mut cluster)?;
                self.write_image(start, &cluster)?;
            }
        }
        allocated.insert_range(cluster_index(range.start)..cluster_index(range.end));
        Ok(())
    }

    /// Writes an extent that the caller has validated.
    pub fn apply(&self, extent: &Extent) -> Result<(), Refusal> {
        match &extent.content {
            Content::Data(data, _) => self.write(extent.offset, data),
            Content::Zero(_) => self.zero(extent.offset, extent::length(extent)),
        }
    }

    /// Writes `data` at `offset` of the disk.
    pub fn write(&self, offset: u64, data: &[u8]) -> Result<(), Refusal> {
        self.copy_partial_clusters(offset..offset + data.len() as u64)?;
        self.write_image(offset, data)
    }

    fn write_image(&self, offset: u64, data: &[u8]) -> Result<(), Refusal> {
        durable::step("write overlay")
            .and_then(|()| block_on(Box::pin(self.image.write(data, offset))))
            .and_then(|()| self.write_back())
            .map_err(|error| fault("write", &durable::temporary(&self.path), &error))
    }

    /// Starts writeback while a large overlay is written, so that the final sync has little left to do.
    ///
    /// It stays one step behind the end of the file, where tables are still changing and would be written twice.
    fn write_back(&self) -> io::Result<()> {
        let mut unwritten = self.unwritten.lock();
        let length = self.file.metadata()?.len();
        if length >= unwritten.end + WRITE_BACK_BYTES {
            block_on(Box::pin(self.image.flush()))?;
            durable::start_write_back(&self.file, &unwritten);
            *unwritten = unwritten.end..length;
        }
        Ok(())
    }

    /// Zeroes `length` bytes at the disk `offset`, rounding the end up to a sector boundary.
    pub fn zero(&self, offset: u64, length: u64) -> Result<(), Refusal> {
        let end = (offset + length).next_multiple_of(SECTOR_BYTES);
        self.copy_partial_clusters(offset..end)?;
        durable::step("zero overlay")
            .and_then(|()| block_on(Box::pin(self.image.write_zeroes(offset, end - offset))))
            .map_err(|error| fault("write", &durable::temporary(&self.path), &error))
    }

    /// Syncs the data written so far, so that the final sync is short.
    pub(super) fn sync(&self) -> Result<(), Refusal> {
        sync_path(&durable::temporary(&self.path))
    }

    /// Syncs the overlay, makes it read-only and gives it its final name. The caller must sync the folder.
    pub fn finish(self) -> Result<(), Refusal> {
        let path = self.path.clone();
        let partial = self.close()?;
        durable::rename(&durable::temporary(&path), &path).map(|()| partial.keep())
    }

    /// Like [`Overlay::finish`], but returns the temporary path and leaves the rename to the caller.
    pub fn complete(self) -> Result<PathBuf, Refusal> {
        let temporary = durable::temporary(&self.path);
        self.close()?.keep();
        Ok(temporary)
    }

    /// Syncs the overlay and makes it read-only. The file is still deleted unless the caller keeps it.
    fn close(self) -> Result<PartialFile, Refusal> {
        let temporary = durable::temporary(&self.path);
        block_on(Box::pin(self.image.flush())).map_err(|error| fault("write", &temporary, &error))?;
        drop(self.image);
        sync_path(&temporary)?;
        durable::set_read_only(&temporary, true)?;
        Ok(self.partial)
    }
}

/// Returns the file names in the backing chain of `name`, topmost first. Fails if the chain leaves the folder.
pub fn chain(layout: &Layout, name: &str) -> Result<Vec<String>, Refusal> {
    let mut names = vec![name.to_owned()];
    loop {
        let Some(last) = names.last() else { return Ok(names) };
        let layer = layout.validated_files.layer(&layout.path(last))?;
        let Some(backing) = layer.backing else { return Ok(names) };
        if !is_plain(&backing) || names.len() >= qcow2::CHAIN_MAX || names.contains(&backing) {
            return Err(damaged_error(&layer.path, &format!("has an invalid backing file, {}", quoted(&backing))));
        }
        names.push(backing);
    }
}

/// One disk of a recovery point, opened for reading.
pub struct PointDisk {
    layers: Layers,
    bytes: u64,
}

impl PointDisk {
    /// Opens the chain of `name` as a disk of size `bytes`. The caller must prevent concurrent renames of its files.
    pub fn open(layout: &Layout, name: &str, bytes: u64) -> Result<Self, Refusal> {
        let path = layout.path(name);
        chain(layout, name)?;
        let layers = Layers::open(&path)?;
        if layers.bytes() != image_bytes(bytes) {
            return Err(damaged_error(
                &path,
                &format!("has a virtual size of {} bytes instead of {bytes}", layers.bytes()),
            ));
        }
        Ok(Self { layers, bytes })
    }
}

impl Readable for PointDisk {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn span_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
        self.layers.span_at(offset, max)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal> {
        self.layers.read_at(offset, buffer)
    }
}

/// Finds the disk ranges that are allocated in an overlay itself rather than in its backing files.
pub struct OwnClusters {
    image: ClusterMap,
    /// The end offset of the last range examined, and whether the overlay allocates that range.
    last_run: (u64, bool),
}

impl OwnClusters {
    /// Opens the overlay at `path` without its backing files.
    pub fn open(path: &Path) -> Result<Self, Refusal> {
        Ok(Self { image: ClusterMap::open(qcow2::inspect(path)?)?, last_run: (0, false) })
    }

    /// Returns whether the overlay allocates offset `at`, and the offset up to which the answer is the same.
    ///
    /// Offsets beyond the overlay's size count as unallocated, since a later overlay may have grown the disk.
    pub fn span_at(&self, at: u64) -> Result<(bool, u64), Refusal> {
        let size = self.image.layer.bytes;
        if at >= size {
            return Ok((false, u64::MAX));
        }
        let (mapping, length) = self.image.map_range(at, size - at)?;
        Ok((mapping != Mapping::Below, at + length))
    }

    /// Returns true if the overlay allocates any part of `range`. Ranges may be queried in any order.
    pub fn has_any(&self, range: &Range<u64>) -> Result<bool, Refusal> {
        let (mut at, mut has_cluster) = (range.start, false);
        while !has_cluster && at < range.end {
            (has_cluster, at) = self.span_at(at)?;
        }
        Ok(has_cluster)
    }

    /// Returns true if the overlay allocates any part of `range`. Ranges must be queried in ascending order.
    pub fn touch(&mut self, range: &Range<u64>) -> Result<bool, Refusal> {
        let (mut until, mut is_allocated) =
            if self.last_run.0 < range.start { (range.start, false) } else { self.last_run };
        let mut has_cluster = is_allocated && until > range.start;
        while until < range.end {
            if until >= self.image.layer.bytes {
                return Err(damaged_error(&self.image.layer.path, "is smaller than the disk that it should contain"));
            }
            (is_allocated, until) = self.span_at(until)?;
            has_cluster |= is_allocated;
        }
        self.last_run = (until, is_allocated);
        Ok(has_cluster)
    }
}

/// Copies the clusters of `overlay` into `base` and syncs it, so that both have the same content.
///
/// Returns the file that the caller must rename to `overlay`. Safe to repeat after a crash.
pub fn merge(layout: &Layout, base: &str, overlay: &str) -> Result<PathBuf, Refusal> {
    let mut job = Job::merge(layout, base, overlay)?;
    loop {
        match job.advance(&mut Budget(u64::MAX))? {
            Outcome::Complete(merged) => return Ok(merged),
            Outcome::NoSpace(refusal) => return Err(refusal),
            Outcome::Unfinished => {}
        }
    }
}

/// Returns the files that belong to only one of the chains of `first` and `other`.
///
/// The chains are identical wherever none of these files has a cluster. Returns `None` if the chains share no file, or
/// if an unshared file is not an image of a disk of size `bytes`.
pub(in crate::folder) fn unshared_files(
    layout: &Layout,
    first: &str,
    other: &str,
    bytes: u64,
) -> Result<Option<Vec<String>>, Refusal> {
    let first = chain(layout, first)?;
    let Some(other) = chain(layout, other).ok().filter(|other| other.last() == first.last()) else { return Ok(None) };
    let mut unshared = Vec::new();
    for name in first.iter().chain(&other).filter(|name| !(first.contains(name) && other.contains(name))) {
        if qcow2::inspect(&layout.path(name))?.bytes != image_bytes(bytes) {
            return Ok(None);
        }
        unshared.push(name.clone());
    }
    Ok(Some(unshared))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn qcow2_overlay_cluster_size_grows_with_disk_size() {
        for (bytes, cluster) in [
            (65_536, 4 << 10),
            (64 << 30, 4 << 10),
            ((64 << 30) + 512, 8 << 10),
            (256 << 30, 8 << 10),
            (1 << 40, 16 << 10),
            (4 << 40, 32 << 10),
            (64 << 40, 128 << 10),
        ] {
            assert_eq!(overlay_cluster_bytes(bytes), cluster, "{bytes}");
        }
    }
}
