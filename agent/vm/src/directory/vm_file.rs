//! Parses `vm.toml`, the definition of a directory-based VM. Parsing is strict, and reports all errors with line
//! numbers.

use std::path::{Path, PathBuf};

use landfall_proto::id::{DiskTarget, Epoch, Fqdn, VmId, VmName};
use landfall_proto::model::Adapter;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};

use super::adapter_file::read_adapters;
use super::durable;
use super::image_lock::LockPurpose;
use crate::codes;
use crate::config::document::{Reader, Section};
use crate::config::{Fault, Faults, encoding};
use crate::service::{ImageFormat, VmRole};

/// The name of the definition file in a VM's directory.
pub const VM_FILE: &str = "vm.toml";
/// The maximum size of `vm.toml`.
const FILE_BYTES_MAX: u64 = 256 << 10;
/// The maximum number of disks per VM, which matches Hyper-V's limit for a SCSI controller.
const DISKS_MAX: usize = 64;
/// The maximum number of words in a command, including the program.
const COMMAND_WORDS_MAX: usize = 1024;
/// The maximum disk size, which is the largest signed 64-bit file offset.
const DISK_BYTES_MAX: u64 = i64::MAX as u64;

/// A `[[disk]]` section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DiskFile {
    /// The disk's name in the VM, such as `vda`.
    pub target: DiskTarget,
    /// The absolute path of the image or, for a replica, of the replica's directory.
    pub path: PathBuf,
    /// The path as written in `vm.toml`.
    pub configured_path: String,
    /// For a replica, the size that the primary reported.
    pub bytes: Option<u64>,
    /// The declared format. It overrides detection, which a guest could mislead by writing to a raw image.
    pub format: Option<ImageFormat>,
    /// Whether the disk is read-only, so that several VMs can share it.
    pub readonly: bool,
}

impl DiskFile {
    /// Returns the kind of lock that the VM's command needs on the image.
    pub(super) fn lock_purpose(&self) -> LockPurpose {
        if self.readonly { LockPurpose::Share } else { LockPurpose::Write }
    }
}

/// The content of `vm.toml`. Disks are ordered by target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct VmFile {
    /// The VM's ID, or `None` if missing or invalid.
    pub id: Option<VmId>,
    /// The VM's name, or `None` if missing or invalid.
    pub name: Option<VmName>,
    /// The VM's role on this host.
    pub role: VmRole,
    /// The program and its arguments. Empty if the VM has no start command.
    pub command: Vec<String>,
    /// The VM's disks.
    pub disks: Vec<DiskFile>,
    /// The VM's network adapters.
    pub adapters: Vec<Adapter>,
    /// The absolute path of the guest's cloud-init seed image.
    pub seed: Option<PathBuf>,
    /// The VM's memory in bytes, or 0 if unspecified.
    pub memory: u64,
}

/// The valid parts of a `vm.toml`, and its errors.
pub(super) type Parsed = (VmFile, Option<Faults>);

impl VmFile {
    /// Parses `text` as the `vm.toml` in `folder`. Returns the valid parts together with any errors.
    pub(super) fn parse(folder: &Path, text: &str) -> (Self, Option<Refusal>) {
        let (file, faults) = Self::parse_all(folder, text);
        (file, faults.map(Refusal::from))
    }

    /// Like [`Self::parse`], but keeps the errors separate. The result depends only on the arguments.
    pub(super) fn parse_all(folder: &Path, text: &str) -> Parsed {
        let (file, faults) = Reader::read_all(text, |top| Some(read_definition(folder, top)));
        let faults = (!faults.is_empty()).then(|| Faults::new(folder.join(VM_FILE), faults));
        (file.unwrap_or_else(Self::empty), faults)
    }

    /// Returns an empty definition, for a VM whose `vm.toml` is missing or unreadable.
    pub(super) fn empty() -> Self {
        Self {
            id: None,
            name: None,
            role: VmRole::Primary,
            command: Vec::new(),
            disks: Vec::new(),
            adapters: Vec::new(),
            seed: None,
            memory: 0,
        }
    }

    /// Returns the error for a `vm.toml` that cannot be read.
    pub(super) fn read_error(folder: &Path, why: &str, remedy: &str) -> Faults {
        let refusal = Refusal::new(Class::Failed, codes::UNREADABLE_FILE, why).field(VM_FILE).remedy(remedy);
        Faults::new(folder.join(VM_FILE), vec![Fault { line: 1, refusal }])
    }

    /// Reads the `vm.toml` in `folder` and passes its text to `parse`. Returns `None` if the file does not exist.
    pub(super) fn load(folder: &Path, parse: impl FnOnce(&str) -> Parsed) -> Option<Parsed> {
        let empty_with_error = |why: &str, remedy| (Self::empty(), Some(Self::read_error(folder, why, remedy)));
        Some(match durable::read(&folder.join(VM_FILE), FILE_BYTES_MAX) {
            Ok(bytes) => match encoding::decode_utf8(bytes?) {
                Ok(text) => parse(&text),
                Err((why, remedy)) => empty_with_error(&why, remedy),
            },
            Err(error) => empty_with_error(&error.to_string(), "make vm.toml readable"),
        })
    }
}

/// Reads and validates the `vm.toml` at `file`, and reports all errors together.
pub fn check(file: &Path) -> Result<(), Faults> {
    let folder = file.parent().unwrap_or(Path::new(""));
    let missing_error =
        || VmFile::read_error(folder, "there is no such file", "specify a VM's directory or its vm.toml");
    let (_, faults) = VmFile::load(folder, |text| VmFile::parse_all(folder, text)).ok_or_else(missing_error)?;
    faults.map_or(Ok(()), Err)
}

/// Validates `text` as the `vm.toml` in `folder`. Returns `None` if the text is valid.
pub fn faults(folder: &Path, text: &str) -> Option<Refusal> {
    VmFile::parse(folder, text).1
}

fn read_definition(folder: &Path, top: &Section<'_, '_>) -> VmFile {
    for (key, remedy) in [("uuid", "give the VM a unique UUID"), ("name", "give the VM a name")] {
        if !top.has_key(key) {
            top.report_missing(key, remedy);
        }
    }
    let id = top.parsed("uuid");
    let name = top.parsed("name");
    let role = match top.text("role").as_deref() {
        None | Some("primary") => VmRole::Primary,
        Some("replica") => VmRole::Replica,
        Some("test") => VmRole::Test,
        Some("failed_over") => VmRole::FailedOver,
        Some(other) => {
            top.report_invalid("role", &format!("{} is not allowed", quoted(other)), "use primary or replica");
            // Treat an invalid role as a replica, so that the VM cannot start.
            VmRole::Replica
        }
    };
    let command = read_command(top, role);
    let primary: Option<Fqdn> = top.parsed("primary");
    let epoch = top.integer("epoch", 0..=i64::MAX as u64).map(Epoch::from_number);
    for (key, is_given) in [("primary", primary.is_some()), ("epoch", epoch.is_some())] {
        match role {
            VmRole::Primary if is_given => {
                top.report_invalid(key, "only a replica can have this key", "remove the key, or set role = \"replica\"")
            }
            VmRole::Replica | VmRole::Test | VmRole::FailedOver if !top.has_key(key) => {
                top.report_missing(key, "remove this directory; only the agent can register a replica")
            }
            _ => {}
        }
    }
    let (disks, seed) = (read_disks(folder, top, role), read_seed(folder, top, role));
    let memory = top.integer("memory_mib", 1..=1 << 30).unwrap_or_default() << 20;
    VmFile { id, name, role, command, disks, adapters: read_adapters(top), seed, memory }
}

fn read_command(top: &Section<'_, '_>, role: VmRole) -> Vec<String> {
    let Some(command) = top.texts("command") else { return Vec::new() };
    let first_is_empty = command.first().is_none_or(String::is_empty);
    if first_is_empty || command.len() > COMMAND_WORDS_MAX || command.iter().any(|part| part.contains('\0')) {
        let remedy = format!("specify a program and at most {} arguments, or omit the key", COMMAND_WORDS_MAX - 1);
        top.report_invalid("command", "not a command", &remedy);
        return Vec::new();
    }
    if role == VmRole::Replica {
        top.report_invalid(
            "command",
            "not allowed for a replica",
            "remove the key; Landfall sets the command during a failover",
        );
        return Vec::new();
    }
    command
}

fn read_disks(folder: &Path, top: &Section<'_, '_>, role: VmRole) -> Vec<DiskFile> {
    let sections = top.sections("disk");
    if sections.is_empty() && !top.has_key("disk") {
        top.report_missing("disk", "add [[disk]] with target and path");
    }
    if sections.len() > DISKS_MAX {
        top.report_invalid("disk", &format!("{} disks", sections.len()), &format!("use at most {DISKS_MAX}"));
        return Vec::new();
    }
    let mut disks_with_lines: Vec<(DiskFile, usize)> = Vec::new();
    for section in &sections {
        for (key, remedy) in
            [("target", "name the disk, such as target = \"vda\""), ("path", "set path to the image file")]
        {
            if !section.has_key(key) {
                section.report_missing(key, remedy);
            }
        }
        let target: Option<DiskTarget> = section.parsed("target");
        let path = section.text("path").filter(|path| {
            let is_valid = !path.is_empty() && !path.contains('\0');
            if !is_valid {
                section.report_invalid(
                    "path",
                    &format!("{} is not a path", quoted(path)),
                    "set path to the image file",
                );
            }
            is_valid
        });
        let bytes = section.integer("bytes", 1..=DISK_BYTES_MAX);
        let format = read_format(section, role, path.as_deref());
        let readonly = section.boolean("readonly").unwrap_or_else(|| path.as_deref().is_some_and(is_iso_image));
        match role {
            VmRole::Primary | VmRole::Test | VmRole::FailedOver if section.has_key("bytes") => {
                section.report_invalid("bytes", "only a replica can have this key", "remove the key")
            }
            VmRole::Replica if !section.has_key("bytes") => {
                section.report_missing("bytes", "set the disk's size in bytes")
            }
            _ => {}
        }
        section.finish();
        let (Some(target), Some(path)) = (target, path) else { continue };
        let disk = DiskFile { target, path: folder.join(&path), configured_path: path, bytes, format, readonly };
        if let Some((_, line)) = disks_with_lines.iter().find(|(other, _)| other.target == disk.target) {
            section.report_invalid(
                "target",
                &format!("'{}' is also the disk on line {line}", disk.target),
                "give each disk a unique target",
            );
        } else if let Some((other, line)) = disks_with_lines.iter().find(|(other, _)| other.path == disk.path)
            && role != VmRole::Replica
        {
            let problem = format!("{} is also disk '{}' on line {line}", disk.path.display(), other.target);
            section.report_invalid("path", &problem, "give each disk an image of its own");
        } else {
            disks_with_lines.push((disk, section.line_of("target")));
        }
    }
    let mut disks: Vec<DiskFile> = disks_with_lines.into_iter().map(|(disk, _)| disk).collect();
    disks.sort_by(|a, b| a.target.cmp(&b.target));
    disks
}

/// Returns a disk's declared format. For an image that a failover created, falls back to the file extension.
fn read_format(section: &Section<'_, '_>, role: VmRole, path: Option<&str>) -> Option<ImageFormat> {
    let Some(word) = section.text("format") else {
        let is_failover_image = matches!(role, VmRole::Test | VmRole::FailedOver);
        return path.filter(|_| is_failover_image).and_then(|path| format_from_extension(Path::new(path)));
    };
    let declared_format = ImageFormat::of_word(&word);
    match role {
        VmRole::Replica => section.report_invalid("format", "not allowed for a replica", "remove the key"),
        _ if declared_format.is_none() => section.report_invalid(
            "format",
            &format!("{} is not allowed", quoted(&word)),
            "use raw, qcow2, vmdk, vhdx, vhd, vdi or qed; convert other images with `qemu-img convert -O qcow2`",
        ),
        _ => {}
    }
    declared_format
}

/// Returns true if `path` names a CD or DVD image, which is read-only by default.
fn is_iso_image(path: &str) -> bool {
    Path::new(path).extension().is_some_and(|end| end.eq_ignore_ascii_case("iso"))
}

/// Returns the format that the file extension indicates. Reliable only for images that a failover created.
pub(super) fn format_from_extension(path: &Path) -> Option<ImageFormat> {
    path.extension().and_then(|end| end.to_str()).and_then(ImageFormat::of_word)
}

/// Reads the path of the cloud-init seed image that a failover created. Allowed for every role except a replica.
fn read_seed(folder: &Path, top: &Section<'_, '_>, role: VmRole) -> Option<PathBuf> {
    let section = top.section("seed")?;
    if !section.has_key("path") {
        section.report_missing("path", "set path to the image file");
    }
    let path = section.text("path").filter(|path| {
        let is_valid = !path.is_empty() && !path.contains('\0');
        if !is_valid {
            section.report_invalid("path", &format!("{} is not a path", quoted(path)), "set path to the image file");
        }
        is_valid
    });
    section.finish();
    if role == VmRole::Replica {
        top.report_invalid(
            "seed",
            "not allowed for a replica",
            "remove the section; Landfall creates the image during a failover",
        );
        return None;
    }
    path.map(|path| folder.join(path))
}

#[cfg(test)]
pub(in crate::directory) mod tests {
    use super::*;

    pub(in crate::directory) const EXAMPLE: &str = r#"uuid = "6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c001"
name = "VirtualMachine_Workload"
command = ["./guest", "disk.raw"]
[[disk]]
target = "vdb"
path = "/shared/data.qcow2"
[[disk]]
target = "vda"
path = "disk.raw"
[[adapter]]
name = "eth0"
kind = "synthetic"
mac = "52:54:00:aa:bb:01"
"#;

    pub(in crate::directory) fn parse(text: &str) -> (VmFile, Option<Refusal>) {
        VmFile::parse(Path::new("/vms/a"), text)
    }

    #[test]
    fn example_vm_toml_is_parsed_with_disks_sorted_by_target() {
        let (file, fault) = parse(EXAMPLE);
        assert_eq!(fault, None);
        let paths: Vec<_> = file.disks.iter().map(|disk| disk.path.to_str().unwrap()).collect();
        assert_eq!(paths, ["/vms/a/disk.raw", "/shared/data.qcow2"]);
        assert_eq!(file.command, ["./guest", "disk.raw"]);
    }

    #[test]
    fn iso_image_is_read_only_by_default() {
        let readonly = |lines: &str| {
            let (file, fault) = parse(&EXAMPLE.replace("path = \"disk.raw\"", lines));
            assert_eq!(fault, None);
            file.disks[0].readonly
        };
        assert!(!readonly("path = \"disk.raw\""));
        assert!(readonly("path = \"disk.raw\"\nreadonly = true"));
        assert!(readonly("path = \"/iso/Debian 12.ISO\""));
        assert!(!readonly("path = \"/iso/debian.iso\"\nreadonly = false"));
    }

    #[test]
    fn all_vm_toml_errors_are_reported_and_uuid_is_still_parsed() {
        let text = EXAMPLE
            .replace("\"./guest\", \"disk.raw\"", "1")
            .replace("synthetic", "virtual")
            .replace("vdb", "vda")
            .replace("52:54:00:aa:bb:01", "52-54")
            .replace("path = \"disk.raw\"", "pfad = \"disk.raw\"");
        let (file, fault) = parse(&text);
        let message = fault.unwrap().message;
        for expected in [
            "/vms/a/vm.toml:3: command:",
            ":7: disk.path: missing",
            ":9: disk.pfad: unknown key",
            ":12: adapter.kind: 'virtual' is not allowed",
            ":13: adapter.mac: '52-54' is not",
        ] {
            assert!(message.contains(expected), "{expected} in\n{message}");
        }
        assert_eq!(file.id.unwrap().to_string(), "6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c001");
        let twice = parse(&EXAMPLE.replace("vdb", "vda")).1.unwrap().message;
        assert!(twice.contains(":8: disk.target: 'vda' is also the disk on line 5"), "{twice}");
    }

    #[test]
    fn vm_toml_check_gives_a_remedy_for_each_error() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join(VM_FILE);
        assert!(check(&file).unwrap_err().to_string().contains("no such file"));
        std::fs::write(&file, EXAMPLE).unwrap();
        assert_eq!(check(&file), Ok(()));
        std::fs::write(&file, EXAMPLE.replace("[\"./guest\", \"disk.raw\"]", "“./guest”").replace("vdb", "v/b"))
            .unwrap();
        let faults = check(&file).unwrap_err().refusals();
        assert!(faults[0].message.ends_with("vm.toml:3: invalid TOML: “ is not a valid quotation mark"), "{faults:?}");
        assert!(
            faults[1].message.contains("vm.toml:5: disk.target") && faults.iter().all(|fault| fault.remedy.is_some())
        );
        std::fs::write(&file, [0xff, 0xfe, b'u', 0]).unwrap();
        assert!(check(&file).unwrap_err().to_string().contains("UTF-16"));
    }

    #[test]
    fn empty_or_path_like_vm_name_is_refused() {
        for name in ["../x", "a/b", ""] {
            let (_, fault) = parse(&EXAMPLE.replace("VirtualMachine_Workload", name));
            assert!(fault.unwrap().message.contains(":2: name:"), "{name}");
        }
    }
}
