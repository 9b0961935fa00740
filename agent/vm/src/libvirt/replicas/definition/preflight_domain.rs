//! Builds the domain for a preflight start. It shares nothing with the real VM, and its guest never runs.

use super::adapters::unplug;
use super::tree::Element;
use crate::libvirt::replicas::host::Host;

/// Turns the test failover domain `test` into a preflight domain, attached to the networks of `failed_over`.
pub(in crate::libvirt::replicas) fn derive_domain(mut test: Element, failed_over: &Element, host: &Host) -> Element {
    test.remove(&["metadata", "title", "description", "genid"]);
    for backing in test.all_mut("memoryBacking") {
        backing.remove(&["hugepages", "allocation"]);
    }
    let devices = test.ensure("devices");
    for adapter in devices.all_mut("interface") {
        let has_same_mac = |other: &&Element| other.child("mac") == adapter.child("mac");
        if let Some(real_adapter) = failed_over.all("devices/interface").into_iter().find(has_same_mac) {
            attach_with_link_down(adapter, real_adapter, host);
        }
        adapter.remove(&["mac"]);
    }
    for backend in devices.all_mut("tpm/backend") {
        backend.unset(&["persistent_state"]);
    }
    for display in devices.all_mut("graphics").into_iter().filter(|display| display.is("type", &["vnc", "spice"])) {
        *display = Element::new("graphics").with("type", display.get("type").unwrap_or_default());
        display.children.push(Element::new("listen").with("type", "none"));
    }
    test
}

/// Attaches `adapter`, with its link down, to the network of `real_adapter`, if that is or uses a Linux bridge.
fn attach_with_link_down(adapter: &mut Element, real_adapter: &Element, host: &Host) {
    unplug(adapter);
    let key = real_adapter.get("type").unwrap_or_default();
    let Some(name) = real_adapter.of_child("source", key) else { return };
    let uses_linux_bridge = match key {
        "bridge" => host.bridges.contains(name),
        "network" => host.described.get(name).is_some_and(|network| network.bridge.is_some() && !network.is_switch),
        _ => false,
    };
    if uses_linux_bridge {
        let mut source = Element::new("source").with(key, name);
        real_adapter.of_child("source", "portgroup").into_iter().for_each(|group| source.set("portgroup", group));
        adapter.set("type", key);
        // A port's MTU would change the MTU of the bridge.
        adapter.remove(&["mtu"]);
        adapter.children.push(source);
        adapter.children.extend(real_adapter.child("vlan").cloned());
    }
}
