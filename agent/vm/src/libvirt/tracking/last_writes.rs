//! Preserves change tracking across a shutdown, for disks whose dirty bitmaps exist only in QEMU's memory.
//!
//! A QEMU block job copies overwritten data to a *witness*: a qcow2 image that discards the data, but records the
//! writes in its own bitmap. QEMU saves that bitmap on a clean exit; otherwise `qemu-img` rejects it. QEMU also saves
//! it for a migration, so it is trusted only if [`super::endings`] saw none, and while the disks' [`Stamps`] are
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
use landfall_replica::image::{qemu, room};
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, memfd_create};
use rustix::io::Errno;
use serde_json::{Value, json};

use super::marks::Recorded;
use super::memory::{Memory, WITNESS, end_witnesses};
use super::untouched::Stamps;
use crate::aside::blocking;
use crate::instant::Mark;
use crate::libvirt::catalog::Catalog;
use crate::libvirt::daemon::guard::{self, Armed};
use crate::libvirt::daemon::monitor;
use crate::libvirt::disks::image::DiskImage;
use crate::libvirt::host::{DomainState, Host};
use crate::libvirt::reading::sockets::socket;

/// The name of the bitmap in a witness image, and in the overlay that it is copied to.
pub(in crate::libvirt) const LAST: &str = "last-writes";
/// The bitmap granularity. QEMU copies each cluster only once, so a finer bitmap would miss later writes to it.
const CLUSTER: &str = "65536";
/// The disk size divided by this bounds a witness's metadata: eight bytes and one bit per cluster.
const TABLES_PART: u64 = 8000;
/// An upper bound on the header and the remaining tables of a witness image.
const SLACK_BYTES: u64 = 1 << 20;

/// A file that is deleted on drop.
#[derive(Debug)]
struct Owned(PathBuf);

impl Owned {
    /// Creates an empty file with mode 0600.
    fn create(path: PathBuf) -> Result<(Self, File), Refusal> {
        let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path);
        file.map_err(|error| fault("create", &path, &error)).map(|file| (Self(path), file))
    }
}

impl Drop for Owned {
    fn drop(&mut self) {
        _ = fs::remove_file(&self.0);
    }
}

/// The image that tracks one disk's writes. It is in the VM's runtime directory, which a confined QEMU may write.
#[derive(Debug)]
struct Witness {
    path: Owned,
    /// Kept open, because libvirt deletes the runtime directory when QEMU exits.
    file: File,
    bytes: u64,
}

impl Witness {
    /// Builds the witness at `scratch` and copies it to `path`, so that `qemu-img` never opens a path that QEMU could
    /// tamper with. Performs blocking I/O.
    fn create(path: PathBuf, scratch: PathBuf, bytes: u64) -> Result<Self, Refusal> {
        let data = Owned(scratch.with_extension("data"));
        let (draft, mut content) = Owned::create(scratch)?;
        // `qemu-img` creates an unused sparse data file of the disk's size. A memfd allows sizes that ext4 does not.
        let memory =
            memfd_create("data", MemfdFlags::CLOEXEC).map_err(|error| fault("create", &data.0, &error.into()))?;
        let data_file = match room::largest_file(folder_of(&data.0))? < bytes {
            true => format!("/proc/{}/fd/{}", std::process::id(), memory.as_raw_fd()),
            false => data.0.to_string_lossy().into_owned(),
        };
        let option = format!("data_file={}", data_file.replace(',', ",,"));
        qemu::change(&["create", "-q", "-f", "qcow2", "-o", &option], &draft.0, &bytes.to_string())?;
        qemu::change(&["bitmap", "--add", "-g", CLUSTER], Path::new(&as_file_name(&draft.0, bytes)), LAST)?;
        let (path, mut file) = Owned::create(path)?;
        let handed = fs::metadata(folder_of(&path.0)).and_then(|folder| {
            io::copy(&mut content, &mut file)?;
            reserve(&file, bytes)?;
            fchown(&file, Some(folder.uid()), Some(folder.gid()))
        });
        handed.map_err(|error| fault("write", &path.0, &error))?;
        Ok(Self { path, file, bytes })
    }

    /// Creates an empty qcow2 overlay at `front` with a copy of the witness's bitmap. Performs blocking I/O.
    fn read(&self, front: PathBuf) -> Result<Owned, Refusal> {
        let (copy, mut content) = Owned::create(front.with_extension("witness"))?;
        let mut file = &self.file;
        file.rewind()
            .and_then(|()| io::copy(&mut file, &mut content))
            .map_err(|error| fault("write", &copy.0, &error))?;
        let (front, _) = Owned::create(front)?;
        qemu::change(&["create", "-q", "-f", "qcow2"], &front.0, &self.bytes.to_string())?;
        let from = as_file_name(&copy.0, self.bytes);
        let words = ["bitmap", "-f", "qcow2", "--add", "-g", CLUSTER, "--merge", LAST, "-F", "qcow2", "-b", &from];
        qemu::change(&words, &front.0, LAST).map(|()| front)
    }
}

/// Preallocates the witness for a disk of size `bytes`. If it ran out of space, the guest's writes would fail.
fn reserve(file: &File, bytes: u64) -> io::Result<()> {
    match fallocate(file, FallocateFlags::KEEP_SIZE, 0, bytes / TABLES_PART + SLACK_BYTES) {
        Err(Errno::OPNOTSUPP) => Ok(()),
        reserved => Ok(reserved?),
    }
}

/// Returns the QEMU options for the witness at `path`. Locking is off, since libvirt's AppArmor profile denies it.
fn options(path: &Path, bytes: u64) -> Value {
    let file = json!({ "driver": "file", "filename": path.to_string_lossy(), "locking": "off" });
    json!({ "driver": "qcow2", "file": file, "data-file": { "driver": "null-co", "size": bytes }, "backing": null })
}

fn as_file_name(path: &Path, bytes: u64) -> String {
    format!("json:{}", options(path, bytes))
}

/// Tracks the writes of one VM during its shutdown.
#[derive(Debug)]
pub(in crate::libvirt) struct Shutdown {
    vm: VmId,
    found: Vec<DiskImage>,
    /// The marks since which the witness bitmaps cover all writes.
    marks: Vec<Mark>,
    witnesses: BTreeMap<String, Arc<Witness>>,
}

impl Shutdown {
    /// Starts tracking. Returns `None` if the VM has no in-memory bitmap to preserve.
    pub(in crate::libvirt) async fn begin(
        host: &Host,
        catalog: &Catalog,
        number: u64,
        seen: &DomainState,
        found: Vec<DiskImage>,
    ) -> Result<Option<Self>, Refusal> {
        let vm = seen.domain.id;
        let memory = Memory::look(&host.virsh, &seen.domain, &found, false).await;
        let is_known = |found: &DiskImage, mark| memory.written(found.image.target.as_str(), mark).is_some();
        let Some(newest) = seen.domain.marks.first() else { return Ok(None) };
        let disks: Vec<&DiskImage> = found.iter().filter(|found| is_known(found, newest)).collect();
        let marks = seen.domain.marks.iter().filter(|mark| disks.iter().all(|found| is_known(found, mark)));
        let marks: Vec<Recorded> = marks.cloned().collect();
        if disks.is_empty() {
            return Ok(None);
        }
        let (_, beside) = socket(host, &seen.domain, number)?;
        let mut witnesses = BTreeMap::new();
        for disk in disks {
            let target = disk.image.target.as_str();
            let (path, scratch) = (beside.with_extension(target), host.scratch.file(number, target));
            let bytes = disk.image.bytes;
            witnesses
                .insert(target.to_owned(), Arc::new(blocking(move || Witness::create(path, scratch, bytes)).await?));
        }
        let job = Self { vm, found, marks: marks.iter().map(|mark| mark.mark).collect(), witnesses };
        host.guard.arm(&Armed::Witnesses(vm))?;
        let opened = async {
            catalog.endings.watch(vm);
            // Rewriting the same marks triggers an event, and waits for any migration in progress.
            host.write_marks(vm, false, true, &seen.domain.marks).await?;
            for (disk, witness) in &job.witnesses {
                let mut node = options(&witness.path.0, witness.bytes);
                node["node-name"] = format!("{WITNESS}{disk}").into();
                monitor::run(&host.guard.awaited(&host.virsh), vm, "blockdev-add", node).await?;
            }
            memory.witness(&host.guard.awaited(&host.virsh), job.witnesses.keys(), &marks, LAST).await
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
        if catalog.endings.was_orderly(self.vm).await {
            // Poll first, because the stop event may still change the VM's run number.
            catalog.invalidate(self.vm);
            drop(catalog.poll(host).await);
            if let Err(refusal) = self.keep(host, catalog).await {
                tracing::warn!(vm = %self.vm, %refusal, "the VM's last writes before shutdown were not tracked; its disks will be resynced automatically");
            }
        }
        self.close(host, catalog).await;
    }

    async fn keep(&self, host: &Host, catalog: &Catalog) -> Result<(), Refusal> {
        let known = catalog.get(self.vm)?;
        let stamps = Stamps::of(host, self.vm, known.run, &self.found).await;
        let (number, mut fronts) = (host.numbers.next()?, BTreeMap::new());
        for (disk, witness) in &self.witnesses {
            let (witness, front) = (Arc::clone(witness), host.scratch.file(number, disk));
            let bytes = witness.bytes;
            fronts.insert(disk.clone(), Front { image: blocking(move || witness.read(front)).await?, bytes });
        }
        if known.domain.run.is_none() && stamps.are_telling() && catalog.endings.was_orderly(self.vm).await {
            host.last_writes.0.lock().insert(self.vm, Last { stamps, marks: self.marks.clone(), fronts });
        }
        Ok(())
    }

    async fn close(&self, host: &Host, catalog: &Catalog) {
        catalog.endings.forget(self.vm);
        if end_witnesses(&host.virsh, self.vm).await.is_err() {
            guard::end(&host.virsh, &Armed::Witnesses(self.vm)).await;
        }
        host.guard.disarm(&Armed::Witnesses(self.vm));
    }
}

/// The dirty bitmaps saved from tracked shutdowns, by VM.
#[derive(Debug, Default)]
pub(in crate::libvirt) struct LastWrites(Mutex<BTreeMap<VmId, Last>>);

#[derive(Debug)]
struct Last {
    stamps: Stamps,
    marks: Vec<Mark>,
    fronts: BTreeMap<String, Front>,
}

/// An empty qcow2 image that holds a disk's dirty bitmap, and is served as an overlay on that disk.
#[derive(Debug)]
struct Front {
    image: Owned,
    /// The disk size as QEMU saw it. The volume may have been enlarged without QEMU's knowledge.
    bytes: u64,
}

impl LastWrites {
    /// Returns, by disk, the overlays whose bitmaps cover all writes since `mark`. `now` holds the current stamps.
    pub(in crate::libvirt) fn since(
        &self,
        vm: VmId,
        mark: Mark,
        now: &Stamps,
        disks: &[DiskImage],
    ) -> BTreeMap<String, PathBuf> {
        let mut all = self.0.lock();
        all.retain(|other, last| *other != vm || last.stamps == *now);
        let fronts = all.get(&vm).filter(|last| last.marks.contains(&mark)).into_iter().flat_map(|last| &last.fronts);
        let fits = |(disk, front): &(&String, &Front)| {
            disks.iter().any(|found| found.image.target.as_str() == *disk && found.image.bytes == front.bytes)
        };
        fronts.filter(fits).map(|(disk, front)| (disk.clone(), front.image.0.clone())).collect()
    }

    /// Adds a `mark` set while the VM was off, for which the bitmaps are a superset. Drops other marks except `keep`.
    pub(in crate::libvirt) fn add(&self, vm: VmId, mark: Mark, keep: Option<Mark>) {
        if let Some(last) = self.0.lock().get_mut(&vm) {
            last.marks.retain(|old| Some(*old) == keep);
            last.marks.push(mark);
        }
    }

    /// Discards the saved bitmaps of `vm`, for example because it is running again or no longer replicated.
    pub(in crate::libvirt) fn forget(&self, vm: VmId) {
        self.0.lock().remove(&vm);
    }
}
