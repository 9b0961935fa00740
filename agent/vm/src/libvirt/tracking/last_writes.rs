//! Preserves change tracking across a shutdown, for disks whose dirty bitmaps exist only in QEMU's memory.
//!
//! A QEMU block job copies overwritten data to a *witness*: a qcow2 image that discards the data, but records the
//! writes in its own bitmap. QEMU saves that bitmap on a clean exit; otherwise `qemu-img` rejects it. QEMU also saves
//! it for a migration, so it is trusted only if [`super::shutdown_events`] saw none, and while the disks' [`Stamps`] are
//! unchanged.
//!
//! The job bypasses libvirt, which would stall for 30 s if the guest agent disconnected during one of its own jobs.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_replica::image::durable::{fault, folder_of};
use landfall_replica::image::{file_system::probe, qemu};
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, memfd_create};
use rustix::io::Errno;
use serde_json::{Value, json};

use super::marks::MarkRecord;
use super::memory::{MemoryBitmaps, WITNESS_PREFIX, cancel_witness_jobs};
use super::offline_writes::Stamps;
use crate::aside::blocking;
use crate::instant::Mark;
use crate::libvirt::capture::hung_storage::{image_paths, unless_storage_hangs};
use crate::libvirt::capture::sockets::domain_socket;
use crate::libvirt::catalog::Catalog;
use crate::libvirt::daemon::guard::{self, Cleanup};
use crate::libvirt::daemon::monitor;
use crate::libvirt::disks::image::DiskImage;
use crate::libvirt::host::{DomainState, Host, TempFile};

/// The name of the bitmap in a witness image, and in the overlay that it is copied to.
pub(in crate::libvirt) const WITNESS_BITMAP: &str = "last-writes";
/// The bitmap granularity. QEMU copies each cluster only once, so a finer bitmap would miss later writes to it.
const CLUSTER_BYTES: &str = "65536";
/// A witness needs at most one byte of metadata per this many bytes of disk: eight bytes and one bit per cluster.
const METADATA_DIVISOR: u64 = 8000;
/// An upper bound on the header and the remaining tables of a witness image.
const SLACK_BYTES: u64 = 1 << 20;

impl TempFile {
    /// Creates an empty file with mode 0600.
    fn create(path: PathBuf) -> Result<(Self, File), Refusal> {
        let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path);
        file.map_err(|error| fault("create", &path, &error)).map(|file| (Self(path), file))
    }
}

/// The image that tracks one disk's writes. It is in the VM's runtime directory, which a confined QEMU may write.
#[derive(Debug)]
struct Witness {
    path: TempFile,
    /// Kept open, because libvirt deletes the runtime directory when QEMU exits.
    file: File,
    bytes: u64,
}

impl Witness {
    /// Builds the witness at `scratch` and copies it to `path`, so that `qemu-img` never opens a path that QEMU could
    /// tamper with. Performs blocking I/O.
    fn create(path: PathBuf, scratch: PathBuf, bytes: u64) -> Result<Self, Refusal> {
        let data = TempFile(scratch.with_extension("data"));
        let (draft, mut content) = TempFile::create(scratch)?;
        // `qemu-img` creates an unused sparse data file of the disk's size. A memfd allows sizes that ext4 does not.
        let memory =
            memfd_create("data", MemfdFlags::CLOEXEC).map_err(|error| fault("create", &data.0, &error.into()))?;
        let data_file = match probe::largest_file(folder_of(&data.0))? < bytes {
            true => format!("/proc/{}/fd/{}", std::process::id(), memory.as_raw_fd()),
            false => data.0.to_string_lossy().into_owned(),
        };
        let option = format!("data_file={}", data_file.replace(',', ",,"));
        qemu::change(&["create", "-q", "-f", "qcow2", "-o", &option], &draft.0, &bytes.to_string())?;
        qemu::change(
            &["bitmap", "--add", "-g", CLUSTER_BYTES],
            Path::new(&json_file_name(&draft.0, bytes)),
            WITNESS_BITMAP,
        )?;
        let (path, mut file) = TempFile::create(path)?;
        let copied = fs::metadata(folder_of(&path.0)).and_then(|folder| {
            io::copy(&mut content, &mut file)?;
            preallocate(&file, bytes)?;
            fchown(&file, Some(folder.uid()), Some(folder.gid()))
        });
        copied.map_err(|error| fault("write", &path.0, &error))?;
        Ok(Self { path, file, bytes })
    }

    /// Creates an empty qcow2 image at `overlay` with a copy of the witness's bitmap. Performs blocking I/O.
    fn extract_bitmap(&self, overlay: PathBuf) -> Result<TempFile, Refusal> {
        let (copy, mut content) = TempFile::create(overlay.with_extension("witness"))?;
        let mut file = &self.file;
        file.rewind()
            .and_then(|()| io::copy(&mut file, &mut content))
            .map_err(|error| fault("write", &copy.0, &error))?;
        let (overlay, _) = TempFile::create(overlay)?;
        qemu::change(&["create", "-q", "-f", "qcow2"], &overlay.0, &self.bytes.to_string())?;
        let from = json_file_name(&copy.0, self.bytes);
        let words = [
            "bitmap",
            "-f",
            "qcow2",
            "--add",
            "-g",
            CLUSTER_BYTES,
            "--merge",
            WITNESS_BITMAP,
            "-F",
            "qcow2",
            "-b",
            &from,
        ];
        qemu::change(&words, &overlay.0, WITNESS_BITMAP).map(|()| overlay)
    }
}

/// Preallocates the witness for a disk of size `bytes`. If it ran out of space, the guest's writes would fail.
fn preallocate(file: &File, bytes: u64) -> io::Result<()> {
    match fallocate(file, FallocateFlags::KEEP_SIZE, 0, bytes / METADATA_DIVISOR + SLACK_BYTES) {
        Err(Errno::OPNOTSUPP) => Ok(()),
        reserved => Ok(reserved?),
    }
}

/// Returns the QEMU options for the witness at `path`. Locking is off, since libvirt's AppArmor profile denies it.
fn witness_options(path: &Path, bytes: u64) -> Value {
    let file = json!({ "driver": "file", "filename": path.to_string_lossy(), "locking": "off" });
    json!({ "driver": "qcow2", "file": file, "data-file": { "driver": "null-co", "size": bytes }, "backing": null })
}

fn json_file_name(path: &Path, bytes: u64) -> String {
    format!("json:{}", witness_options(path, bytes))
}

/// Tracks the writes of one VM during its shutdown.
#[derive(Debug)]
pub(in crate::libvirt) struct ShutdownJob {
    vm: VmId,
    disks: Vec<DiskImage>,
    /// The witness bitmaps cover all writes since each of these marks.
    marks: Vec<Mark>,
    witnesses: BTreeMap<String, Arc<Witness>>,
}

impl ShutdownJob {
    /// Starts tracking. Returns `None` if the VM has no in-memory bitmap to preserve.
    pub(in crate::libvirt) async fn begin(
        host: &Host,
        catalog: &Catalog,
        number: u64,
        vm_state: &DomainState,
        disk_images: Vec<DiskImage>,
    ) -> Result<Option<Self>, Refusal> {
        let vm = vm_state.domain.id;
        let memory = MemoryBitmaps::query(&host.virsh, &vm_state.domain, &disk_images, false).await;
        let is_tracked = |disk: &DiskImage, mark| memory.dirty_bytes(disk.image.target.as_str(), mark).is_some();
        let Some(newest) = vm_state.domain.marks.first() else { return Ok(None) };
        let disks: Vec<&DiskImage> = disk_images.iter().filter(|disk| is_tracked(disk, newest)).collect();
        let marks = vm_state.domain.marks.iter().filter(|mark| disks.iter().all(|disk| is_tracked(disk, mark)));
        let marks: Vec<MarkRecord> = marks.cloned().collect();
        if disks.is_empty() {
            return Ok(None);
        }
        let (_, socket_path) = domain_socket(host, &vm_state.domain, number)?;
        let mut witnesses = BTreeMap::new();
        for disk in disks {
            let target = disk.image.target.as_str();
            let (path, scratch) = (socket_path.with_extension(target), host.scratch.file(number, target));
            let bytes = disk.image.bytes;
            witnesses
                .insert(target.to_owned(), Arc::new(blocking(move || Witness::create(path, scratch, bytes)).await?));
        }
        let job = Self { vm, disks: disk_images, marks: marks.iter().map(|mark| mark.mark).collect(), witnesses };
        host.guard.arm(&Cleanup::Witnesses(vm))?;
        let opened = async {
            catalog.shutdowns.watch(vm);
            // Rewriting the same marks triggers an event, and waits for any migration in progress.
            host.write_marks(vm, false, true, &vm_state.domain.marks).await?;
            for (disk, witness) in &job.witnesses {
                let mut node = witness_options(&witness.path.0, witness.bytes);
                node["node-name"] = format!("{WITNESS_PREFIX}{disk}").into();
                monitor::run(&host.guard.guarded_virsh(&host.virsh), vm, "blockdev-add", node).await?;
            }
            memory
                .start_witness_jobs(
                    &host.guard.guarded_virsh(&host.virsh),
                    job.witnesses.keys(),
                    &marks,
                    WITNESS_BITMAP,
                )
                .await
        };
        match opened.await {
            Ok(()) => Ok(Some(job)),
            Err(failure) => {
                job.close(host, catalog).await;
                Err(failure.into())
            }
        }
    }

    /// Stops tracking, and saves the bitmaps if the VM shut down cleanly.
    pub(in crate::libvirt) async fn end(self, host: &Arc<Host>, catalog: &Catalog) {
        if catalog.shutdowns.was_orderly(self.vm).await {
            // Poll first, because the stop event may still change the VM's run number.
            catalog.invalidate(self.vm);
            drop(catalog.poll(host).await);
            let saving = Box::pin(self.save_bitmaps(host, catalog));
            let saved = unless_storage_hangs(catalog, self.vm, image_paths(self.disks.iter()), saving).await;
            if let Err(refusal) | Ok(Err(refusal)) = saved {
                tracing::warn!(vm = %self.vm, %refusal, "the VM's last writes before shutdown were not tracked; its disks will be resynced automatically");
            }
        }
        self.close(host, catalog).await;
    }

    async fn save_bitmaps(&self, host: &Host, catalog: &Catalog) -> Result<(), Refusal> {
        let entry = catalog.get(self.vm)?;
        let stamps = Stamps::collect(host, self.vm, entry.run, &self.disks).await;
        let (number, mut overlays) = (host.numbers.next()?, BTreeMap::new());
        for (disk, witness) in &self.witnesses {
            let (witness, overlay_path) = (Arc::clone(witness), host.scratch.file(number, disk));
            let bytes = witness.bytes;
            overlays.insert(
                disk.clone(),
                BitmapOverlay { image: blocking(move || witness.extract_bitmap(overlay_path)).await?, bytes },
            );
        }
        if entry.domain.run.is_none() && stamps.are_reliable() && catalog.shutdowns.was_orderly(self.vm).await {
            host.last_writes.0.lock().insert(self.vm, SavedBitmaps { stamps, marks: self.marks.clone(), overlays });
        }
        Ok(())
    }

    async fn close(&self, host: &Host, catalog: &Catalog) {
        catalog.shutdowns.forget(self.vm);
        if cancel_witness_jobs(&host.virsh, self.vm).await.is_err() {
            guard::run_cleanup(&host.virsh, &Cleanup::Witnesses(self.vm)).await;
        }
        host.guard.disarm(&Cleanup::Witnesses(self.vm));
    }
}

/// The dirty bitmaps saved from tracked shutdowns, by VM.
#[derive(Debug, Default)]
pub(in crate::libvirt) struct LastWrites(Mutex<BTreeMap<VmId, SavedBitmaps>>);

#[derive(Debug)]
struct SavedBitmaps {
    stamps: Stamps,
    marks: Vec<Mark>,
    overlays: BTreeMap<String, BitmapOverlay>,
}

/// An empty qcow2 image that holds a disk's dirty bitmap, and is served as an overlay on that disk.
#[derive(Debug)]
struct BitmapOverlay {
    image: TempFile,
    /// The disk size as QEMU saw it. The volume may have been enlarged without QEMU's knowledge.
    bytes: u64,
}

impl LastWrites {
    /// Returns, by disk, the overlays whose bitmaps cover all writes since `mark`.
    pub(in crate::libvirt) fn overlays_since(
        &self,
        vm: VmId,
        mark: Mark,
        current_stamps: &Stamps,
        disks: &[DiskImage],
    ) -> BTreeMap<String, PathBuf> {
        let mut all = self.0.lock();
        all.retain(|other, saved| *other != vm || saved.stamps == *current_stamps);
        let overlays =
            all.get(&vm).filter(|saved| saved.marks.contains(&mark)).into_iter().flat_map(|saved| &saved.overlays);
        let fits = |(disk, overlay): &(&String, &BitmapOverlay)| {
            disks.iter().any(|current| current.image.target.as_str() == *disk && current.image.bytes == overlay.bytes)
        };
        overlays.filter(fits).map(|(disk, overlay)| (disk.clone(), overlay.image.0.clone())).collect()
    }

    /// Makes the saved bitmaps valid for `mark` too, which was set while the VM was off. They cover a superset of the
    /// writes since then. Drops all other marks except `keep`.
    pub(in crate::libvirt) fn add_mark(&self, vm: VmId, mark: Mark, keep: Option<Mark>) {
        if let Some(saved) = self.0.lock().get_mut(&vm) {
            saved.marks.retain(|old| Some(*old) == keep);
            saved.marks.push(mark);
        }
    }

    /// Discards the saved bitmaps of `vm`, for example because it is running again or no longer replicated.
    pub(in crate::libvirt) fn forget(&self, vm: VmId) {
        self.0.lock().remove(&vm);
    }
}
