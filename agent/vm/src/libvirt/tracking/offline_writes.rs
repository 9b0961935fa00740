//! Detects writes to the disks of a VM that is off, so that unchanged disks need not be read.
//!
//! A file's times show the writes of every host. A device's counters show only those of this host, and a network volume shows
//! none. So the result also requires that no other host has run the VM, which the agent checks for every recovery point.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use landfall_proto::id::VmId;
use landfall_replica::image::FileStamp;
use landfall_replica::image::indirect::{is_encrypted, network_name, stored_in};
use landfall_replica::image::qemu::is_device;
use landfall_replica::image::scan::skip::QUIET_NANOS;
use parking_lot::Mutex;

use super::device::Device;
use crate::aside::aside;
use crate::instant::Mark;
use crate::libvirt::disks::image::DiskImage;
use crate::libvirt::host::Host;
use crate::libvirt::replicas::is_locked;
use crate::retired::REPLICAS_FOLDER;

/// A value that changes when an image is written.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Stamp {
    /// The metadata of a regular file.
    File(FileStamp),
    /// The kernel's write counters for a block device. They miss writes by other hosts.
    Device(Device, u64),
    /// A network volume, which cannot be checked. It counts as unchanged until its VM runs or moves.
    Network,
    /// No stamp is available, so writes cannot be ruled out.
    Unknown,
}

/// The modification stamps of a stopped VM's disks at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::libvirt) struct Stamps {
    /// The VM's run number, which changes when it is started.
    pub run: u64,
    /// The stamp of each image, backing file and external data file.
    all: Vec<(PathBuf, Stamp)>,
    /// Whether the VM has a non-file disk and a start block, so it is about to move to another site. Setting the block
    /// thus changes the stamps, which forces a resync that catches other hosts' writes.
    is_leaving: bool,
}

impl Stamps {
    /// Reads the current stamps of the given disks.
    pub(in crate::libvirt) async fn collect(host: &Host, vm: VmId, run: u64, disk_images: &[DiskImage]) -> Self {
        let paths: Vec<PathBuf> = disk_images.iter().flat_map(DiskImage::files).collect();
        let all = read_stamps(paths).await;
        let has_device = all.iter().any(|(_, stamp)| !matches!(stamp, Stamp::File(_)));
        Self { run, all, is_leaving: has_device && is_locked(&host.private_dir.join(REPLICAS_FOLDER), vm) }
    }

    /// Rereads the stamps, and returns true if none has changed.
    pub(in crate::libvirt) async fn are_unchanged(&self) -> bool {
        read_stamps(self.all.iter().map(|(path, _)| path.clone()).collect()).await == self.all
    }

    /// Returns true if any write after `now` (in ns) would change a stamp. A just-written file may keep its mtime.
    pub(in crate::libvirt) fn are_settled(&self, now: i128) -> bool {
        let is_quiet = |(_, stamp): &(PathBuf, Stamp)| match stamp {
            Stamp::File(file) => now - file.mtime_nanos > QUIET_NANOS,
            Stamp::Device(..) | Stamp::Network => true,
            Stamp::Unknown => false,
        };
        !self.all.is_empty() && self.all.iter().all(is_quiet)
    }

    /// Returns true if no write can go unnoticed: every disk has a stamp, or the VM is blocked from starting.
    pub(super) fn are_reliable(&self) -> bool {
        self.is_leaving || self.are_known()
    }

    /// Returns true if every disk has a usable stamp.
    pub(super) fn are_known(&self) -> bool {
        self.all.iter().all(|(_, stamp)| *stamp != Stamp::Unknown)
    }
}

async fn read_stamps(paths: Vec<PathBuf>) -> Vec<(PathBuf, Stamp)> {
    let stamp = |path: &Path| match stored_in(path) {
        _ if network_name(path).is_some() => Some(Stamp::Network),
        device if is_device(device) => {
            Device::at(device).and_then(|device| Ok(Stamp::Device(device, device.written_sectors()?))).ok()
        }
        // Ignore the ctime, which changes when the file is relabeled for a helper domain.
        file if is_encrypted(path) => Some(Stamp::File(FileStamp { ctime_nanos: 0, ..FileStamp::of(file).ok()?? })),
        file => FileStamp::of(file).ok().flatten().map(Stamp::File),
    };
    let read = move || paths.into_iter().map(|path| (path.clone(), stamp(&path).unwrap_or(Stamp::Unknown))).collect();
    aside(read).await.unwrap_or_default()
}

/// The last mark set on each stopped VM, with its disks' stamps. No bitmap can be added to a stopped VM, so without
/// this, a VM that has not run since its initial replication would be read in full for each recovery point.
#[derive(Debug, Default)]
pub(in crate::libvirt) struct OfflineMarks(Mutex<BTreeMap<VmId, (Mark, Stamps)>>);

impl OfflineMarks {
    /// The maximum number of VMs with an entry.
    const MAX_VMS: usize = 4096;

    /// Returns true if `current_stamps` equal those recorded for `mark`.
    pub(in crate::libvirt) fn is_unchanged_since(&self, vm: VmId, mark: Mark, current_stamps: &Stamps) -> bool {
        self.0
            .lock()
            .get(&vm)
            .is_some_and(|(saved_mark, saved_stamps)| *saved_mark == mark && saved_stamps == current_stamps)
    }

    pub(in crate::libvirt) fn forget(&self, vm: VmId) {
        self.0.lock().remove(&vm);
    }

    pub(in crate::libvirt) fn record(&self, vm: VmId, mark: Mark, stamps: Stamps) {
        let mut all = self.0.lock();
        if all.len() >= Self::MAX_VMS {
            all.pop_first();
        }
        all.insert(vm, (mark, stamps));
    }
}
