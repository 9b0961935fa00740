//! Removes everything specific to the source host from a definition. This also applies to trusted sites.

use landfall_proto::refusal::quoted;

use super::adapters::{mac_address, unplug};
use super::files::{self, BootFileKind, is_medium};
use super::host_devices::{pci_address, usb_product};
use super::tree::Element;
use super::{Derivation, SEED};
use crate::codes;
use crate::libvirt::replicas::role::NAMESPACE_PREFIX;

/// The device elements that are tied to the source host, each with a description for messages.
const HOST_BOUND_DEVICES: [(&str, &str); 5] = [
    ("hostdev", "a passthrough device"),
    ("filesystem", "a shared host directory"),
    ("shmem", "a shared memory device"),
    ("redirdev", "a redirected USB device"),
    ("lease", "a lock manager lease"),
];

/// The elements that specify where a disk's data is stored.
pub(super) const SOURCE_ELEMENTS: [&str; 5] = ["source", "backingStore", "mirror", "auth", "encryption"];

/// Removes Landfall's metadata and cloud-init seed disk from a domain.
pub(in crate::libvirt::replicas) fn remove_landfall_elements(domain: &mut Element) {
    let is_ours = |element: &Element| {
        element.attributes.iter().any(|(name, value)| name.starts_with("xmlns") && value.starts_with(NAMESPACE_PREFIX))
    };
    for metadata in domain.all_mut("metadata") {
        metadata.children.retain(|element| !is_ours(element));
    }
    domain.children.retain(|element| element.name != "metadata" || !element.children.is_empty());
    for devices in domain.all_mut("devices") {
        devices.children.retain(|device| device.child("serial").is_none_or(|serial| serial.text != SEED));
    }
}

impl Derivation<'_> {
    pub(super) fn make_portable(&mut self, domain: &mut Element) {
        remove_landfall_elements(domain);
        domain.unset(&["id"]);
        domain.remove(&["seclabel", "resource"]);
        for loader in domain.all_mut("os/loader") {
            let loader_path = std::mem::take(&mut loader.text);
            self.loader = Some(loader_path.trim().to_owned()).filter(|loader_path| !loader_path.is_empty());
            // Like its path, a file's format belongs to its host.
            loader.unset(&["format"]);
        }
        for variables in domain.all_mut("os/nvram") {
            *variables = Element::new("nvram");
        }
        domain.all_mut("os/varstore").into_iter().for_each(|variables| variables.unset(&["template"]));
        if !self.trusted && !self.is_local {
            self.unlock_memory(domain);
        }
        for devices in domain.all_mut("devices") {
            devices.children.retain_mut(|device| self.make_device_portable(device));
        }
        let (replicated, is_local) = (&self.wanted.files, self.is_local);
        files::visit_boot_files(domain, |file, path| {
            if is_local || file.kind == BootFileKind::State || replicated.contains_key(&file.name) {
                path.clear();
            }
            true
        });
    }

    /// For locked memory, libvirt lifts QEMU's limit, so another site could exhaust this host's memory.
    fn unlock_memory(&mut self, domain: &mut Element) {
        if domain.all("memoryBacking/locked").is_empty() {
            return;
        }
        domain.all_mut("memoryBacking").into_iter().for_each(|backing| backing.remove(&["locked"]));
        if !self.is_isolated() {
            let message = "the VM's memory is not locked, so this host may swap it out".to_owned();
            let remedy = format!("no action is needed unless the guest depends on it; {}", self.trust_remedy());
            self.add_note(codes::MEMORY_UNLOCKED, message, &remedy);
        }
    }

    /// Makes a device portable. Returns false if the device must be removed.
    fn make_device_portable(&mut self, device: &mut Element) -> bool {
        match device.name.as_str() {
            "emulator" => return false,
            // libvirt adds this watchdog to every q35 machine, but libvirt 9.0 rejects the model name.
            "watchdog" => return !(device.is("model", &["itco"]) && device.is("action", &["reset"])),
            "redirdev" if device.is("type", &["spicevmc"]) => {}
            "disk" => make_disk_portable(device),
            "interface" => self.make_adapter_portable(device),
            "tpm" => return self.make_tpm_portable(device),
            "serial" | "parallel" | "console" => convert_to_pty(device),
            // libvirt generates a new socket path.
            "channel" if device.is("type", &["unix"]) => device.remove(&["source", "log"]),
            "graphics" if device.is("type", &["vnc", "spice", "rdp"]) => make_display_portable(device),
            "audio" => {
                let kind = if device.is("type", &["spice"]) { "spice" } else { "none" };
                *device = Element::new("audio").with("id", device.get("id").unwrap_or("1")).with("type", kind);
            }
            name => {
                let Some((_, description)) = HOST_BOUND_DEVICES.iter().find(|(kind, _)| *kind == name) else {
                    return true;
                };
                self.note_device_left_out(device, description);
                return false;
            }
        }
        true
    }

    pub(super) fn note_device_left_out(&mut self, device: &Element, description: &str) {
        let detail = pci_address(device).map(|address| format!("PCI {address}"));
        let detail = detail.or_else(|| usb_product(device).map(|product| format!("USB {product}")));
        let detail = detail.or_else(|| device.of_child("target", "dir").map(quoted));
        let detail = detail.map(|detail| format!(" ({detail})")).unwrap_or_default();
        let message = format!("{description}{detail} is not replicated, so {} starts without it", self.subject());
        let remedy = format!(
            "if the VM needs it, attach a replacement on this host with `virsh attach-device {} FILE`",
            self.wanted.id
        );
        self.add_note(codes::DEVICE_LEFT_OUT, message, &remedy);
    }

    fn make_adapter_portable(&mut self, adapter: &mut Element) {
        if adapter.is("type", &["user"]) || adapter.is("type", &["ethernet"]) && adapter.child("script").is_some() {
            return;
        }
        adapter.remove(&["target", "backend", "portForward"]);
        if !adapter.is("type", &["bridge", "network", "direct", "ethernet"]) {
            let why = format!(
                "interface type {} works only on the original host",
                quoted(adapter.get("type").unwrap_or_default())
            );
            self.note_unconnected(&mac_address(adapter), &why, None);
            unplug(adapter);
        }
    }

    fn make_tpm_portable(&mut self, tpm: &mut Element) -> bool {
        let remedy = "if the guest's disks are encrypted, have their recovery keys ready";
        let Some(backend) = tpm.child_mut("backend").filter(|backend| backend.is("type", &["emulator"])) else {
            self.add_note(
                codes::TPM_LEFT_OUT,
                "the VM's TPM is a device on its original host, so the VM starts without it".to_owned(),
                remedy,
            );
            return false;
        };
        if backend.of_child("source", "type") == Some("dir") {
            backend.remove(&["source"]);
            if self.machine.tpm.is_empty() {
                let message = "the state of the VM's TPM is not in the recovery point".to_owned();
                self.add_missing(
                    codes::TPM_STATE_MISSING,
                    message,
                    "upgrade Landfall at the primary site, and start the VM at that site",
                );
            }
        }
        backend.unset(&["debug"]);
        // The profile file is needed only to create a new TPM.
        backend.all_mut("profile").into_iter().for_each(|profile| profile.unset(&["source"]));
        true
    }
}

/// Keeps a console without a TCP port private, and limits any other to loopback (R27). The original address does not
/// exist here, and this host's default may be a public one. libvirt generates the path of a socket.
fn make_display_portable(display: &mut Element) {
    let listen = Element::new("listen");
    let listen = match display.get("socket").map(|_| "socket").or(display.of_child("listen", "type")) {
        Some(private @ ("none" | "socket")) => listen.with("type", private),
        _ => listen.with("type", "address").with("address", "127.0.0.1"),
    };
    display.unset(&["port", "tlsPort", "websocket", "listen", "socket"]);
    display.set("autoport", "yes");
    display.remove(&["listen"]);
    display.children.push(listen);
}

fn make_disk_portable(disk: &mut Element) {
    let has_medium = is_medium(disk) && disk.child("source").is_some();
    disk.remove(&SOURCE_ELEMENTS);
    disk.remove(&["transient", "shareable"]);
    disk.unset(&["rawio", "sgio"]);
    disk.set("type", "file");
    if !is_medium(disk) {
        disk.set("device", "disk");
    }
    if has_medium {
        disk.children.push(Element::new("source").with("file", ""));
    }
    for driver in disk.all_mut("driver") {
        driver.unset(&["type"]);
        // A crash of this host would corrupt the only copy of the guest's new data.
        if driver.is("cache", &["unsafe"]) {
            driver.unset(&["cache"]);
        }
        // This host's QEMU may lack io_uring. Direct I/O, which `native` needs, is checked against the storage later.
        if !driver.is("io", &["native", "threads"]) {
            driver.unset(&["io"]);
        }
    }
}

/// Converts a serial port, parallel port or console to a pseudoterminal, unless its type is `vc` or `null`.
pub(super) fn convert_to_pty(device: &mut Element) {
    device.remove(&["log", "source", "protocol"]);
    device.unset(&["tty"]);
    if !device.is("type", &["vc", "null"]) {
        device.set("type", "pty");
    }
}
