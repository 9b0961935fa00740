//! What a VM is beside its disks, as one more small disk: `machine`.
//!
//! Its description, UEFI variables and TPM state travel with each instant in the way of every disk, so that each recovery
//! point has those that belong to it. The disk is a tar of fixed size:
//!
//! ```text
//!   domain.xml    what `virsh dumpxml --inactive --security-info` gives
//!   nvram         the UEFI variables; missing where the VM has none
//!   tpm/NAME      the files of its TPM's state
//!   autostart     there, and empty, where the VM starts with its host
//! ```

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufWriter, ErrorKind, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::durable::{fault, temporary};
use landfall_replica::image::source::{Readable, Source};
use landfall_replica::image::{Image, ImageFormat, qcow2};
use roxmltree::Node;
use tar::{Archive, Builder, EntryType, Header};

use crate::libvirt::edits::{Edits, child, content, read as read_domain};
use crate::libvirt::marks::MARKS;

/// The disk's name among those of its VM.
pub const TARGET: &str = "machine";
/// Its size: UEFI variables take half a MiB on x86, and TPM state some KiB.
pub const BYTES: u64 = 8 << 20;
/// The longest description: libvirt's own bound for what it sends is 32 MiB, a VM with a hundred devices has 60 KiB.
const XML_MAX: u64 = 1 << 20;
/// The most files of a TPM's state: swtpm has three.
const TPM_FILES_MAX: usize = 16;
/// How often files that change are read anew: a guest writes them when it starts, and hardly ever later.
const READINGS: usize = 10;

const XML: &str = "domain.xml";
const VARIABLES: &str = "nvram";
const TPM: &str = "tpm/";
const AUTOSTART: &str = "autostart";

/// What a VM is beside its disks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Machine {
    /// Its description.
    pub xml: String,
    /// Its UEFI variables.
    pub variables: Option<Vec<u8>>,
    /// The files of its TPM's state by name.
    pub tpm: BTreeMap<String, Vec<u8>>,
    /// Whether it starts with its host.
    pub autostart: bool,
}

/// Writes the disk, whole or not at all. The same machine gives the same bytes, so that nothing of it is sent again.
/// Not synced: it is read at once, and made anew for the next instant.
pub fn write(path: &Path, machine: &Machine) -> Result<(), Refusal> {
    let failed = |error: io::Error| fault("write", path, &error);
    let fresh = temporary(path);
    // It has the passwords of displays.
    let options = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&fresh);
    let mut archive = Builder::new(BufWriter::new(options.map_err(failed)?));
    let mut add = |name: &str, bytes: &[u8]| {
        let mut header = Header::new_ustar();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o600);
        header.set_entry_type(EntryType::Regular);
        archive.append_data(&mut header, name, bytes).map_err(failed)
    };
    add(XML, machine.xml.as_bytes())?;
    if machine.autostart {
        add(AUTOSTART, &[])?;
    }
    for (name, bytes) in &machine.tpm {
        add(&format!("{TPM}{name}"), bytes)?;
    }
    if let Some(variables) = &machine.variables {
        add(VARIABLES, variables)?;
    }
    let file = archive.into_inner().and_then(|file| Ok(file.into_inner()?)).map_err(failed)?;
    let written = file.metadata().map_err(failed)?.len();
    if written > BYTES {
        drop(fs::remove_file(&fresh));
        let message = format!(
            "the VM's description, UEFI variables and TPM state have {written} bytes, more than the {BYTES} that travel"
        );
        return Err(Refusal::new(Class::Refused, "machine_too_large", message)
            .field("vm")
            .remedy("shorten its description: `virsh dumpxml VM | wc -c` shows how long it is"));
    }
    file.set_len(BYTES).map_err(failed)?;
    fs::rename(&fresh, path).map_err(failed)
}

/// Reads the disk out of an image, or out of the chain of a recovery point. Blocks.
pub fn read(image: &Path) -> Result<Machine, Refusal> {
    let format = if is_overlay(image) { ImageFormat::Qcow2 } else { ImageFormat::Raw };
    let bytes = match format {
        ImageFormat::Qcow2 => qcow2::inspect(image)?.bytes,
        _ => fs::metadata(image).map_err(|error| fault("inspect", image, &error))?.len(),
    };
    if bytes > BYTES {
        return Err(damaged(image, &format!("has {bytes} bytes, more than {BYTES}")));
    }
    let source = Source::open(&Image { target: TARGET.parse()?, path: image.to_owned(), format, bytes })?;
    let mut content = vec![0; usize::try_from(bytes).unwrap_or_default()];
    source.read_at(0, &mut content)?;
    unpack(image, &content)
}

/// Whether an image of a run is an overlay: by its name, since a guest can make a raw disk look like one.
pub(super) fn is_overlay(image: &Path) -> bool {
    image.extension().is_some_and(|extension| extension == "qcow2")
}

fn unpack(image: &Path, content: &[u8]) -> Result<Machine, Refusal> {
    let broken = |error: io::Error| damaged(image, &format!("cannot be unpacked: {error}"));
    let (mut machine, mut has_xml) = (Machine::default(), false);
    for entry in Archive::new(content).entries().map_err(broken)? {
        let mut entry = entry.map_err(broken)?;
        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        if entry.header().entry_type() != EntryType::Regular {
            return Err(damaged(image, &format!("has {}, which is not a plain file", quoted(&name))));
        }
        // Sizes are the archive's own words: nothing longer than itself is read.
        let (size, mut bytes) = (entry.size(), Vec::new());
        entry.by_ref().take(BYTES).read_to_end(&mut bytes).map_err(broken)?;
        if bytes.len() as u64 != size {
            return Err(damaged(image, &format!("ends within {}", quoted(&name))));
        }
        match name.as_str() {
            XML => {
                if bytes.len() as u64 > XML_MAX {
                    return Err(damaged(image, &format!("has a description of more than {XML_MAX} bytes")));
                }
                machine.xml = String::from_utf8(bytes).map_err(|error| damaged(image, &error.to_string()))?;
                has_xml = true;
            }
            VARIABLES => machine.variables = Some(bytes),
            AUTOSTART => machine.autostart = true,
            other => {
                // What a newer version adds is none of ours.
                let Some(file) = other.strip_prefix(TPM) else { continue };
                if !is_plain(file) || machine.tpm.len() == TPM_FILES_MAX {
                    return Err(damaged(image, &format!("has {}, which is no file of a TPM's state", quoted(other))));
                }
                machine.tpm.insert(file.to_owned(), bytes);
            }
        }
    }
    if has_xml { Ok(machine) } else { Err(damaged(image, "has no description of a VM")) }
}

/// Whether `name` is that of a file in its folder, and no hidden one such as a lock.
fn is_plain(name: &str) -> bool {
    (1..=100).contains(&name.len())
        && !name.starts_with('.')
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

fn damaged(image: &Path, why: &str) -> Refusal {
    Refusal::new(Class::Refused, "machine_damaged", format!("{} {why}", quoted(&image.to_string_lossy())))
        .field("point")
        .remedy("choose another recovery point: `landfall point list VM` shows them")
}

/// Collects what belongs to the VM that `xml` describes. `root` is `/` where libvirt's daemon has no root of its own.
/// Blocks.
pub fn gather(root: &Path, xml: &str, autostart: bool) -> Result<Machine, Refusal> {
    let document = read_domain(xml)?;
    let domain = document.root_element();
    // They change with each instant, and mean nothing elsewhere.
    let (mut plain, metadata) = (Edits::new(xml), child(domain, "metadata"));
    let marks = metadata.iter().flat_map(|metadata| metadata.children());
    marks.filter(|element| element.tag_name().namespace() == Some(MARKS)).for_each(|marks| plain.remove(marks));
    let xml = plain.apply();
    let variables = variables_file(domain).map(|file| within(root, &file));
    let tpm = tpm_folder(domain).map(|folder| within(root, &folder));
    let state = || -> Result<_, Refusal> {
        let variables = variables.as_deref().map(read_if_there).transpose()?.flatten();
        Ok((variables, tpm.as_deref().map(read_folder).transpose()?.unwrap_or_default()))
    };
    let mut last = state()?;
    for _ in 0..READINGS {
        let next = state()?;
        if next == last {
            let (variables, tpm) = next;
            return Ok(Machine { xml, variables, tpm, autostart });
        }
        last = next;
    }
    Err(Refusal::new(Class::Failed, "machine_busy", "the guest keeps writing its UEFI variables or its TPM's state")
        .field("vm")
        .remedy("no action is needed: it is tried again"))
}

/// The file of the UEFI variables of a description.
pub(super) fn variables_file(domain: Node<'_, '_>) -> Option<PathBuf> {
    let os = child(domain, "os")?;
    let named = child(os, "nvram").map(|variables| {
        let source = child(variables, "source").and_then(|source| source.attribute("file")).map(str::to_owned);
        source.unwrap_or_else(|| content(variables).trim().to_owned())
    });
    // libvirt 9.0 chooses the firmware at each start, and names the file only while the VM runs.
    let unnamed = || {
        let name = child(domain, "name").filter(|_| os.attribute("firmware") == Some("efi"))?;
        Some(format!("/var/lib/libvirt/qemu/nvram/{}_VARS.fd", content(name)))
    };
    named.filter(|path| path.starts_with('/')).or_else(unnamed).map(PathBuf::from)
}

/// Where libvirt keeps the state of the TPM that a description has.
pub(super) fn tpm_folder(domain: Node<'_, '_>) -> Option<PathBuf> {
    let backend =
        child(domain, "devices").and_then(|devices| child(devices, "tpm")).and_then(|tpm| child(tpm, "backend"));
    let backend = backend.filter(|backend| backend.attribute("type") == Some("emulator"))?;
    let id: uuid::Uuid = child(domain, "uuid").map(content)?.trim().parse().ok()?;
    let version = if backend.attribute("version") == Some("1.2") { "tpm1.2" } else { "tpm2" };
    Some(Path::new("/var/lib/libvirt/swtpm").join(id.to_string()).join(version))
}

/// `path`, as libvirt's daemon sees it, from here.
pub(super) fn within(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

fn read_if_there(path: &Path) -> Result<Option<Vec<u8>>, Refusal> {
    let failed = |error: io::Error| fault("read", path, &error);
    let file = match File::open(path) {
        // A VM that has never run has none yet.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => file.map_err(failed)?,
    };
    let mut bytes = Vec::new();
    file.take(BYTES + 1).read_to_end(&mut bytes).map_err(failed)?;
    Ok(Some(bytes))
}

fn read_folder(folder: &Path) -> Result<BTreeMap<String, Vec<u8>>, Refusal> {
    let mut files = BTreeMap::new();
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(files),
        entries => entries.map_err(|error| fault("read", folder, &error))?,
    };
    for entry in entries.flatten() {
        let Ok(name) = entry.file_name().into_string() else { continue };
        if is_plain(&name)
            && entry.file_type().is_ok_and(|kind| kind.is_file())
            && let Some(bytes) = read_if_there(&entry.path())?
        {
            files.insert(name, bytes);
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Machine {
        Machine {
            xml: "<domain><name>ü</name></domain>".to_owned(),
            variables: Some(vec![0xff; 540_672]),
            tpm: BTreeMap::from([("tpm2-00.permall".to_owned(), vec![7; 6000])]),
            autostart: true,
        }
    }

    /// A disk with one entry more, whose name and kind no writer of ours gives.
    fn planted(folder: &Path, name: &str, kind: EntryType) -> PathBuf {
        let mut archive = Builder::new(Vec::new());
        for (name, kind) in [(XML, EntryType::Regular), (name, kind)] {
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
    fn a_machine_is_read_as_it_was_written_and_its_disk_is_the_same_each_time() {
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
    fn what_does_not_fit_is_refused_and_leaves_the_last_disk() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("machine.raw");
        write(&path, &sample()).unwrap();
        let large = Machine { variables: Some(vec![0; BYTES as usize]), ..sample() };
        assert_eq!(write(&path, &large).unwrap_err().code, "machine_too_large");
        assert_eq!(read(&path).unwrap(), sample());
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn nothing_leads_out_of_the_folder_of_a_tpm() {
        let folder = tempfile::tempdir().unwrap();
        for name in ["tpm/../../etc/passwd", "tpm//etc/passwd", "tpm/..", "tpm/", "tpm/.lock", "tpm/a/b"] {
            let refusal = read(&planted(folder.path(), name, EntryType::Regular)).unwrap_err();
            assert!(refusal.code == "machine_damaged" && refusal.message.contains(name), "{refusal}");
        }
        for kind in [EntryType::Symlink, EntryType::Link, EntryType::Directory, EntryType::Char] {
            assert_eq!(read(&planted(folder.path(), "tpm/a", kind)).unwrap_err().code, "machine_damaged");
        }
        // What a newer version has beside it is no harm.
        assert_eq!(read(&planted(folder.path(), "newer", EntryType::Regular)).unwrap().xml, "x");
    }

    #[test]
    fn a_damaged_disk_is_refused() {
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
    fn a_machine_is_gathered_from_where_its_description_says() {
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
    fn variables_that_the_description_does_not_name_are_gathered() {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join("var/lib/libvirt/qemu/nvram");
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("win_VARS.fd"), "variables").unwrap();
        let found = |os| gather(root.path(), &format!("<domain><name>win</name>{os}</domain>"), false).unwrap();
        assert_eq!(found("<os firmware='efi'/>").variables.as_deref(), Some(&b"variables"[..]));
        assert_eq!(found("<os/>").variables, None);
    }
}
