//! Sets a derived domain's name and UUID, and adapts its machine type and CPU and NUMA pinning to this host.

use landfall_proto::refusal::quoted;

use super::Derivation;
use super::tree::Element;
use crate::codes;
use crate::libvirt::replicas::addresses;
use crate::service::VmRole;

impl Derivation<'_> {
    pub(super) fn adapt_platform(&mut self, domain: &mut Element) {
        self.set_identity(domain);
        self.adapt_machine_type(domain);
        self.adapt_pinning(domain);
        if self.trusted && domain.children.iter().any(|element| element.name.ends_with(":commandline")) {
            let message = "the VM has custom QEMU arguments, which may refer to files or devices of its original host";
            let remedy =
                format!("run `virsh dumpxml {}` and check that the arguments are valid on this host", self.wanted.id);
            self.add_note(codes::QEMU_ARGUMENTS, message.to_owned(), &remedy);
        }
    }

    fn set_identity(&self, domain: &mut Element) {
        let (wanted, id) = (self.wanted, self.wanted.id.to_string());
        domain.remove(&["name", "uuid"]);
        domain
            .children
            .splice(0..0, [Element::new("name").with_text(&wanted.name), Element::new("uuid").with_text(&id)]);
        if wanted.role.part == VmRole::Primary {
            // libvirt generates new MAC addresses. Management tools would show the original's title as the name.
            domain.all_mut("devices/interface").into_iter().for_each(|adapter| adapter.remove(&["mac"]));
            domain.remove(&["title"]);
        } else {
            let metadata = domain.ensure("metadata");
            metadata.children.push(wanted.role.to_element(wanted.id));
            metadata.children.extend(addresses::metadata_element(&wanted.addresses, self.terms.retired.is_none()));
        }
        // A VM that fails back to its original images was not rolled back, so it keeps its generation ID.
        for generation in domain.all_mut("genid").into_iter().filter(|_| self.terms.own_disks.is_empty()) {
            generation.text = wanted.generation.to_string();
        }
        // libvirt rejects a domain whose SMBIOS UUID differs from its own.
        for entry in domain.all_mut("sysinfo/system/entry").into_iter().filter(|entry| entry.is("name", &["uuid"])) {
            entry.text.clone_from(&id);
        }
    }

    fn adapt_machine_type(&mut self, domain: &mut Element) {
        let (host, kind) = (self.host, domain.get("type").unwrap_or_default().to_owned());
        let machine = domain.ensure("os").ensure("type");
        "hvm".clone_into(&mut machine.text);
        let architecture = machine.get("arch").unwrap_or(&host.architecture);
        let Some(guest) = host.guests.get(architecture) else {
            let message = format!("this host has no QEMU for the VM's architecture {}", quoted(architecture));
            let remedy = "install it on this host, with `apt install qemu-system` on Debian and Ubuntu";
            return self.add_obstacle(codes::NO_EMULATOR, &message, remedy);
        };
        if !guest.kinds.contains(&kind) {
            let remedy = match kind.as_str() {
                "kvm" => {
                    "enable virtualization in this host's firmware, then restart libvirt; run \
                     `virt-host-validate qemu` to see what is missing"
                }
                _ => "choose another host; run `virsh capabilities` to see what a host supports",
            };
            let message = format!("the VM needs the hypervisor {}, which this host does not have", quoted(&kind));
            self.add_obstacle(codes::NO_HYPERVISOR, &message, remedy);
        }
        if let Some(old) = machine.get("machine").filter(|old| !guest.machines.contains(*old)).map(str::to_owned) {
            let family = guest.machine_for(&old);
            match family {
                Some(family) => machine.set("machine", family),
                None => machine.unset(&["machine"]),
            }
            let new_type = family.unwrap_or("the default type");
            let message = format!("machine type {} is not known on this host, so the VM uses {new_type}", quoted(&old));
            let remedy = "if the guest needs identical hardware, install the other site's QEMU version on this host";
            self.add_note(codes::MACHINE_TYPE, message, remedy);
        }
    }

    /// Removes pinning to CPUs and NUMA nodes that this host does not have.
    fn adapt_pinning(&mut self, domain: &mut Element) {
        let (processors, nodes, before) = (self.host.last_processor, self.host.last_node, domain.clone());
        for vcpu in domain.all_mut("vcpu").into_iter().filter(|vcpu| is_out_of_range(vcpu, "cpuset", processors)) {
            vcpu.unset(&["cpuset"]);
        }
        for tuning in domain.all_mut("cputune") {
            tuning.children.retain(|pin| !is_out_of_range(pin, "cpuset", processors));
        }
        let has_foreign_node =
            |tuning: &Element| tuning.children.iter().any(|part| is_out_of_range(part, "nodeset", nodes));
        domain.children.retain(|element| element.name != "numatune" || !has_foreign_node(element));
        if *domain != before {
            let message =
                "the VM was pinned to CPUs or NUMA nodes that this host does not have, so that pinning is removed";
            let remedy = format!("if the VM needs pinning, review and set it with `virsh vcpupin {}`", self.wanted.id);
            self.add_note(codes::PLACEMENT, message.to_owned(), &remedy);
        }
    }
}

/// Returns true if `attribute`, a set such as `0-3,^2,8`, contains a number above `last`.
fn is_out_of_range(element: &Element, attribute: &str, last: u32) -> bool {
    let numbers = element.get(attribute).unwrap_or_default().split([',', '-', '^']).map(str::trim);
    numbers.filter(|number| !number.is_empty()).any(|number| number.parse::<u32>().map_or(true, |number| number > last))
}
