//! What a VM service can do for the runs of a whole site: say what VMs need, ask a guest, and give a VM its own images back.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
pub use landfall_proto::message::site::FoundFiles;
use landfall_proto::model::HostAddress;
use landfall_replica::evidence::{self, Uses};
pub use landfall_replica::evidence::{FileUse, User};
use serde::{Deserialize, Serialize};

use crate::codes;
use crate::service::{Image, ImageFormat, Terms, VmReport};

/// What a host has, and what its VMs take of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Resources {
    /// The host's memory in bytes; 0 if it is not known.
    pub memory: u64,
    /// The threads of its processors.
    pub threads: u32,
    /// Its VMs.
    pub vms: Vec<VmResources>,
}

impl Resources {
    /// Those of this machine with `vms`.
    pub(crate) fn of_this_host(vms: Vec<VmResources>) -> Self {
        let information = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let total = information.lines().find_map(|line| line.strip_prefix("MemTotal:")?.split_whitespace().next());
        let memory = total.and_then(|kib| kib.parse::<u64>().ok()).unwrap_or_default() << 10;
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        Self { memory, threads: u32::try_from(threads).unwrap_or(u32::MAX), vms }
    }
}

/// What one VM takes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmResources {
    /// The VM.
    pub vm: VmId,
    /// Its memory in bytes; 0 if it is not known.
    pub memory: u64,
    /// Its virtual processors.
    pub processors: u32,
    /// The hardware address of each adapter, and a name that all adapters of its network share.
    pub networks: Vec<(String, String)>,
}

/// What is wanted of a guest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GuestQuestion {
    /// Its addresses, as far as the host can find them out.
    pub addresses: bool,
    /// Whether this TCP port is open, at those addresses or at `expected`.
    pub port: Option<u16>,
    /// Addresses that it may have.
    pub expected: Vec<Ipv4Addr>,
    /// A picture of its screen, as a PNG file at this path.
    pub screenshot: Option<PathBuf>,
}

/// What was found of a guest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Guest {
    /// Whether the VM has a channel for a guest agent.
    pub has_agent: bool,
    /// The operating system that the agent has named; `None` if it does not answer.
    pub system: Option<String>,
    /// Its addresses, each with the hardware address of its adapter.
    pub addresses: Vec<(String, Ipv4Addr)>,
    /// Whether the port is open; `None` if the host is in no network of the guest.
    pub is_open: Option<bool>,
}

/// Whether a guest has the addresses of its failover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Addressed {
    /// It is to have none, or has no channel for an agent.
    Unplanned,
    /// Its agent does not answer.
    Silent,
    /// Not yet.
    Pending,
    /// Its agent lists them.
    Has(Vec<HostAddress>),
    /// It does not take them.
    Failed(Refusal),
}

/// The code of [`Addressed::Failed`].
pub const ADDRESSES_NOT_SET: &str = codes::ADDRESSES_NOT_SET;

/// How one adapter of a test reaches the test network of an agent of version 0.2: by UDP between two ports of loopback.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cable {
    /// The adapter's hardware address, in lower case.
    pub mac: String,
    /// The port that it sends to.
    pub switch: u16,
    /// The port that it listens at.
    pub adapter: u16,
}

/// The old images of a VM that are about to be written, or are half written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservation {
    /// The images; none ends the reservation.
    pub images: Vec<Image>,
    /// The terms of this site.
    pub terms: Terms,
}

/// An indirect disk that the agent wants to reach.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Opening {
    /// The disk.
    pub image: Image,
    /// The definition with which its VM has left, if it is to be written. Otherwise the VM is here, and it is only read.
    pub retired: Option<String>,
    /// Whether it is to be written although its VM is here, for a restore.
    #[serde(default)]
    pub in_place: bool,
}

impl Opening {
    /// See the fields.
    pub fn new(image: Image, retired: Option<String>) -> Self {
        Self { image, retired, in_place: false }
    }
}

/// What a VM service says of a VM that would start with a reserved image.
pub(crate) const HALF_WRITTEN: &str = "an image of this VM is being brought home, and is half written";

/// The code of the finding about such an image.
pub const HALF_WRITTEN_CODE: &str = codes::IMAGE_HALF_WRITTEN;
/// The code of the finding about a VM that is locked although it is not replicated.
pub const STRAY_LOCK_CODE: &str = codes::VM_STILL_LOCKED;

/// The durable marks that keep VMs from starting on a host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Bars {
    /// The VMs that are locked.
    pub locked: Vec<VmId>,
    /// The VMs whose old images are reserved.
    pub reserved: Vec<VmId>,
    /// The VMs with a disk that is open for the agent.
    pub opened: Vec<VmId>,
}

/// The files that `vms` have as disks, or below them. Blocks.
pub(crate) fn uses_of<'a>(vms: impl Iterator<Item = &'a VmReport>) -> Uses {
    let mut uses = Vec::new();
    for report in vms {
        let by = User::Vm(report.vm.id, report.vm.name.to_string());
        for Image { path, format, .. } in &report.images {
            match format {
                ImageFormat::Qcow2 => uses.extend(FileUse::of_image(path, &by)?),
                _ => uses.push(FileUse::named(path.clone(), &by)),
            }
        }
    }
    Ok(uses)
}

/// Refuses `images` of `vm` that one of the `others` has as a disk, or below one. Blocks.
pub(crate) fn refuse_used<'a>(
    vm: VmId,
    images: &[Image],
    others: impl Iterator<Item = &'a VmReport>,
) -> Result<(), Refusal> {
    let uses = uses_of(others.filter(|other| other.vm.id != vm && !images.is_empty()));
    images.iter().try_for_each(|image| evidence::refuse_used(&image.path, &uses, |_| true))
}

/// `path` without links.
pub(crate) fn real(path: &Path) -> PathBuf {
    std::fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())
}

/// Which file of a guest is wanted, out of disks that nobody writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilesQuestion {
    /// The disks, as qcow2 images.
    pub disks: Vec<PathBuf>,
    /// The path in the guest.
    pub path: String,
    /// The file system that `path` begins at, if not the guest's root.
    pub file_system: Option<String>,
    /// The folder to copy it into; `None` lists it.
    pub folder: Option<PathBuf>,
}
