//! The VM service's types for site-wide failovers and failbacks: resource reports, guest queries, and reservations of a
//! VM's original images.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
pub use landfall_proto::message::site::FoundFiles;
use landfall_proto::model::HostAddress;
use landfall_replica::evidence::{self, Uses};
pub use landfall_replica::evidence::{FileUse, User};
use procfs_core::{FromRead, Meminfo};
use serde::{Deserialize, Serialize};

use crate::codes;
use crate::service::{Image, ImageFormat, Terms, VmReport};

/// A host's memory and CPU capacity, and the requirements of its VMs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Resources {
    /// The host's memory in bytes; 0 if it is not known.
    pub memory: u64,
    /// The number of hardware threads.
    pub threads: u32,
    /// The requirements of each VM on the host.
    pub vms: Vec<VmResources>,
}

impl Resources {
    /// Reads this host's capacity, and combines it with `vms`.
    pub(crate) fn read_local(vms: Vec<VmResources>) -> Self {
        let memory = Meminfo::from_file("/proc/meminfo").map_or(0, |memory| memory.mem_total);
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        Self { memory, threads: u32::try_from(threads).unwrap_or(u32::MAX), vms }
    }
}

/// The resources that one VM requires.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmResources {
    /// The VM.
    pub vm: VmId,
    /// The VM's memory in bytes, or 0 if unknown.
    pub memory: u64,
    /// The number of virtual CPUs.
    pub processors: u32,
    /// The MAC address of each adapter, with a name that identifies the adapter's network.
    pub networks: Vec<(String, String)>,
}

/// A query about a running guest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GuestQuestion {
    /// Whether to report the guest addresses that the host can discover.
    pub addresses: bool,
    /// A TCP port to probe, at the discovered or `expected` addresses.
    pub port: Option<u16>,
    /// Addresses that the guest is expected to have.
    pub expected: Vec<Ipv4Addr>,
    /// The path at which to save a PNG screenshot.
    pub screenshot: Option<PathBuf>,
}

/// The result of a guest query.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Guest {
    /// Whether the VM has a channel for a guest agent.
    pub has_agent: bool,
    /// The operating system reported by the guest agent, or `None` if the guest agent does not respond.
    pub system: Option<String>,
    /// The guest's IP addresses, each with the MAC address of its adapter.
    pub addresses: Vec<(String, Ipv4Addr)>,
    /// Whether the probed port is open. `None` if the host shares no network with the guest.
    pub is_open: Option<bool>,
}

/// The progress of assigning failover addresses to a guest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Addressed {
    /// No addresses are configured, or the VM has no guest agent channel.
    Unplanned,
    /// The guest agent does not respond.
    Silent,
    /// The guest does not have the addresses yet.
    Pending,
    /// The guest agent confirms these addresses.
    Has(Vec<HostAddress>),
    /// The addresses could not be assigned.
    Failed(Refusal),
}

/// The code of [`Addressed::Failed`].
pub const ADDRESSES_NOT_SET: &str = codes::ADDRESSES_NOT_SET;

/// A VM's old images that are about to be overwritten or are partly written, so that no VM may start with them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservation {
    /// The images. An empty list ends the reservation.
    pub images: Vec<Image>,
    /// This site's conditions for running the VM.
    pub terms: Terms,
}

/// A request to export a network or encrypted disk, which the agent cannot open itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Opening {
    /// The disk.
    pub image: Image,
    /// The libvirt XML that was saved when the VM left this host, if the disk is opened for writing. Otherwise the VM
    /// is defined on this host, and the disk is read-only unless `in_place` is set.
    pub retired: Option<String>,
    /// Whether to open the disk for writing although its VM is defined on this host, for a restore.
    #[serde(default)]
    pub in_place: bool,
}

impl Opening {
    /// Creates a request that is not for an in-place restore.
    pub fn new(image: Image, retired: Option<String>) -> Self {
        Self { image, retired, in_place: false }
    }
}

/// The error message for an attempt to start a VM with a reserved image.
pub(crate) const HALF_WRITTEN_MESSAGE: &str = "an image of this VM is being brought home, and is half written";

/// The code of the finding about a partly written image.
pub const HALF_WRITTEN_CODE: &str = codes::IMAGE_HALF_WRITTEN;
/// The code of the finding about a VM that is locked although it is not replicated.
pub const STRAY_LOCK_CODE: &str = codes::VM_STILL_LOCKED;

/// The VMs that a host durably blocks from starting, by reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Bars {
    /// The VMs that are locked, because they may be running at another site.
    pub locked: Vec<VmId>,
    /// The VMs whose old images are reserved, because they are being overwritten.
    pub reserved: Vec<VmId>,
    /// The VMs with a disk that is open for the agent.
    pub opened: Vec<VmId>,
}

/// Returns the image files and backing files that `vms` use. Performs blocking I/O.
pub(crate) fn collect_file_uses<'a>(vms: impl Iterator<Item = &'a VmReport>) -> Uses {
    let mut uses = Vec::new();
    for report in vms {
        let user = User::Vm(report.vm.id, report.vm.name.to_string());
        for Image { path, format, .. } in &report.images {
            match format {
                ImageFormat::Qcow2 => uses.extend(FileUse::of_image(path, &user)?),
                _ => uses.push(FileUse::named(path.clone(), &user)),
            }
        }
    }
    Ok(uses)
}

/// Fails if a VM other than `vm` uses any of `images` as a disk or backing file. Performs blocking I/O.
pub(crate) fn check_images_unused<'a>(
    vm: VmId,
    images: &[Image],
    others: impl Iterator<Item = &'a VmReport>,
) -> Result<(), Refusal> {
    let uses = collect_file_uses(others.filter(|other| other.vm.id != vm && !images.is_empty()));
    images.iter().try_for_each(|image| evidence::refuse_used(&image.path, &uses, |_| true))
}

/// Resolves the symlinks in `path`, or returns `path` unchanged on failure.
pub(crate) fn canonical_path(path: &Path) -> PathBuf {
    std::fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())
}

/// A request to list or copy a guest file from disks that are not being written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilesQuestion {
    /// The disks, as qcow2 images.
    pub disks: Vec<PathBuf>,
    /// The name of each of `disks` in the VM's definition.
    #[serde(default)]
    pub targets: Vec<String>,
    /// The recovery point's `machine` disk, which has that definition.
    #[serde(default)]
    pub machine: Option<PathBuf>,
    /// The path in the guest.
    pub path: String,
    /// The file system to which `path` is relative, if not the guest's root.
    pub file_system: Option<String>,
    /// The directory to copy the file into. `None` requests a listing instead.
    pub folder: Option<PathBuf>,
}
