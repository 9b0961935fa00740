//! Detects writes to the disks of a VM that is off, so that unchanged disks need not be read.
//!
//! A file's times show the writes of every host. A device's counters show only those of this host, and a network volume shows
//! none. So the result also requires that no other host has run the VM, which the agent checks for every recovery point.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use landfall_proto::id::VmId;
use landfall_replica::image::FileStamp;
use landfall_replica::image::indirect::{is_encrypted, network_name, stored_in};
use landfall_replica::image::qemu::is_device;
use landfall_replica::image::skip::QUIET_NANOS;
use parking_lot::Mutex;

use crate::aside::aside;
use crate::instant::Mark;
use crate::libvirt::disks::image::DiskImage;
use crate::libvirt::disks::shared_storage::data_files;
use crate::libvirt::host::Host;
use crate::libvirt::replicas::is_locked;
use crate::retired::REPLICAS;

/// What changes when an image is written.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Stamp {
    /// What its file system says.
    File(FileStamp),
    /// What this host's kernel has counted. It does not see other hosts.
    Device(String),
    /// Nothing can be asked of a network volume. It counts as unchanged until its VM runs or moves.
    Network,
    /// Nothing.
    Unknown,
}

/// The disks of a VM that is off, at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::libvirt) struct Stamps {
    /// The number of the VM's run, which changes when it is started.
    pub run: u64,
    /// Each image, backing file and external data file.
    all: Vec<(PathBuf, Stamp)>,
    /// Whether the VM has a device and is about to move. Then that is compared once more, for the writes of other hosts.
    is_leaving: bool,
}

impl Stamps {
    /// Those of the disks that were `found`.
    pub(in crate::libvirt) async fn of(host: &Host, vm: VmId, run: u64, found: &[DiskImage]) -> Self {
        let disks = found.to_vec();
        let paths = aside(move || {
            let layers = disks.iter().flat_map(|disk| &disk.layers).map(|layer| layer.path.clone());
            layers.chain(disks.iter().flat_map(data_files).map(|(_, data)| data)).collect()
        });
        let all = read(paths.await.unwrap_or_default()).await;
        let has_device = all.iter().any(|(_, stamp)| !matches!(stamp, Stamp::File(_)));
        Self { run, all, is_leaving: has_device && is_locked(&host.private.join(REPLICAS), vm) }
    }

    /// Whether they are still the same.
    pub(in crate::libvirt) async fn hold(&self) -> bool {
        read(self.all.iter().map(|(path, _)| path.clone()).collect()).await == self.all
    }

    /// Whether any write after `now`, in nanoseconds, would change them. A file that was written just now may keep its time.
    pub(in crate::libvirt) fn are_quiet(&self, now: i128) -> bool {
        let is_quiet = |(_, stamp): &(PathBuf, Stamp)| match stamp {
            Stamp::File(file) => now - file.mtime_nanos > QUIET_NANOS,
            Stamp::Device(_) | Stamp::Network => true,
            Stamp::Unknown => false,
        };
        !self.all.is_empty() && self.all.iter().all(is_quiet)
    }

    /// Whether they tell of every write that matters: of each disk, or the VM is barred from starting anywhere.
    pub(super) fn are_telling(&self) -> bool {
        self.is_leaving || self.are_known()
    }

    /// Whether each disk has one.
    pub(super) fn are_known(&self) -> bool {
        self.all.iter().all(|(_, stamp)| *stamp != Stamp::Unknown)
    }
}

async fn read(paths: Vec<PathBuf>) -> Vec<(PathBuf, Stamp)> {
    let stamp = |path: &Path| match stored_in(path) {
        _ if network_name(path).is_some() => Some(Stamp::Network),
        device if is_device(device) => counted(device).map(Stamp::Device),
        // A helper gets its label, which changes this time.
        file if is_encrypted(path) => Some(Stamp::File(FileStamp { ctime_nanos: 0, ..FileStamp::of(file).ok()?? })),
        file => FileStamp::of(file).ok().flatten().map(Stamp::File),
    };
    let read = move || paths.into_iter().map(|path| (path.clone(), stamp(&path).unwrap_or(Stamp::Unknown))).collect();
    aside(read).await.unwrap_or_default()
}

/// Which medium the device has, its size, and the sectors that were written and discarded; `None` if it does not count.
/// The files are those of the kernel's `Documentation/ABI/stable/sysfs-block`.
fn counted(device: &Path) -> Option<String> {
    let number = fs::metadata(device).ok()?.rdev();
    let folder = PathBuf::from(format!("/sys/dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number)));
    let value = |name: &str| fs::read_to_string(folder.join(name)).ok().map(|text| text.trim().to_owned());
    // Device mapper counted before it began to say so. A partition has neither, and is written through its disk too.
    if value("queue/iostats")? != "1" && !folder.join("dm").exists() {
        return None;
    }
    let stat = value("stat")?;
    let fields: Vec<&str> = stat.split_whitespace().collect();
    Some(format!("{number} {} {} {} {}", value("diskseq")?, value("size")?, fields.get(6)?, fields.get(13)?))
}

/// The marks that were set while a VM was off, with its disks as they were. No bitmap can be begun then: without this, a
/// VM that has not run since its first copy would be read whole for each point.
#[derive(Debug, Default)]
pub(in crate::libvirt) struct Untouched(Mutex<BTreeMap<VmId, (Mark, Stamps)>>);

impl Untouched {
    /// The most VMs that are remembered.
    const MAX: usize = 4096;

    /// Whether nothing was written between `mark` and `now`.
    pub(in crate::libvirt) fn since(&self, vm: VmId, mark: Mark, now: &Stamps) -> bool {
        self.0.lock().get(&vm).is_some_and(|(known, then)| *known == mark && then == now)
    }

    pub(in crate::libvirt) fn forget(&self, vm: VmId) {
        self.0.lock().remove(&vm);
    }

    pub(in crate::libvirt) fn record(&self, vm: VmId, mark: Mark, stamps: Stamps) {
        let mut all = self.0.lock();
        if all.len() >= Self::MAX {
            all.pop_first();
        }
        all.insert(vm, (mark, stamps));
    }
}
