//! Accesses images through `qemu-nbd` and `qemu-img`. They are used to write a VM's own images, and to read other
//! hypervisors' formats and qcow2 images whose data is on a block device.
//!
//! The format is always passed explicitly, so that guest data cannot influence it. All functions perform blocking I/O.

use std::fs::OpenOptions;
use std::io::{self, Read};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use landfall_proto::id::DiskTarget;
use landfall_proto::{Class, Refusal};
use serde_json::{Value, json};

use super::durable::{self, fault};
use super::nbd::{self, Export, NbdClient};
use super::unchanged::Volumes;
use super::{Image, ImageFormat, Readable, Stretch, links, qcow2};
use crate::codes;
use crate::evidence::Evidence;

/// The program that serves an image.
pub const QEMU_NBD: &str = "qemu-nbd";
/// Polling interval while waiting for `qemu-nbd` to start or exit.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_STARTUP_POLLS: u32 = 6000;

/// Returns true if `path` refers to a block device.
pub fn is_device(path: &Path) -> bool {
    path.metadata().is_ok_and(|metadata| metadata.file_type().is_block_device())
}

/// Returns true if the image must be read through `qemu-nbd`.
pub fn is_needed(path: &Path, format: ImageFormat) -> bool {
    format.is_foreign() || (format == ImageFormat::Qcow2 && is_device(path))
}

/// Returns a `json:` file name that makes QEMU's tools open the image without locking it. JSON keeps the path from
/// being parsed as a protocol.
pub fn file_name(path: &Path, format: ImageFormat) -> String {
    format!("json:{}", options(path, format))
}

/// Returns the QEMU block options that open the image without locking it.
pub fn options(path: &Path, format: ImageFormat) -> Value {
    block_options(path, format, true)
}

fn block_options(path: &Path, format: ImageFormat, is_shared: bool) -> Value {
    let driver = if is_device(path) { "host_device" } else { "file" };
    let file = json!({ "driver": driver, "filename": path.to_string_lossy() });
    json!({ "driver": format.word(), "force-share": is_shared, "file": file })
}

/// Returns the error for a QEMU tool that cannot be executed.
pub fn missing(program: &str, error: &io::Error) -> Refusal {
    Refusal::new(Class::Failed, codes::QEMU_NBD_MISSING, format!("{program} cannot be run: {error}"))
        .remedy("install it with `apt install qemu-utils` on Debian and Ubuntu, or `dnf install qemu-img` on RHEL")
}

fn unusable_error(path: &Path, format: ImageFormat, why: &str) -> Refusal {
    let (word, why) = (format.word(), why.trim().replace('\n', ": "));
    Refusal::new(
        Class::Failed,
        codes::IMAGE_UNUSABLE,
        format!("image {} cannot be read as {word}: {why}", path.display()),
    )
    .field("disk.path")
    .remedy("run `qemu-img info` on the image, and check that the format matches the VM's definition")
}

/// Returns an image's virtual size. Fails if the image spans several files, because only one is locked and frozen.
pub fn measure(path: &Path, format: ImageFormat) -> Result<u64, Refusal> {
    let mut command = Command::new("qemu-img");
    command.args(["info", "--output=json", &file_name(path, format)]).stdin(Stdio::null());
    let output = command.output().map_err(|error| {
        let refusal = missing("qemu-img", &error).field("disk.format");
        let message = format!("reading image {} requires the QEMU tools, but {}", path.display(), refusal.message);
        Refusal { message, ..refusal }
    })?;
    let info: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let Some(bytes) = info["virtual-size"].as_u64() else {
        return Err(unusable_error(path, format, &String::from_utf8_lossy(&output.stderr)));
    };
    let specific = &info["format-specific"]["data"];
    let extents = specific["extents"].as_array().into_iter().flatten().map(|extent| &extent["filename"]);
    let mut files = extents.chain([&info["backing-filename"], &specific["data-file"]]).filter_map(Value::as_str);
    let Some(other) = files.find(|file| Path::new(file) != path) else { return Ok(bytes) };
    let why = format!("part of the disk is stored in another file, {other}");
    Err(unusable_error(path, format, &why).remedy(qcow2::conversion(path, format.word())))
}

/// Returns what `qemu-img info` says about the image with the block `options`, or `Null` if it fails.
pub(super) fn info(options: &Value) -> Value {
    let mut command = Command::new("qemu-img");
    command.args(["info", "--output=json", &format!("json:{options}")]).stdin(Stdio::null());
    command.output().ok().and_then(|output| serde_json::from_slice(&output.stdout).ok()).unwrap_or_default()
}

/// Runs `qemu-img` with the arguments `options`, `path` and `last`, in that order.
pub fn change(options: &[&str], path: &Path, last: &str) -> Result<(), Refusal> {
    let mut command = Command::new("qemu-img");
    command.args(options).arg("--").arg(path).arg(last).stdin(Stdio::null());
    let output = command.output().map_err(|error| missing("qemu-img", &error))?;
    if output.status.success() {
        return Ok(());
    }
    let error_text = String::from_utf8_lossy(&output.stderr).trim().replace('\n', ": ");
    Err(Refusal::new(Class::Failed, codes::IMAGE_UNUSABLE, error_text).remedy(
        "check the free space and permissions of the image's storage, and that no other program uses the image",
    ))
}

/// Creates an empty image that only its owner can read. Fails if the file already exists.
pub(crate) fn create(image: &Image) -> Result<(), Refusal> {
    let Image { path, format, bytes, .. } = image;
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    let file = file.map_err(|error| fault("create", path, &error))?;
    change(&["create", "-q", "-f", format.word()], path, &bytes.to_string())
        .inspect_err(|_| _ = durable::remove(path))?;
    durable::sync(&file, path)?;
    durable::sync_folder(durable::folder_of(path))
}

/// Returns true if the image can be enlarged: it must be raw or qcow2, and stored in regular files.
pub(crate) fn can_grow(image: &Image) -> bool {
    !image.format.is_foreign() && links::written(&image.path).is_ok_and(|files| files.iter().all(|file| file.is_file()))
}

/// Enlarges an image to `bytes` under QEMU's lock. Idempotent.
pub(crate) fn grow(evidence: &Evidence, image: &Image, bytes: u64) -> Result<(), Refusal> {
    evidence.require(&image.path)?;
    change(&["resize", "-q", "-f", image.format.word()], &image.path, &bytes.to_string())
}

/// A `qemu-nbd` process with one client. It exits when the connection closes, even if this process is killed.
pub(super) struct Server(Child);

impl Server {
    /// Starts a read-only server for `image` and connects to it.
    pub(super) fn open(image: &Image) -> Result<(NbdClient, Self), Refusal> {
        let mut command = Command::new(QEMU_NBD);
        command.arg("--read-only").arg(file_name(&image.path, image.format)).stdin(Stdio::null());
        Self::spawn_and_connect(command, image, nbd::DEADLINE)
    }

    fn spawn_and_connect(
        mut command: Command,
        image: &Image,
        deadline: Duration,
    ) -> Result<(NbdClient, Self), Refusal> {
        let mut builder = tempfile::Builder::new();
        builder.prefix("landfall-").permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
        let folder =
            builder.tempdir().map_err(|error| fault("create a directory in", &std::env::temp_dir(), &error))?;
        let export = Export { socket: folder.path().join("nbd"), name: image.target.to_string(), changed: None };
        command.args(["--export-name", &export.name, "--socket"]).arg(&export.socket);
        command.stdout(Stdio::null()).stderr(Stdio::piped());
        let mut server = Self(command.spawn().map_err(|error| missing(QEMU_NBD, &error))?);
        let mut error_text = String::new();
        for _ in 0..MAX_STARTUP_POLLS {
            // `qemu-nbd` creates its socket, then listens, then opens the image, and exits if opening fails.
            match UnixStream::connect(&export.socket).map(|stream| NbdClient::from_stream(stream, &export, deadline)) {
                Ok(Ok(client)) => return Ok((client, server)),
                _ if !error_text.is_empty() || !matches!(server.0.try_wait(), Ok(None)) => break,
                Ok(Err(refusal)) => error_text = refusal.message + "\n",
                Err(_) => {}
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        _ = server.0.kill();
        _ = server.0.stderr.take().map(|mut errors| errors.read_to_string(&mut error_text));
        Err(unusable_error(
            &image.path,
            image.format,
            if error_text.is_empty() { "qemu-nbd does not answer" } else { &error_text },
        ))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

/// Request timeout for writable images. It is long because a flush waits for all earlier writes.
const WRITE_TIMEOUT: Duration = Duration::from_secs(600);

/// Shell script that runs its arguments as a command, and terminates the command when stdin closes.
///
/// A server without a client would otherwise outlive a killed agent and keep the image locked. `qemu-nbd` can miss a
/// signal during startup, so the watcher repeats SIGTERM until its parent exits, and uses SIGKILL after 30 seconds.
const KILL_ON_EOF_SCRIPT: &str = r#"exec 3<&0
(
  read -r _ <&3
  tries=0
  while read -r _ _ _ parent _ </proc/self/stat && [ "$parent" = $$ ]; do
    if [ $((tries += 1)) -le 150 ]; then kill $$; else kill -9 $$; fi
    sleep 0.2
  done
) >/dev/null 2>&1 &
exec "$@""#;

/// Number of polls to wait for a clean shutdown, during which the server saves other programs' dirty bitmaps.
const MAX_SHUTDOWN_POLLS: u32 = 24_000;

/// An image that is open for writing, under QEMU's exclusive lock.
pub(crate) struct WritableImage {
    target: DiskTarget,
    path: PathBuf,
    // Must be dropped before the server, which exits when this connection closes.
    disk: NbdClient,
    _server: Option<ShutdownGuard>,
}

struct ShutdownGuard(Server);

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        drop(self.0.0.stdin.take());
        for _ in (0..MAX_SHUTDOWN_POLLS).take_while(|_| matches!(self.0.0.try_wait(), Ok(None))) {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Returns true if zeroes that are written to `image` may free its space. A fully allocated file keeps its reservation.
/// qcow2 is excluded, because QEMU would discard ranges of an external data file, which need not read as zeroes then.
fn may_deallocate(image: &Image) -> bool {
    let is_sparse = || image.path.metadata().is_ok_and(|file| 512 * file.blocks() < file.len());
    image.format == ImageFormat::Raw && (is_device(&image.path) || is_sparse())
}

impl WritableImage {
    pub(crate) fn open(image: &Image, volumes: &Volumes) -> Result<Self, Refusal> {
        if let Some(export) = volumes.export(&image.path) {
            return Ok(Self {
                target: image.target.clone(),
                path: image.path.clone(),
                disk: NbdClient::open(&export, WRITE_TIMEOUT)?,
                _server: None,
            });
        }
        let mut command = Command::new("/bin/sh");
        command.args(["-c", KILL_ON_EOF_SCRIPT, "sh", QEMU_NBD]).stdin(Stdio::piped());
        if may_deallocate(image) {
            command.arg("--discard=unmap");
        }
        command.arg(format!("json:{}", block_options(&image.path, image.format, false)));
        let (disk, server) = Server::spawn_and_connect(command, image, WRITE_TIMEOUT)?;
        Ok(Self { target: image.target.clone(), path: image.path.clone(), disk, _server: Some(ShutdownGuard(server)) })
    }

    /// Writes `data` at `offset`, or `length` zeroes if `data` is `None`. Fails unless `evidence` covers the image.
    pub(crate) fn write_at(
        &self,
        evidence: &Evidence,
        offset: u64,
        length: u64,
        data: Option<&[u8]>,
    ) -> Result<(), Refusal> {
        evidence.require(&self.path)?;
        self.disk.write_at(offset, length, data).map_err(|why| self.write_error(why))
    }

    pub(crate) fn flush(&self) -> Result<(), Refusal> {
        self.disk.flush().map_err(|why| self.write_error(why))
    }

    /// Names the image in an error for lack of space, instead of the server's socket.
    fn write_error(&self, why: Refusal) -> Refusal {
        if why.code == codes::DISK_FULL { fault("write", &self.path, &rustix::io::Errno::NOSPC.into()) } else { why }
    }
}

impl Readable for WritableImage {
    fn bytes(&self) -> u64 {
        self.disk.bytes()
    }

    fn span_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
        self.disk
            .span_at(offset, max)
            .map_err(|why| super::damage::annotate_read_error(self.target.as_str(), offset, why))
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal> {
        self.disk
            .read_at(offset, buffer)
            .map_err(|why| super::damage::annotate_read_error(self.target.as_str(), offset, why))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn nbd_client_waits_for_server_that_creates_its_socket_before_listening() {
        let image = Image { target: "vda".parse().unwrap(), path: "none".into(), format: ImageFormat::Raw, bytes: 1 };
        let mut command = Command::new("/bin/sh");
        command.args(["-c", "touch \"$4\"; sleep 0.3; echo awaited >&2", "sh"]);
        let refusal = Server::spawn_and_connect(command, &image, nbd::DEADLINE).err().unwrap();
        assert!(refusal.message.ends_with("awaited"), "{refusal}");
    }

    #[test]
    fn server_that_ignores_first_sigterm_is_still_stopped_when_stdin_closes() {
        let deaf_once = "trap 'trap - TERM' TERM; echo; for _ in $(seq 200); do sleep 0.1; done";
        let mut command = Command::new("/bin/sh");
        command.args(["-c", KILL_ON_EOF_SCRIPT, "sh", "/bin/sh", "-c", deaf_once]);
        let mut server = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        server.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        // Waiting closes its input.
        assert_eq!(server.wait().unwrap().signal(), Some(15));
    }

    #[test]
    fn writing_zeroes_frees_the_space_of_a_thin_raw_image() {
        const MIB: u64 = 1 << 20;
        if Command::new(QEMU_NBD).arg("--version").output().is_err() {
            return landfall_kit::say_skipped("zeroes in a thin image", "it needs qemu-nbd");
        }
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("disk.raw");
        let image = Image { target: "vda".parse().unwrap(), path, format: ImageFormat::Raw, bytes: 4 * MIB };
        std::fs::write(&image.path, vec![1; 2 << 20]).unwrap();
        OpenOptions::new().write(true).open(&image.path).unwrap().set_len(image.bytes).unwrap();

        let writable = WritableImage::open(&image, &Volumes::default()).unwrap();
        writable.disk.write_at(0, 2 * MIB, None).unwrap();
        writable.flush().unwrap();
        assert!(512 * image.path.metadata().unwrap().blocks() < MIB);
    }
}
