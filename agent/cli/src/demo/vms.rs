//! Creates the demo's VMs with their disks and guest processes, and hashes their images.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use landfall_proto::Refusal;
use landfall_proto::id::VmId;

use super::scale::Scale;
use super::until::{io_error, step_failed};
use landfall_replica::image::{Readable, Source};
use landfall_vm::service::{Image, ImageFormat};

/// The VM that most steps use.
pub const WORKLOAD: &str = "intranet";
/// A second VM, whose replica is placed after the leader has failed.
pub const SECOND_VM: &str = "wiki";
/// The number of small VMs that are placed while one host's VM service is suspended.
pub const SMALL_VM_COUNT: usize = 20;
/// The disks to which the guest writes, in order.
pub const GUEST_DISKS: [&str; 2] = ["vdb", "vdc"];
/// The smallest disk that can be replicated.
const SMALL_BYTES: u64 = 65_536;
/// The disk size of the second VM and of the other single-disk VMs that run a guest.
const SINGLE_DISK_BYTES: u64 = 1 << 20;
/// The buffer size for writing and hashing images.
const CHUNK_BYTES: usize = 1 << 20;
/// The first bytes of a qcow2 file.
const QCOW2_MAGIC: [u8; 4] = *b"QFI\xfb";

/// The main VM.
#[derive(Clone, Debug)]
pub struct Workload {
    /// The VM's UUID.
    pub id: VmId,
    /// A description of the VM's first disk.
    pub image: String,
}

/// Returns the name of a small VM. Numbers start at 1.
pub fn small_vm_name(number: usize) -> String {
    format!("small-{number:02}")
}

/// Creates the main VM in the directory `vms`.
pub fn create_workload(vms: &Path, scale: &Scale) -> Result<Workload, Refusal> {
    let folder = create_vm_dir(vms, WORKLOAD)?;
    let (file, image) = match &scale.disk {
        Some(original) => copy_image(original, &folder)?,
        None => ("vda.raw", generate_image(&folder, scale.image_bytes)?),
    };
    let program = std::env::current_exe().map_err(|error| io_error(Path::new("/proc/self/exe"), &error))?;
    let mut command = vec![program.to_string_lossy().into_owned(), "guest".to_owned(), "write".to_owned()];
    let mut disks = vec![("vda", file.to_owned())];
    for target in GUEST_DISKS {
        let name = format!("{target}.raw");
        create_blank_disk(&folder.join(&name), scale.guest_bytes)?;
        command.extend(["--disk".to_owned(), name.clone()]);
        disks.push((target, name));
    }
    command.extend(["--length".to_owned(), scale.guest_bytes.to_string()]);
    command.extend(["--pause-us".to_owned(), scale.pause_us.to_string()]);
    let id = write_vm_file(&folder, WORKLOAD, &command, &disks, 256)?;
    Ok(Workload { id, image })
}

/// Creates the small VMs and the second VM, each with one disk and no guest process.
pub fn create_other_vms(vms: &Path) -> Result<(), Refusal> {
    let small = (1..=SMALL_VM_COUNT).map(|number| (small_vm_name(number), SMALL_BYTES));
    for (name, bytes) in small.chain([(SECOND_VM.to_owned(), SINGLE_DISK_BYTES)]) {
        let folder = create_vm_dir(vms, &name)?;
        create_pattern_disk(&folder.join("vda.raw"), bytes, &name)?;
        write_vm_file(&folder, &name, &[], &[("vda", "vda.raw".to_owned())], 1)?;
    }
    Ok(())
}

/// The size and write rate of a VM with one disk.
#[derive(Clone, Copy, Debug)]
pub struct ServiceSize {
    /// The memory that a failover must find. The guest process does not use it.
    pub memory_mib: u64,
    /// The size of the sparse disk. The guest writes only to the first MiB.
    pub disk_mib: u64,
    /// Milliseconds between the guest's writes.
    pub pause_ms: u64,
}

/// Creates a VM with one disk, to which its guest writes.
pub fn create_service_vm(vms: &Path, name: &str, size: ServiceSize) -> Result<(), Refusal> {
    let folder = create_vm_dir(vms, name)?;
    create_blank_disk(&folder.join("vda.raw"), size.disk_mib << 20)?;
    let program = std::env::current_exe().map_err(|error| io_error(Path::new("/proc/self/exe"), &error))?;
    let mut command = vec![program.to_string_lossy().into_owned()];
    command.extend(["guest", "write", "--disk", "vda.raw"].map(str::to_owned));
    command.extend(["--length".to_owned(), SINGLE_DISK_BYTES.to_string()]);
    command.extend(["--pause-us".to_owned(), (size.pause_ms * 1000).to_string()]);
    write_vm_file(&folder, name, &command, &[("vda", "vda.raw".to_owned())], size.memory_mib).map(drop)
}

/// Creates a VM with one disk that runs a shell `script` as its guest. Returns the VM's directory.
pub fn create_scripted_vm(vms: &Path, name: &str, script: &str) -> Result<PathBuf, Refusal> {
    let (folder, command) = (create_vm_dir(vms, name)?, ["/bin/sh", "-c", script].map(str::to_owned));
    create_blank_disk(&folder.join("vda.raw"), SINGLE_DISK_BYTES)?;
    write_vm_file(&folder, name, &command, &[("vda", "vda.raw".to_owned())], 1).map(|_| folder)
}

fn create_vm_dir(vms: &Path, name: &str) -> Result<PathBuf, Refusal> {
    let folder = vms.join(name);
    fs::create_dir(&folder).map_err(|error| io_error(&folder, &error))?;
    Ok(folder)
}

/// Writes `vm.toml`, as an administrator would.
fn write_vm_file(
    folder: &Path,
    name: &str,
    command: &[String],
    disks: &[(&str, String)],
    memory_mib: u64,
) -> Result<VmId, Refusal> {
    let id = uuid::Uuid::new_v4();
    let literal = |text: &str| toml::Value::from(text).to_string();
    let mut text = format!("uuid = \"{id}\"\nname = {}\nmemory_mib = {memory_mib}\n", literal(name));
    if !command.is_empty() {
        let words: Vec<String> = command.iter().map(|word| literal(word)).collect();
        text += &format!("command = [{}]\n", words.join(", "));
    }
    for (target, path) in disks {
        text += &format!("[[disk]]\ntarget = \"{target}\"\npath = {}\n", literal(path));
    }
    let mac: Vec<String> = id.as_bytes()[..3].iter().map(|byte| format!("{byte:02x}")).collect();
    text += &format!("[[adapter]]\nname = \"eth0\"\nkind = \"synthetic\"\nmac = \"52:54:00:{}\"\n", mac.join(":"));
    let file = folder.join("vm.toml");
    fs::write(&file, text).map_err(|error| io_error(&file, &error))?;
    Ok(VmId(id))
}

/// Copies the user's image into `folder`. Returns the file name and a description.
fn copy_image(original: &Path, folder: &Path) -> Result<(&'static str, String), Refusal> {
    let invalid_error = |why: &str| {
        let remedy = format!("specify a raw or qcow2 image that this user can read ({why})");
        Refusal::invalid("disk", &original.to_string_lossy(), &remedy)
    };
    let read_error = |error: std::io::Error| invalid_error(&error.to_string());
    if !fs::metadata(original).map_err(read_error)?.is_file() {
        return Err(invalid_error("it is not a regular file"));
    }
    let mut magic = [0; 4];
    let bytes_read = File::open(original).and_then(|mut file| file.read(&mut magic)).map_err(read_error)?;
    let name = if bytes_read == magic.len() && magic == QCOW2_MAGIC { "vda.qcow2" } else { "vda.raw" };
    let to = folder.join(name);
    fs::copy(original, &to).map_err(|error| io_error(&to, &error))?;
    // A copy of a read-only image would be read-only.
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o600);
    fs::set_permissions(&to, mode).map_err(|error| io_error(&to, &error))?;
    Ok((name, format!("a copy of {}", original.display())))
}

/// Generates an ext4 image, or a test pattern if mke2fs is unavailable. Returns a description of the image.
fn generate_image(folder: &Path, bytes: u64) -> Result<String, Refusal> {
    let image = folder.join("vda.raw");
    let files = folder.with_file_name(".files");
    write_sample_files(&files)?;
    create_blank_disk(&image, bytes)?;
    let mut mke2fs = Command::new("mke2fs");
    // mke2fs is often missing from the PATH of non-root users.
    let path = std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin";
    mke2fs.env("PATH", path).args(["-q", "-F", "-t", "ext4", "-d"]).arg(&files).arg(&image);
    let mke2fs_result = mke2fs.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
    fs::remove_dir_all(&files).map_err(|error| io_error(&files, &error))?;
    if mke2fs_result.is_ok_and(|status| status.success()) {
        return Ok("an ext4 file system with files, made by mke2fs".to_owned());
    }
    create_pattern_disk(&image, bytes, "vda")?;
    Ok("a test pattern, because mke2fs is not installed".to_owned())
}

/// Writes sample files like those of a small server: text and incompressible data.
fn write_sample_files(files: &Path) -> Result<(), Refusal> {
    let write = |name: &str, content: &[u8]| {
        let path = files.join(name);
        let parent = path.parent().unwrap_or(files);
        fs::create_dir_all(parent).and_then(|()| fs::write(&path, content)).map_err(|error| io_error(&path, &error))
    };
    write("etc/hostname", b"workload\n")?;
    let settings: String = (0..400).map(|number| format!("service.{number}.enabled = {}\n", number % 3 == 0)).collect();
    write("etc/settings", settings.as_bytes())?;
    let log: String = (0..20_000).map(|number| format!("request {number} answered in {} ms\n", number % 97)).collect();
    write("var/log/service.log", log.as_bytes())?;
    let mut data = vec![0; 4 << 20];
    blake3::Hasher::new().update(b"photo").finalize_xof().fill(&mut data);
    write("srv/data/photo.raw", &data)
}

/// Creates a sparse disk of zeroes.
fn create_blank_disk(path: &Path, bytes: u64) -> Result<(), Refusal> {
    File::create(path).and_then(|file| file.set_len(bytes)).map_err(|error| io_error(path, &error))
}

/// Creates a disk in which chunks of pseudorandom data alternate with holes.
fn create_pattern_disk(path: &Path, bytes: u64, seed: &str) -> Result<(), Refusal> {
    create_blank_disk(path, bytes)?;
    let write_error = |error: std::io::Error| io_error(path, &error);
    let file = File::options().write(true).open(path).map_err(write_error)?;
    let mut stream = blake3::Hasher::new().update(seed.as_bytes()).finalize_xof();
    let mut offset = 0;
    while offset < bytes {
        let length = usize::try_from(bytes - offset).unwrap_or(CHUNK_BYTES).min(CHUNK_BYTES);
        let mut chunk = vec![0; length];
        stream.fill(&mut chunk);
        file.write_all_at(&chunk, offset).map_err(write_error)?;
        offset += 2 * CHUNK_BYTES as u64;
    }
    (&file).flush().map_err(write_error)
}

/// Computes the BLAKE3 digest of a raw image, independently of the agent's code.
pub fn digest(image: &Path) -> Result<[u8; 32], Refusal> {
    let mut hasher = blake3::Hasher::new();
    File::open(image).and_then(|file| hasher.update_reader(file).map(drop)).map_err(|error| io_error(image, &error))?;
    Ok(*hasher.finalize().as_bytes())
}

/// Computes the BLAKE3 digest of a disk's guest-visible content. A qcow2 image is read with the agent's reader, so that
/// no external program is required.
pub fn disk_digest(image: &Image) -> Result<[u8; 32], Refusal> {
    if image.format == ImageFormat::Raw {
        return digest(&image.path);
    }
    let disk = Source::open(image)?;
    let mut hasher = blake3::Hasher::new();
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut offset = 0;
    while offset < disk.bytes() {
        let length = usize::try_from(disk.bytes() - offset).unwrap_or(CHUNK_BYTES).min(CHUNK_BYTES);
        disk.read_at(offset, &mut chunk[..length])?;
        hasher.update(&chunk[..length]);
        offset += length as u64;
    }
    Ok(*hasher.finalize().as_bytes())
}

/// Fails unless `qemu-img` finds `qcow2` and `image` identical. Returns `None` if `qemu-img` is not installed.
pub fn qemu_img_compare(qcow2: &Path, image: &Image) -> Result<Option<()>, Refusal> {
    let mut compare = Command::new("qemu-img");
    // `-U` skips image locking, because the receiving agent has the file open.
    let format = image.format.word();
    compare.args(["compare", "-U", "-f", "qcow2", "-F", format]).arg(qcow2).arg(&image.path).stdin(Stdio::null());
    match compare.output() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_error(Path::new("qemu-img"), &error)),
        Ok(output) if output.status.success() => Ok(Some(())),
        Ok(output) => {
            let message = [output.stdout, output.stderr].concat();
            let message = String::from_utf8_lossy(&message).trim().to_owned();
            Err(step_failed(format!("qemu-img compare {} {}: {message}", qcow2.display(), image.path.display())))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use landfall_kit::content::{random_bytes, with_qemu_img};

    #[test]
    fn qcow2_and_raw_disks_with_same_content_have_same_digest() {
        with_qemu_img("the digest of a qcow2 disk", |qemu_img| {
            let folder = tempfile::tempdir().unwrap();
            let (raw, qcow2) = (folder.path().join("vda.raw"), folder.path().join("vda.qcow2"));
            // The content has a hole, and ends in the middle of a chunk.
            let mut content = random_bytes(5 * CHUNK_BYTES + 512, 7);
            content[CHUNK_BYTES..3 * CHUNK_BYTES].fill(0);
            fs::write(&raw, &content).unwrap();
            let mut convert = Command::new(qemu_img);
            convert.args(["convert", "-f", "raw", "-O", "qcow2"]).args([&raw, &qcow2]);
            assert!(convert.status().unwrap().success());
            let bytes = content.len() as u64;
            let disk = |path: &Path, format| Image { target: "vda".parse().unwrap(), path: path.into(), format, bytes };
            let expected = *blake3::hash(&content).as_bytes();
            assert_eq!(disk_digest(&disk(&qcow2, ImageFormat::Qcow2)).unwrap(), expected);
            assert_eq!(disk_digest(&disk(&raw, ImageFormat::Raw)).unwrap(), expected);
        });
    }
}
