//! The domain that a failover defines, made of the description that the VM had at its own site.
//!
//! What names something of the other host is changed to what this one has, or left out; everything else stays as it is
//! written there, also what nobody here knows. A plain function: what it changes can be shown before anything is done.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use landfall_proto::id::VmId;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::ImageFormat;
use roxmltree::Node;
use uuid::Uuid;

use super::firmware::Firmware;
use super::host::Host;
use super::role::{OURS, Role};
use crate::instant::Note;
use crate::libvirt::edits::{Edits, child, children, content, escaped, read};
use crate::service::VmRole;

/// One file of a disk, as libvirt must know it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layer {
    /// The file, absolute.
    pub path: PathBuf,
    /// Its format.
    pub format: ImageFormat,
}

/// What is to be defined.
#[derive(Clone, Debug)]
pub struct Wanted {
    /// Its name here.
    pub name: String,
    /// Its UUID here.
    pub id: VmId,
    /// Its part: a test, or a VM that is failed over.
    pub role: Role,
    /// The files of each disk by its target: first the one that the VM writes, then what that is based on.
    pub disks: BTreeMap<String, Vec<Layer>>,
    /// The file with its UEFI variables.
    pub variables: Option<PathBuf>,
    /// The image that gives the guest its addresses.
    pub seed: Option<PathBuf>,
    /// The new generation of a VM that has one: its guest learns by it that it was set back in time.
    pub generation: Uuid,
}

/// A domain for this host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rewritten {
    /// Its description, for `virsh define`.
    pub xml: String,
    /// What is not as it was, for people.
    pub notes: Vec<Note>,
    /// What keeps it from running here.
    pub obstacles: Vec<Refusal>,
}

/// The work on one description.
pub(super) struct Rewriting<'a> {
    pub(super) edits: Edits<'a>,
    pub(super) wanted: &'a Wanted,
    pub(super) host: &'a Host,
    notes: Vec<Note>,
    obstacles: Vec<Refusal>,
}

/// The domain `wanted` on `host`, out of the description `xml` that `virsh dumpxml --inactive --security-info` gave.
pub fn rewrite(xml: &str, wanted: &Wanted, host: &Host) -> Result<Rewritten, Refusal> {
    rewrite_with(xml, wanted, host, Firmware::Chosen)
}

/// As [`rewrite`], with the `firmware` that fits the VM's UEFI variables.
pub(super) fn rewrite_with(xml: &str, wanted: &Wanted, host: &Host, firmware: Firmware) -> Result<Rewritten, Refusal> {
    let document = read(xml)?;
    let domain = document.root_element();
    let (notes, obstacles) = (Vec::new(), Vec::new());
    let mut work = Rewriting { edits: Edits::new(xml), wanted, host, notes, obstacles };
    work.identity(domain);
    work.machine(domain);
    work.firmware(domain, firmware);
    work.placement(domain);
    work.arguments(domain);
    if let Some(devices) = child(domain, "devices") {
        work.devices(devices);
    }
    Ok(Rewritten { xml: work.edits.apply(), notes: work.notes, obstacles: work.obstacles })
}

impl Rewriting<'_> {
    pub(super) fn note(&mut self, code: &str, message: String, remedy: &str) {
        self.notes.push(Note { vm: self.wanted.id, code: code.to_owned(), message, remedy: remedy.to_owned() });
    }

    pub(super) fn obstacle(&mut self, code: &str, message: &str, remedy: &str) {
        self.obstacles.push(Refusal::new(Class::Refused, code, message).field("vm").remedy(remedy));
    }

    pub(super) fn is_test(&self) -> bool {
        self.wanted.role.part == VmRole::Test
    }

    fn identity(&mut self, domain: Node<'_, '_>) {
        let (name, id) = (escaped(&self.wanted.name), self.wanted.id);
        let mut missing = String::new();
        for (tag, element) in [("name", format!("<name>{name}</name>")), ("uuid", format!("<uuid>{id}</uuid>"))] {
            match child(domain, tag) {
                Some(old) => self.edits.replace(old, &element),
                None => missing += &element,
            }
        }
        let role = self.wanted.role.element();
        match child(domain, "metadata") {
            Some(metadata) => {
                let ours = |element: &Node<'_, '_>| {
                    element.tag_name().namespace().is_some_and(|namespace| namespace.starts_with(OURS))
                };
                for old in metadata.children().filter(ours) {
                    self.edits.remove(old);
                }
                self.edits.add(metadata, &role);
            }
            None => missing += &format!("<metadata>{role}</metadata>"),
        }
        if let Some(old) = child(domain, "genid") {
            self.edits.replace(old, &format!("<genid>{}</genid>", self.wanted.generation));
        }
        // libvirt refuses a domain that tells its guest another UUID than its own.
        let tables = children(domain, "sysinfo").flat_map(|tables| children(tables, "system"));
        for entry in tables.flat_map(|table| children(table, "entry")) {
            if entry.attribute("name") == Some("uuid") {
                self.edits.replace(entry, &format!("<entry name='uuid'>{id}</entry>"));
            }
        }
        self.edits.unset(domain, &["id"]);
        self.edits.remove_children(domain, &["seclabel"]);
        if !missing.is_empty() {
            self.edits.add(domain, &missing);
        }
    }

    fn machine(&mut self, domain: Node<'_, '_>) {
        let host = self.host;
        let kind = domain.attribute("type").unwrap_or_default();
        let Some(machine) = child(domain, "os").and_then(|os| child(os, "type")) else { return };
        let architecture = machine.attribute("arch").unwrap_or(&host.architecture);
        let Some(guest) = host.guests.get(architecture) else {
            let message = format!("the VM has processors of the architecture {}", quoted(architecture));
            let remedy = "install its QEMU on this node: `apt install qemu-system` on Debian and Ubuntu";
            return self.obstacle("no_emulator", &message, remedy);
        };
        if !guest.kinds.contains(kind) {
            let remedy = match kind {
                "kvm" => {
                    "turn virtualization on in this machine's firmware, then restart libvirt: `virt-host-validate qemu` \
                     shows what is missing"
                }
                _ => "choose another node: this one's `virsh capabilities` shows what it can run",
            };
            self.obstacle(
                "no_hypervisor",
                &format!("the VM needs {}, which this node does not have", quoted(kind)),
                remedy,
            );
        }
        if let Some(old) = machine.attribute("machine").filter(|old| !guest.machines.contains(*old)) {
            let family = ["q35", "virt", "pc"].into_iter().find(|family| old.contains(family));
            let family = family.filter(|family| guest.machines.contains(*family));
            match family {
                Some(family) => self.edits.set(machine, "machine", family),
                None => self.edits.unset(machine, &["machine"]),
            }
            let now = family.unwrap_or("the usual one");
            let message = format!("the machine type {} is not known on this node: it is {now} here", quoted(old));
            let remedy = "install the QEMU version of the other site on this node if the guest must not notice";
            self.note("machine_type", message, remedy);
        }
        if let Some(processor) = child(domain, "cpu").filter(|cpu| cpu.attribute("mode") == Some("custom")) {
            // Else the VM does not start where a feature is missing.
            self.edits.set(processor, "check", "none");
            for model in children(processor, "model") {
                self.edits.set(model, "fallback", "allow");
            }
        }
    }

    fn firmware(&mut self, domain: Node<'_, '_>, firmware: Firmware) {
        let Some(os) = child(domain, "os") else { return };
        let loader = child(os, "loader");
        let is_chosen = os.attribute("firmware") == Some("efi");
        if !is_chosen && loader.and_then(|loader| loader.attribute("type")) != Some("pflash") {
            return;
        }
        if !self.host.uefi && firmware != Firmware::Same {
            let remedy = "install it: `apt install ovmf` on Debian and Ubuntu, `dnf install edk2-ovmf` on RHEL";
            self.obstacle("no_uefi", "the VM starts by UEFI, and this node has no such firmware for VMs", remedy);
        }
        if firmware == Firmware::Unfit {
            let message = "this node's UEFI firmware has another size than the VM's: the VM starts with new UEFI \
                           variables, without its boot entries and its own keys";
            let remedy = "copy the file in <loader> of `virsh dumpxml VM` from the other site to the same path on this \
                          node; or choose the guest's boot loader at its console";
            self.note("uefi_variables_left_out", message.to_owned(), remedy);
        }
        let mut added = String::new();
        if firmware == Firmware::Same {
            self.edits.unset(os, &["firmware"]);
        } else if !is_chosen {
            self.edits.set(os, "firmware", "efi");
            let secure = loader.and_then(|loader| loader.attribute("secure")).unwrap_or("no");
            added += &format!("<firmware><feature enabled='{}' name='secure-boot'/></firmware>", escaped(secure));
        }
        let format = child(os, "nvram").and_then(|variables| variables.attribute("format"));
        self.edits.remove_children(os, &[if firmware == Firmware::Same { "firmware" } else { "loader" }, "nvram"]);
        if let Some(variables) = &self.wanted.variables {
            let format = format.map(|format| format!(" format='{}'", escaped(format))).unwrap_or_default();
            added += &format!("<nvram{format}>{}</nvram>", path(variables));
        }
        if !added.is_empty() {
            self.edits.add(os, &added);
        }
    }

    /// Processors and memory nodes that only the other host has.
    fn placement(&mut self, domain: Node<'_, '_>) {
        let (processors, nodes) = (self.host.last_processor, self.host.last_node);
        let mut is_changed = false;
        for element in children(domain, "vcpu") {
            if element.attribute("cpuset").is_some_and(|set| is_beyond(set, processors)) {
                self.edits.unset(element, &["cpuset"]);
                is_changed = true;
            }
        }
        let pinned = children(domain, "cputune").flat_map(|tune| tune.children());
        for element in
            pinned.filter(|element| element.attribute("cpuset").is_some_and(|set| is_beyond(set, processors)))
        {
            self.edits.remove(element);
            is_changed = true;
        }
        for element in children(domain, "numatune") {
            let sets = element.children().filter_map(|part| part.attribute("nodeset"));
            if sets.into_iter().any(|set| is_beyond(set, nodes)) {
                self.edits.remove(element);
                is_changed = true;
            }
        }
        let backing = child(domain, "memoryBacking").and_then(|backing| child(backing, "hugepages"));
        if let Some(pages) = backing.filter(|_| !self.host.huge_pages) {
            self.edits.remove(pages);
            let message =
                "the VM's memory was made of huge pages, which this node has not set aside: it has usual ones";
            self.note("huge_pages", message.to_owned(), "`virsh allocpages 2048 COUNT` sets some aside on this node");
        }
        // A group of the other host's processes.
        self.edits.remove_children(domain, &["resource"]);
        if is_changed {
            let message = "the VM was bound to processors or memory that this node does not have: it may use all here";
            let remedy = format!("bind it anew if it must be: `virsh vcpupin {}` shows how it is", self.wanted.id);
            self.note("placement", message.to_owned(), &remedy);
        }
    }

    /// Arguments for QEMU that libvirt does not know. In a test they could connect it.
    fn arguments(&mut self, domain: Node<'_, '_>) {
        let is_own = |element: &Node<'_, '_>| {
            element.tag_name().name() == "commandline" && element.tag_name().namespace().is_some()
        };
        let found: Vec<Node<'_, '_>> = domain.children().filter(is_own).collect();
        for element in found {
            let vm = self.wanted.id;
            let remedy = format!("compare them with this node: `virsh dumpxml {vm}` has them in <qemu:commandline>");
            if self.is_test() {
                self.edits.remove(element);
                self.note("qemu_arguments", "arguments for QEMU itself are left out of a test".to_owned(), &remedy);
            } else {
                let message = "the VM has arguments for QEMU itself, which may name something of the other host";
                self.note("qemu_arguments", message.to_owned(), &remedy);
            }
        }
    }
}

/// A path as it stands in an element or attribute.
pub(super) fn path(path: &Path) -> String {
    escaped(&path.to_string_lossy())
}

/// Whether a set such as `0-3,^2,8` has a number above `last`.
fn is_beyond(set: &str, last: u32) -> bool {
    let numbers = set.split([',', '-', '^']).map(str::trim).filter(|number| !number.is_empty());
    numbers.into_iter().any(|number| number.parse::<u32>().map_or(true, |number| number > last))
}

/// The name of a domain.
pub(super) fn name(domain: Node<'_, '_>) -> String {
    child(domain, "name").map(content).unwrap_or_default()
}

#[cfg(test)]
#[path = "failover_xml_tests.rs"]
mod tests;
