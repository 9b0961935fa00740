//! The qcow2 files of a replica: the only place that writes any.
//!
//! A base ([`base`](super::base)) has all its tables preallocated, so that whatever is written into it later changes
//! data clusters only. So a merge that was killed can be repeated, and no table of a base is ever written twice. An
//! overlay is written once, under a temporary name, and never opened for writing again. Backing names are plain, so
//! that the folder can be moved. Everything blocks.

use std::fs::File;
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
use crate::image::clusters::{Clusters, Place};
use crate::image::durable::{self, fault};
use crate::image::extent;
use crate::image::qcow2;
use crate::image::source::{Layers, Readable, Stretch};
use crate::image::tree::{BLOCK_BYTES, LEAF_BYTES};
use crate::image::wait::wait;

/// qcow2 counts in sectors: a disk that ends within one is padded with zeroes.
const SECTOR_BYTES: u64 = 512;
/// What the first-level table of an overlay takes at most: each reader of a chain holds that of every layer in memory.
const TABLE_MOST: u64 = 256 << 10;

/// The clusters that a base should have at most: 2 MiB of tables.
const BASE_CLUSTERS: u64 = 1 << 18;

/// How much of a base the image library creates. It takes many times longer for each cluster than growing does.
const CREATED_BYTES: u64 = 2 << 30;

type Imago = imago::file::File;

pub(in crate::folder) fn damaged(path: &Path, why: &str) -> Refusal {
    Refusal::new(Class::Failed, Code::Damaged.word(), format!("{} {why}", quoted(&path.to_string_lossy())))
        .field("path")
        .remedy(
            "run `landfall vm resync` at the primary site to resend the damaged data, or restore the replica from \
         another copy",
        )
}

/// Whether a refusal says that a file of a chain is damaged: its tables, or what it is based on.
pub(in crate::folder) fn is_damage(refusal: &Refusal) -> bool {
    matches!(Code::of(refusal), Some(Code::Damaged | Code::BadImage))
}

/// The size of the image of a disk of `bytes`.
pub(super) fn image_bytes(bytes: u64) -> u64 {
    bytes.next_multiple_of(SECTOR_BYTES)
}

/// The clusters of an overlay for a disk of `bytes`: a block where its first-level table then is small enough, which is
/// so up to 64 GiB, else twice as large until it is. In a larger cluster what is below has to be copied around each
/// block that changed, again whenever the overlay is folded or merged.
pub(in crate::folder) fn overlay_cluster(bytes: u64) -> u64 {
    let mut cluster = BLOCK_BYTES;
    // An entry of eight bytes for each table of as many clusters as fit one.
    while bytes.div_ceil(cluster * cluster / 8) * 8 > TABLE_MOST {
        cluster *= 2;
    }
    cluster
}

/// The clusters of a base for a disk of `bytes`. Nothing is ever copied around a block there, so they grow with the disk
/// up to qcow2's largest: the tables of 2 TiB then take 10 MiB instead of 320.
fn base_cluster(bytes: u64) -> u64 {
    (bytes / BASE_CLUSTERS).next_power_of_two().clamp(LEAF_BYTES, 2 << 20)
}

fn create_file(path: &Path) -> Result<Imago, Refusal> {
    let options = StorageCreateOptions::new().filename(path).overwrite(true);
    durable::step("create image")
        .and_then(|()| wait(Box::pin(Imago::create_open(options))))
        .map_err(|error| fault("create", path, &error))
}

fn sync_path(path: &Path) -> Result<(), Refusal> {
    let file = File::open(path).map_err(|error| fault("open", path, &error))?;
    durable::sync(&file, path).map(|()| durable::uncache_if_large(&file))
}

/// Creates a base of zeroes for a disk of `bytes` at `path`, with all its tables, synced.
pub fn create_base(path: &Path, bytes: u64) -> Result<(), Refusal> {
    let temporary = durable::temporary(path);
    let file = create_file(&temporary)?;
    let builder = Qcow2::<Imago>::create_builder(file)
        .size(image_bytes(bytes).min(CREATED_BYTES))
        .cluster_size(base_cluster(bytes) as usize);
    wait(Box::pin(builder.preallocate(PreallocateMode::FormatAllocate).create()))
        .map_err(|error| fault("create", &temporary, &error))?;
    if bytes > CREATED_BYTES {
        super::growth::grow(&temporary, image_bytes(bytes))?;
    }
    sync_path(&temporary)?;
    durable::rename(&temporary, path)?;
    durable::sync_folder(durable::folder_of(path))
}

/// Creates an empty overlay at `path` over the file `backing` of a replica, for somebody else to write; `up` leads from
/// its folder to the replica's. Synced; the folder is for the caller to sync.
pub fn create_writable(layout: &Layout, backing: &str, up: &str, path: &Path, bytes: u64) -> Result<(), Refusal> {
    chain(layout, backing)?;
    let file = create_file(path)?;
    let builder = Qcow2::<Imago>::create_builder(file)
        .size(image_bytes(bytes))
        .backing(format!("{up}{backing}"), "qcow2".to_owned());
    wait(Box::pin(builder.create())).map_err(|error| fault("create", path, &error))?;
    sync_path(path)
}

/// An overlay being written: it has its name only once it is complete.
pub struct Overlay {
    image: FormatAccess<Imago>,
    path: PathBuf,
    pub(in crate::folder) cluster_bytes: u64,
    /// What it is based on, if its clusters are larger than a block.
    below: Option<Layers>,
    /// The clusters that it has itself.
    own: Mutex<RoaringBitmap>,
}

impl Overlay {
    /// Begins the overlay `name` over `backing`, for a disk of `bytes`.
    pub fn create(layout: &Layout, name: &str, backing: &str, bytes: u64) -> Result<Self, Refusal> {
        let path = layout.path(name);
        chain(layout, backing)?;
        let temporary = durable::temporary(&path);
        let file = create_file(&temporary)?;
        let builder = Qcow2::<Imago>::create_builder(file)
            .size(image_bytes(bytes))
            .cluster_size(overlay_cluster(bytes) as usize)
            .backing(backing.to_owned(), "qcow2".to_owned());
        let opened = builder
            .create_open(PermissiveImplicitOpenGate::default(), |file| Ok(Qcow2::<Imago>::builder(file).write(true)));
        let image = wait(Box::pin(opened)).map_err(|error| fault("create", &temporary, &error))?;
        let cluster_bytes = overlay_cluster(bytes);
        let below = (cluster_bytes > BLOCK_BYTES).then(|| Layers::open(&layout.path(backing))).transpose()?;
        Ok(Self { image: FormatAccess::new(image), path, cluster_bytes, below, own: Mutex::default() })
    }

    /// Copies the clusters from below of which `range` covers only a part. The image library would do that too, but it reads
    /// and holds whole tables of the base for it: 2 MiB for a lone block.
    fn copy_around(&self, range: Range<u64>) -> Result<(), Refusal> {
        let Some(below) = &self.below else { return Ok(()) };
        let number = |offset: u64| (offset / self.cluster_bytes) as u32;
        let mut own = self.own.lock();
        for edge in [range.start, range.end] {
            let start = edge - edge % self.cluster_bytes;
            if start < edge && own.insert(number(start)) {
                let mut cluster = vec![0; self.cluster_bytes.min(self.image.size().saturating_sub(start)) as usize];
                below.read_at(start, &mut cluster)?;
                self.put(start, &cluster)?;
            }
        }
        own.insert_range(number(range.start)..number(range.end));
        Ok(())
    }

    /// Writes a checked extent.
    pub fn apply(&self, extent: &Extent) -> Result<(), Refusal> {
        match &extent.content {
            Content::Data(data, _) => self.write(extent.offset, data),
            Content::Zero(_) => self.zero(extent.offset, extent::length(extent)),
        }
    }

    /// Writes `data` at `offset` of the disk.
    pub fn write(&self, offset: u64, data: &[u8]) -> Result<(), Refusal> {
        self.copy_around(offset..offset + data.len() as u64)?;
        self.put(offset, data)
    }

    fn put(&self, offset: u64, data: &[u8]) -> Result<(), Refusal> {
        durable::step("write overlay")
            .and_then(|()| wait(Box::pin(self.image.write(data, offset))))
            .map_err(|error| fault("write", &durable::temporary(&self.path), &error))
    }

    /// Zeroes `length` bytes from `offset` of the disk, to the end of their last sector.
    pub fn zero(&self, offset: u64, length: u64) -> Result<(), Refusal> {
        let end = (offset + length).next_multiple_of(SECTOR_BYTES);
        self.copy_around(offset..end)?;
        durable::step("zero overlay")
            .and_then(|()| wait(Box::pin(self.image.write_zeroes(offset, end - offset))))
            .map_err(|error| fault("write", &durable::temporary(&self.path), &error))
    }

    /// Syncs the data that is written so far, so that completing it has little left to do.
    pub(super) fn sync(&self) -> Result<(), Refusal> {
        sync_path(&durable::temporary(&self.path))
    }

    /// Completes it: synced, read-only, and named. The folder is for the caller to sync.
    pub fn finish(self) -> Result<(), Refusal> {
        let path = self.path.clone();
        durable::rename(&self.complete()?, &path)
    }

    /// As [`Overlay::finish`], but leaves it to the caller to rename the file that is returned.
    pub fn complete(self) -> Result<PathBuf, Refusal> {
        let temporary = durable::temporary(&self.path);
        wait(Box::pin(self.image.flush())).map_err(|error| fault("write", &temporary, &error))?;
        drop(self.image);
        sync_path(&temporary)?;
        durable::set_read_only(&temporary, true)?;
        Ok(temporary)
    }
}

/// The names of the files of a chain, the top one first. Refuses one that leaves the folder.
pub fn chain(layout: &Layout, name: &str) -> Result<Vec<String>, Refusal> {
    let mut names = vec![name.to_owned()];
    loop {
        let Some(last) = names.last() else { return Ok(names) };
        let layer = layout.inspected.layer(&layout.path(last))?;
        let Some(backing) = layer.backing else { return Ok(names) };
        if !is_plain(&backing) || names.len() >= qcow2::CHAIN_MAX || names.contains(&backing) {
            return Err(damaged(&layer.path, &format!("has an invalid backing file, {}", quoted(&backing))));
        }
        names.push(backing);
    }
}

/// A disk of a point, open for reading.
pub struct PointDisk {
    layers: Layers,
    bytes: u64,
}

impl PointDisk {
    /// Opens the chain under `name` as a disk of `bytes`. The caller keeps its names from changing meanwhile.
    pub fn open(layout: &Layout, name: &str, bytes: u64) -> Result<Self, Refusal> {
        let path = layout.path(name);
        chain(layout, name)?;
        let layers = Layers::open(&path)?;
        if layers.bytes() != image_bytes(bytes) {
            return Err(damaged(&path, &format!("has a virtual size of {} bytes instead of {bytes}", layers.bytes())));
        }
        Ok(Self { layers, bytes })
    }
}

impl Readable for PointDisk {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn run_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
        self.layers.run_at(offset, max)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal> {
        self.layers.read_at(offset, buffer)
    }
}

/// Which parts of a disk an overlay has itself, asked for in order.
pub struct OwnClusters {
    image: Clusters,
    /// Up to where the overlay was looked at, and whether the run that ends there is its own.
    seen: (u64, bool),
}

impl OwnClusters {
    /// Looks at the overlay at `path`, without what it is based on.
    pub fn open(path: &Path) -> Result<Self, Refusal> {
        Ok(Self { image: Clusters::open(qcow2::inspect(path)?)?, seen: (0, false) })
    }

    /// Whether what is at `at` is in the overlay itself, and up to where the next bytes are the same. Past the end of
    /// its disk, which a later overlay may have grown, it has nothing.
    pub fn run_at(&self, at: u64) -> Result<(bool, u64), Refusal> {
        let size = self.image.layer.bytes;
        if at >= size {
            return Ok((false, u64::MAX));
        }
        let (place, length) = self.image.find(at, size - at)?;
        Ok((place != Place::Below, at + length))
    }

    /// Whether any of `range` is in the overlay itself, in whatever order it is asked.
    pub fn has_any(&self, range: &Range<u64>) -> Result<bool, Refusal> {
        let (mut at, mut found) = (range.start, false);
        while !found && at < range.end {
            (found, at) = self.run_at(at)?;
        }
        Ok(found)
    }

    /// Whether any of `range` is in the overlay itself. Ranges come in order.
    pub fn touch(&mut self, range: &Range<u64>) -> Result<bool, Refusal> {
        let (mut until, mut own) = if self.seen.0 < range.start { (range.start, false) } else { self.seen };
        let mut found = own && until > range.start;
        while until < range.end {
            if until >= self.image.layer.bytes {
                return Err(damaged(&self.image.layer.path, "is smaller than the disk that it should contain"));
            }
            (own, until) = self.run_at(until)?;
            found |= own;
        }
        self.seen = (until, own);
        Ok(found)
    }
}

/// Brings the clusters of the overlay `overlay` into its base `base`, synced, so that the base shows what the overlay
/// does. Returns the file that is to take the overlay's name. Repeating it after a crash gives the same.
pub fn merge(layout: &Layout, base: &str, overlay: &str) -> Result<PathBuf, Refusal> {
    let mut job = Job::merge(layout, base, overlay)?;
    loop {
        match job.advance(&mut Budget(u64::MAX))? {
            Outcome::Complete(merged) => return Ok(merged),
            Outcome::NoRoom(refusal) => return Err(refusal),
            Outcome::Unfinished => {}
        }
    }
}

/// The files that only one of the chains under `one` and `other` has. Wherever none of them has a cluster, both chains
/// show the same bytes of the same file. `None` if the chains share no file, or one of those is not of a disk of `bytes`.
pub(in crate::folder) fn apart(
    layout: &Layout,
    one: &str,
    other: &str,
    bytes: u64,
) -> Result<Option<Vec<String>>, Refusal> {
    let one = chain(layout, one)?;
    let Some(other) = chain(layout, other).ok().filter(|other| other.last() == one.last()) else { return Ok(None) };
    let mut apart = Vec::new();
    for name in one.iter().chain(&other).filter(|name| !(one.contains(name) && other.contains(name))) {
        if qcow2::inspect(&layout.path(name))?.bytes != image_bytes(bytes) {
            return Ok(None);
        }
        apart.push(name.clone());
    }
    Ok(Some(apart))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overlay_has_the_smallest_clusters_whose_table_is_small_enough() {
        for (bytes, cluster) in [
            (65_536, 4 << 10),
            (64 << 30, 4 << 10),
            ((64 << 30) + 512, 8 << 10),
            (256 << 30, 8 << 10),
            (1 << 40, 16 << 10),
            (4 << 40, 32 << 10),
            (64 << 40, 128 << 10),
        ] {
            assert_eq!(overlay_cluster(bytes), cluster, "{bytes}");
        }
    }
}
