//! Makes the stored definition of a running VM match the disks that are read.
//!
//! libvirt has two: the one that runs, and the one for the next start. A disk can be attached to either alone.

use std::collections::{BTreeMap, BTreeSet};

use super::devices::free_taken_addresses;
use super::files::is_medium;
use super::merge::identity;
use super::tree::Element;

/// Gives `stored` the disks of `running`, and the adapters and SCSI controllers that only that one has.
pub(in crate::libvirt) fn match_running(stored: &mut Element, running: &Element) {
    let is_disk = |device: &Element| device.name == "disk" && !is_medium(device);
    let live = running.all("devices/disk").into_iter().filter(|disk| is_disk(disk));
    let live: BTreeMap<String, &Element> = live.map(|disk| (identity(disk), disk)).collect();
    let boots_by_kind = !stored.all("os/boot").is_empty();
    let devices = stored.ensure("devices");
    let is_live = |disk: &Element| live.get(&identity(disk)).is_some_and(|live| bus(live) == bus(disk));
    devices.children.retain(|device| !is_disk(device) || is_live(device));
    let known: BTreeSet<(String, String)> =
        devices.children.iter().map(|one| (one.name.clone(), identity(one))).collect();
    let adapters = |domain: &Element| domain.all("interface").len();
    // A changed hardware address is an edit of an adapter, not one more.
    let has_more_adapters = running.child("devices").map_or(0, adapters) > adapters(devices);
    let is_wanted = |device: &&Element| match device.name.as_str() {
        "interface" => has_more_adapters,
        "controller" => device.is("type", &["scsi"]),
        _ => is_disk(device),
    };
    let wanted = running.all("devices").into_iter().flat_map(|devices| &devices.children).filter(is_wanted);
    for device in wanted.filter(|device| !known.contains(&(device.name.clone(), identity(device)))) {
        devices.children.push(as_stored(device.clone(), boots_by_kind));
    }
    free_taken_addresses(devices);
}

fn bus(disk: &Element) -> Option<&str> {
    disk.of_child("target", "bus")
}

/// A device without what libvirt adds while it runs.
fn as_stored(mut device: Element, boots_by_kind: bool) -> Element {
    device.remove(&["alias", "backingStore", "mirror"]);
    if boots_by_kind {
        device.remove(&["boot"]);
    }
    let is_adapter = device.name == "interface";
    if is_adapter {
        device.remove(&["target"]);
    }
    if let Some(source) = device.child_mut("source") {
        source.unset(&["index", "portid"]);
        // libvirt shows an adapter of one of its networks by the bridge of that.
        if is_adapter && source.get("network").is_some() {
            source.unset(&["bridge", "dev", "mode"]);
            device.set("type", "network");
        }
    }
    device
}
