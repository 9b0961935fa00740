//! An instant of a VM that is off: `qemu-nbd` serves its images, each with the bitmap that QEMU left in it.
//!
//! The images are not locked, so that the VM can be started. Then the instant has not held.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Mutex;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::FileStamp;
use landfall_replica::image::qemu::{QEMU_NBD, file_name, missing};
use landfall_replica::image::skip::QUIET_NANOS;
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::{Instant as Moment, sleep};

use super::guard::Armed;
use super::host::{DomainState, Host};
use super::image::DiskImage;
use super::marks::Recorded;
use super::virsh::ASK;
use crate::aside::{BrokeOff, aside};
use crate::instant::{Mark, View};
use crate::service::Image;
use crate::vm_path::locked;

/// How long it may take until it answers.
const START: Duration = Duration::from_secs(10);
/// The interval at which it is tried.
const POLL: Duration = Duration::from_millis(10);
/// The most connections to one server: the agent reads a disk on several.
const CLIENTS: &str = "--shared=16";

/// What the file system says of each image; nothing of a device.
type Stamps = Vec<(PathBuf, Option<FileStamp>)>;

/// An instant of a VM that is off.
#[derive(Debug)]
pub(super) struct Off {
    /// The VM.
    pub vm: VmId,
    /// The number of its run, which changes when it is started.
    pub run: u64,
    seen: DomainState,
    since: Option<Recorded>,
    stamps: Stamps,
    /// Whether any later write would change the stamps: all images are files, and none was written just now.
    quiet: bool,
    servers: Vec<Server>,
}

/// The marks that were set while a VM was off, with its run and its images as they were. No checkpoint can be made then:
/// without this, a VM that has not run since its first copy would be read whole for each point.
#[derive(Debug, Default)]
pub(super) struct Untouched(Mutex<BTreeMap<VmId, (Mark, u64, Stamps)>>);

impl Untouched {
    /// The most VMs that are remembered.
    const MAX: usize = 4096;

    /// Whether nothing was written between `mark` and the instant `off`.
    pub(super) fn since(&self, off: &Off, mark: Mark) -> bool {
        locked(&self.0).get(&off.vm).is_some_and(|known| *known == (mark, off.run, off.stamps.clone()))
    }

    fn record(&self, off: &Off, mark: Mark) {
        let mut all = locked(&self.0);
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
        let stamps = stamps(found.iter().map(|found| found.image.path.clone()).collect()).await?;
        let since = seen.domain.marks.iter().find(|recorded| Some(recorded.mark) == since).cloned();
        let now = i128::from(host.clock.wall().0) * 1_000_000;
        let is_quiet = |stamp: FileStamp| now - stamp.mtime_nanos > QUIET_NANOS;
        let quiet = !stamps.is_empty() && stamps.iter().all(|(_, stamp)| stamp.is_some_and(is_quiet));
        let mut off = Self { vm, run, seen, since, stamps, quiet, servers: Vec::new() };
        let mut views = Vec::new();
        for found in found.iter().filter(|_| served) {
            let target = found.image.target.as_str();
            let covered = off.since.as_ref().filter(|since| since.disks.iter().any(|disk| disk == target));
            let bitmap = covered.map(|since| since.checkpoint.clone());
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
        state.is_ok_and(|state| state.trim() == "shut off")
            && run == Some(self.run)
            && stamps(paths).await.as_ref() == Ok(&self.stamps)
    }

    /// Ends it, and has the first mark remembered where there is one. No checkpoint can be made while a VM is off: the
    /// mark gets the one since which was read, which covers more. Whether the instant held until now.
    pub(super) async fn end(
        mut self,
        host: &Host,
        run: Option<u64>,
        marks: Option<(Mark, Option<Mark>)>,
        untouched: &Untouched,
    ) -> bool {
        let held = self.is_held(host, run).await;
        if let Some((mark, _)) = marks.filter(|_| held && self.quiet) {
            untouched.record(&self, mark);
        }
        if let (true, Some((mark, keep)), Some(since)) = (held, marks, self.since.take()) {
            let before = self.seen.domain.marks.iter().filter(|old| Some(old.mark) == keep && old.mark != mark);
            let kept: Vec<Recorded> = [Recorded { mark, ..since }].into_iter().chain(before.cloned()).collect();
            if let Err(failure) = host.write_marks(self.vm, self.seen.persistent, false, &kept).await {
                tracing::warn!(vm = %self.vm, %failure, "an instant is not remembered: the VM's disks will be compared");
            }
        }
        self.close(host).await;
        held
    }

    async fn close(&mut self, host: &Host) {
        for Server { mut child, armed, socket } in self.servers.drain(..) {
            _ = child.kill().await;
            host.guard.disarm(&armed);
            _ = fs::remove_file(socket);
        }
    }
}

async fn stamps(paths: Vec<PathBuf>) -> Result<Stamps, Refusal> {
    let read = move || paths.into_iter().map(|path| FileStamp::of(&path).map(|stamp| (path, stamp))).collect();
    aside(read).await.unwrap_or_else(|BrokeOff| Ok(Vec::new()))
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
