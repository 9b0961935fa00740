//! Checks that a VM's passthrough devices exist. A preflight start cannot: it would detach them from the host.

use std::fs;
use std::path::Path;

use super::tree::Element;

/// A host device that is passed through to a VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::libvirt) enum HostDevice {
    /// Any USB device of this `vendor:product`.
    Usb(String),
    /// The device at this path in `/sys` or `/dev`.
    At(String),
}

impl HostDevice {
    pub(super) fn from_element(device: &Element) -> Option<Self> {
        usb_product(device).map(Self::Usb).or_else(|| device_path(device).map(Self::At))
    }

    /// Returns the passthrough devices in the domain `xml`.
    pub(in crate::libvirt) fn parse_all(xml: &str) -> Vec<Self> {
        let Some(Ok(domain)) = xml.contains("hostdev").then(|| Element::domain(xml)) else { return Vec::new() };
        let adapters = domain.all("devices/interface").into_iter().filter(|adapter| adapter.is("type", &["hostdev"]));
        domain.all("devices/hostdev").into_iter().chain(adapters).filter_map(Self::from_element).collect()
    }

    /// Returns the device's name if this host lacks it. Performs brief blocking I/O.
    pub(in crate::libvirt) fn name_if_missing(&self) -> Option<String> {
        match self {
            Self::Usb(product) => (!usb_products(Path::new("/")).contains(product)).then(|| format!("USB {product}")),
            Self::At(path) => (!Path::new(path).exists()).then(|| path.clone()),
        }
    }
}

/// Returns the host PCI address of a passthrough `device`, in the kernel's notation.
pub(super) fn pci_address(device: &Element) -> Option<String> {
    let address = device.child("source")?.child("address")?;
    let part = |name| u32::from_str_radix(address.get(name)?.trim_start_matches("0x"), 16).ok();
    Some(format!("{:04x}:{:02x}:{:02x}.{}", part("domain")?, part("bus")?, part("slot")?, part("function")?))
}

/// Returns the `vendor:product` ID of a USB passthrough `device`.
pub(super) fn usb_product(device: &Element) -> Option<String> {
    let part =
        |name| u16::from_str_radix(device.child("source")?.of_child(name, "id")?.trim_start_matches("0x"), 16).ok();
    Some(format!("{:04x}:{:04x}", part("vendor")?, part("product")?))
}

/// Returns the `/sys` or `/dev` path of a passthrough `device` that is specified by address.
fn device_path(device: &Element) -> Option<String> {
    let source = device.child("source")?;
    let address = |part| source.of_child("address", part);
    Some(match device.get("type")? {
        "usb" => format!("/dev/bus/usb/{:0>3}/{:0>3}", address("bus")?, address("device")?),
        "mdev" => format!("/sys/bus/mdev/devices/{}", address("uuid")?),
        "scsi" => {
            let host = source.of_child("adapter", "name")?.strip_prefix("scsi_host")?;
            format!("/sys/bus/scsi/devices/{host}:{}:{}:{}", address("bus")?, address("target")?, address("unit")?)
        }
        _ => format!("/sys/bus/pci/devices/{}", pci_address(device)?),
    })
}

/// Returns the `vendor:product` IDs of the USB devices in the sysfs under `root`. Performs brief blocking I/O.
pub(in crate::libvirt) fn usb_products(root: &Path) -> Vec<String> {
    let product = |device: fs::DirEntry| {
        let read = |name| fs::read_to_string(device.path().join(name)).ok();
        Some(format!("{}:{}", read("idVendor")?.trim(), read("idProduct")?.trim()))
    };
    fs::read_dir(root.join("sys/bus/usb/devices")).into_iter().flatten().flatten().filter_map(product).collect()
}
