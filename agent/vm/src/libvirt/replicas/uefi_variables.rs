//! Converts UEFI variables between their file, which is raw or qcow2, and the *flash* content that the firmware sees.
//!
//! A file's format always comes from a definition, because a guest can write a qcow2 header into raw flash. A qcow2
//! file from a recovery point is untrusted: only Landfall's own reader opens it, and QEMU gets a newly written file
//! (invariant R14 in ARCHITECTURE.md). All functions perform blocking I/O, except [`declared_format`].

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use landfall_proto::{Class, Refusal};
use landfall_replica::image::durable::fault;
use landfall_replica::image::source::{Layers, Readable};
use landfall_replica::image::{ImageFormat, qcow2, qemu};
use rustix::fs::{MemfdFlags, memfd_create};

use super::definition::tree::Element;
use super::host::Host;
use super::machine_disk::{self, Machine, under_root, variables_file};
use super::run_files;
use crate::codes;

/// The largest flash that is accepted, which is that of arm64. A small qcow2 file can claim any virtual size.
const MAX_FLASH_BYTES: u64 = 64 << 20;

/// A file in memory, so that a conversion needs no free disk space and leaves none of the guest's keys behind.
struct MemoryFile {
    file: File,
    /// A path that this process and `qemu-img` can open.
    path: PathBuf,
}

impl MemoryFile {
    fn new(content: &[u8]) -> Result<Self, Refusal> {
        let descriptors = Path::new("/proc/self/fd");
        let create = || -> std::io::Result<Self> {
            let mut file = File::from(memfd_create("uefi-variables", MemfdFlags::CLOEXEC)?);
            file.write_all(content)?;
            Ok(Self { path: fs::canonicalize(descriptors)?.join(file.as_raw_fd().to_string()), file })
        };
        create().map_err(|error| fault("create a file in", descriptors, &error))
    }
}

/// Returns the format that `domain` gives its variables file.
pub(in crate::libvirt) fn declared_format(domain: &Element) -> ImageFormat {
    let format = domain.child("os").and_then(|os| os.of_child("nvram", "format"));
    if format == Some("qcow2") { ImageFormat::Qcow2 } else { ImageFormat::Raw }
}

/// Returns the flash content of a recovery point's variables, if it has any.
pub(super) fn point_flash(machine: &Machine) -> Result<Option<Vec<u8>>, Refusal> {
    let Some(file) = &machine.variables else { return Ok(None) };
    decode(file, declared_format(&Element::domain(&machine.xml)?)).map(Some)
}

/// Returns the flash content of a variables file. Fails with [`codes::MACHINE_DAMAGED`] if the file is unusable.
pub(super) fn decode(file: &[u8], format: ImageFormat) -> Result<Vec<u8>, Refusal> {
    if format == ImageFormat::Raw {
        return Ok(file.to_vec());
    }
    let image = MemoryFile::new(file)?;
    read_qcow2(&image.file, &image.path)
}

/// Returns a copy of the local qcow2 file at `path` without its internal snapshots, or `None` if that fails. Reuses
/// the `previous` copy if it has the same content, which saves a run of `qemu-img`.
pub(super) fn compact_copy(path: &Path, previous: Option<&[u8]>) -> Option<Vec<u8>> {
    let flash = read_qcow2(&File::open(path).ok()?, path).ok()?;
    match previous.filter(|file| decode(file, ImageFormat::Qcow2).is_ok_and(|content| content == flash)) {
        Some(file) => Some(file.to_vec()),
        None => encode(&flash, ImageFormat::Qcow2).ok(),
    }
}

fn read_qcow2(file: &File, path: &Path) -> Result<Vec<u8>, Refusal> {
    let damaged = |_: Refusal| unusable_error("is damaged, encrypted or has an external data file");
    let header = qcow2::header(file, path).map_err(damaged)?;
    if header.backing.is_some() {
        return Err(unusable_error("has a backing file"));
    }
    if header.bytes > MAX_FLASH_BYTES {
        let why = format!("has a virtual size of {} bytes, more than the limit of {MAX_FLASH_BYTES}", header.bytes);
        return Err(unusable_error(&why));
    }
    let mut flash = vec![0; header.bytes as usize];
    Layers::open(path).and_then(|layers| layers.read_at(0, &mut flash)).map_err(damaged)?;
    Ok(flash)
}

fn unusable_error(why: &str) -> Refusal {
    Refusal::new(Class::Refused, codes::MACHINE_DAMAGED, format!("the qcow2 file of the VM's UEFI variables {why}"))
        .field("vm")
        .remedy(
            "on the host that runs the VM, inspect that file (<nvram> in `virsh dumpxml VM`) with `qemu-img info` and \
             `qemu-img check`; `qemu-img convert -O qcow2` makes a self-contained copy",
        )
}

/// Returns a variables file with the content `flash`. Equal content gives equal files, which are not replicated again.
pub(super) fn encode(flash: &[u8], format: ImageFormat) -> Result<Vec<u8>, Refusal> {
    if format == ImageFormat::Raw {
        return Ok(flash.to_vec());
    }
    let image = MemoryFile::new(&[])?;
    write_qcow2(flash, &[], &image.path)?;
    fs::read(&image.path).map_err(|error| fault("read", &image.path, &error))
}

/// Replaces the content of a local variables file in place. It keeps its owner, label and internal snapshots.
pub(super) fn overwrite(file: &Path, flash: &[u8], format: ImageFormat) -> Result<(), Refusal> {
    if format == ImageFormat::Raw {
        return run_files::overwrite(file, flash);
    }
    // By default, `qemu-img convert` does not sync its output.
    write_qcow2(flash, &["-n", "-t", "writeback"], file)
}

fn write_qcow2(flash: &[u8], options: &[&str], target: &Path) -> Result<(), Refusal> {
    let source = MemoryFile::new(flash)?;
    let command = [&["convert", "-q", "-f", "raw", "-O", "qcow2"][..], options].concat();
    qemu::change(&command, &source.path, &target.to_string_lossy())
}

/// Converts the variables of `machine` from the format of the `local` domain to the one that `definition` declares.
/// Every release reads a recovery point's variables in the format of the point's definition.
pub(super) fn convert_for_definition(
    machine: &mut Machine,
    local: &Element,
    definition: &Element,
) -> Result<(), Refusal> {
    let from = declared_format(local);
    let to = declared_format(definition);
    // A larger file was read only in part. Left as it is, it is refused when the `machine` disk is written.
    let is_complete = |file: &&mut Vec<u8>| file.len() as u64 <= machine_disk::BYTES;
    if let Some(file) = machine.variables.as_mut().filter(is_complete).filter(|_| from != to) {
        *file = encode(&decode(file, from)?, to)?;
    }
    Ok(())
}

/// Returns the virtual size of each qcow2 file among the firmware of `host`, and the firmware files of `domain`, whose
/// paths must be trusted. `root` is the libvirt daemon's root.
pub(super) fn qcow2_flash_sizes(root: &Path, host: &Host, domain: &Element) -> BTreeMap<String, u64> {
    // No guest can write installed firmware or a template, so these may be probed.
    let installed = host.firmware_files.keys().chain(host.firmware.iter().map(|firmware| &firmware.template));
    let template = domain.child("os").and_then(|os| os.of_child("nvram", "template"));
    let loader = domain.all("os/loader").into_iter().find(|loader| loader.is("format", &["qcow2"]));
    let variables = variables_file(domain).filter(|_| declared_format(domain) == ImageFormat::Qcow2);
    let defined = [template, loader.map(|loader| loader.text.trim()), variables.as_deref().and_then(Path::to_str)];
    let measure = |path: &str| {
        let header = qcow2::inspect(&under_root(root, Path::new(path))).ok()?;
        header.backing.is_none().then(|| (path.to_owned(), header.bytes))
    };
    installed.map(String::as_str).chain(defined.into_iter().flatten()).filter_map(measure).collect()
}

#[cfg(test)]
mod tests {
    use landfall_kit::content::with_qemu_img;

    use super::super::host::Firmware;
    use super::super::origin::Origin;
    use super::*;

    fn flash() -> Vec<u8> {
        (0..540_672_u32).map(|at| (at / 70_000) as u8).collect()
    }

    fn domain(format: ImageFormat) -> String {
        format!("<domain><os><nvram format='{}'>/own</nvram></os></domain>", format.word())
    }

    /// Returns the file that `qemu-img create` makes with these `options`.
    fn created(folder: &Path, options: &[&str], size: &str) -> Vec<u8> {
        let file = folder.join("created");
        qemu::change(&[&["create", "-q", "-f", "qcow2"][..], options].concat(), &file, size).unwrap();
        fs::read(file).unwrap()
    }

    #[test]
    fn encoding_uefi_variables_as_qcow2_is_reversible_and_deterministic() {
        with_qemu_img("UEFI variables in qcow2", |_| {
            let file = encode(&flash(), ImageFormat::Qcow2).unwrap();
            assert!(file.starts_with(&qcow2::MAGIC));
            assert!(decode(&file, ImageFormat::Qcow2).unwrap() == flash());
            assert!(encode(&flash(), ImageFormat::Qcow2).unwrap() == file);
        });
    }

    #[test]
    fn uefi_variables_qcow2_that_names_another_file_or_is_huge_or_truncated_is_refused() {
        with_qemu_img("untrusted UEFI variables", |_| {
            let folder = tempfile::tempdir().unwrap();
            let other = folder.path().join("other");
            fs::write(&other, flash()).unwrap();
            let backing = format!("backing_file={},backing_fmt=raw", other.display());
            let data = format!("data_file={}", folder.path().join("data").display());
            let mut truncated = encode(&flash(), ImageFormat::Qcow2).unwrap();
            truncated.truncate(truncated.len() / 2);
            for (file, why) in [
                (created(folder.path(), &["-o", &backing], "528K"), "backing file"),
                (created(folder.path(), &["-o", &data], "528K"), "external data file"),
                (created(folder.path(), &[], "1T"), "virtual size"),
                (truncated, "damaged"),
                (flash(), "damaged"),
            ] {
                let refusal = decode(&file, ImageFormat::Qcow2).map(drop).unwrap_err();
                assert!(refusal.code == codes::MACHINE_DAMAGED && refusal.message.contains(why), "{refusal}");
            }
        });
    }

    #[test]
    fn uefi_variables_qcow2_is_replicated_without_its_internal_snapshots() {
        with_qemu_img("UEFI variables with many snapshots", |_| {
            let root = tempfile::tempdir().unwrap();
            let file = root.path().join("own");
            fs::write(&file, encode(&flash(), ImageFormat::Qcow2).unwrap()).unwrap();
            let mut current = flash();
            for number in 1..=16 {
                let mut snapshot = std::process::Command::new("qemu-img");
                assert!(
                    snapshot.args(["snapshot", "-c", &format!("s{number}")]).arg(&file).status().unwrap().success()
                );
                current.fill(number);
                overwrite(&file, &current, ImageFormat::Qcow2).unwrap();
            }
            assert!(fs::metadata(&file).unwrap().len() > machine_disk::BYTES);
            let machine = machine_disk::gather(root.path(), &domain(ImageFormat::Qcow2), false).unwrap();
            machine_disk::write(&root.path().join("machine"), &machine).unwrap();
            assert!(point_flash(&machine).unwrap() == Some(current));
        });
    }

    #[test]
    fn raw_uefi_variables_that_look_like_qcow2_are_still_read_as_raw() {
        with_qemu_img("forged UEFI variables", |_| {
            let forged = encode(&flash(), ImageFormat::Qcow2).unwrap();
            let machine = Machine { xml: domain(ImageFormat::Raw), variables: Some(forged), ..Machine::default() };
            assert!(point_flash(&machine).unwrap() == machine.variables);
            let forged = machine.variables.unwrap();
            assert!(decode(&encode(&forged, ImageFormat::Qcow2).unwrap(), ImageFormat::Qcow2).unwrap() == forged);
        });
    }

    #[test]
    fn failed_over_vm_replicates_uefi_variables_in_image_format_of_original_domain_xml() {
        with_qemu_img("UEFI variables of a failed-over VM", |_| {
            for (original, local) in [(ImageFormat::Qcow2, ImageFormat::Raw), (ImageFormat::Raw, ImageFormat::Qcow2)] {
                let folder = tempfile::tempdir().unwrap();
                let origin = Origin::new(folder.path(), landfall_proto::id::VmId(uuid::Uuid::from_u128(1)));
                origin.save_original(domain(original), None).unwrap();
                origin.save_baseline(domain(local)).unwrap();
                let variables = Some(encode(&flash(), local).unwrap());
                let mut machine = Machine { xml: domain(local), variables, ..Machine::default() };
                origin.restore_original(&mut machine).unwrap();
                assert_eq!(declared_format(&Element::domain(&machine.xml).unwrap()), original);
                assert!(point_flash(&machine).unwrap() == Some(flash()));
            }
        });
    }

    #[test]
    fn firmware_format_is_probed_but_uefi_variables_are_qcow2_only_if_domain_xml_says_so() {
        with_qemu_img("the sizes of qcow2 firmware", |_| {
            let root = tempfile::tempdir().unwrap();
            for (name, format) in [("code", ImageFormat::Raw), ("new", ImageFormat::Qcow2), ("own", ImageFormat::Qcow2)]
            {
                fs::write(root.path().join(name), encode(&flash(), format).unwrap()).unwrap();
            }
            let host = Host {
                firmware: vec![Firmware { template: "/new".to_owned(), ..Firmware::default() }],
                firmware_files: [("/code".to_owned(), 540_672)].into(),
                ..Host::default()
            };
            let sizes = |format| qcow2_flash_sizes(root.path(), &host, &Element::domain(&domain(format)).unwrap());
            assert_eq!(sizes(ImageFormat::Raw), BTreeMap::from([("/new".to_owned(), 540_672)]));
            assert_eq!(sizes(ImageFormat::Qcow2)["/own"], 540_672);
        });
    }
}
