//! The identity of a derived domain, its machine type, and its processors and memory on this host.

use landfall_proto::refusal::quoted;

use super::Deriving;
use super::tree::Element;
use crate::codes;
use crate::libvirt::replicas::addresses;

impl Deriving<'_> {
    pub(super) fn platform(&mut self, domain: &mut Element) {
        self.identity(domain);
        self.machine_type(domain);
        self.placement(domain);
        if self.trusted && domain.children.iter().any(|element| element.name.ends_with(":commandline")) {
            let message = "the VM has arguments for QEMU itself, which may name something of the other host";
            let remedy = format!("compare them with this host: `virsh dumpxml {}` shows them", self.wanted.id);
            self.note(codes::QEMU_ARGUMENTS, message.to_owned(), &remedy);
        }
    }

    fn identity(&self, domain: &mut Element) {
        let (wanted, id) = (self.wanted, self.wanted.id.to_string());
        domain.remove(&["name", "uuid"]);
        domain
            .children
            .splice(0..0, [Element::new("name").with_text(&wanted.name), Element::new("uuid").with_text(&id)]);
        let metadata = domain.ensure("metadata");
        metadata.children.push(wanted.role.element(wanted.id));
        metadata.children.extend(addresses::element(&wanted.addresses, self.terms.retired.is_none()));
        // A VM that has moved into its own images was not set back in time.
        for generation in domain.all_mut("genid").into_iter().filter(|_| self.terms.own_disks.is_empty()) {
            generation.text = wanted.generation.to_string();
        }
        // libvirt refuses a domain that tells its guest another UUID than its own.
        for entry in domain.all_mut("sysinfo/system/entry").into_iter().filter(|entry| entry.is("name", &["uuid"])) {
            entry.text.clone_from(&id);
        }
    }

    fn machine_type(&mut self, domain: &mut Element) {
        let (host, kind) = (self.host, domain.get("type").unwrap_or_default().to_owned());
        let machine = domain.ensure("os").ensure("type");
        "hvm".clone_into(&mut machine.text);
        let architecture = machine.get("arch").unwrap_or(&host.architecture);
        let Some(guest) = host.guests.get(architecture) else {
            let message = format!("the VM has processors of the architecture {}", quoted(architecture));
            let remedy = "install its QEMU on this host: `apt install qemu-system` on Debian and Ubuntu";
            return self.obstacle(codes::NO_EMULATOR, &message, remedy);
        };
        if !guest.kinds.contains(&kind) {
            let remedy = match kind.as_str() {
                "kvm" => {
                    "turn virtualization on in this machine's firmware, then restart libvirt: `virt-host-validate qemu` \
                     shows what is missing"
                }
                _ => "choose another host: this one's `virsh capabilities` shows what it can run",
            };
            let message = format!("the VM needs {}, which this host does not have", quoted(&kind));
            self.obstacle(codes::NO_HYPERVISOR, &message, remedy);
        }
        if let Some(old) = machine.get("machine").filter(|old| !guest.machines.contains(*old)).map(str::to_owned) {
            let family = guest.machine_for(&old);
            match family {
                Some(family) => machine.set("machine", family),
                None => machine.unset(&["machine"]),
            }
            let now = family.unwrap_or("the usual one");
            let message = format!("the machine type {} is not known on this host: it is {now} here", quoted(&old));
            let remedy = "install the QEMU version of the other site on this host if the guest must not notice";
            self.note(codes::MACHINE_TYPE, message, remedy);
        }
    }

    /// Processors and memory nodes that only the other host has.
    fn placement(&mut self, domain: &mut Element) {
        let (processors, nodes, before) = (self.host.last_processor, self.host.last_node, domain.clone());
        for vcpu in domain.all_mut("vcpu").into_iter().filter(|vcpu| is_beyond(vcpu, "cpuset", processors)) {
            vcpu.unset(&["cpuset"]);
        }
        for tuning in domain.all_mut("cputune") {
            tuning.children.retain(|pin| !is_beyond(pin, "cpuset", processors));
        }
        let has_foreign_node = |tuning: &Element| tuning.children.iter().any(|part| is_beyond(part, "nodeset", nodes));
        domain.children.retain(|element| element.name != "numatune" || !has_foreign_node(element));
        if *domain != before {
            let message = "the VM was bound to processors or memory that this host does not have: it may use all here";
            let remedy = format!(
                "if it needs a binding, set a new one: `virsh vcpupin {}` shows the present state",
                self.wanted.id
            );
            self.note(codes::PLACEMENT, message.to_owned(), &remedy);
        }
    }
}

/// Whether `attribute` is a set such as `0-3,^2,8` with a number above `last`.
fn is_beyond(element: &Element, attribute: &str, last: u32) -> bool {
    let numbers = element.get(attribute).unwrap_or_default().split([',', '-', '^']).map(str::trim);
    numbers.filter(|number| !number.is_empty()).any(|number| number.parse::<u32>().map_or(true, |number| number > last))
}
