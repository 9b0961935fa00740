//! Handles the host files that a definition refers to. *Boot files* are replicated; other paths must exist locally.

use landfall_proto::refusal::quoted;

use super::Derivation;
use super::adapters::{mac_address, unplug};
use super::allowed::is_safe_word;
use super::portable::convert_to_pty;
use super::tree::Element;
use crate::codes;

/// The boot file name for TPM state that is stored in a single file.
pub(in crate::libvirt) const TPM_STATE: &str = "tpm-state";

/// The boot file name for the UEFI variables of a `<varstore>`.
pub(in crate::libvirt) const VARSTORE: &str = "varstore";

/// The kind of a boot file, which determines how it is replicated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::libvirt) enum BootFileKind {
    /// A kernel, initrd or shim, which is stored in the `boot` disk.
    Large,
    /// Any other file needed for booting, which is stored in the `machine` disk.
    Small,
    /// A CD or floppy image, which is stored in the `machine` disk if it fits. The VM can start without it.
    Medium,
    /// TPM state. The recovery point's copy always takes precedence over a local file.
    State,
}

/// A reference to a boot file in a definition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::libvirt) struct BootFile {
    /// The file's name in a recovery point, which is independent of its path at any site.
    pub name: String,
    /// A description for messages.
    pub label: String,
    /// How the file is replicated.
    pub kind: BootFileKind,
}

impl BootFile {
    fn new(kind: BootFileKind, what: &str, which: Option<&str>) -> Self {
        let Some(which) = which else { return Self { name: what.to_owned(), label: what.to_owned(), kind } };
        let hash = blake3::hash(which.as_bytes()).to_hex();
        Self { name: format!("{what}-{}", &hash[..16]), label: format!("{what} {}", quoted(which)), kind }
    }
}

/// Returns true if `disk` is a CD-ROM or floppy drive.
pub(in crate::libvirt) fn is_medium(disk: &Element) -> bool {
    disk.is("device", &["cdrom", "floppy"])
}

/// Calls `visit` with each boot file of `domain` and its path. Removes the reference if `visit` returns false.
pub(in crate::libvirt) fn visit_boot_files(
    domain: &mut Element,
    mut visit: impl FnMut(&BootFile, &mut String) -> bool,
) {
    for os in domain.all_mut("os") {
        os.children.retain_mut(|part| match part.name.as_str() {
            "kernel" | "initrd" | "shim" => {
                visit(&BootFile::new(BootFileKind::Large, &part.name, None), &mut part.text)
            }
            "dtb" => visit(&BootFile::new(BootFileKind::Small, "dtb", None), &mut part.text),
            "varstore" => {
                part.get_mut("path").is_none_or(|path| visit(&BootFile::new(BootFileKind::Small, VARSTORE, None), path))
            }
            _ => true,
        });
    }
    for tables in domain.all_mut("os/acpi") {
        let mut number = 0;
        tables.children.retain_mut(|table| {
            number += 1;
            visit(&BootFile::new(BootFileKind::Small, "acpi", Some(&number.to_string())), &mut table.text)
        });
    }
    for entries in domain.all_mut("sysinfo") {
        entries.children.retain_mut(|entry| {
            let file = BootFile::new(BootFileKind::Small, "fwcfg", entry.get("name"));
            entry.get_mut("file").is_none_or(|path| visit(&file, path))
        });
    }
    let mut visit_source = |parent: &mut Element, file: BootFile, attribute: &str| {
        if parent
            .child_mut("source")
            .and_then(|source| source.get_mut(attribute))
            .is_some_and(|path| !visit(&file, path))
        {
            parent.remove(&["source", "backingStore"]);
        }
    };
    for backend in domain.all_mut("devices/tpm/backend") {
        if backend.of_child("source", "type") == Some("file") {
            visit_source(backend, BootFile::new(BootFileKind::State, TPM_STATE, None), "path");
        }
    }
    for drive in domain.all_mut("devices/disk").into_iter().filter(|disk| is_medium(disk)) {
        visit_source(drive, BootFile::new(BootFileKind::Medium, "medium", drive.of_child("target", "dev")), "file");
    }
}

impl Derivation<'_> {
    /// Keeps each boot file's path if it exists on this host, and otherwise uses the copy from the recovery point.
    pub(super) fn resolve_boot_files(&mut self, domain: &mut Element) {
        visit_boot_files(domain, |file, path| {
            let copy = self.wanted.files.get(&file.name);
            let is_taken = file.name == VARSTORE && self.terms.are_variables_taken && copy.is_some();
            if file.kind != BootFileKind::State && !is_taken && !path.is_empty() && (self.file_size)(path).is_some() {
                return true;
            }
            let Some(copy) = copy else {
                self.note_missing_file(file);
                return false;
            };
            *path = copy.to_string_lossy().into_owned();
            true
        });
        let os = domain.ensure("os");
        if os.child("kernel").is_none() {
            // QEMU accepts these elements only together with a kernel.
            os.remove(&["initrd", "cmdline", "shim", "dtb"]);
        }
        domain.children.retain(|element| element.name != "sysinfo" || !element.children.is_empty());
        domain.ensure("os").children.retain(|part| part.name != "acpi" || !part.children.is_empty());
    }

    fn note_missing_file(&mut self, file: &BootFile) {
        if file.kind == BootFileKind::Medium {
            let target =
                file.label.split('\'').nth(1).filter(|target| is_safe_word(target) && !target.starts_with('-'));
            let (vm, target) = (self.wanted.id, target.unwrap_or("DRIVE"));
            let remedy = format!("if the VM needs it, run `virsh change-media {vm} {target} FILE --insert`");
            return self.add_note(
                codes::MEDIUM_LEFT_OUT,
                format!("the {} is not replicated, so the drive is empty", file.label),
                &remedy,
            );
        }
        let remedy = "run `landfall vm show VM` at the primary site to see which files are replicated, and upgrade \
             Landfall at that site if it is older than 0.2.0";
        self.add_missing(codes::FILE_MISSING, format!("the VM's {} is not in the recovery point", file.label), remedy);
    }

    /// Removes or detaches the devices of a trusted or local definition whose files are missing on this host.
    pub(super) fn check_paths(&mut self, domain: &mut Element) {
        for parent in domain.children.iter_mut().filter(|parent| ["devices", "blkiotune"].contains(&&*parent.name)) {
            parent.children.retain_mut(|device| {
                // libvirt rejects a domain whose emulator is missing.
                let is_kept = self.keeps_missing_parts() && device.name != "emulator";
                let is_checked = !is_kept && !["disk", "tpm"].contains(&device.name.as_str());
                let Some(path) = is_checked.then(|| self.find_missing_path(device)).flatten() else { return true };
                let message = format!(
                    "{} does not exist on this host, but the VM's {} element refers to it",
                    quoted(&path),
                    quoted(&device.name)
                );
                self.add_missing(
                    codes::FILE_MISSING,
                    message,
                    "create that path on this host, or remove the element from the VM's definition",
                );
                match device.name.as_str() {
                    "interface" => {
                        self.note_unconnected(&mac_address(device), "a file that the adapter needs is missing", None);
                        unplug(device);
                        device.remove(&["rom"]);
                    }
                    "serial" | "console" | "parallel" => convert_to_pty(device),
                    _ => return false,
                }
                true
            });
        }
    }

    /// Removes the QEMU arguments of a trusted or local definition if they name a file that this host lacks. They may
    /// refer to each other, so none is kept.
    pub(super) fn check_qemu_arguments(&mut self, domain: &mut Element) {
        let arguments = qemu_arguments(domain);
        let missing = needed_paths(&arguments).into_iter().find(|path| (self.file_size)(path).is_none());
        let Some(path) = missing.filter(|_| !self.keeps_missing_parts()) else { return };
        let message = format!(
            "{} does not exist on this host, so the VM starts without its <qemu:commandline> arguments",
            quoted(&path)
        );
        let remedy =
            licence_advice(domain).unwrap_or_default() + "copy that file to the same path on each host of this site";
        self.add_missing(codes::FILE_MISSING, message, &remedy);
        domain.children.retain(|element| !is_command_line(element));
    }

    /// Returns the first path in `element` that is missing on this host. Logs and sockets need only their directory.
    pub(super) fn find_missing_path(&self, element: &Element) -> Option<String> {
        const PATH_ATTRIBUTES: [&str; 10] =
            ["path", "file", "dir", "dev", "socket", "evdev", "logFile", "tap", "vhost", "rendernode"];
        let attributes = element.attributes.iter().filter(|(name, _)| PATH_ATTRIBUTES.contains(&name.as_str()));
        let text = ["emulator", "backend", "path", "database"].contains(&&*element.name).then_some(("", &element.text));
        let mut paths = attributes.map(|(name, path)| (name.as_str(), path)).chain(text);
        let missing = paths.find_map(|(name, path)| {
            let is_created =
                matches!((&*element.name, name), ("log", _) | ("source", "path") | (_, "socket" | "logFile"));
            let folder = path.rsplit_once('/').filter(|_| is_created && !path.starts_with("/dev/"));
            let needed = folder.map_or(path.as_str(), |(folder, _)| folder);
            (needed.starts_with('/') && (self.file_size)(needed).is_none()).then(|| needed.to_owned())
        });
        // Skip `target` elements, whose paths are inside the guest.
        missing.or_else(|| {
            element.children.iter().filter(|part| part.name != "target").find_map(|part| self.find_missing_path(part))
        })
    }
}

/// The prefix of QEMU's namespace is the author's choice.
fn is_command_line(element: &Element) -> bool {
    element.name.ends_with(":commandline")
}

fn qemu_arguments(domain: &Element) -> Vec<&str> {
    let parts = domain.children.iter().filter(|element| is_command_line(element)).flat_map(|line| &line.children);
    parts.filter(|part| part.name.ends_with(":arg")).filter_map(|argument| argument.get("value")).collect()
}

/// Returns the start of a remedy if `domain` passes licence data to QEMU, which libvirt has elements for.
pub(super) fn licence_advice(domain: &Element) -> Option<String> {
    let is_licence = |argument: &&str| ["acpitable", "smbios"].contains(&argument.trim_start_matches('-'));
    qemu_arguments(domain).iter().any(is_licence).then(|| {
        "at the primary site, replace the arguments -acpitable and -smbios with <os><acpi><table> and <sysinfo>, \
         which are replicated and need no trust. Otherwise, "
            .to_owned()
    })
}

/// Returns the paths that must exist for QEMU to accept `arguments`. A file that QEMU creates needs its directory.
fn needed_paths(arguments: &[&str]) -> Vec<String> {
    const KEYS: [&str; 11] = [
        "file",
        "data",
        "romfile",
        "filename",
        "file.filename",
        "script",
        "evdev",
        "dir",
        "path",
        "logfile",
        "mem-path",
    ];
    const CREATING_OPTIONS: [&str; 5] = ["D", "pidfile", "trace", "chardev", "mem-path"];
    let mut paths = Vec::new();
    for (option, value) in arguments.iter().zip(arguments.iter().skip(1)) {
        let Some(option) = option.strip_prefix('-').map(|name| name.trim_start_matches('-')) else { continue };
        // Two commas stand for one within a value.
        for part in value.replace(",,", "\0").split(',').map(|part| part.replace('\0', ",")) {
            let (key, text) = part.split_once('=').filter(|_| !part.starts_with('/')).unwrap_or(("file", &part));
            let is_created =
                CREATING_OPTIONS.contains(&option) || key == "mem-path" || value.starts_with("filter-dump,");
            if !KEYS.contains(&key) {
                continue;
            }
            for file in text.split(|letter| letter == ':' && option == "acpitable").filter(|file| file.starts_with('/'))
            {
                let folder = file.rsplit_once('/').map(|(folder, _)| folder).filter(|_| is_created);
                paths.extend(Some(folder.unwrap_or(file).to_owned()).filter(|path| !path.is_empty()));
            }
        }
    }
    paths
}
