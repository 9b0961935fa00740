//! The disks that the XML of a libvirt domain names.

use std::path::PathBuf;

use roxmltree::Node;

use crate::xml::{child, content};

/// The serial number of the disk that gives a guest its addresses. It belongs to one failover, and is no disk of the VM.
pub const SEED: &str = "landfall-seed";

/// A disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Disk {
    /// Its name in the VM, such as `vda`.
    pub target: String,
    /// Where it lies.
    pub source: Source,
    /// libvirt's number for its image, after which QEMU's nodes are named; only while the VM runs.
    pub index: Option<u32>,
    /// The format of its image.
    pub format: String,
    /// Whether the VM passes SCSI commands on to a device.
    pub is_lun: bool,
    /// Whether other VMs may write it as well.
    pub shareable: bool,
    /// Whether what the VM writes is discarded when it stops.
    pub transient: bool,
    /// Whether the VM can only read it.
    pub read_only: bool,
    /// Whether QEMU encrypts it.
    pub encrypted: bool,
}

/// Where a disk lies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// In a file.
    File(PathBuf),
    /// On a block device.
    Block(PathBuf),
    /// In a volume of one of libvirt's storage pools, which knows the path.
    Volume {
        /// The pool.
        pool: String,
        /// The volume.
        volume: String,
    },
    /// In a volume that QEMU itself reaches over the network.
    Network {
        /// How, such as `rbd`.
        protocol: String,
        /// Its name there.
        name: String,
    },
    /// Somewhere else, such as `nvme`.
    Elsewhere(String),
}

/// The disks of `domain` without CD-ROMs and floppies, ordered by target.
pub(crate) fn of(domain: Node<'_, '_>) -> Vec<Disk> {
    let devices = domain.children().filter(|node| node.has_tag_name("devices")).flat_map(|node| node.children());
    let mut disks: Vec<Disk> = devices.filter(|node| node.has_tag_name("disk")).filter_map(disk).collect();
    disks.sort_by(|a, b| a.target.cmp(&b.target));
    disks
}

/// Whether a disk is the one that gives a failed-over guest its addresses.
fn is_seed(disk: Node<'_, '_>) -> bool {
    child(disk, "serial").is_some_and(|serial| content(serial) == SEED)
}

fn disk(node: Node<'_, '_>) -> Option<Disk> {
    let device = node.attribute("device").unwrap_or("disk");
    if !matches!(device, "disk" | "lun") {
        return None;
    }
    // It tells a failed-over guest its addresses, and belongs to the failover.
    if is_seed(node) {
        return None;
    }
    let has = |name| child(node, name).is_some();
    let place = child(node, "source");
    Some(Disk {
        target: child(node, "target")?.attribute("dev")?.to_owned(),
        source: source(node.attribute("type").unwrap_or("file"), place),
        index: place.and_then(|place| place.attribute("index")?.parse().ok()),
        // As libvirt takes a disk without one.
        format: child(node, "driver").and_then(|driver| driver.attribute("type")).unwrap_or("raw").to_owned(),
        is_lun: device == "lun",
        shareable: has("shareable"),
        transient: has("transient"),
        read_only: has("readonly"),
        encrypted: has("encryption") || place.is_some_and(|place| child(place, "encryption").is_some()),
    })
}

fn source(kind: &str, place: Option<Node<'_, '_>>) -> Source {
    let of = |name| place.and_then(|place| place.attribute(name));
    match (kind, of("file"), of("dev"), of("pool"), of("volume")) {
        ("file", Some(file), ..) => Source::File(file.into()),
        ("block", _, Some(device), ..) => Source::Block(device.into()),
        ("volume", _, _, Some(pool), Some(volume)) => Source::Volume { pool: pool.into(), volume: volume.into() },
        ("network", ..) => Source::Network {
            protocol: of("protocol").unwrap_or("network").to_owned(),
            name: of("name").unwrap_or_default().to_owned(),
        },
        _ => Source::Elsewhere(kind.to_owned()),
    }
}
