//! The last writes of a VM that is shut down, to disks whose bitmaps end with QEMU.
//!
//! QEMU copies what the guest overwrites into a *witness*: a qcow2 image that drops the data, and whose own bitmap so
//! records the writes. QEMU stores that bitmap only if it ends in order, and `qemu-img` refuses it otherwise.
//! QEMU also stores it for a migration, so it is trusted only if [`super::endings`] has seen none, and while the
//! [`Stamps`] of the disks are unchanged.
//!
//! libvirt must not know of that job: with one of its own open, it waits 30 s when the guest's agent closes its channel.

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

/// The name of the bitmap in a witness, and in its copy.
pub(in crate::libvirt) const LAST: &str = "last-writes";
/// What QEMU copies at a time, and only once: a finer bitmap would miss the second write.
const CLUSTER: &str = "65536";
/// The tables of a witness take eight bytes a cluster, and its bitmap one bit: less than this part of the disk.
const TABLES_PART: u64 = 8000;
/// What its header and its other tables take at most.
const SLACK_BYTES: u64 = 1 << 20;

/// A file that goes with this value.
#[derive(Debug)]
struct Owned(PathBuf);

impl Owned {
    /// Makes an empty one that only its owner can read.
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

/// The witness of one disk. It lies in libvirt's folder of the VM, which AppArmor and SELinux let QEMU write.
#[derive(Debug)]
struct Witness {
    path: Owned,
    /// libvirt removes that folder when QEMU has ended.
    file: File,
    bytes: u64,
}

impl Witness {
    /// Makes it at `path`, by way of `scratch`: no program is given a path in a folder that QEMU can change. Blocks.
    fn create(path: PathBuf, scratch: PathBuf, bytes: u64) -> Result<Self, Refusal> {
        let data = Owned(scratch.with_extension("data"));
        let (draft, mut content) = Owned::create(scratch)?;
        // qemu-img makes an empty data file of the disk's size, which nothing opens again. Memory takes one that ext4 does not.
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

    /// Makes an empty image at `front` that has its bitmap. Blocks.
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

/// Reserves all that the witness of a disk of `bytes` can grow to. If it could not grow, the guest's writes would fail.
fn reserve(file: &File, bytes: u64) -> io::Result<()> {
    match fallocate(file, FallocateFlags::KEEP_SIZE, 0, bytes / TABLES_PART + SLACK_BYTES) {
        Err(Errno::OPNOTSUPP) => Ok(()),
        reserved => Ok(reserved?),
    }
}

/// How QEMU opens the witness at `path`. It takes no lock: libvirt's AppArmor profile allows none in that folder.
fn options(path: &Path, bytes: u64) -> Value {
    let file = json!({ "driver": "file", "filename": path.to_string_lossy(), "locking": "off" });
    json!({ "driver": "qcow2", "file": file, "data-file": { "driver": "null-co", "size": bytes }, "backing": null })
}

fn as_file_name(path: &Path, bytes: u64) -> String {
    format!("json:{}", options(path, bytes))
}

/// The job over a shutdown.
#[derive(Debug)]
pub(in crate::libvirt) struct Shutdown {
    vm: VmId,
    found: Vec<DiskImage>,
    /// The marks since which the witnesses know all writes.
    marks: Vec<Mark>,
    witnesses: BTreeMap<String, Arc<Witness>>,
}

impl Shutdown {
    /// Begins the job `number`; `None` if no bitmap would be lost.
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
            // This changes nothing. It causes an event, and waits for a migration that is under way.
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

    /// Ends it. If the job has lasted until QEMU ended, the last writes are kept.
    pub(in crate::libvirt) async fn end(self, host: &Arc<Host>, catalog: &Catalog) {
        if catalog.endings.was_orderly(self.vm).await {
            // The event of the stop may still change the number of the run.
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

/// What is known of the VMs that were shut down so.
#[derive(Debug, Default)]
pub(in crate::libvirt) struct LastWrites(Mutex<BTreeMap<VmId, Last>>);

#[derive(Debug)]
struct Last {
    stamps: Stamps,
    marks: Vec<Mark>,
    fronts: BTreeMap<String, Front>,
}

/// An empty image with the bitmap of a disk, to be served in front of that.
#[derive(Debug)]
struct Front {
    image: Owned,
    /// The size that QEMU knew. The disk may have been enlarged behind its back.
    bytes: u64,
}

impl LastWrites {
    /// The images whose bitmap covers all writes between `mark` and `now`, for those of `disks` that have one.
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

    /// `mark` was set while the VM was off, so the bitmaps cover more than all since. Of the others only `keep` stays.
    pub(in crate::libvirt) fn add(&self, vm: VmId, mark: Mark, keep: Option<Mark>) {
        if let Some(last) = self.0.lock().get_mut(&vm) {
            last.marks.retain(|old| Some(*old) == keep);
            last.marks.push(mark);
        }
    }

    /// The VM runs again, or is not replicated any more.
    pub(in crate::libvirt) fn forget(&self, vm: VmId) {
        self.0.lock().remove(&vm);
    }
}
