//! Manages a failed-over VM's UEFI variables, boot files and TPM state. The agent creates the disk images.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::io::{ErrorKind, Read};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_replica::image::durable::{fault, folder_of, remove, replace, sync_folder};
use landfall_replica::image::{ImageFormat, qcow2};
use rustix::fs::{Mode, OFlags};
use uuid::Uuid;

use super::archive::{DiskReader, is_overlay};
use super::boot_disk;
use super::cpu_features::FEATURES_FILE;
use super::definition::Layer;
use super::definition::clock::TIME_ZONE_FILE;
use super::definition::files::TPM_STATE;
use super::definition::tree::Element;
use super::machine_disk::{self, Machine, gather, tpm_folder, under_root};
use super::origin::Origin;
use super::qemu_access::SWTPM_LOG_DIR;
use crate::launching::is_disk_of_guest;
use crate::service::StartupImage;

/// The size of the largest disk that is considered as a cloud-init seed.
const MAX_SEED_BYTES: u64 = 64 << 20;

/// Returns the backing chain of each guest disk, top first. Skips the synthetic `machine` and `boot` disks.
pub(super) fn backing_chains(images: &[StartupImage]) -> Result<BTreeMap<String, Vec<Layer>>, Refusal> {
    let disks = images.iter().filter(|image| is_disk_of_guest(image.target.as_str()));
    disks.map(|image| Ok((image.target.to_string(), read_layers(&image.path)?))).collect()
}

fn read_layers(image: &Path) -> Result<Vec<Layer>, Refusal> {
    let raw = |path: PathBuf| Layer { path, format: ImageFormat::Raw };
    if !is_overlay(image) {
        return Ok(vec![raw(image.to_owned())]);
    }
    let (files, base) = qcow2::chain(image)?;
    let overlays = files.into_iter().map(|file| Layer { path: file.path, format: ImageFormat::Qcow2 });
    let mut layers: Vec<Layer> = overlays.chain(base.map(raw)).collect();
    // Backing file names are relative, and contain `..`.
    for layer in layers.iter_mut().skip(1) {
        layer.path = fs::canonicalize(&layer.path).map_err(|error| fault("find", &layer.path, &error))?;
    }
    Ok(layers)
}

/// Makes QEMU's `user` the owner of the writable overlays. libvirt does not, because relabeling is disabled.
pub(super) fn chown_overlays(disks: &BTreeMap<String, Vec<Layer>>, user: u32) -> Result<(), Refusal> {
    let mut tops = disks.values().filter(|layers| layers.len() > 1 && user != 0).map(|layers| &layers[0].path);
    tops.try_for_each(|top| chown_to_qemu(top, user))
}

/// Makes QEMU's `user` the owner of `image`.
pub(super) fn chown_to_qemu(image: &Path, user: u32) -> Result<(), Refusal> {
    match chown(image, Some(user), None) {
        // A NAS that maps all users to one account refuses this, and lets QEMU write anyway.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        result => result.map_err(|error| fault("change", image, &error)),
    }
}

/// Derives the VM generation ID from the image directory, so it is unique per failover but stable across retries.
pub(super) fn generation_id(images: &Path, vm: VmId) -> Uuid {
    let mut hasher = blake3::Hasher::new();
    hasher.update(vm.0.as_bytes()).update(images.as_os_str().as_encoded_bytes());
    let mut bytes = [0; 16];
    hasher.finalize_xof().fill(&mut bytes);
    uuid::Builder::from_random_bytes(bytes).into_uuid()
}

/// Returns the path of the UEFI variable store in the directory `images`.
pub(super) fn variables_path(images: &Path) -> PathBuf {
    images.join("machine.nvram")
}

/// Writes `file` atomically unless it exists. An existing file is complete, and may have newer guest data.
pub(super) fn write_if_missing(file: &Path, content: &[u8]) -> Result<(), Refusal> {
    if file.exists() { Ok(()) } else { replace(file, content) }
}

/// Overwrites `file` in place, keeping its owner and label. A crash is harmless, as the VM is not defined yet.
pub(super) fn overwrite(file: &Path, content: &[u8]) -> Result<(), Refusal> {
    // Do not truncate first: a retry uses the file's size to decide which variables are compatible.
    let written = fs::OpenOptions::new().write(true).open(file).and_then(|mut open| {
        open.write_all(content)?;
        open.set_len(content.len() as u64)?;
        open.sync_all()
    });
    written.map_err(|error| fault("write", file, &error))
}

/// Returns the local path of a boot file. The extension is fixed, because extensions determine image formats.
fn boot_file(images: &Path, name: &str) -> PathBuf {
    images.join(format!("machine.{name}.file"))
}

/// Makes swtpm's user the owner of a single-file TPM state, which libvirt does only for directories. That user is found
/// from swtpm's log directory, which exists after a start attempt. Returns true if the owner changed.
pub(super) fn chown_tpm_state(root: &Path, images: &Path) -> Result<bool, Refusal> {
    let file = boot_file(images, TPM_STATE);
    let (Ok(logs), Ok(state)) = (fs::metadata(root.join(SWTPM_LOG_DIR)), fs::metadata(&file)) else {
        return Ok(false);
    };
    chown(&file, Some(logs.uid()), Some(logs.gid())).map_err(|error| fault("change", &file, &error))?;
    Ok(state.uid() != logs.uid())
}

/// Extracts a recovery point's boot files into `images`, and returns their paths by name.
pub(super) fn extract_boot_files(
    images: &Path,
    machine: &Machine,
    disks: &[StartupImage],
) -> Result<BTreeMap<String, PathBuf>, Refusal> {
    let destination = |name: &str| boot_file(images, name);
    let disk = disks.iter().find(|image| image.target.as_str() == boot_disk::TARGET);
    let large = disk.map(|disk| boot_disk::unpack(&disk.path, destination)).transpose()?.unwrap_or_default();
    let small = extract_small_files(images, machine)?;
    Ok(large.iter().chain(&small).map(|name| (name.clone(), destination(name))).collect())
}

/// Extracts the boot files of `machine`, and returns their names. Skips the files that only describe the other host:
/// no domain refers to them, and they would keep a failback's directory from being removed.
fn extract_small_files(images: &Path, machine: &Machine) -> Result<Vec<String>, Refusal> {
    let files = machine.files.iter().filter(|(name, _)| ![FEATURES_FILE, TIME_ZONE_FILE].contains(&name.as_str()));
    files.map(|(name, content)| write_if_missing(&boot_file(images, name), content).map(|()| name.clone())).collect()
}

/// Returns true if the VM has its own cloud-init seed, as a CD or a small disk.
pub(in crate::libvirt) fn has_own_seed(machine: &Machine, images: &[StartupImage]) -> bool {
    // The offsets of the volume label in ISO 9660, FAT16 and FAT32.
    const LABEL_OFFSETS: [usize; 3] = [32_808, 43, 71];
    let is_seed = |bytes: &[u8]| {
        let has = |at: usize, label: &[u8]| {
            bytes.get(at..at + label.len()).is_some_and(|actual| actual.eq_ignore_ascii_case(label))
        };
        LABEL_OFFSETS.into_iter().any(|at| has(at, b"cidata") || has(at, b"config-2"))
    };
    let read_head = |image: &StartupImage| {
        let mut bytes = Vec::new();
        DiskReader::open(&image.path, MAX_SEED_BYTES).ok()?.take(1 << 16).read_to_end(&mut bytes).ok().map(|_| bytes)
    };
    let mut disks = images.iter().filter(|image| is_disk_of_guest(image.target.as_str())).filter_map(read_head);
    machine.files.values().any(|bytes| is_seed(bytes)) || disks.any(|bytes| is_seed(&bytes))
}

/// Returns true if QEMU can open `image` with `cache='none'`.
pub(super) fn has_direct_io(image: &Path) -> bool {
    rustix::fs::open(image, OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty()).is_ok()
}

/// Writes the TPM state where libvirt expects it, deleting any state from an earlier failover.
pub(super) fn write_tpm_state(root: &Path, xml: &str, files: &BTreeMap<String, Vec<u8>>) -> Result<(), Refusal> {
    let folder = tpm_folder(&Element::domain(xml)?).map(|folder| under_root(root, &folder));
    let Some(folder) = folder else { return Ok(()) };
    // Delete only files: at the home site, the user chose the directory, and it may be a mount point.
    match fs::read_dir(&folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        entries => {
            let entries = entries.map_err(|error| fault("read", &folder, &error))?.flatten();
            let is_state = |entry: &fs::DirEntry| entry.file_name().as_encoded_bytes().starts_with(b"tpm");
            entries.filter(is_state).try_for_each(|entry| remove(&entry.path()))?;
        }
    }
    // Without state files, libvirt creates a new TPM.
    if files.is_empty() {
        return Ok(());
    }
    super::hook::create_folder(folder_of(&folder))?;
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder);
    made.map_err(|error| fault("create", &folder, &error))?;
    // The names of all swtpm state files start with `tpm`.
    for (name, content) in files.iter().filter(|(name, _)| name.starts_with("tpm")) {
        replace(&folder.join(name), content)?;
    }
    sync_folder(folder_of(&folder))
}

/// Saves a stopped VM's definition and firmware state as `machine.raw` in `images`, if that directory exists.
pub(super) fn save_final_state(
    root: &Path,
    xml: &str,
    origin: &Origin,
    images: &Path,
    autostart: bool,
) -> Result<(), Refusal> {
    if !images.is_dir() {
        return Ok(());
    }
    let mut machine = gather(root, xml, autostart)?;
    origin.restore_original(&mut machine)?;
    machine_disk::write(&images.join("machine.raw"), &machine)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tpm_state_file_name_matches_the_one_swtpm_may_access() {
        assert_eq!(boot_file(Path::new(""), TPM_STATE), Path::new(crate::vm_path::privacy::TPM_STATE_FILE));
    }

    #[test]
    fn each_failover_gets_its_own_vm_generation_id() {
        let vm = |number| VmId(Uuid::from_u128(number));
        let first = generation_id(Path::new("/r/run-1/images"), vm(1));
        assert_eq!(first, generation_id(Path::new("/r/run-1/images"), vm(1)));
        assert_ne!(first, generation_id(Path::new("/r/run-2/images"), vm(1)));
        assert_ne!(first, generation_id(Path::new("/r/run-1/images"), vm(2)));
    }

    #[test]
    fn existing_uefi_variables_are_not_overwritten() {
        let images = tempfile::tempdir().unwrap();
        write_if_missing(&variables_path(images.path()), b"first").unwrap();
        write_if_missing(&variables_path(images.path()), b"again").unwrap();
        assert_eq!(fs::read(variables_path(images.path())).unwrap(), b"first");
    }

    #[test]
    fn cpu_feature_and_time_zone_files_are_not_extracted_with_vm_boot_files() {
        let images = tempfile::tempdir().unwrap();
        let files = [FEATURES_FILE, TIME_ZONE_FILE, "dtb"].map(|name| (name.to_owned(), vec![1])).into();
        let machine = Machine { files, ..Machine::default() };
        assert_eq!(extract_small_files(images.path(), &machine).unwrap(), ["dtb"]);
        assert_eq!(fs::read_dir(images.path()).unwrap().count(), 1);
    }
}
