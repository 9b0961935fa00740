//! The last writes of a VM that is shut down, to disks whose bitmaps end with QEMU.
//!
//! A backup job stays open over the shutdown. QEMU saves what the guest overwrites in the job's scratch file, whose own
//! bitmap so records the writes. QEMU stores that bitmap only if it ends in order, and `qemu-img` refuses it otherwise.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_replica::image::qemu;
use parking_lot::Mutex;

use super::marks::Recorded;
use super::memory::Memory;
use super::untouched::Stamps;
use crate::aside::blocking;
use crate::instant::Mark;
use crate::libvirt::catalog::Catalog;
use crate::libvirt::daemon::guard::{Armed, end_job, job_socket};
use crate::libvirt::daemon::virsh::CHANGE;
use crate::libvirt::disks::image::DiskImage;
use crate::libvirt::host::{DomainState, Host};
use crate::libvirt::reading::sockets::socket;
use crate::vm_path::unreadable;
use crate::xml::escaped;

/// The name of the bitmap in a scratch file, and in its copy.
pub(in crate::libvirt) const LAST: &str = "last-writes";
/// What QEMU saves at a time, and only once: a finer bitmap would miss the second write.
const CLUSTER: &str = "65536";

/// A file in the scratch folder that goes with this value.
#[derive(Debug)]
struct Owned(PathBuf);

impl Drop for Owned {
    fn drop(&mut self) {
        _ = std::fs::remove_file(&self.0);
    }
}

/// The job over a shutdown.
#[derive(Debug)]
pub(in crate::libvirt) struct Shutdown {
    vm: VmId,
    socket: String,
    found: Vec<DiskImage>,
    /// The marks since which the scratch files know all writes.
    marks: Vec<Mark>,
    files: BTreeMap<String, Owned>,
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
        let mut files = BTreeMap::new();
        for disk in disks {
            let file = Owned(host.scratch.file(number, disk.image.target.as_str()));
            let (path, bytes) = (file.0.clone(), disk.image.bytes);
            blocking(move || empty_with_bitmap(&path, bytes, &[])).await?;
            files.insert(disk.image.target.to_string(), file);
        }
        let (name, path) = socket(host, &seen.domain, number)?;
        let job = Self { vm, socket: name, found, marks: marks.iter().map(|mark| mark.mark).collect(), files };
        host.guard.arm(&job.armed())?;
        let opened = async {
            let file = host.xml_file(job.xml(&path)).await?;
            let command = ["backup-begin", &vm.to_string(), &file.path(), "--reuse-external"];
            host.guard.awaited(&host.virsh).run(CHANGE, &command).await?;
            // From here on its end is seen. If it has ended already, there is no scratch file to save the bitmaps in.
            catalog.endings.watch(vm);
            Ok::<_, Refusal>(memory.save(&host.virsh, &marks, LAST).await?)
        };
        match opened.await {
            Ok(()) => Ok(Some(job)),
            Err(refusal) => {
                job.close(host, catalog).await;
                Err(refusal)
            }
        }
    }

    fn xml(&self, socket: &Path) -> String {
        let disk = |(target, file): (&String, &Owned)| {
            let file = escaped(&file.0.to_string_lossy());
            format!(
                "<disk name='{target}' backup='yes' type='file'><driver type='qcow2'/><scratch file='{file}'/></disk>"
            )
        };
        let disks: String = self.files.iter().map(disk).collect();
        let socket = escaped(&socket.to_string_lossy());
        format!(
            "<domainbackup mode='pull'><server transport='unix' socket='{socket}'/><disks>{disks}</disks></domainbackup>"
        )
    }

    fn armed(&self) -> Armed {
        Armed::Job(self.vm, self.socket.clone())
    }

    /// Ends it. If the job has lasted until QEMU ended, the last writes are kept.
    pub(in crate::libvirt) async fn end(self, host: &Arc<Host>, catalog: &Catalog) {
        let is_over = job_socket(&host.virsh, self.vm).await.is_ok_and(|open| open.is_none());
        if is_over && catalog.endings.was_orderly(self.vm).await {
            // The event of the stop may still change the number of the run.
            catalog.invalidate(self.vm);
            drop(catalog.poll(host).await);
            if let Err(refusal) = self.keep(host, catalog).await {
                tracing::warn!(vm = %self.vm, %refusal, "the VM's last writes are not known: its disks will be compared");
            }
        }
        self.close(host, catalog).await;
    }

    async fn keep(&self, host: &Host, catalog: &Catalog) -> Result<(), Refusal> {
        let known = catalog.get(self.vm)?;
        let stamps = Stamps::of(host, self.vm, known.run, &self.found).await;
        let (number, mut fronts) = (host.numbers.next()?, BTreeMap::new());
        for found in &self.found {
            let target = found.image.target.as_str();
            let Some(scratch) = self.files.get(target) else { continue };
            let front = Owned(host.scratch.file(number, target));
            let (path, bytes) = (front.0.clone(), found.image.bytes);
            let from = scratch.0.to_string_lossy().into_owned();
            blocking(move || empty_with_bitmap(&path, bytes, &["--merge", LAST, "-F", "qcow2", "-b", &from])).await?;
            fronts.insert(target.to_owned(), front);
        }
        if known.domain.run.is_none() && stamps.are_telling() && catalog.endings.was_orderly(self.vm).await {
            host.last_writes.0.lock().insert(self.vm, Last { stamps, marks: self.marks.clone(), fronts });
        }
        Ok(())
    }

    async fn close(&self, host: &Host, catalog: &Catalog) {
        catalog.endings.forget(self.vm);
        if end_job(&host.virsh, self.vm, &self.socket).await.is_err() {
            crate::libvirt::daemon::guard::end(&host.virsh, &self.armed()).await;
        }
        host.guard.disarm(&self.armed());
    }
}

/// Makes a qcow2 image without data, with the bitmap [`LAST`]. Blocks.
fn empty_with_bitmap(path: &Path, bytes: u64, more: &[&str]) -> Result<(), Refusal> {
    // It gets a guest's data.
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    file.map_err(|error| unreadable(&path.display().to_string(), &error))?;
    qemu::change(&["create", "-q", "-f", "qcow2"], path, &bytes.to_string())?;
    qemu::change(&[&["bitmap", "-f", "qcow2", "--add", "-g", CLUSTER], more].concat(), path, LAST)
}

/// What is known of the VMs that were shut down so.
#[derive(Debug, Default)]
pub(in crate::libvirt) struct LastWrites(Mutex<BTreeMap<VmId, Last>>);

#[derive(Debug)]
struct Last {
    stamps: Stamps,
    marks: Vec<Mark>,
    /// For each disk an empty image with the bitmap, to be served in front of it.
    fronts: BTreeMap<String, Owned>,
}

impl LastWrites {
    /// The images whose bitmap covers all writes between `mark` and `now`, by disk.
    pub(in crate::libvirt) fn since(&self, vm: VmId, mark: Mark, now: &Stamps) -> BTreeMap<String, PathBuf> {
        let mut all = self.0.lock();
        all.retain(|other, last| *other != vm || last.stamps == *now);
        let fronts = all.get(&vm).filter(|last| last.marks.contains(&mark)).into_iter().flat_map(|last| &last.fronts);
        fronts.map(|(disk, front)| (disk.clone(), front.0.clone())).collect()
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
