//! Exports a VM's disks as a seed.
//!
//! The disks are first copied while the VM runs, which may take a day. An instant (point-in-time view) cannot be held
//! that long. So further rounds copy the guest's new writes, until the rest is small enough to read from one instant.

use std::fs;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::{DiskTarget, VmId};
use landfall_proto::message::data::{Content, Extent};
use landfall_proto::model::DiskSpec;
use landfall_proto::refusal::quoted;
use landfall_proto::seam::Clock;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::durable::fault;
use landfall_replica::image::{Baseline, ExtentSink, HashIndex, IndexFolder, durable, scan, scan_ranges};
use landfall_vm::faults::fault_beside_encrypted;
use landfall_vm::instant::{Asked, Instant, Mark};
use landfall_vm::service::{VmRole, fault_beside_untracked};
use landfall_vm::standstill::Standstill;

use super::{NOTE, Seed, SeedDisk, image_path};
use crate::cluster::membership::enrolment::SENDERS_FOLDER;
use crate::codes;
use crate::decide::send::rounds::shrinks;
use crate::node::Node;
use crate::node::blocking::blocking;
use crate::node::exports::Export;
use crate::send::source::disk::busy_wait::BusyWait;
use crate::send::source::disk::slices::{Origin, open_at};
use crate::send::source::instant::changes::refuse_torn;
use crate::send::source::marks::{end_marked, set_mark};
use crate::send::spool::backlog::Backlog;
use crate::send::spool::folder::SenderFolder;
use crate::send::spool::record::Record;

/// The subfolder that holds the hash indexes during the export.
const INDEXES: &str = "seed.indexes";
/// The target size of the final round, which takes seconds even on a slow portable disk.
const CLOSING_BYTES: u64 = 64 << 20;
/// A buffer for overwriting ranges that have become zero.
static ZEROES: [u8; 64 << 10] = [0; 64 << 10];

/// The changed byte ranges of each disk.
type Changes = Vec<Vec<Range<u64>>>;

pub(super) async fn write(node: &Node, vm: VmId, folder: PathBuf, export: Arc<Export>) -> Result<Seed, Refusal> {
    node.vms.service()?;
    let report = node.vms.vm(vm).filter(|report| report.role == VmRole::Primary).ok_or_else(|| {
        Refusal::new(Class::NotFound, codes::NOT_FOUND, format!("{} does not have VM {vm}", node.name))
            .field("vm")
            .remedy(
                "run the command at the VM's primary site, and check that the VM service is running on the VM's host",
            )
    })?;
    let sent = node.state().primaries.share(&vm);
    let excluded = sent.as_ref().map_or(&[][..], |sent| &sent.excluded);
    let fault = fault_beside_encrypted(report.fault.clone(), excluded, sent.as_ref().map(|sent| &sent.vm));
    if let Some(fault) = fault_beside_untracked(fault, excluded) {
        return Err(fault);
    }
    let disks = report.vm.disks.clone();
    let mut origins = Vec::new();
    for disk in &disks {
        origins.push(Origin::of(node, &report, disk, BusyWait::default()).await?);
    }
    let sender = node.config.data_dir.join(SENDERS_FOLDER).join(vm.to_string());
    let keep = blocking(move || Ok(mark_of_sender(sender))).await?;
    let since = set_mark(node, vm, keep).await?;
    let writing = Arc::new(Writing { folder, disks, origins, export, clock: Arc::clone(&node.outside.clock) });
    on_disk(&writing, Writing::begin).await?;
    let closed = async {
        let (standstill, instant) = last_instant(node, vm, &writing, since, keep).await?;
        let taken_at = node.outside.clock.wall();
        let method = instant.frozen.method;
        let scanned = on_disk(&writing, move |writing| writing.bring_up(&instant)).await;
        let is_whole = refuse_torn(node, vm, method, Duration::ZERO).await;
        let ended = standstill.end().await;
        let disks = is_whole.and(scanned)?;
        ended.map(|_| Seed { vm, name: report.vm.name.to_string(), taken_at, disks })
    };
    let closed = closed.await;
    on_disk(&writing, |writing| closed.and_then(|seed| writing.finish(seed)).inspect_err(|_| writing.clear())).await
}

/// Returns the mark (dirty bitmap) that the sender with its files in `folder` still needs. Performs blocking I/O.
fn mark_of_sender(folder: PathBuf) -> Option<Mark> {
    let record = Record::read(&folder)?;
    let backlog = Backlog::load(&SenderFolder::new(folder), record.relationship);
    backlog.and_then(|backlog| backlog.since).or(record.acknowledged.map(|newest| Mark(newest.tip.root)))
}

async fn on_disk<T: Send + 'static>(
    writing: &Arc<Writing>,
    work: impl FnOnce(&Writing) -> Result<T, Refusal> + Send + 'static,
) -> Result<T, Refusal> {
    let writing = Arc::clone(writing);
    blocking(move || work(&writing)).await
}

/// Copies the writes after the mark `since` in rounds, until they are few or stop shrinking, and returns the final
/// point-in-time view. Preserves the mark `keep`.
async fn last_instant(
    node: &Node,
    vm: VmId,
    writing: &Arc<Writing>,
    mut since: Option<Mark>,
    keep: Option<Mark>,
) -> Result<(Standstill, Instant), Refusal> {
    let service = node.vms.service()?;
    let mut before = u64::MAX;
    loop {
        let begin = || async move {
            writing.export.check()?;
            Standstill::begin(service, vm, &writing.disks, Asked::since(since)).await
        };
        let (standstill, instant) = BusyWait::default().until_free(begin).await?;
        let shown = instant.clone();
        let changes = on_disk(writing, move |writing| writing.changes(&shown)).await?;
        let bytes: u64 = changes.iter().flatten().map(|range| range.end - range.start).sum();
        if since.is_none() || bytes <= CLOSING_BYTES || !shrinks(bytes, before) {
            return Ok((standstill, instant));
        }
        tracing::info!(%vm, bytes, "updating the seed with the VM's latest writes");
        before = bytes;
        since = Some(end_marked(node, standstill, keep).await?);
        on_disk(writing, move |writing| writing.catch_up(&changes)).await?;
    }
}

/// Writes the extents of one disk into its image.
struct ImageSink<'a> {
    file: File,
    path: PathBuf,
    export: &'a Export,
    /// The total size of the preceding disks, for progress reports.
    before: u64,
}

impl ExtentSink for ImageSink<'_> {
    fn extent(&mut self, extent: Extent) -> Result<(), Refusal> {
        put(&self.file, &extent).map_err(|error| fault("write", &self.path, &error))
    }

    fn progress(&mut self, offset: u64) -> Result<(), Refusal> {
        self.export.reach(self.before + offset)
    }
}

/// Writes the files of one seed.
struct Writing {
    folder: PathBuf,
    disks: Vec<DiskSpec>,
    origins: Vec<Origin>,
    export: Arc<Export>,
    clock: Arc<dyn Clock>,
}

impl Writing {
    fn indexes(&self) -> Result<IndexFolder, Refusal> {
        IndexFolder::open(&self.folder.join(INDEXES))
    }

    /// Returns the temporary path of an image that is still being written.
    fn unfinished(&self, target: &DiskTarget) -> PathBuf {
        durable::temporary(&image_path(&self.folder, target))
    }

    /// Makes the first, inconsistent copy of the disks while the VM runs. Fails rather than overwrite an existing seed.
    fn begin(&self) -> Result<(), Refusal> {
        fs::create_dir_all(&self.folder).map_err(|error| fault("create", &self.folder, &error))?;
        let files = self.disks.iter().map(|disk| image_path(&self.folder, &disk.target));
        if let Some(there) = files.chain([self.folder.join(NOTE)]).find(|file| file.exists()) {
            let message = format!("{} already exists", quoted(&there.to_string_lossy()));
            return Err(Refusal::new(Class::Refused, codes::FILE_EXISTS, message)
                .field("dir")
                .remedy("export the seed to another directory, or move the existing file"));
        }
        self.export.begin(self.disks.iter().map(|disk| disk.bytes).sum(), &self.folder)?;
        let copied = self.disks.iter().zip(&self.origins).try_for_each(|(disk, origin)| self.copy(disk, origin));
        if copied.is_err() {
            self.clear();
        }
        copied
    }

    fn copy(&self, disk: &DiskSpec, origin: &Origin) -> Result<(), Refusal> {
        let path = self.unfinished(&disk.target);
        let file = durable::create(&path)?;
        file.set_len(disk.bytes).map_err(|error| fault("write", &path, &error))?;
        let (content, writer) = (origin.open()?, self.indexes()?.begin(&disk.target, disk.bytes)?);
        scan(&content, 0, Baseline::Zeroes, writer, self.clock.as_ref(), &mut self.sink(disk)?)?;
        content.close();
        Ok(())
    }

    fn sink(&self, disk: &DiskSpec) -> Result<ImageSink<'_>, Refusal> {
        let path = self.unfinished(&disk.target);
        let file = File::options().write(true).open(&path).map_err(|error| fault("open", &path, &error))?;
        let before = self.disks.iter().take_while(|other| *other != disk).map(|other| other.bytes).sum();
        Ok(ImageSink { file, path, export: &self.export, before })
    }

    /// Returns the changed ranges of each disk. An untracked disk, such as the VM's definition, counts as fully
    /// changed.
    fn changes(&self, instant: &Instant) -> Result<Changes, Refusal> {
        let mut changes = Changes::new();
        for disk in &self.disks {
            let known = open_at(&instant.frozen.images, &instant.views, disk)?.changed()?;
            changes.push(known.unwrap_or_else(|| std::iter::once(0..disk.bytes).collect()));
        }
        Ok(changes)
    }

    /// Copies `changes` again while the VM runs.
    fn catch_up(&self, changes: &Changes) -> Result<(), Refusal> {
        let indexes = self.indexes()?;
        for ((disk, origin), ranges) in self.disks.iter().zip(&self.origins).zip(changes) {
            let index = index_of(&indexes, disk)?;
            let mut update = indexes.begin_update(&disk.target, &index)?;
            let content = origin.open()?;
            scan_ranges(&content, 0, ranges, &mut update, &mut self.sink(disk)?)?;
            content.close();
            let root = indexes.keep_update(&disk.target, update)?;
            // The index is still inconsistent, so move it back to its provisional name.
            let updated = indexes.find(&disk.target, &root)?.ok_or_else(|| gone(index.path()))?;
            durable::rename(updated.path(), index.path())?;
        }
        Ok(())
    }

    /// Updates the images to match the point-in-time view `instant`, and returns their root hashes.
    fn bring_up(&self, instant: &Instant) -> Result<Vec<SeedDisk>, Refusal> {
        let indexes = self.indexes()?;
        let bring = |disk: &DiskSpec| {
            let index = index_of(&indexes, disk)?;
            let content = open_at(&instant.frozen.images, &instant.views, disk)?;
            let mut put = self.sink(disk)?;
            let root = match content.changed()? {
                Some(ranges) => {
                    let mut update = indexes.begin_update(&disk.target, &index)?;
                    scan_ranges(&content, 0, &ranges, &mut update, &mut put)?;
                    update.finish()?
                }
                None => {
                    let writer = indexes.begin(&disk.target, disk.bytes)?;
                    scan(&content, 0, Baseline::Index(&index), writer, self.clock.as_ref(), &mut put)?.root
                }
            };
            Ok(SeedDisk { target: disk.target.clone(), bytes: disk.bytes, root: root.into() })
        };
        self.disks.iter().map(bring).collect()
    }

    /// Syncs the images, moves them to their final names and writes the manifest.
    fn finish(&self, seed: Seed) -> Result<Seed, Refusal> {
        for disk in &self.disks {
            let path = self.unfinished(&disk.target);
            let file = File::open(&path).map_err(|error| fault("open", &path, &error))?;
            durable::sync(&file, &path)?;
        }
        self.export.check()?;
        for disk in &self.disks {
            durable::rename(&self.unfinished(&disk.target), &image_path(&self.folder, &disk.target))?;
        }
        self.clear();
        durable::sync_folder(&self.folder)?;
        durable::replace(&self.folder.join(NOTE), &seed.encode()?)?;
        Ok(seed)
    }

    /// Removes the temporary files. Errors are ignored, because the next export to this folder overwrites any
    /// leftovers.
    fn clear(&self) {
        let _ = fs::remove_dir_all(self.folder.join(INDEXES));
        for disk in &self.disks {
            let _ = durable::remove(&self.unfinished(&disk.target));
        }
    }
}

/// Opens the hash index of the data copied so far for `disk`.
fn index_of(indexes: &IndexFolder, disk: &DiskSpec) -> Result<HashIndex, Refusal> {
    let path = indexes.fuzzy_path(&disk.target);
    HashIndex::open(&path)?.ok_or_else(|| gone(&path))
}

fn gone(path: &Path) -> Refusal {
    fault("read", path, &std::io::Error::other("the file no longer exists"))
}

fn put(file: &File, extent: &Extent) -> std::io::Result<()> {
    match &extent.content {
        Content::Data(data, _) => file.write_all_at(data, extent.offset),
        Content::Zero(length) => {
            let (mut at, end) = (extent.offset, extent.offset + length);
            while at < end {
                let now = (end - at).min(ZEROES.len() as u64);
                file.write_all_at(&ZEROES[..now as usize], at)?;
                at += now;
            }
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use landfall_kit::content::{StepClock, random_bytes};
    use landfall_proto::id::UnixMillis;
    use landfall_proto::message::site::ExportFigures;
    use landfall_vm::service::{Image, ImageFormat};

    use super::*;
    use crate::node::exports::Exports;

    #[test]
    fn each_round_brings_the_image_and_its_hashes_up_to_date() {
        let root = tempfile::tempdir().unwrap();
        let disk = DiskSpec { target: "vda".parse().unwrap(), bytes: 4 << 20 };
        let path = root.path().join("disk");
        let mut content = random_bytes(4 << 20, 1);
        fs::write(&path, &content).unwrap();
        let vm = VmId(uuid::Uuid::nil());
        let exports = Exports::default();
        let figures = ExportFigures {
            command: String::new(),
            folder: String::new(),
            started_at: UnixMillis(0),
            done_bytes: 0,
            total_bytes: 0,
        };
        let image =
            Image { target: disk.target.clone(), path: path.clone(), format: ImageFormat::Raw, bytes: disk.bytes };
        let writing = Writing {
            folder: root.path().join("seed"),
            disks: vec![disk.clone()],
            origins: vec![Origin::Image(image)],
            export: exports.add(vm, figures).unwrap(),
            clock: Arc::new(StepClock::default()),
        };
        writing.begin().unwrap();
        assert_eq!(exports.figures(vm)[0].done_bytes, disk.bytes);
        for byte in [7, 0, 0, 9] {
            content[100_000..200_000].fill(byte);
            fs::write(&path, &content).unwrap();
            writing.catch_up(&vec![vec![0..1 << 20, 3 << 20..4 << 20]]).unwrap();
            assert!(fs::read(writing.unfinished(&disk.target)).unwrap() == content);
            let index = index_of(&writing.indexes().unwrap(), &disk).unwrap();
            assert_eq!(index.compute_root().unwrap().unwrap().0, *blake3::hash(&content).as_bytes());
        }
    }
}
