//! The synthetic `machine` disk, which holds a VM's definition, UEFI variables and TPM state.
//!
//! It is replicated like any other disk, so each recovery point has the matching state. The disk is a tar archive of
//! fixed size:
//!
//! ```text
//!   domain.xml    the definition, as from `virsh dumpxml --inactive --security-info`
//!   original      empty; present if no site has adapted the definition
//!   files/NAME    small boot files, such as a cloud-init seed
//!   nvram         the UEFI variables, if the VM has any, in the format that domain.xml declares
//!   tpm/NAME      the TPM state files
//!   autostart     empty; present if the VM starts when its host boots
//! ```

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::ImageFormat;
use landfall_replica::image::durable::fault;
use tar::Archive;

use super::archive::{ArchiveWriter, DiskReader, damaged_error, entry_name};
use super::definition::files::{self, BootFileKind, is_medium};
use super::definition::tree::Element;
use super::uefi_variables::{compact_copy, declared_format};
use crate::codes;

/// The target name of the `machine` disk.
pub const TARGET: &str = crate::launching::MACHINE_DISK;
/// The size of the `machine` disk. UEFI variables take half a MiB on x86, and TPM state a few KiB.
pub const BYTES: u64 = 8 << 20;
/// The maximum size of a definition. libvirt allows 32 MiB, but a VM with a hundred devices needs only 60 KiB.
const MAX_XML_BYTES: u64 = 1 << 20;
/// The maximum number of TPM state files (swtpm has three), and separately of boot files.
pub(in crate::libvirt) const MAX_FILES: usize = 16;
/// The space reserved for the definition and the tar headers, which boot files cannot use.
const RESERVED_BYTES: u64 = MAX_XML_BYTES + (64 << 10);
/// How often the state files are reread until two reads agree. Guests rarely write them after booting.
const MAX_REREADS: usize = 10;

pub(super) const XML_ENTRY: &str = "domain.xml";
pub(super) const VARIABLES_ENTRY: &str = "nvram";
pub(super) const TPM_PREFIX: &str = "tpm/";
const FILES_PREFIX: &str = "files/";
const ORIGINAL_ENTRY: &str = "original";
const AUTOSTART_ENTRY: &str = "autostart";

/// The contents of a `machine` disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Machine {
    /// The domain XML.
    pub xml: String,
    /// The file of UEFI variables, in the format that `xml` declares.
    pub variables: Option<Vec<u8>>,
    /// The TPM state files, by name.
    pub tpm: BTreeMap<String, Vec<u8>>,
    /// Whether the VM starts when its host boots.
    pub autostart: bool,
    /// The small boot files, by name.
    pub files: BTreeMap<String, Vec<u8>>,
    /// Whether `xml` is the unadapted definition. Version 0.1.0 sends the definition as adapted by a failover.
    pub is_original: bool,
}

/// Writes the disk, unless it already contains `machine`, as it does in most cycles. Performs blocking I/O.
pub(in crate::libvirt) fn update(path: &Path, machine: &Machine) -> Result<(), Refusal> {
    // A power cut can leave a file that has all entries but lacks its padding.
    let is_complete = fs::metadata(path).is_ok_and(|file| file.len() == BYTES);
    if is_complete && read(path).is_ok_and(|stored| stored == *machine) { Ok(()) } else { write(path, machine) }
}

/// Writes the disk atomically. It is not synced, because it is read immediately and checked in each cycle.
pub fn write(path: &Path, machine: &Machine) -> Result<(), Refusal> {
    let mut writer = ArchiveWriter::create(path)?;
    let mut add = |name: &str, bytes: &[u8]| writer.add(name, bytes.len() as u64, bytes);
    add(XML_ENTRY, machine.xml.as_bytes())?;
    for (name, _) in
        [(AUTOSTART_ENTRY, machine.autostart), (ORIGINAL_ENTRY, machine.is_original)].iter().filter(|flag| flag.1)
    {
        add(name, &[])?;
    }
    for (folder, files) in [(TPM_PREFIX, &machine.tpm), (FILES_PREFIX, &machine.files)] {
        files.iter().try_for_each(|(name, bytes)| add(&format!("{folder}{name}"), bytes))?;
    }
    if let Some(variables) = &machine.variables {
        add(VARIABLES_ENTRY, variables)?;
    }
    writer.finish(BYTES, false)
}

/// Reads the disk from a raw image or the qcow2 chain of a recovery point. Performs blocking I/O.
pub fn read(image: &Path) -> Result<Machine, Refusal> {
    let unpack_error = |error: io::Error| damaged_error(image, &format!("cannot be unpacked: {error}"));
    let (mut machine, mut has_xml) = (Machine::default(), false);
    for entry in Archive::new(DiskReader::open(image, BYTES)?).entries().map_err(unpack_error)? {
        let mut entry = entry.map_err(unpack_error)?;
        let (name, mut bytes) = (entry_name(image, &entry)?, Vec::new());
        // Entry sizes are untrusted, so never read more than the size of the disk.
        if entry.by_ref().take(BYTES).read_to_end(&mut bytes).map_err(unpack_error)? as u64 != entry.size() {
            return Err(damaged_error(image, &format!("is truncated in the middle of {}", quoted(&name))));
        }
        match name.as_str() {
            XML_ENTRY => {
                if bytes.len() as u64 > MAX_XML_BYTES {
                    return Err(damaged_error(
                        image,
                        &format!("contains a VM definition of more than {MAX_XML_BYTES} bytes"),
                    ));
                }
                machine.xml = String::from_utf8(bytes).map_err(|error| damaged_error(image, &error.to_string()))?;
                has_xml = true;
            }
            VARIABLES_ENTRY => machine.variables = Some(bytes),
            AUTOSTART_ENTRY => machine.autostart = true,
            ORIGINAL_ENTRY => machine.is_original = true,
            other => {
                let (files, file) = match (other.strip_prefix(TPM_PREFIX), other.strip_prefix(FILES_PREFIX)) {
                    (Some(file), _) => (&mut machine.tpm, file),
                    (_, Some(file)) => (&mut machine.files, file),
                    // Ignore entries added by newer versions.
                    _ => continue,
                };
                if !is_plain_name(file) || files.len() == MAX_FILES {
                    return Err(damaged_error(image, &format!("contains the unexpected file {}", quoted(other))));
                }
                files.insert(file.to_owned(), bytes);
            }
        }
    }
    if has_xml { Ok(machine) } else { Err(damaged_error(image, "contains no VM definition")) }
}

/// Returns the names of the disks that have sectors of 4 KiB, by the definition in `image`. Performs blocking I/O.
pub(in crate::libvirt) fn native_4k_disks(image: &Path) -> Result<Vec<String>, Refusal> {
    let domain = Element::domain(&read(image)?.xml)?;
    let disks = domain.all("devices/disk").into_iter();
    let native_4k = disks.filter(|disk| disk.of_child("blockio", "logical_block_size") == Some("4096"));
    Ok(native_4k.filter_map(|disk| disk.of_child("target", "dev")).map(str::to_owned).collect())
}

/// Returns true if `name` is a simple file name, and not that of a hidden file such as a lock.
fn is_plain_name(name: &str) -> bool {
    (1..=100).contains(&name.len())
        && !name.starts_with('.')
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// Collects the UEFI variables, TPM state and small boot files of the local domain `xml`. `root` is the libvirt
/// daemon's root, normally `/`. Performs blocking I/O.
pub fn gather(root: &Path, xml: &str, autostart: bool) -> Result<Machine, Refusal> {
    gather_since(root, xml, autostart, None)
}

/// Like [`gather`], but reuses the qcow2 variables in the `previous` disk if their content has not changed.
pub(in crate::libvirt) fn gather_since(
    root: &Path,
    xml: &str,
    autostart: bool,
    previous: Option<&Path>,
) -> Result<Machine, Refusal> {
    let domain = Element::domain(xml)?;
    let variables = variables_file(&domain).map(|file| under_root(root, &file));
    let tpm = tpm_folder(&domain).map(|folder| under_root(root, &folder));
    let qcow2 = variables.as_deref().filter(|_| declared_format(&domain) == ImageFormat::Qcow2);
    let state = |previous: Option<&[u8]>| -> Result<_, Refusal> {
        let variables = match qcow2.and_then(|file| compact_copy(file, previous)) {
            Some(copy) => Some(copy),
            // An unusable qcow2 file must not stop the replication. The other site reports it.
            None => variables.as_deref().map(read_if_exists).transpose()?.flatten(),
        };
        let tpm = tpm.as_deref().map(read_folder).transpose()?.unwrap_or_default();
        let used_bytes: u64 = tpm.values().chain(&variables).map(|bytes| bytes.len() as u64).sum();
        let files = read_small_files(root, domain.clone(), BYTES.saturating_sub(RESERVED_BYTES + used_bytes));
        Ok(Machine { xml: xml.to_owned(), variables, tpm, autostart, files, is_original: false })
    };
    let previous = qcow2.and(previous).and_then(|disk| read(disk).ok()?.variables);
    let mut last = state(previous.as_deref())?;
    for _ in 0..MAX_REREADS {
        let next = state(last.variables.as_deref())?;
        if next == last {
            return Ok(next);
        }
        last = next;
    }
    Err(Refusal::new(
        Class::Failed,
        codes::MACHINE_BUSY,
        "cannot copy the VM's UEFI variables or TPM state, because the guest keeps changing them",
    )
    .field("vm")
    .remedy("Landfall retries automatically"))
}

/// Reads the boot files that fit into `budget` bytes, removable media last. The other site reports missing files.
fn read_small_files(root: &Path, mut domain: Element, mut budget: u64) -> BTreeMap<String, Vec<u8>> {
    let is_raw = |drive: &Element| drive.of_child("driver", "type").is_none_or(|format| format == "raw");
    domain.ensure("devices").children.retain(|device| !is_medium(device) || is_raw(device));
    let mut contents = BTreeMap::new();
    files::visit_boot_files(&mut domain, |file, path| {
        let path = under_root(root, Path::new(path));
        let fits = || fs::metadata(&path).is_ok_and(|metadata| metadata.is_file() && metadata.len() <= budget);
        if file.kind != BootFileKind::Large
            && contents.len() < MAX_FILES
            && fits()
            && let Ok(Some(bytes)) = read_if_exists(&path)
        {
            budget = budget.saturating_sub(bytes.len() as u64);
            contents.insert(file.name.clone(), bytes);
        }
        true
    });
    contents
}

/// Returns the path of a domain's UEFI variable store.
pub(in crate::libvirt) fn variables_file(domain: &Element) -> Option<PathBuf> {
    // A `<varstore>` is replicated as a boot file.
    let os = domain.child("os").filter(|os| os.child("varstore").is_none())?;
    let explicit_path =
        os.child("nvram").map(|file| file.of_child("source", "file").unwrap_or(file.text.trim()).to_owned());
    // libvirt 9.0 chooses the firmware at each start, and names the file only while the VM runs.
    let default_path = || {
        let name = domain.child("name").filter(|_| os.is("firmware", &["efi"]))?;
        Some(format!("/var/lib/libvirt/qemu/nvram/{}_VARS.fd", name.text))
    };
    explicit_path.filter(|path| path.starts_with('/')).or_else(default_path).map(PathBuf::from)
}

/// Returns the directory of a domain's TPM state. State in a single file is handled as a boot file instead.
pub(super) fn tpm_folder(domain: &Element) -> Option<PathBuf> {
    let backend = domain.all("devices/tpm/backend").into_iter().find(|backend| backend.is("type", &["emulator"]))?;
    if let Some(source) = backend.child("source") {
        return source.get("path").filter(|_| source.is("type", &["dir"])).map(PathBuf::from);
    }
    let id: uuid::Uuid = domain.child("uuid")?.text.trim().parse().ok()?;
    let version = if backend.is("version", &["1.2"]) { "tpm1.2" } else { "tpm2" };
    Some(Path::new("/var/lib/libvirt/swtpm").join(id.to_string()).join(version))
}

/// Resolves the libvirt daemon's `path` against its `root`.
pub(super) fn under_root(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

fn read_if_exists(path: &Path) -> Result<Option<Vec<u8>>, Refusal> {
    let failed = |error: io::Error| fault("read", path, &error);
    let file = match File::open(path) {
        // A VM that has never run has no state files yet.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => file.map_err(failed)?,
    };
    let mut bytes = Vec::new();
    file.take(BYTES + 1).read_to_end(&mut bytes).map_err(failed)?;
    Ok(Some(bytes))
}

pub(super) fn read_folder(folder: &Path) -> Result<BTreeMap<String, Vec<u8>>, Refusal> {
    let mut files = BTreeMap::new();
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(files),
        entries => entries.map_err(|error| fault("read", folder, &error))?,
    };
    for entry in entries.flatten() {
        let Ok(name) = entry.file_name().into_string() else { continue };
        if is_plain_name(&name)
            && entry.file_type().is_ok_and(|kind| kind.is_file())
            && let Some(bytes) = read_if_exists(&entry.path())?
        {
            files.insert(name, bytes);
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileExt, MetadataExt};

    use tar::{Builder, EntryType, Header};

    use super::*;

    fn sample() -> Machine {
        Machine {
            xml: "<domain><name>ü</name></domain>".to_owned(),
            variables: Some(vec![0xff; 540_672]),
            tpm: BTreeMap::from([("tpm2-00.permall".to_owned(), vec![7; 6000])]),
            autostart: true,
            files: BTreeMap::from([("dtb".to_owned(), vec![3; 900])]),
            is_original: true,
        }
    }

    /// Returns a machine disk with an extra entry, whose name or type Landfall never writes.
    fn disk_with_entry(folder: &Path, name: &str, kind: EntryType) -> PathBuf {
        let mut archive = Builder::new(Vec::new());
        for (name, kind) in [(XML_ENTRY, EntryType::Regular), (name, kind)] {
            let mut header = Header::new_ustar();
            header.as_mut_bytes()[..name.len()].copy_from_slice(name.as_bytes());
            header.set_size(1);
            header.set_entry_type(kind);
            header.set_cksum();
            archive.append(&header, &b"x"[..]).unwrap();
        }
        let mut bytes = archive.into_inner().unwrap();
        bytes.resize(BYTES as usize, 0);
        let path = folder.join("planted.raw");
        fs::write(&path, bytes).unwrap();
        path
    }

    #[test]
    fn vm_config_archive_round_trips_and_is_deterministic() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("machine.raw");
        write(&path, &sample()).unwrap();
        let first = fs::read(&path).unwrap();
        assert_eq!((first.len() as u64, read(&path).unwrap()), (BYTES, sample()));
        write(&path, &sample()).unwrap();
        assert!(first == fs::read(&path).unwrap());
        let bare = Machine { xml: "<domain/>".to_owned(), ..Machine::default() };
        write(&path, &bare).unwrap();
        assert_eq!(read(&path).unwrap(), bare);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn vm_config_archive_is_rewritten_only_if_it_is_outdated_or_damaged() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("machine.img");
        let is_rewritten = |machine: &Machine| {
            let before = fs::metadata(&path).unwrap().ino();
            update(&path, machine).unwrap();
            let after = fs::metadata(&path).unwrap();
            assert_eq!((after.len(), &read(&path).unwrap()), (BYTES, machine));
            after.ino() != before
        };
        update(&path, &sample()).unwrap();
        assert!(!is_rewritten(&sample()));

        // What a power cut can leave of a file that was not synced.
        let open = || File::options().write(true).open(&path).unwrap();
        for length in [0, 65_536, BYTES / 2] {
            open().set_len(length).unwrap();
            assert!(is_rewritten(&sample()), "cut off at {length}");
        }
        open().write_all_at(&[0; 4096], 65_536).unwrap();
        assert!(is_rewritten(&sample()), "a page is lost");

        let changed = Machine { variables: Some(vec![0xfe; 540_672]), ..sample() };
        assert!(is_rewritten(&changed));
        assert!(!is_rewritten(&changed));
    }

    #[test]
    fn oversized_uefi_variables_are_refused_and_previous_vm_config_archive_is_kept() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("machine.raw");
        write(&path, &sample()).unwrap();
        let large = Machine { variables: Some(vec![0; BYTES as usize]), ..sample() };
        let refusal = write(&path, &large).unwrap_err();
        assert_eq!(refusal.code, "machine_too_large");
        assert!(refusal.remedy.unwrap().contains("UEFI variables"));
        assert_eq!(read(&path).unwrap(), sample());
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn path_traversal_and_links_in_vm_config_archive_are_refused() {
        let folder = tempfile::tempdir().unwrap();
        for name in ["tpm/../../etc/passwd", "tpm//etc/passwd", "tpm/..", "tpm/", "tpm/.lock", "tpm/a/b", "files/../a"]
        {
            let refusal = read(&disk_with_entry(folder.path(), name, EntryType::Regular)).unwrap_err();
            assert!(refusal.code == "machine_damaged" && refusal.message.contains(name), "{refusal}");
        }
        for kind in [EntryType::Symlink, EntryType::Link, EntryType::Directory, EntryType::Char] {
            assert_eq!(read(&disk_with_entry(folder.path(), "tpm/a", kind)).unwrap_err().code, "machine_damaged");
        }
        // Unknown entries from a newer version are ignored.
        assert_eq!(read(&disk_with_entry(folder.path(), "newer", EntryType::Regular)).unwrap().xml, "x");
    }

    #[test]
    fn corrupt_or_truncated_vm_config_archive_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("machine.raw");
        for bytes in [vec![0; 65_536], vec![0xaa; 65_536], vec![0; BYTES as usize + 4096]] {
            fs::write(&path, bytes).unwrap();
            assert_eq!(read(&path).unwrap_err().code, "machine_damaged");
        }
        write(&path, &sample()).unwrap();
        // Cut off within the variables.
        File::options().write(true).open(&path).unwrap().set_len(65_536).unwrap();
        assert_eq!(read(&path).unwrap_err().code, "machine_damaged");
    }

    #[test]
    fn nvram_and_tpm_state_are_read_from_paths_in_domain_xml() {
        let root = tempfile::tempdir().unwrap();
        let id = "6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c0e2";
        let tpm = root.path().join(format!("var/lib/libvirt/swtpm/{id}/tpm2"));
        fs::create_dir_all(&tpm).unwrap();
        fs::write(tpm.join("tpm2-00.permall"), "state").unwrap();
        fs::write(tpm.join(".lock"), "").unwrap();
        fs::write(root.path().join("vars.fd"), "variables").unwrap();
        let xml = |nvram: &str, tpm: &str| {
            format!("<domain><uuid>{id}</uuid><os>{nvram}</os><devices>{tpm}</devices></domain>")
        };
        let tpm = "<tpm model='tpm-crb'><backend type='emulator' version='2.0'/></tpm>";
        for nvram in ["<nvram>/vars.fd</nvram>", "<nvram type='file'><source file='/vars.fd'/></nvram>"] {
            let machine = gather(root.path(), &xml(nvram, tpm), true).unwrap();
            assert_eq!(machine.variables.as_deref(), Some(&b"variables"[..]));
            assert_eq!(machine.tpm, BTreeMap::from([("tpm2-00.permall".to_owned(), b"state".to_vec())]));
        }
        let none = gather(root.path(), &xml("<nvram>/never-run.fd</nvram>", ""), false).unwrap();
        assert!(none.variables.is_none() && none.tpm.is_empty() && !none.autostart);
    }

    #[test]
    fn boot_files_and_custom_tpm_directory_are_archived_up_to_size_limit() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("state")).unwrap();
        for (name, bytes) in [("state/permall", 9), ("ignition", 2), ("seed", 4 << 20), ("install", 4 << 20)] {
            fs::write(root.path().join(name), vec![1; bytes]).unwrap();
        }
        let drive =
            |target, file| format!("<disk device='cdrom'><source file='/{file}'/><target dev='{target}'/></disk>");
        let xml = format!(
            "<domain><sysinfo type='fwcfg'><entry name='opt/a' file='/ignition'/><entry name='opt/b' file='/gone'/>\
             </sysinfo><devices>{}{}<tpm><backend type='emulator'><source type='dir' path='/state'/></backend></tpm>\
             </devices></domain>",
            drive("sda", "seed"),
            drive("sdb", "install")
        );
        let machine = gather(root.path(), &xml, false).unwrap();
        assert_eq!(machine.files.values().map(Vec::len).collect::<Vec<_>>(), [2, 4 << 20]);
        assert_eq!(machine.tpm["permall"].len(), 9);
        write(&root.path().join("machine"), &machine).unwrap();
    }

    #[test]
    fn uefi_variables_are_read_from_default_path_if_domain_xml_names_none() {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join("var/lib/libvirt/qemu/nvram");
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("win_VARS.fd"), "variables").unwrap();
        let found = |os| gather(root.path(), &format!("<domain><name>win</name>{os}</domain>"), false).unwrap();
        assert_eq!(found("<os firmware='efi'/>").variables.as_deref(), Some(&b"variables"[..]));
        assert_eq!(found("<os/>").variables, None);
    }
}
