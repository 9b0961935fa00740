//! Updates a copy of a running VM's persistent definition to match the disks that are replicated.
//!
//! libvirt keeps a live and a persistent definition, and a disk can be attached to only one of them.

use std::collections::{BTreeMap, BTreeSet};

use super::devices::remove_duplicate_addresses;
use super::files::is_medium;
use super::merge::identity;
use super::tree::Element;

/// Gives `stored` exactly the disks of `running`, and adds hot-plugged adapters and SCSI controllers.
pub(in crate::libvirt) fn merge_live_devices(stored: &mut Element, running: &Element) {
    let is_disk = |device: &Element| device.name == "disk" && !is_medium(device);
    let live = running.all("devices/disk").into_iter().filter(|disk| is_disk(disk));
    let live: BTreeMap<String, &Element> = live.map(|disk| (identity(disk), disk)).collect();
    let has_os_boot_order = !stored.all("os/boot").is_empty();
    let devices = stored.ensure("devices");
    let is_live = |disk: &Element| live.get(&identity(disk)).is_some_and(|live| bus(live) == bus(disk));
    devices.children.retain(|device| !is_disk(device) || is_live(device));
    let stored_devices: BTreeSet<(String, String)> =
        devices.children.iter().map(|device| (device.name.clone(), identity(device))).collect();
    let adapters = |domain: &Element| domain.all("interface").len();
    // Compare counts, so that an edited MAC address is not mistaken for an additional adapter.
    let has_more_adapters = running.child("devices").map_or(0, adapters) > adapters(devices);
    let should_merge = |device: &&Element| match device.name.as_str() {
        "interface" => has_more_adapters,
        "controller" => device.is("type", &["scsi"]),
        _ => is_disk(device),
    };
    let live_devices = running.all("devices").into_iter().flat_map(|devices| &devices.children).filter(should_merge);
    for device in live_devices.filter(|device| !stored_devices.contains(&(device.name.clone(), identity(device)))) {
        devices.children.push(strip_runtime_state(device.clone(), has_os_boot_order));
    }
    remove_duplicate_addresses(devices);
}

fn bus(disk: &Element) -> Option<&str> {
    disk.of_child("target", "bus")
}

/// Removes the details that libvirt adds to a device of a running VM.
fn strip_runtime_state(mut device: Element, has_os_boot_order: bool) -> Element {
    device.remove(&["alias", "backingStore", "mirror"]);
    if has_os_boot_order {
        device.remove(&["boot"]);
    }
    let is_adapter = device.name == "interface";
    if is_adapter {
        device.remove(&["target"]);
    }
    if let Some(source) = device.child_mut("source") {
        source.unset(&["index", "portid"]);
        // The live XML shows an adapter on a libvirt network as attached to that network's bridge.
        if is_adapter && source.get("network").is_some() {
            source.unset(&["bridge", "dev", "mode"]);
            device.set("type", "network");
        }
    }
    device
}
