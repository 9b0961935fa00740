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
use landfall_vm::instant::{Asked, Instant, Mark};
use landfall_vm::service::{VmRole, fault_beside_encrypted, fault_beside_untracked};
use landfall_vm::standstill::Standstill;

use super::{MANIFEST_FILE, Seed, SeedDisk, image_path};
use crate::cluster::membership::enrolment::SENDERS_FOLDER;
use crate::codes;
use crate::decide::send::rounds::is_converging;
use crate::node::Node;
use crate::node::replication::exports::Export;
use crate::node::workers::blocking::blocking;
use crate::send::source::disk::busy_wait::BusyWait;
use crate::send::source::disk::slices::{ReadMethod, open_disk_view};
use crate::send::source::instant::changes::ensure_not_running_elsewhere;
use crate::send::source::marks::{release_with_new_mark, set_mark};
use crate::send::spool::backlog::Backlog;
use crate::send::spool::folder::SenderFolder;
use crate::send::spool::record::SenderRecord;

/// The subfolder that holds the hash indexes during the export.
const INDEX_FOLDER: &str = "seed.indexes";
/// The target size of the final round, which takes seconds even on a slow portable disk.
const FINAL_ROUND_BYTES: u64 = 64 << 20;
/// A buffer for overwriting ranges that have become zero.
static ZEROES: [u8; 64 << 10] = [0; 64 << 10];

/// The changed byte ranges of each disk.
type Changes = Vec<Vec<Range<u64>>>;

pub(super) async fn export_seed(node: &Node, vm: VmId, folder: PathBuf, export: Arc<Export>) -> Result<Seed, Refusal> {
    node.vms.service()?;
    let report = node.vms.vm(vm).filter(|report| report.role == VmRole::Primary).ok_or_else(|| {
        Refusal::new(Class::NotFound, codes::NOT_FOUND, format!("{} does not have VM {vm}", node.name))
            .field("vm")
            .remedy(
                "run the command at the VM's primary site, and check that the VM service is running on the VM's host",
            )
    })?;
    let primary = node.state().vms.primaries.share(&vm);
    let excluded = primary.as_ref().map_or(&[][..], |primary| &primary.excluded);
    let fault = fault_beside_encrypted(report.fault.clone(), excluded, primary.as_ref().map(|primary| &primary.vm));
    if let Some(fault) = fault_beside_untracked(fault, excluded) {
        return Err(fault);
    }
    let disks = report.vm.disks.clone();
    let mut read_methods = Vec::new();
    for disk in &disks {
        read_methods.push(ReadMethod::for_disk(node, &report, disk, BusyWait::default()).await?);
    }
    let sender_folder = node.config.data_dir.join(SENDERS_FOLDER).join(vm.to_string());
    let sender_mark = blocking(move || Ok(read_sender_mark(sender_folder))).await?;
    let since = set_mark(node, vm, sender_mark).await?;
    let writer = Arc::new(SeedWriter { folder, disks, read_methods, export, clock: Arc::clone(&node.outside.clock) });
    run_blocking(&writer, SeedWriter::copy_all_disks).await?;
    let result = async {
        let (standstill, instant) = copy_until_converged(node, vm, &writer, since, sender_mark).await?;
        let taken_at = node.outside.clock.wall();
        let method = instant.frozen.method;
        let scanned = run_blocking(&writer, move |writer| writer.copy_final_changes(&instant)).await;
        let consistency_check = ensure_not_running_elsewhere(node, vm, method, Duration::ZERO).await;
        let ended = standstill.end().await;
        let disks = consistency_check.and(scanned)?;
        ended.map(|_| Seed { vm, name: report.vm.name.to_string(), taken_at, disks })
    };
    let result = result.await;
    run_blocking(&writer, |writer| {
        result.and_then(|seed| writer.finish(seed)).inspect_err(|_| writer.remove_temporary_files())
    })
    .await
}

/// Returns the mark (dirty bitmap) that the sender with its files in `folder` still needs. Performs blocking I/O.
fn read_sender_mark(folder: PathBuf) -> Option<Mark> {
    let record = SenderRecord::read(&folder)?;
    let backlog = Backlog::load(&SenderFolder::new(folder), record.relationship);
    backlog.and_then(|backlog| backlog.since).or(record.acknowledged.map(|newest| Mark(newest.tip.root)))
}

async fn run_blocking<T: Send + 'static>(
    writer: &Arc<SeedWriter>,
    work: impl FnOnce(&SeedWriter) -> Result<T, Refusal> + Send + 'static,
) -> Result<T, Refusal> {
    let writer = Arc::clone(writer);
    blocking(move || work(&writer)).await
}

/// Copies the writes in the dirty bitmap `since` in rounds, until they are few or stop shrinking, and returns the final
/// point-in-time view. Preserves the sender's dirty bitmap, `sender_mark`.
async fn copy_until_converged(
    node: &Node,
    vm: VmId,
    writer: &Arc<SeedWriter>,
    mut since: Option<Mark>,
    sender_mark: Option<Mark>,
) -> Result<(Standstill, Instant), Refusal> {
    let service = node.vms.service()?;
    let mut previous_bytes = u64::MAX;
    loop {
        let begin = || async move {
            writer.export.check_not_aborted()?;
            Standstill::begin(service, vm, &writer.disks, Asked::since(since)).await
        };
        let (standstill, instant) = BusyWait::default().retry_while_busy(begin).await?;
        let instant_copy = instant.clone();
        let changes = run_blocking(writer, move |writer| writer.changed_ranges(&instant_copy)).await?;
        let bytes: u64 = changes.iter().flatten().map(|range| range.end - range.start).sum();
        if since.is_none() || bytes <= FINAL_ROUND_BYTES || !is_converging(bytes, previous_bytes) {
            return Ok((standstill, instant));
        }
        tracing::info!(%vm, bytes, "updating the seed with the VM's latest writes");
        previous_bytes = bytes;
        since = Some(release_with_new_mark(node, standstill, sender_mark).await?);
        run_blocking(writer, move |writer| writer.copy_changes(&changes)).await?;
    }
}

/// Writes the extents of one disk into its image.
struct ImageSink<'a> {
    file: File,
    path: PathBuf,
    export: &'a Export,
    /// The total size of the preceding disks, for progress reports.
    preceding_bytes: u64,
}

impl ExtentSink for ImageSink<'_> {
    fn extent(&mut self, extent: Extent) -> Result<(), Refusal> {
        write_extent(&self.file, &extent).map_err(|error| fault("write", &self.path, &error))
    }

    fn progress(&mut self, offset: u64) -> Result<(), Refusal> {
        self.export.report_progress(self.preceding_bytes + offset)
    }
}

/// Writes the files of one seed.
struct SeedWriter {
    folder: PathBuf,
    disks: Vec<DiskSpec>,
    read_methods: Vec<ReadMethod>,
    export: Arc<Export>,
    clock: Arc<dyn Clock>,
}

impl SeedWriter {
    fn indexes(&self) -> Result<IndexFolder, Refusal> {
        IndexFolder::open(&self.folder.join(INDEX_FOLDER))
    }

    /// Returns the temporary path of an image that is still being written.
    fn temporary_path(&self, target: &DiskTarget) -> PathBuf {
        durable::temporary(&image_path(&self.folder, target))
    }

    /// Makes the first, inconsistent copy of the disks while the VM runs. Fails rather than overwrite an existing seed.
    fn copy_all_disks(&self) -> Result<(), Refusal> {
        fs::create_dir_all(&self.folder).map_err(|error| fault("create", &self.folder, &error))?;
        let files = self.disks.iter().map(|disk| image_path(&self.folder, &disk.target));
        if let Some(existing) = files.chain([self.folder.join(MANIFEST_FILE)]).find(|file| file.exists()) {
            let message = format!("{} already exists", quoted(&existing.to_string_lossy()));
            return Err(Refusal::new(Class::Refused, codes::FILE_EXISTS, message)
                .field("dir")
                .remedy("export the seed to another directory, or move the existing file"));
        }
        self.export.begin(self.disks.iter().map(|disk| disk.bytes).sum(), &self.folder)?;
        let copied =
            self.disks.iter().zip(&self.read_methods).try_for_each(|(disk, method)| self.copy_disk(disk, method));
        if copied.is_err() {
            self.remove_temporary_files();
        }
        copied
    }

    fn copy_disk(&self, disk: &DiskSpec, method: &ReadMethod) -> Result<(), Refusal> {
        let path = self.temporary_path(&disk.target);
        let file = durable::create_anew(&path)?;
        file.set_len(disk.bytes).map_err(|error| fault("write", &path, &error))?;
        let (content, writer) = (method.open()?, self.indexes()?.begin(&disk.target, disk.bytes)?);
        scan(&content, 0, Baseline::Zeroes, writer, self.clock.as_ref(), &mut self.open_sink(disk)?)?;
        content.close();
        Ok(())
    }

    fn open_sink(&self, disk: &DiskSpec) -> Result<ImageSink<'_>, Refusal> {
        let path = self.temporary_path(&disk.target);
        let file = File::options().write(true).open(&path).map_err(|error| fault("open", &path, &error))?;
        let preceding_bytes = self.disks.iter().take_while(|other| *other != disk).map(|other| other.bytes).sum();
        Ok(ImageSink { file, path, export: &self.export, preceding_bytes })
    }

    /// Returns the changed ranges of each disk. An untracked disk, such as the VM's definition, counts as fully
    /// changed.
    fn changed_ranges(&self, instant: &Instant) -> Result<Changes, Refusal> {
        let mut changes = Changes::new();
        for disk in &self.disks {
            let dirty_ranges = open_disk_view(&instant.frozen.images, &instant.views, disk)?.changed()?;
            changes.push(dirty_ranges.unwrap_or_else(|| std::iter::once(0..disk.bytes).collect()));
        }
        Ok(changes)
    }

    /// Copies `changes` again while the VM runs.
    fn copy_changes(&self, changes: &Changes) -> Result<(), Refusal> {
        let indexes = self.indexes()?;
        for ((disk, method), ranges) in self.disks.iter().zip(&self.read_methods).zip(changes) {
            let index = open_index(&indexes, disk)?;
            let mut update = indexes.begin_update(&disk.target, &index)?;
            let content = method.open()?;
            scan_ranges(&content, 0, ranges, &mut update, &mut self.open_sink(disk)?)?;
            content.close();
            let root = indexes.keep_update(&disk.target, update)?;
            // The index is still inconsistent, so move it back to its provisional name.
            let updated = indexes.find(&disk.target, &root)?.ok_or_else(|| missing_file_error(index.path()))?;
            durable::rename(updated.path(), index.path())?;
        }
        Ok(())
    }

    /// Updates the images to match the point-in-time view `instant`, and returns their root hashes.
    fn copy_final_changes(&self, instant: &Instant) -> Result<Vec<SeedDisk>, Refusal> {
        let indexes = self.indexes()?;
        let update_disk = |disk: &DiskSpec| {
            let index = open_index(&indexes, disk)?;
            let content = open_disk_view(&instant.frozen.images, &instant.views, disk)?;
            let mut sink = self.open_sink(disk)?;
            let root = match content.changed()? {
                Some(ranges) => {
                    let mut update = indexes.begin_update(&disk.target, &index)?;
                    scan_ranges(&content, 0, &ranges, &mut update, &mut sink)?;
                    update.finish()?
                }
                None => {
                    let writer = indexes.begin(&disk.target, disk.bytes)?;
                    scan(&content, 0, Baseline::Index(&index), writer, self.clock.as_ref(), &mut sink)?.root
                }
            };
            Ok(SeedDisk { target: disk.target.clone(), bytes: disk.bytes, root: root.into() })
        };
        self.disks.iter().map(update_disk).collect()
    }

    /// Syncs the images, moves them to their final names and writes the manifest.
    fn finish(&self, seed: Seed) -> Result<Seed, Refusal> {
        for disk in &self.disks {
            let path = self.temporary_path(&disk.target);
            let file = File::open(&path).map_err(|error| fault("open", &path, &error))?;
            durable::sync(&file, &path)?;
        }
        self.export.check_not_aborted()?;
        for disk in &self.disks {
            durable::rename(&self.temporary_path(&disk.target), &image_path(&self.folder, &disk.target))?;
        }
        self.remove_temporary_files();
        durable::sync_folder(&self.folder)?;
        durable::replace(&self.folder.join(MANIFEST_FILE), &seed.encode()?)?;
        Ok(seed)
    }

    /// Removes the temporary files. Errors are ignored, because the next export to this folder overwrites any
    /// leftovers.
    fn remove_temporary_files(&self) {
        let _ = fs::remove_dir_all(self.folder.join(INDEX_FOLDER));
        for disk in &self.disks {
            let _ = durable::remove(&self.temporary_path(&disk.target));
        }
    }
}

/// Opens the hash index of the data copied so far for `disk`.
fn open_index(indexes: &IndexFolder, disk: &DiskSpec) -> Result<HashIndex, Refusal> {
    let path = indexes.fuzzy_path(&disk.target);
    HashIndex::open(&path)?.ok_or_else(|| missing_file_error(&path))
}

fn missing_file_error(path: &Path) -> Refusal {
    fault("read", path, &std::io::Error::other("the file no longer exists"))
}

fn write_extent(file: &File, extent: &Extent) -> std::io::Result<()> {
    match &extent.content {
        Content::Data(data, _) => file.write_all_at(data, extent.offset),
        Content::Zero(length) => (0..*length).step_by(ZEROES.len()).try_for_each(|done| {
            file.write_all_at(&ZEROES[..(length - done).min(ZEROES.len() as u64) as usize], extent.offset + done)
        }),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use landfall_kit::content::{StepClock, random_bytes};
    use landfall_proto::id::UnixMillis;
    use landfall_proto::message::site::ExportFigures;
    use landfall_vm::service::{Image, ImageFormat};

    use super::*;
    use crate::node::replication::exports::Exports;

    #[test]
    fn incremental_export_for_offline_seeding_updates_the_image_and_its_hashes() {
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
        let writing = SeedWriter {
            folder: root.path().join("seed"),
            disks: vec![disk.clone()],
            read_methods: vec![ReadMethod::Image(image)],
            export: exports.register(vm, figures).unwrap(),
            clock: Arc::new(StepClock::default()),
        };
        // An interrupted export has left a file that everybody can read.
        let image = writing.temporary_path(&disk.target);
        fs::create_dir(&writing.folder).and_then(|()| fs::write(&image, "")).unwrap();
        fs::set_permissions(&image, PermissionsExt::from_mode(0o644)).unwrap();
        writing.copy_all_disks().unwrap();
        assert_eq!(image.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(exports.progress(vm)[0].done_bytes, disk.bytes);
        for byte in [7, 0, 0, 9] {
            content[100_000..200_000].fill(byte);
            fs::write(&path, &content).unwrap();
            writing.copy_changes(&vec![vec![0..1 << 20, 3 << 20..4 << 20]]).unwrap();
            assert!(fs::read(writing.temporary_path(&disk.target)).unwrap() == content);
            let index = open_index(&writing.indexes().unwrap(), &disk).unwrap();
            assert_eq!(index.compute_root().unwrap().unwrap().0, *blake3::hash(&content).as_bytes());
        }
    }
}
