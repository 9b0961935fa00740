//! The libvirt definition of the self-test's VM.

use landfall_vm::libvirt::replicas::definition::tree::Element;
use serde::Serialize;

use super::record::Record;

/// The name of the VM's only disk.
pub(super) const DISK_TARGET: &str = "vda";

/// The properties that `--like` can borrow from another VM.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Hardware {
    pub domain_type: String,
    pub machine_type: String,
    pub cache: Option<String>,
    #[serde(skip)]
    cpu: Option<Element>,
}

impl Hardware {
    /// Returns the default. Every QEMU has q35, and a failover replaces a version of it that the other host lacks.
    pub(super) fn standard(has_kvm: bool) -> Self {
        let domain_type = if has_kvm { "kvm" } else { "qemu" }.to_owned();
        Self { domain_type, machine_type: "q35".to_owned(), cache: None, cpu: None }
    }

    /// Returns the hardware of `domain`.
    pub(super) fn like(domain: &Element) -> Self {
        let mut cpu = domain.child("cpu").cloned();
        if let Some(cpu) = &mut cpu {
            // These describe the number of CPUs and the memory of the other VM.
            cpu.remove(&["topology", "numa"]);
        }
        let machine_type = domain.child("os").and_then(|os| os.of_child("type", "machine"));
        Self {
            domain_type: domain.get("type").unwrap_or("qemu").to_owned(),
            machine_type: machine_type.unwrap_or("q35").to_owned(),
            cache: first_disk(domain).and_then(|disk| disk.of_child("driver", "cache")).map(str::to_owned),
            cpu,
        }
    }

    /// Returns the definition of the VM in `record`. `disk` has the type and source of its volume.
    pub(super) fn definition(&self, record: &Record, disk: Element, format: &str) -> Element {
        let mut driver = Element::new("driver").with("name", "qemu").with("type", format);
        if let Some(cache) = &self.cache {
            driver.set("cache", cache);
        }
        let target = Element::new("target").with("dev", DISK_TARGET).with("bus", "virtio");
        let devices = Element::new("devices")
            .with_child(disk.with("device", "disk").with_child(driver).with_child(target))
            .with_child(Element::new("controller").with("type", "usb").with("model", "none"))
            .with_child(Element::new("memballoon").with("model", "none"));
        let machine = Element::new("type").with("arch", "x86_64").with("machine", &self.machine_type).with_text("hvm");
        let mut domain = Element::new("domain")
            .with("type", &self.domain_type)
            .with_child(Element::new("name").with_text(&record.name()))
            .with_child(Element::new("uuid").with_text(&record.vm().to_string()))
            .with_child(Element::new("title").with_text("Temporary VM of landfall site selftest"))
            .with_child(Element::new("memory").with("unit", "MiB").with_text("64"))
            .with_child(Element::new("os").with_child(machine))
            .with_child(Element::new("features").with_child(Element::new("acpi")))
            .with_child(devices);
        domain.children.extend(self.cpu.clone());
        domain
    }
}

/// Returns the first hard disk of `domain`.
pub(super) fn first_disk(domain: &Element) -> Option<&Element> {
    domain.all("devices/disk").into_iter().find(|disk| disk.get("device").is_none_or(|device| device == "disk"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::noun::selftest::record::Place;

    #[test]
    fn selftest_vm_copies_machine_type_and_cpu_but_no_nic_and_escapes_disk_path() {
        let model = Element::domain(
            "<domain type='kvm'><os><type machine='pc-i440fx-7.2'>hvm</type></os>\
             <cpu mode='host-passthrough'><topology sockets='4' cores='1' threads='1'/></cpu><devices>\
             <disk device='cdrom'><driver cache='unsafe'/></disk><disk device='disk'><driver cache='none'/></disk>\
             <interface type='bridge'/></devices></domain>",
        );
        let path = "/srv/a'b<c>&d";
        let disk = Element::new("disk").with_child(Element::new("source").with("file", path));
        let record = Record { number: 1, place: Place::Directory("/srv".into()) };
        let xml = Hardware::like(&model.unwrap()).definition(&record, disk, "raw").to_string();
        for borrowed in ["<domain type='kvm'>", "'pc-i440fx-7.2'", "<cpu mode='host-passthrough'/>", "cache='none'"] {
            assert!(xml.contains(borrowed), "{xml}");
        }
        let domain = Element::domain(&xml).unwrap();
        assert!(domain.all("devices/interface").is_empty());
        assert_eq!(first_disk(&domain).unwrap().of_child("source", "file"), Some(path));
    }
}
