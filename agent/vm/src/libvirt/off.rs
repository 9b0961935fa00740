//! An instant of a VM that is off: `qemu-nbd` serves its images, each with the bitmap that QEMU left in it.
//!
//! The images are not locked, so that the VM can be started. Then the instant has not held. A VM that was restored or
//! migrated while paused is read this way too: until it is resumed its QEMU has let go of the images, and begins no job.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::FileStamp;
use landfall_replica::image::qemu::{QEMU_NBD, file_name, missing};
use landfall_replica::image::skip::QUIET_NANOS;
use parking_lot::Mutex;
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::{Instant as Moment, sleep};

use super::covered::{self, Written};
use super::guard::Armed;
use super::host::{DomainState, Host};
use super::image::DiskImage;
use super::layers::has_writer;
use super::marks::Recorded;
use super::virsh::ASK;
use crate::aside::{BrokeOff, aside};
use crate::instant::{Mark, View};
use crate::service::Image;

/// How long it may take until it answers.
const START: Duration = Duration::from_secs(10);
/// The interval at which it is tried.
const POLL: Duration = Duration::from_millis(10);
/// The most connections to one server: the agent reads a disk on several.
const CLIENTS: &str = "--shared=16";

/// What the file system says of each image and backing file; nothing of a device.
type Stamps = Vec<(PathBuf, Option<FileStamp>)>;

/// An instant of a VM that is off.
#[derive(Debug)]
pub(super) struct Off {
    /// The VM.
    pub vm: VmId,
    /// The number of its run, which changes when it is started.
    pub run: u64,
    seen: DomainState,
    /// The images that the VM writes.
    written_to: Vec<PathBuf>,
    since: Option<Recorded>,
    /// What the bitmaps of that mark have recorded.
    written: Written,
    stamps: Stamps,
    /// Whether any later write would change the stamps: all images are files, and none was written just now.
    quiet: bool,
    servers: Vec<Server>,
}

/// The marks that were set while a VM was off, with its run and its images as they were. No bitmap can be begun then:
/// without this, a VM that has not run since its first copy would be read whole for each point.
#[derive(Debug, Default)]
pub(super) struct Untouched(Mutex<BTreeMap<VmId, (Mark, u64, Stamps)>>);

impl Untouched {
    /// The most VMs that are remembered.
    const MAX: usize = 4096;

    /// Whether nothing was written between `mark` and the instant `off`.
    pub(super) fn since(&self, off: &Off, mark: Mark) -> bool {
        self.0.lock().get(&off.vm).is_some_and(|known| *known == (mark, off.run, off.stamps.clone()))
    }

    fn record(&self, off: &Off, mark: Mark) {
        let mut all = self.0.lock();
        if all.len() >= Self::MAX {
            all.pop_first();
        }
        all.insert(off.vm, (mark, off.run, off.stamps.clone()));
    }
}

#[derive(Debug)]
struct Server {
    child: Child,
    armed: Armed,
    socket: PathBuf,
}

impl Off {
    /// Serves the disks of the VM that was `seen`, with what was written since the mark. Without `served`, the disks are
    /// only watched, for an agent that reads the files.
    pub(super) async fn begin(
        host: &Host,
        run: u64,
        seen: DomainState,
        found: &[DiskImage],
        since: Option<Mark>,
        served: bool,
    ) -> Result<(Self, Vec<View>), Refusal> {
        let vm = seen.domain.id;
        let layers = found.iter().flat_map(|found| &found.layers).map(|layer| layer.path.clone());
        let stamps = stamps(layers.collect()).await;
        let since = seen.domain.marks.iter().find(|recorded| Some(recorded.mark) == since).cloned();
        let now = i128::from(host.clock.wall().0) * 1_000_000;
        let is_quiet = |stamp: FileStamp| now - stamp.mtime_nanos > QUIET_NANOS;
        let quiet = !stamps.is_empty() && stamps.iter().all(|(_, stamp)| stamp.is_some_and(is_quiet));
        let (written_to, written) = (written_to(found), Written::new());
        let mut off = Self { vm, run, seen, written_to, since, written, stamps, quiet, servers: Vec::new() };
        let mut views = Vec::new();
        for found in found.iter().filter(|_| served) {
            // `qemu-nbd` offers the bitmap of one layer.
            let is_whole = |since: &&Recorded| {
                let top = found.layers.first().and_then(|top| top.bitmap(&since.checkpoint));
                since.layers(found, false) == Some(1) && top == Some(true)
            };
            let bitmap = off.since.as_ref().filter(is_whole).map(|since| since.checkpoint.clone());
            let view = match off.serve(host, &found.image, bitmap.as_deref()).await {
                Err(refusal) if bitmap.is_some() => {
                    tracing::warn!(vm = %off.seen.domain.name, %refusal, "what was written to the VM is not known");
                    off.serve(host, &found.image, None).await
                }
                served => served,
            };
            match view {
                Ok(view) => views.push(view),
                Err(refusal) => {
                    off.close(host).await;
                    return Err(refusal);
                }
            }
        }
        off.written = covered::written(&views, found).await;
        if let Some(since) = off.since.as_ref().filter(|since| since.shared) {
            covered::verify(host, vm, since, &off.written, &mut views).await;
        }
        Ok((off, views))
    }

    async fn serve(&mut self, host: &Host, image: &Image, bitmap: Option<&str>) -> Result<View, Refusal> {
        let name = super::job::socket_name(host.numbers.next()?);
        let socket = host.private.join(&name);
        let mut command = Command::new(QEMU_NBD);
        command.args(["--persistent", "--read-only", CLIENTS, "--socket"]).arg(&socket);
        command.args(["--export-name", image.target.as_str()]);
        if let Some(bitmap) = bitmap {
            command.args(["--bitmap", bitmap]);
        }
        command
            .arg(file_name(&image.path, image.format))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        let mut child = command.spawn().map_err(|error| missing(QEMU_NBD, &error))?;
        let armed = Armed::Server(child.id().and_then(|pid| pid.try_into().ok()).unwrap_or_default(), name);
        if let Err(refusal) = host.guard.arm(&armed) {
            _ = child.kill().await;
            return Err(refusal);
        }
        let answered = answers(&mut child, &socket).await;
        self.servers.push(Server { child, armed, socket: socket.clone() });
        answered.map_err(|why| {
            let message = format!("disk '{}' of VM {} cannot be read: {why}", image.target, self.seen.domain.name);
            Refusal::new(Class::Failed, "image_unusable", message)
                .field(&format!("disk.{}", image.target))
                .remedy(format!("check its image: `qemu-img check {}`", image.path.display()))
        })?;
        let mut view = View::new(image.target.clone(), socket, image.target.to_string());
        view.changed = bitmap.map(|bitmap| format!("qemu:dirty-bitmap:{bitmap}"));
        Ok(view)
    }

    /// Whether the VM was off until now and nobody has written its images. `run` is the number of its run now.
    pub(super) async fn is_held(&self, host: &Host, run: Option<u64>) -> bool {
        let state = host.virsh.run(ASK, &["domstate", &self.vm.to_string()]).await;
        let paths = self.stamps.iter().map(|(path, _)| path.clone()).collect();
        let is_still = match self.seen.domain.run {
            None => state.is_ok_and(|state| state.trim() == "shut off"),
            Some(_) => state.is_ok_and(|state| state.trim() == "paused") && is_let_go(self.written_to.clone()).await,
        };
        is_still && run == Some(self.run) && stamps(paths).await == self.stamps
    }

    /// Ends it, and has the first mark remembered where there is one. Whether the instant held until now.
    pub(super) async fn end(
        mut self,
        host: &Host,
        run: Option<u64>,
        marks: Option<(Mark, Option<Mark>)>,
        untouched: &Untouched,
    ) -> bool {
        let held = self.is_held(host, run).await;
        if let Some((mark, keep)) = marks.filter(|_| held) {
            if self.quiet {
                untouched.record(&self, mark);
            }
            self.share(host, mark, keep).await;
        }
        self.close(host).await;
        held
    }

    /// No bitmap can be begun while a VM is off: `mark` shares that of the mark since which was read, which covers more.
    async fn share(&mut self, host: &Host, mark: Mark, keep: Option<Mark>) {
        let Some(since) = self.since.take().filter(|since| since.mark != mark && !self.written.is_empty()) else {
            return;
        };
        let own = Recorded { mark, shared: true, ..since };
        let before = self.seen.domain.marks.iter().filter(|old| Some(old.mark) == keep && old.mark != mark);
        let kept: Vec<Recorded> = [&own].into_iter().chain(before).cloned().collect();
        covered::save(host, self.vm, &own, std::mem::take(&mut self.written), &kept).await;
        if let Err(failure) =
            host.write_marks(self.vm, self.seen.persistent, self.seen.domain.run.is_some(), &kept).await
        {
            tracing::warn!(vm = %self.vm, %failure, "an instant is not remembered: the VM's disks will be compared");
        }
    }

    async fn close(&mut self, host: &Host) {
        for Server { mut child, armed, socket } in self.servers.drain(..) {
            _ = child.kill().await;
            host.guard.disarm(&armed);
            _ = fs::remove_file(socket);
        }
    }
}

/// Whether the VM that was `seen` is read from its images.
pub(super) async fn is_off(seen: &DomainState, found: &[DiskImage]) -> bool {
    seen.domain.run.is_none() || (seen.state.starts_with("paused") && is_let_go(written_to(found)).await)
}

fn written_to(found: &[DiskImage]) -> Vec<PathBuf> {
    found.iter().filter(|found| !found.read_only).map(|found| found.image.path.clone()).collect()
}

async fn is_let_go(images: Vec<PathBuf>) -> bool {
    aside(move || !images.iter().any(|image| has_writer(image))).await.unwrap_or(false)
}

async fn stamps(paths: Vec<PathBuf>) -> Stamps {
    let read = move || paths.into_iter().map(|path| (path.clone(), FileStamp::of(&path).ok().flatten())).collect();
    aside(read).await.unwrap_or_else(|BrokeOff| Vec::new())
}

/// Whether the server speaks. It listens already before it has opened the image and found the bitmap.
async fn greets(socket: &Path) -> bool {
    let mut greeting = [0; 8];
    match UnixStream::connect(socket).await {
        Ok(mut stream) => stream.read_exact(&mut greeting).await.is_ok(),
        Err(_) => false,
    }
}

/// Waits until the server speaks; else what it said.
async fn answers(child: &mut Child, socket: &Path) -> Result<(), String> {
    let until = Moment::now() + START;
    while !greets(socket).await {
        if let Ok(Some(_)) = child.try_wait() {
            let mut said = String::new();
            if let Some(errors) = &mut child.stderr {
                _ = errors.read_to_string(&mut said).await;
            }
            return Err(said.trim().replace('\n', ": "));
        }
        if Moment::now() > until {
            return Err(format!("{QEMU_NBD} does not answer within {} s", START.as_secs()));
        }
        sleep(POLL).await;
    }
    Ok(())
}
