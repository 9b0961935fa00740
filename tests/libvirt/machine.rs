//! A VM without an operating system. It starts paused, and its disks are written through their devices, as a guest
//! would.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::site::{Host, Site, outcome};

/// A VM of these tests.
pub struct Machine<'a> {
    /// The host on which the VM was defined.
    pub host: &'a Host,
    /// The domain name.
    pub name: String,
    /// The directory for the VM's images and other test files.
    pub folder: PathBuf,
}

/// A disk in the domain XML.
pub struct Disk<'a> {
    pub target: &'a str,
    pub format: &'a str,
    pub file: &'a Path,
    /// Additional XML elements of the disk.
    pub further: &'a str,
}

impl<'a> Machine<'a> {
    /// Returns a VM that the test still has to define.
    pub fn at(site: &Site, host: &'a Host, name: &str) -> Self {
        Self { host, name: name.to_owned(), folder: site.shared(name) }
    }

    /// A running VM at `host` with a qcow2 disk of 256 MiB for each of `targets`.
    pub fn running(site: &Site, host: &'a Host, name: &str, targets: &[&str]) -> Self {
        let machine = Self::at(site, host, name);
        let images: Vec<PathBuf> = targets.iter().map(|target| machine.image(target, "256M")).collect();
        let disks: Vec<Disk<'_>> = targets.iter().zip(&images).map(|(target, file)| Disk::of(target, file)).collect();
        machine.define(&disks, "");
        machine.start();
        machine
    }

    /// Makes a qcow2 image `TARGET.qcow2` in its folder.
    pub fn image(&self, target: &str, size: &str) -> PathBuf {
        let file = self.folder.join(format!("{target}.qcow2"));
        image(&["create", "-q", "-f", "qcow2", path(&file), size]);
        file
    }

    /// Defines the VM with these disks and additional devices.
    pub fn define(&self, disks: &[Disk<'_>], devices: &str) {
        let xml = xml(&self.name, disks, devices);
        self.host.virsh(&["define", path(&self.file("domain.xml", &xml))]);
    }

    /// Starts it, paused.
    #[track_caller]
    pub fn start(&self) {
        self.host.virsh(&["start", &self.name, "--paused"]);
    }

    /// Writes a file beside its images.
    pub fn file(&self, name: &str, text: &str) -> PathBuf {
        let file = self.folder.join(name);
        fs::write(&file, text).expect("test directory I/O");
        file
    }

    /// Writes `pattern` to a disk as its guest would; `place` is an offset and a length as `qemu-io` takes them.
    #[track_caller]
    pub fn write(&self, target: &str, pattern: u8, place: &str) {
        let before = self.failed_writes();
        self.try_write(target, pattern, place);
        assert_eq!(self.failed_writes(), before, "a write to {target} failed");
    }

    /// As [`Machine::write`], but the write may fail.
    pub fn try_write(&self, target: &str, pattern: u8, place: &str) {
        self.io(target, &format!("write -P {pattern} {place}"));
    }

    /// Runs a `command` of `qemu-io` on a disk, through the VM's device.
    pub fn io(&self, target: &str, command: &str) {
        let number = target.bytes().last().expect("a target") - b'a';
        let device = format!("/machine/peripheral/virtio-disk{number}/virtio-backend");
        let command = format!("qemu-io -d {device} \"{command}\"");
        self.host.virsh(&["qemu-monitor-command", &self.name, "--hmp", &command]);
    }

    /// Whether `file` stores a bitmap of Landfall's, or will when QEMU closes it.
    pub fn stores_our_bitmap(&self, file: &Path) -> bool {
        let question = r#"{"execute": "query-named-block-nodes", "arguments": {"flat": true}}"#;
        let Ok(answer) = self.host.try_virsh(&["qemu-monitor-command", &self.name, question]) else {
            return image(&["info", "-U", path(file)]).contains("name: landfall-");
        };
        let answer: serde_json::Value = serde_json::from_str(&answer).expect("JSON");
        let nodes = answer["return"].as_array().expect("nodes").iter().filter(|node| node["file"] == path(file));
        let mut bitmaps = nodes.filter_map(|node| node["dirty-bitmaps"].as_array()).flatten();
        bitmaps.any(|bitmap| bitmap["persistent"] == true && bitmap["name"].to_string().contains("landfall-"))
    }

    /// Counts the failed writes in QEMU's log.
    pub fn failed_writes(&self) -> usize {
        let log = fs::read(self.host.folder().join(format!("log/qemu/{}.log", self.name))).unwrap_or_default();
        String::from_utf8_lossy(&log).matches("write failed").count()
    }
}

impl<'a> Disk<'a> {
    /// A qcow2 image.
    pub fn of(target: &'a str, file: &'a Path) -> Self {
        Self { target, format: "qcow2", file, further: "" }
    }

    fn xml(&self) -> String {
        let Self { target, format, file, further } = self;
        format!(
            "<disk type='file' device='disk'><driver name='qemu' type='{format}'/><source file='{}'/>{further}<target \
             dev='{target}' bus='virtio'/></disk>",
            file.display()
        )
    }
}

/// Returns the XML of a minimal domain, which never uses KVM.
pub fn xml(name: &str, disks: &[Disk<'_>], devices: &str) -> String {
    let disks: String = disks.iter().map(Disk::xml).collect();
    format!(
        "<domain type='qemu'><name>{name}</name><uuid>{}</uuid><memory unit='MiB'>64</memory><vcpu>1</vcpu><os><type arch='x86_64' \
         machine='pc'>hvm</type></os><features><acpi/></features><devices>{disks}{devices}<controller type='usb' \
         model='none'/><memballoon model='none'/></devices></domain>",
        uuid(name)
    )
}

/// Returns a fixed UUID for the VM `name`, so that it can be redefined.
pub fn uuid(name: &str) -> String {
    let number = name.bytes().fold(0_u64, |number, byte| number.wrapping_mul(257).wrapping_add(byte.into()));
    format!("6f1c2a52-0b0f-4c6e-9f2e-{:012x}", number & 0xffff_ffff_ffff)
}

/// Runs `qemu-img` and returns its output.
#[track_caller]
pub fn image(arguments: &[&str]) -> String {
    outcome(Command::new("qemu-img").args(arguments))
        .unwrap_or_else(|said| panic!("qemu-img {}: {said}", arguments.join(" ")))
}

/// Converts a path to a command-line argument.
pub fn path(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}
