//! Adapts a derived domain's disks, TPM, displays, video adapters and watchdogs to this host.

use std::collections::BTreeSet;

use landfall_proto::refusal::quoted;

use super::files::is_medium;
use super::merge::identity;
use super::portable::SOURCE_ELEMENTS;
use super::tree::Element;
use super::{Derivation, Layer, SEED};
use crate::codes;

/// The first libvirt version that accepts the watchdog `itco`. From then on, libvirt adds it to every q35 machine, with
/// the action of the VM's other watchdog.
const ITCO_SINCE: (u32, u32) = (9, 1);
/// The first libvirt version that emulates NVMe disks and controllers.
const NVME_SINCE: (u32, u32) = (11, 5);

impl Derivation<'_> {
    pub(super) fn adapt_devices(&mut self, domain: &mut Element) {
        let devices = domain.ensure("devices");
        self.add_undescribed_disks(devices);
        let (mut targets, mut is_first_video) = (BTreeSet::new(), true);
        let mut has_vnc = devices.all("graphics").iter().any(|display| display.is("type", &["vnc"]));
        let has_spice = self.host.displays.is_empty() || self.host.displays.contains("spice");
        devices.children.retain_mut(|device| match device.name.as_str() {
            "disk" => targets.insert(identity(device)) && self.adapt_disk(device),
            "interface" => {
                self.connect_adapter(device);
                true
            }
            "tpm" => self.adapt_tpm(device),
            "graphics" => self.adapt_display(device, &mut has_vnc),
            "video" => self.adapt_video(device, std::mem::take(&mut is_first_video)),
            "watchdog" if device.is("model", &["itco"]) => self.host.version >= ITCO_SINCE,
            "controller" if device.is("type", &["nvme"]) => self.host.version >= NVME_SINCE,
            "channel" | "redirdev" | "smartcard" => has_spice || !device.is("type", &["spicevmc", "spiceport"]),
            "audio" if !has_spice && device.is("type", &["spice"]) => {
                device.set("type", "none");
                true
            }
            _ => true,
        });
        self.check_nvme_disks(devices);
        if self.is_isolated() && !self.terms.in_drill && devices.child("interface").is_some() {
            let message = format!("{}'s adapters are not connected to any network", self.subject());
            self.add_note(
                codes::TEST_UNCONNECTED,
                message,
                "no action is needed; this lets the production VM run at the same time",
            );
        }
        if let Some(seed) = &self.wanted.seed {
            // Search from `vdz` backwards, so that the guest's existing disks keep their names.
            let free_target =
                ('a'..='z').rev().map(|letter| format!("vd{letter}")).find(|name| !targets.contains(name));
            let mut disk = default_disk(free_target.as_deref().unwrap_or("vdzz"));
            disk.children.extend([
                Element::new("driver").with("name", "qemu").with("type", "raw"),
                Element::new("source").with("file", &seed.to_string_lossy()),
                Element::new("readonly"),
                Element::new("serial").with_text(SEED),
            ]);
            devices.children.push(disk);
        }
        remove_duplicate_addresses(devices);
    }

    /// Adds disks that the definition lacks. Version 0.1.0 omitted disks attached only to the running VM.
    fn add_undescribed_disks(&mut self, devices: &mut Element) {
        let described: BTreeSet<String> = devices.all("disk").into_iter().map(identity).collect();
        for target in self.wanted.disks.keys().filter(|target| !described.contains(*target)) {
            devices.children.push(default_disk(target));
            let message = format!(
                "disk {} is missing from the VM's definition, so it is attached with default settings",
                quoted(target)
            );
            self.add_note(codes::DISK_ADDED, message, "in future, attach disks with `virsh attach-disk --persistent`");
        }
    }

    fn adapt_disk(&mut self, disk: &mut Element) -> bool {
        let target = identity(disk);
        if let Some(layers @ [top, ..]) = self.wanted.disks.get(&target).map(Vec::as_slice) {
            disk.remove(&SOURCE_ELEMENTS);
            disk.set("type", "file");
            disk.set("device", "disk");
            let driver = set_format(disk, top.format.word());
            if !self.wanted.direct_io && driver.is("cache", &["none", "directsync"]) {
                let cache = if driver.is("cache", &["directsync"]) { "writethrough" } else { "writeback" };
                driver.set("cache", cache);
                driver.unset(&["io"]);
                let message = format!(
                    "disk {} uses the host's page cache, because its storage does not support direct I/O",
                    quoted(&target)
                );
                self.add_note(codes::DISK_CACHED, message, "no action is needed: flushes still reach the disk");
            }
            disk.children.extend(source_elements(layers));
            return true;
        }
        if is_medium(disk) {
            if !self.is_local {
                disk.all_mut("driver").into_iter().for_each(|driver| driver.unset(&["cache", "io"]));
            }
            let is_copy = |path| self.wanted.files.values().any(|copy| copy.as_os_str() == path);
            if disk.of_child("source", "file").is_some_and(is_copy) || disk.of_child("driver", "type").is_none() {
                set_format(disk, "raw");
            }
            return true;
        }
        if self.terms.own_disks.iter().any(|own_disk| own_disk.as_str() == target) {
            return true;
        }
        let had_image = self.is_local && disk.child("source").is_some();
        let missing_path = self.find_missing_path(disk);
        if let Some(path) = missing_path.as_ref().filter(|_| had_image && self.terms.left_from_here) {
            let message = format!("the image {} of the VM's disk {} is missing", quoted(path), quoted(&target));
            self.add_missing(
                codes::DISK_LEFT_OUT,
                message,
                "mount the image's storage or, if the image is permanently lost, create an empty one at that path",
            );
            return self.keeps_missing_parts();
        }
        let has_image = had_image && missing_path.is_none();
        let (code, what) = match has_image {
            true => (codes::DISK_STAYED, "the VM uses the disk's previous image on this host"),
            false => (codes::DISK_LEFT_OUT, "the VM starts without it"),
        };
        // A test VM's own UUID has no recovery points, so print a placeholder.
        let vm = if self.is_isolated() { "VM".to_owned() } else { self.wanted.id.to_string() };
        let remedy =
            format!("if you need that disk's data, run `landfall point list {vm}` and choose another recovery point");
        self.add_note(code, format!("disk {} is not in the recovery point, so {what}", quoted(&target)), &remedy);
        has_image
    }

    /// Refuses an NVMe disk that this host cannot emulate. On another bus, the guest might not find it.
    fn check_nvme_disks(&mut self, devices: &Element) {
        let disk = devices.all("disk").into_iter().find(|disk| disk.of_child("target", "bus") == Some("nvme"));
        let Some(disk) = disk.filter(|_| self.host.version < NVME_SINCE) else { return };
        let message =
            format!("disk {} is an NVMe disk, which this host's libvirt cannot emulate", quoted(&identity(disk)));
        let (major, minor) = NVME_SINCE;
        let remedy = format!(
            "install libvirt {major}.{minor} or newer on this host, or move the disk to the bus virtio or sata with \
             `virsh edit` at the primary site"
        );
        self.add_obstacle(codes::TRIAL_FAILED, &message, &remedy);
    }

    fn adapt_tpm(&mut self, tpm: &Element) -> bool {
        let Some(backend) = tpm.child("backend").filter(|backend| backend.is("type", &["emulator"])) else {
            return true;
        };
        if let Some(secret) = backend.of_child("encryption", "secret").filter(|id| !self.host.secrets.contains(*id)) {
            let message = format!("this host lacks the libvirt secret {}, which the VM's TPM needs", quoted(secret));
            let remedy = "at the primary site, save the output of `virsh secret-dumpxml UUID` and of `virsh \
                 secret-get-value UUID`, which prints Base64; then run `virsh secret-define XML_FILE` and `virsh \
                 secret-set-value UUID --file BASE64_FILE` on this host";
            self.add_missing(codes::SECRET_MISSING, message, remedy);
            // The secret can be added later, but libvirt rejects a TPM that it cannot emulate.
            return self.is_persistent && self.host.tpm;
        }
        if !self.host.tpm {
            let remedy = "install swtpm: `apt install swtpm swtpm-tools` on Debian and Ubuntu, `dnf install swtpm \
                          swtpm-tools` on RHEL";
            self.add_obstacle(codes::NO_TPM, "the VM has a TPM, but this host cannot emulate one", remedy);
        }
        true
    }

    fn adapt_display(&mut self, display: &mut Element, has_vnc: &mut bool) -> bool {
        let kind = display.get("type").unwrap_or_default();
        if self.host.displays.is_empty() || self.host.displays.contains(kind) {
            return true;
        }
        let message = format!("this host does not support graphics type {}, so the VM uses VNC", quoted(kind));
        self.add_note(codes::DISPLAY, message, &format!("run `virt-viewer {}` to open the console", self.wanted.id));
        // VNC cannot take over a SPICE password, which may exceed 8 characters, so a private socket replaces it (R27).
        let is_equivalent = |listen: &&Element| display.get("passwd").is_none() || listen.is("type", &["none"]);
        let listen = display.child("listen").filter(is_equivalent).cloned();
        let listen = listen.unwrap_or_else(|| Element::new("listen").with("type", "socket"));
        *display = Element::new("graphics").with("type", "vnc").with("autoport", "yes").with_child(listen);
        !std::mem::replace(has_vnc, true) && self.host.displays.contains("vnc")
    }

    fn adapt_video(&mut self, video: &mut Element, is_first: bool) -> bool {
        let Some(model) = video.child_mut("model") else { return true };
        // The allow-list removes 3D acceleration, and libvirt rejects an OpenGL device without it.
        if model.child("acceleration").is_none()
            && let Some(device) = model.get_mut("device")
        {
            device.truncate(device.trim_end_matches("-gl").len());
        }
        let kind = model.get("type").unwrap_or_default();
        if self.host.video.contains(kind) || self.host.video.is_empty() {
            return true;
        }
        let message = format!("this host does not support video model {}, so the VM uses standard VGA", quoted(kind));
        self.add_note(codes::VIDEO, message, "no action is needed: guests have a driver for it");
        *model = Element::new("model").with("type", "vga");
        // Only the primary video device can be standard VGA, so drop the others.
        is_first
    }
}

/// Builds a minimal disk element, on the bus that the `target` name implies.
fn default_disk(target: &str) -> Element {
    let bus = [("sd", "sata"), ("hd", "ide")].into_iter().find(|(prefix, _)| target.starts_with(prefix));
    let target = Element::new("target").with("dev", target).with("bus", bus.map_or("virtio", |(_, bus)| bus));
    Element::new("disk").with("type", "file").with("device", "disk").with_child(target)
}

/// Sets the disk's image format, and returns its `driver` element.
fn set_format<'a>(disk: &'a mut Element, format: &str) -> &'a mut Element {
    let driver = disk.ensure("driver");
    driver.set("name", "qemu");
    driver.set("type", format);
    driver
}

/// Builds the source elements of a disk. Backing files are merged and renamed while the domain exists, so libvirt must
/// read their names from the images at each start. Naming only some would omit the rest from the AppArmor profile.
///
/// The backing files belong to the replica, and inherit the top image's `relabel='no'`. Otherwise libvirt would change
/// their owner permanently, and the replica would see them as modified.
fn source_elements(layers: &[Layer]) -> Vec<Element> {
    let top = Element::new("source").with("file", &layers[0].path.to_string_lossy());
    match layers.len() {
        1 => vec![top, Element::new("backingStore")],
        _ => vec![top.with_child(Element::new("seclabel").with("model", "dac").with("relabel", "no"))],
    }
}

/// Removes duplicate device addresses and boot orders, which can result from merging two definitions. The first device
/// keeps its value, and libvirt assigns new addresses to the others.
pub(super) fn remove_duplicate_addresses(devices: &mut Element) {
    const ADDRESS_ATTRIBUTES: [&str; 9] =
        ["type", "order", "domain", "bus", "slot", "function", "controller", "target", "unit"];
    let mut used_addresses = BTreeSet::new();
    for device in &mut devices.children {
        let bus = device.of_child("target", "bus").map(str::to_owned);
        device.children.retain(|part| {
            let is_drive = part.is("type", &["drive"]);
            let is_address_or_order =
                part.name == "boot" || part.name == "address" && (is_drive || part.is("type", &["pci"]));
            !is_address_or_order
                || used_addresses.insert((
                    bus.clone().filter(|_| is_drive),
                    ADDRESS_ATTRIBUTES.map(|name| part.get(name).map(str::to_owned)),
                ))
        });
    }
}
