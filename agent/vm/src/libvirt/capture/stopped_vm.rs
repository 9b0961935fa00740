//! The point-in-time view of a stopped VM. `qemu-nbd` serves each image with its stored dirty bitmap, and a helper
//! domain serves network and encrypted disks.
//!
//! The images are not locked, so the VM can still be started, which invalidates the view. A VM that was restored or
//! migrated while paused is also read this way: until it resumes, its images are inactive and no backup job can start.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::display::format_duration;
use landfall_proto::id::VmId;
use landfall_proto::{Class, Code, Refusal};
use landfall_replica::image::indirect::{is_indirect, stored_in};
use landfall_replica::image::qemu::{QEMU_NBD, missing, options};
use landfall_replica::image::unchanged::uncache_volumes;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::{Instant as Moment, sleep};

use super::idle::IdleInstant;
use super::sockets::socket_name;
use crate::aside::aside;
use crate::codes;
use crate::instant::{Asked, Mark, View};
use crate::libvirt::daemon::guard::Cleanup;
use crate::libvirt::daemon::virsh::ASK;
use crate::libvirt::disks::disk_server::Helper;
use crate::libvirt::disks::image::DiskImage;
use crate::libvirt::disks::open_files::may_write;
use crate::libvirt::disks::shared_storage;
use crate::libvirt::host::{DomainState, Host};
use crate::libvirt::replicas::is_stopped_for_lock;
use crate::libvirt::tracking::first_start::create_initial_bitmaps;
use crate::libvirt::tracking::last_writes::WITNESS_BITMAP;
use crate::libvirt::tracking::marks::MarkRecord;
use crate::libvirt::tracking::offline_marks::{self, DirtyRanges};
use crate::libvirt::tracking::offline_writes::{OfflineMarks, Stamps};
use crate::retired::REPLICAS_FOLDER;
use crate::service::Image;

/// How long `qemu-nbd` may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between connection attempts while `qemu-nbd` starts.
const CONNECT_INTERVAL: Duration = Duration::from_millis(10);
/// The connection limit of `qemu-nbd`. The agent reads each disk over several connections.
const MAX_CLIENTS_OPTION: &str = "--shared=16";

/// An open point-in-time view of a stopped VM.
#[derive(Debug)]
pub(in crate::libvirt) struct OfflineInstant {
    /// The VM that is being read.
    pub vm: VmId,
    vm_state: DomainState,
    pub(super) disks: Vec<DiskImage>,
    since: Option<MarkRecord>,
    /// The dirty ranges in the bitmaps of the mark `since`.
    written: DirtyRanges,
    /// The modification stamps of the disks when the view was opened.
    stamps: Stamps,
    /// Whether the stamps are old enough that any later write would change them.
    is_settled: bool,
    servers: Vec<Server>,
    helpers: Vec<Helper>,
}

#[derive(Debug)]
struct Server {
    child: Child,
    armed: Cleanup,
    socket: PathBuf,
}

/// Fails if a QEMU holds write locks on all image files. The VM then runs on another host, whose agent may be down.
async fn check_no_writer(disks: &[DiskImage]) -> Result<(), Refusal> {
    let mut files: Vec<_> = disks.iter().filter(|disk| !disk.read_only).map(|disk| disk.image.path.clone()).collect();
    crate::aside::blocking(move || {
        files.retain(|file| file.is_file());
        if files.is_empty() || !files.iter().all(|file| crate::qemu_locks::has_qemu_writer(file)) {
            return Ok(());
        }
        let message = "the VM is off on this host, but another QEMU process is writing to its images";
        Err(Refusal::new(Class::Failed, Code::VmBusy.word(), message).field("vm").remedy(
            "if the VM is running on another host, start the Landfall agent on that host; run `landfall node \
                 list` to see which agent is down",
        ))
    })
    .await
}

impl OfflineInstant {
    /// Serves the VM's disks, with the changes since the requested mark. Without a `request`, the agent reads the files
    /// itself, and they are only checked for writes. `run` is the VM's current run number.
    pub(in crate::libvirt) async fn begin(
        host: &Arc<Host>,
        run: u64,
        vm_state: DomainState,
        disk_images: &[DiskImage],
        request: Option<Asked>,
        offline_mark_cache: &OfflineMarks,
    ) -> Result<(Self, Vec<View>), Refusal> {
        let (vm, since) = (vm_state.domain.id, request.and_then(|request| request.since));
        if vm_state.domain.run.is_none() {
            check_no_writer(disk_images).await?;
        }
        let layers: Vec<PathBuf> =
            disk_images.iter().flat_map(|disk| &disk.layers).map(|layer| layer.path.clone()).collect();
        crate::aside::blocking(move || layers.iter().try_for_each(|layer| uncache_volumes(layer))).await?;
        let stamps = Stamps::collect(host, vm, run, disk_images).await;
        let unchanged = since.is_some_and(|mark| offline_mark_cache.is_unchanged_since(vm, mark, &stamps));
        let skips_reading = unchanged && request.is_some_and(|request| request.skips_unchanged);
        let overlays =
            since.map(|mark| host.last_writes.overlays_since(vm, mark, &stamps, disk_images)).unwrap_or_default();
        let mut instant = Self {
            vm,
            disks: disk_images.to_vec(),
            since: vm_state.domain.marks.iter().find(|recorded| Some(recorded.mark) == since).cloned(),
            written: DirtyRanges::new(),
            is_settled: stamps.are_settled(i128::from(host.clock.wall().0) * 1_000_000),
            servers: Vec::new(),
            helpers: Vec::new(),
            vm_state,
            stamps,
        };
        let mut views = Vec::new();
        for disk in disk_images.iter().filter(|_| request.is_some()) {
            // Avoid opening unchanged disks: on DRBD, an open volume keeps other hosts from starting the VM.
            let view = match skips_reading && (!disk.can_store_bitmaps() || disk.data_file().is_some()) {
                true => Ok(IdleInstant::view(disk)),
                false => instant.serve_disk(host, disk, overlays.get(disk.image.target.as_str())).await,
            };
            match view {
                Ok(view) => views.push(view),
                Err(refusal) => {
                    instant.close(host).await;
                    return Err(refusal);
                }
            }
        }
        let (overlay_views, mut views): (Vec<View>, Vec<View>) =
            views.into_iter().partition(|view| overlays.contains_key(view.target.as_str()));
        instant.written = offline_marks::dirty_ranges(&views, disk_images).await;
        if let Some(since) = instant.since.as_ref().filter(|since| since.shared) {
            offline_marks::verify(host, vm, since, &instant.written, &mut views).await;
        }
        views.extend(overlay_views);
        views.iter_mut().for_each(|view| view.unchanged = unchanged);
        Ok((instant, views))
    }

    /// Serves one disk, with the bitmap from `overlay` if given, and otherwise from its own image.
    async fn serve_disk(
        &mut self,
        host: &Arc<Host>,
        disk: &DiskImage,
        overlay: Option<&PathBuf>,
    ) -> Result<View, Refusal> {
        let mut disk_options = options(&disk.image.path, disk.image.format);
        if is_indirect(&disk.image.path) {
            let helper =
                Helper::start(host, self.vm_state.description.live_xml(), disk.image.target.as_str(), false).await?;
            let view = helper.view.clone();
            self.helpers.push(helper);
            if overlay.is_none() {
                return Ok(view);
            }
            let server = json!({ "type": "unix", "path": view.socket });
            disk_options =
                json!({ "driver": "raw", "file": { "driver": "nbd", "server": server, "export": view.export } });
        }
        // `qemu-nbd` cannot merge a bitmap that spans several layers.
        let is_in_top_layer = |since: &&MarkRecord| {
            let top = disk.layers.first().and_then(|top| top.bitmap(&since.checkpoint));
            since.layers(disk, false) == Some(1) && top == Some(true)
        };
        let (file, bitmap) = match overlay {
            Some(overlay) => (overlay_options(overlay, &disk_options), Some(WITNESS_BITMAP.to_owned())),
            None => (
                disk_options.clone(),
                self.since.as_ref().filter(is_in_top_layer).map(|since| since.checkpoint.clone()),
            ),
        };
        match self.start_nbd_server(host, &disk.image, &file, bitmap.as_deref()).await {
            Err(refusal) if bitmap.is_some() => {
                tracing::warn!(vm = %self.vm_state.domain.name, %refusal, "change tracking was lost; the VM's disks will be resynced automatically");
                self.start_nbd_server(host, &disk.image, &disk_options, None).await
            }
            served => served,
        }
    }

    async fn start_nbd_server(
        &mut self,
        host: &Host,
        image: &Image,
        file: &Value,
        bitmap: Option<&str>,
    ) -> Result<View, Refusal> {
        let name = socket_name(host.numbers.next()?);
        let socket = host.private_dir.join(&name);
        let mut command = Command::new(QEMU_NBD);
        command.args(["--persistent", "--read-only", MAX_CLIENTS_OPTION, "--socket"]).arg(&socket);
        command.args(["--export-name", image.target.as_str()]);
        if let Some(bitmap) = bitmap {
            command.args(["--bitmap", bitmap]);
        }
        command
            .arg(format!("json:{file}"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        let mut child = command.spawn().map_err(|error| missing(QEMU_NBD, &error))?;
        let armed = Cleanup::Server(child.id().and_then(|pid| pid.try_into().ok()).unwrap_or_default(), name);
        if let Err(refusal) = host.guard.arm(&armed) {
            _ = child.kill().await;
            return Err(refusal);
        }
        let readiness = wait_for_server(&mut child, &socket).await;
        self.servers.push(Server { child, armed, socket: socket.clone() });
        readiness.map_err(|why| {
            let message = format!("disk '{}' of VM {} cannot be read: {why}", image.target, self.vm_state.domain.name);
            Refusal::new(Class::Failed, codes::IMAGE_UNUSABLE, message)
                .field(&format!("disk.{}", image.target))
                .remedy(format!("check the image with `qemu-img check {}`", image.path.display()))
        })?;
        let mut view = View::new(image.target.clone(), socket, image.target.to_string());
        view.changed = bitmap.map(|bitmap| format!("qemu:dirty-bitmap:{bitmap}"));
        Ok(view)
    }

    /// Returns true if the VM has not run and its images are unmodified. `run` is the VM's current run number.
    pub(super) async fn is_consistent(&self, host: &Host, run: Option<u64>) -> bool {
        let state = host.virsh.run(ASK, &["domstate", &self.vm.to_string()]).await;
        let is_inactive = match self.vm_state.domain.run {
            None => state.is_ok_and(|state| state.trim() == "shut off"),
            Some(_) => {
                state.is_ok_and(|state| state.trim() == "paused")
                    && are_images_inactive(self.vm, writable_paths(&self.disks)).await
            }
        };
        is_inactive && run == Some(self.stamps.run) && self.stamps.are_unchanged().await
    }

    /// Closes the view, and returns true if it stayed consistent. `run` is the VM's current run number. `marks` holds
    /// the new mark to record and the one earlier mark to keep.
    pub(in crate::libvirt) async fn end(
        mut self,
        host: &Host,
        run: Option<u64>,
        marks: Option<(Mark, Option<Mark>)>,
        offline_mark_cache: &OfflineMarks,
    ) -> bool {
        let is_consistent = self.is_consistent(host, run).await;
        if let Some((mark, keep)) = marks.filter(|_| is_consistent) {
            if self.is_settled {
                offline_mark_cache.record(self.vm, mark, self.stamps.clone());
            }
            host.last_writes.add_mark(self.vm, mark, keep);
            self.record_shared_mark(host, mark, keep).await;
        }
        self.close(host).await;
        if let Some((mark, _)) = marks.filter(|_| is_consistent)
            && let Err(refusal) = create_initial_bitmaps(host, &self.vm_state, self.disks, self.stamps.run, mark).await
        {
            tracing::warn!(vm = %self.vm, %refusal, "cannot start change tracking; the VM's first replication cycle will read its disks in full");
        }
        is_consistent
    }

    /// Records `mark` with the bitmaps of the earlier mark `since`, because no bitmap can be added while the VM is off.
    /// They cover a superset of the writes after `mark`, which is safe. Volumes get the end of their write map.
    async fn record_shared_mark(&mut self, host: &Host, mark: Mark, keep: Option<Mark>) {
        let map = self.vm_state.map.take();
        let new_mark = match self.since.take() {
            Some(since) if since.mark == mark && (map.is_none() || since.map == map) => return,
            Some(since) if since.mark == mark => MarkRecord { map, ..since },
            Some(since) if !self.written.is_empty() => MarkRecord { mark, shared: true, map, ..since },
            _ if map.is_some() => MarkRecord::without_bitmaps(mark, map),
            _ => return,
        };
        let earlier_marks = self.vm_state.domain.marks.iter().filter(|old| Some(old.mark) == keep && old.mark != mark);
        let kept: Vec<MarkRecord> = [&new_mark].into_iter().chain(earlier_marks).cloned().collect();
        if new_mark.shared {
            offline_marks::save_ranges(host, self.vm, &new_mark, std::mem::take(&mut self.written), &kept).await;
        }
        if let Err(failure) =
            host.write_marks(self.vm, self.vm_state.persistent, self.vm_state.domain.run.is_some(), &kept).await
        {
            tracing::warn!(vm = %self.vm, %failure, "cannot save the dirty bitmap state; the VM's disks will be resynced automatically");
        }
    }

    async fn close(&mut self, host: &Host) {
        for Server { mut child, armed, socket } in self.servers.drain(..) {
            _ = child.kill().await;
            host.guard.disarm(&armed);
            _ = fs::remove_file(socket);
        }
        futures_util::future::join_all(self.helpers.drain(..).map(Helper::destroy)).await;
    }
}

/// Returns true if the VM must be read from its images: it is off, or paused with inactive images.
pub(in crate::libvirt) async fn is_off(vm_state: &DomainState, disks: &[DiskImage]) -> bool {
    vm_state.domain.run.is_none()
        || (vm_state.state.starts_with("paused")
            && are_images_inactive(vm_state.domain.id, writable_paths(disks)).await)
}

/// Computes [`Instant::may_be_outdated`](crate::instant::Instant::may_be_outdated) for a stopped VM.
pub(super) async fn may_be_outdated(host: &Host, vm: VmId, disks: &[DiskImage]) -> Result<bool, Refusal> {
    let replicas = host.private_dir.join(REPLICAS_FOLDER);
    let images: Vec<_> = disks.iter().filter(|disk| !disk.read_only).map(|disk| disk.image.path.clone()).collect();
    crate::aside::blocking(move || {
        Ok(!is_stopped_for_lock(&replicas, vm) && !images.iter().all(|image| shared_storage::is_shared(image)))
    })
    .await
}

fn writable_paths(disks: &[DiskImage]) -> Vec<PathBuf> {
    disks.iter().filter(|disk| !disk.read_only).map(|disk| stored_in(&disk.image.path).to_owned()).collect()
}

async fn are_images_inactive(vm: VmId, images: Vec<PathBuf>) -> bool {
    aside(move || !images.iter().any(|image| may_write(vm, image))).await.unwrap_or(false)
}

/// Returns the QEMU options that open the empty qcow2 image `overlay` on top of `backing`.
fn overlay_options(overlay: &Path, backing: &Value) -> Value {
    let overlay = json!({ "driver": "file", "filename": overlay.to_string_lossy() });
    json!({ "driver": "qcow2", "file": overlay, "backing": backing })
}

/// Returns true if the server sends its NBD greeting. It listens before it has opened the image and bitmap.
async fn is_server_ready(socket: &Path) -> bool {
    let mut greeting = [0; 8];
    match UnixStream::connect(socket).await {
        Ok(mut stream) => stream.read_exact(&mut greeting).await.is_ok(),
        Err(_) => false,
    }
}

/// Waits until the NBD server is ready. If it exits first, fails with its error output.
async fn wait_for_server(child: &mut Child, socket: &Path) -> Result<(), String> {
    let deadline = Moment::now() + START_TIMEOUT;
    while !is_server_ready(socket).await {
        if let Ok(Some(_)) = child.try_wait() {
            let mut stderr = String::new();
            if let Some(errors) = &mut child.stderr {
                _ = errors.read_to_string(&mut stderr).await;
            }
            return Err(stderr.trim().replace('\n', ": "));
        }
        if Moment::now() > deadline {
            return Err(format!("{QEMU_NBD} did not respond within {}", format_duration(START_TIMEOUT.as_secs())));
        }
        sleep(CONNECT_INTERVAL).await;
    }
    Ok(())
}
