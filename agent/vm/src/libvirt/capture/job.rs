//! The point-in-time view of a running VM: a libvirt pull-mode backup job, which serves the disks over NBD.
//!
//! Each job starts a new dirty bitmap, which [`Job::end`] either records under a mark or deletes. Marks and checkpoints
//! are updated before the job ends, because the open job keeps the VM from migrating.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use tokio::time::{Instant as Moment, sleep};

use super::direct;
use super::idle::{self, IdleInstant};
use super::sockets::domain_socket;
use crate::aside::aside;
use crate::instant::{Asked, Mark, View};
use crate::libvirt::daemon::guard::{Cleanup, abort_job, job_socket};
use crate::libvirt::daemon::virsh::{CHANGE, Failure, Trouble};
use crate::libvirt::disks::image::DiskImage;
use crate::libvirt::host::{DomainState, Host, TempFile};
use crate::libvirt::shutdown::kill_hung_qemu;
use crate::libvirt::tracking::checkpoints::{Script, stale_bitmaps, write_checkpoint_xml};
use crate::libvirt::tracking::marks::{BITMAP_PREFIX, MarkRecord, bases, layers};
use crate::libvirt::tracking::memory::{MemoryBitmaps, remove_unmarked_bitmaps};
use crate::libvirt::tracking::offline_marks;
use crate::service::Image;
use crate::xml::escaped;

/// The name under which the NBD server exports the dirty bitmap.
const EXPORTED_BITMAP: &str = "changed";
/// How long libvirt may take to delete the scratch files of an aborted job.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between checks for leftover scratch files.
const CLEANUP_INTERVAL: Duration = Duration::from_millis(10);

/// An open backup job.
#[derive(Debug)]
pub(in crate::libvirt) struct Job {
    /// The VM that is being read.
    pub vm: VmId,
    socket: String,
    /// The name of the job's new bitmaps. `None` if no disk supports change tracking.
    new_bitmap: Option<String>,
    memory: MemoryBitmaps,
    vm_state: DomainState,
    disks: Vec<DiskImage>,
    scratch_files: Vec<PathBuf>,
}

/// The source of a running VM's point-in-time view.
#[derive(Debug)]
pub(in crate::libvirt) enum LiveSource {
    /// A backup job serves the disks.
    Job(Box<Job>),
    /// Nothing was written, so no job was started.
    Idle(Box<IdleInstant>),
}

/// The inputs for the XML of a backup job and its checkpoint.
struct BackupPlan<'a> {
    number: u64,
    socket: &'a Path,
    disks: &'a [DiskImage],
    /// The base mark of an incremental job, limited to the disks that have usable stored bitmaps.
    since: Option<&'a MarkRecord>,
    new_bitmap: Option<&'a str>,
}

impl Job {
    /// Starts the backup job `number`, which exports the changes since the requested mark. The service has seen every
    /// libvirt event of the VM since the view with the number `watched`. Returns the source, which the caller must end,
    /// and the NBD exports of the writable disks.
    pub(in crate::libvirt) async fn begin(
        host: &Arc<Host>,
        number: u64,
        vm_state: DomainState,
        disk_images: Vec<DiskImage>,
        (request, watched): (Asked, Option<u64>),
    ) -> Result<(LiveSource, Vec<View>), Refusal> {
        let vm = vm_state.domain.id;
        let (socket, path) = domain_socket(host, &vm_state.domain, number)?;
        let memory = MemoryBitmaps::query(&host.virsh, &vm_state.domain, &disk_images, host.uses_monitor).await;
        host.last_writes.forget(vm);
        // Include the host name, since a migrated VM can have a bitmap with the same number from another host.
        let prefix = format!("{BITMAP_PREFIX}{}-", host.node);
        let new_bitmap =
            (memory.is_used() || disk_images.iter().any(|disk| disk.tracked)).then(|| format!("{prefix}{number}"));
        let since = vm_state.domain.marks.iter().find(|recorded| Some(recorded.mark) == request.since).map(|since| {
            let started = since.checkpoint.strip_prefix(&prefix).and_then(|number| number.parse::<u64>().ok());
            let watched = started.zip(watched).is_some_and(|(started, watched)| started >= watched);
            let covered_disks = disk_images.iter().filter(|disk| disk.tracked && since.layers(disk, watched).is_some());
            let in_memory = disk_images.iter().filter(|disk| since.covers_in_memory(disk, watched));
            MarkRecord {
                disks: covered_disks.map(layers).collect(),
                in_memory: in_memory.map(|disk| disk.image.target.to_string()).collect(),
                bases: bases(&disk_images),
                ..since.clone()
            }
        });
        let files =
            served_disks(&disk_images).map(|disk| host.scratch.file(number, disk.image.target.as_str())).collect();
        let mut job = Self { vm, socket, new_bitmap, memory, vm_state, disks: disk_images, scratch_files: files };
        host.guard.arm(&job.job_cleanup())?;
        match job.open(host, number, &path, since, request).await {
            Ok((views, None)) => Ok((LiveSource::Job(Box::new(job)), views)),
            Ok((views, Some(idle))) => {
                job.release(host);
                Ok((LiveSource::Idle(Box::new(idle)), views))
            }
            Err(refusal) => {
                job.close(host, false).await;
                Err(refusal)
            }
        }
    }

    /// Returns an idle view if nothing was written since the mark `since`, and then undefines that mark's checkpoint.
    async fn try_idle(&self, host: &Host, since: &MarkRecord) -> Result<Option<IdleInstant>, Refusal> {
        // A real job is needed to remove leftovers, and to restart the bitmap of a disk whose layers have changed.
        let expected_checkpoints = usize::from(!since.disks.is_empty());
        let has_no_leftovers = self.vm_state.checkpoints.len() == expected_checkpoints
            && self.memory.stale_bitmaps(&self.vm_state.domain.marks).is_empty();
        let is_mark_reusable = !since.shared && has_no_leftovers && self.vm_state.domain.marks.contains(since);
        let disks: Vec<&DiskImage> = served_disks(&self.disks).collect();
        let has_bitmap = |disk: &&DiskImage| disk.in_memory || since.disks.contains_key(disk.image.target.as_str());
        if !is_mark_reusable || !disks.iter().all(has_bitmap) {
            return Ok(None);
        }
        let Some(idle) = IdleInstant::detect(host, &self.vm_state, since, &disks, &self.memory).await else {
            return Ok(None);
        };
        if !self.has_same_layers().await {
            return Ok(None);
        }
        if expected_checkpoints > 0 {
            let command = ["checkpoint-delete", &self.vm.to_string(), &since.checkpoint, "--metadata"];
            host.virsh.run(CHANGE, &command).await?;
        }
        Ok(Some(idle))
    }

    /// Returns true if no backing chain has changed since the inspection, for example by a block pull.
    async fn has_same_layers(&self) -> bool {
        let disks = self.disks.clone();
        aside(move || disks.iter().all(DiskImage::has_same_layers)).await.unwrap_or(false)
    }

    async fn open(
        &mut self,
        host: &Host,
        number: u64,
        socket: &Path,
        mut since: Option<MarkRecord>,
        request: Asked,
    ) -> Result<(Vec<View>, Option<IdleInstant>), Refusal> {
        if let Some(mark) = since.as_mut().filter(|since| !since.disks.is_empty()) {
            let file =
                write_checkpoint_xml(host, &mark.checkpoint, &Vec::from_iter(mark.disks.keys().cloned())).await?;
            let command =
                ["checkpoint-create", &self.vm.to_string(), &file.path(), "--redefine", "--redefine-validate"];
            match host.guard.guarded_virsh(&host.virsh).run(CHANGE, &command).await {
                Ok(_) => self.vm_state.checkpoints.push(mark.checkpoint.clone()),
                Err(failure) if failure.trouble == Trouble::TrackingLost => {
                    tracing::warn!(vm = %self.vm_state.domain.name, %failure, "change tracking was lost; the VM's disks will be resynced automatically");
                    mark.disks.clear();
                }
                Err(failure) => return Err(failure.into()),
            }
        }
        if let Some(since) = since.as_ref().filter(|_| request.skips_unchanged)
            && let Some(idle) = self.try_idle(host, since).await?
        {
            return Ok((served_disks(&self.disks).map(IdleInstant::view).collect(), Some(idle)));
        }
        if let Some(name) = self.new_bitmap.as_ref().filter(|_| self.memory.is_used()) {
            host.guard.arm(&Cleanup::Bitmap(self.vm, name.clone()))?;
            self.memory.create_bitmaps(&host.guard.guarded_virsh(&host.virsh), name).await;
        }
        let stored = since.as_ref().filter(|since| !since.disks.is_empty());
        let plan = BackupPlan {
            number,
            socket,
            disks: &self.disks,
            since: stored,
            new_bitmap: self.checkpoint().map(String::as_str),
        };
        host.guard.renew(self.vm);
        plan.begin(host, self.vm).await?;
        host.guard.renew(self.vm);
        // One check suffices: no block pull can finish while the job is open.
        let are_layers_same = self.has_same_layers().await;
        let view = |disk: &DiskImage| {
            let target = &disk.image.target;
            let mut view = View::new(target.clone(), socket.to_owned(), target.to_string());
            view.changed =
                (are_layers_same && plan.is_incremental(disk)).then(|| format!("qemu:dirty-bitmap:{EXPORTED_BITMAP}"));
            view
        };
        let mut views: Vec<View> = served_disks(&self.disks).map(view).collect();
        if let Some(since) = &since {
            self.export_memory_bitmaps(host, since, &mut views).await;
        }
        if let Some(since) = since.as_ref().filter(|since| since.shared) {
            let dirty_ranges = offline_marks::dirty_ranges(&views, &self.disks).await;
            offline_marks::verify(host, self.vm, since, &dirty_ranges, &mut views).await;
        }
        self.enable_direct_reads(&mut views).await;
        Ok((views, None))
    }

    /// Enables direct file reads for `views` whose changes are unknown, if QEMU tracks their writes from now on.
    async fn enable_direct_reads(&self, views: &mut [View]) {
        let (vm, tracked_targets) = (self.vm, self.memory.tracked_disks());
        let may_read_directly =
            |(view, _): &(&mut View, _)| !view.is_tracked() && tracked_targets.contains(view.target.as_str());
        let views_with_images = views.iter_mut().zip(served_disks(&self.disks).map(|disk| disk.image.clone()));
        let (direct_views, images): (Vec<&mut View>, Vec<Image>) = views_with_images.filter(may_read_directly).unzip();
        if !direct_views.is_empty() {
            let files = aside(move || direct::readable_files(vm, &images)).await.unwrap_or_default();
            direct_views.into_iter().zip(files).for_each(|(view, file)| view.direct = file);
        }
    }

    /// Exports the in-memory dirty bitmaps of `since`, and points `views` at those exports.
    async fn export_memory_bitmaps(&self, host: &Host, since: &MarkRecord, views: &mut [View]) {
        let mut exports = self.memory.export(&host.virsh, since, EXPORTED_BITMAP).await.unwrap_or_else(|failure| {
            tracing::warn!(vm = %self.vm_state.domain.name, %failure, "change tracking was lost; the VM's disks will be resynced automatically");
            BTreeMap::new()
        });
        for view in views {
            if let Some(export) = exports.remove(view.target.as_str()) {
                view.export = export;
                view.changed = Some(format!("qemu:dirty-bitmap:{EXPORTED_BITMAP}"));
            }
        }
    }

    /// Returns the name of the job's libvirt checkpoint, if any disk stores its bitmap in the image.
    fn checkpoint(&self) -> Option<&String> {
        self.new_bitmap.as_ref().filter(|_| self.disks.iter().any(|disk| disk.tracked))
    }

    /// Returns true if the job is still running, which means that all data read so far is consistent.
    async fn is_active(&self, host: &Host) -> bool {
        let active_socket = job_socket(&host.virsh, self.vm).await.inspect_err(|failure| {
            tracing::warn!(vm = %self.vm, %failure, "cannot find out from libvirt whether a backup job is still running");
        });
        active_socket.is_ok_and(|socket| socket.as_ref() == Some(&self.socket))
    }

    /// Ends the job. `marks` holds the new mark to record and the one earlier mark to keep. Returns true if the view
    /// stayed consistent.
    pub(in crate::libvirt) async fn end(self, host: &Arc<Host>, marks: Option<(Mark, Option<Mark>)>) -> bool {
        let renewed_at = Moment::now();
        host.guard.renew(self.vm);
        let is_consistent = self.is_active(host).await;
        let is_clean = is_consistent && {
            let kept = self.record_marks(host, marks).await;
            let kept = kept.as_ref().unwrap_or(&self.vm_state.domain.marks);
            let are_stale_removed = self.memory.remove_stale(&host.virsh, kept).await;
            // After a long stall, the guard may have aborted this job, and the current one may be another client's.
            renewed_at.elapsed() < CHANGE && self.abort(host, kept).await && are_stale_removed
        };
        self.close(host, is_clean).await;
        is_consistent
    }

    /// Writes the new mark to the VM's metadata, and returns the marks that remain.
    async fn record_marks(&self, host: &Host, marks: Option<(Mark, Option<Mark>)>) -> Option<Vec<MarkRecord>> {
        let ((mark, keep), checkpoint) = marks.zip(self.new_bitmap.clone())?;
        let disks: BTreeMap<_, _> = self.disks.iter().filter(|disk| disk.tracked).map(layers).collect();
        let earlier_marks =
            self.vm_state.domain.marks.iter().filter(|old| Some(old.mark) == keep && old.mark != mark).cloned();
        let new_mark = MarkRecord {
            mark,
            checkpoint,
            disks,
            in_memory: self.memory.tracked_disks(),
            bases: bases(&self.disks),
            shared: false,
            stamp: idle::modification_stamp(served_disks(&self.disks)),
            map: self.vm_state.map.clone(),
        };
        let kept: Vec<MarkRecord> = [new_mark].into_iter().chain(earlier_marks).collect();
        if let Err(failure) = host.write_marks(self.vm, self.vm_state.persistent, true, &kept).await {
            tracing::warn!(vm = %self.vm, %failure, "cannot save the dirty bitmap state; the VM's disks will be resynced automatically");
            return None;
        }
        if kept.iter().all(|kept| !kept.shared) {
            offline_marks::delete_ranges(host, self.vm);
        }
        Some(kept)
    }

    /// Releases the job's resources. Aborts the job first, unless `is_clean` says that it has ended completely.
    async fn close(self, host: &Arc<Host>, is_clean: bool) {
        if !is_clean && let Err(failure) = self.force_end(host).await {
            // A job survives a libvirt restart. Left open, it would block the next cycle and fill its scratch files.
            tracing::warn!(vm = %self.vm, %failure, "cannot abort a backup job; retrying when libvirt responds");
            let host = host.clone();
            tokio::spawn(async move {
                for cleanup in [self.job_cleanup()].into_iter().chain(self.bitmap_cleanup()) {
                    crate::libvirt::daemon::guard::run_cleanup(&host.virsh, &cleanup).await;
                }
                self.release(&host);
            });
            return;
        }
        self.release(host);
    }

    async fn force_end(&self, host: &Host) -> Result<(), Failure> {
        abort_job(&host.virsh, self.vm, &self.socket).await?;
        match self.bitmap_cleanup() {
            Some(Cleanup::Bitmap(vm, name)) => remove_unmarked_bitmaps(&host.virsh, vm, &name).await,
            _ => Ok(()),
        }
    }

    fn bitmap_cleanup(&self) -> Option<Cleanup> {
        self.new_bitmap.clone().filter(|_| self.memory.is_used()).map(|name| Cleanup::Bitmap(self.vm, name))
    }

    fn job_cleanup(&self) -> Cleanup {
        Cleanup::Job(self.vm, self.socket.clone())
    }

    fn release(&self, host: &Host) {
        host.guard.disarm(&self.job_cleanup());
        self.bitmap_cleanup().iter().for_each(|cleanup| host.guard.disarm(cleanup));
        self.scratch_files.iter().for_each(|file| drop(std::fs::remove_file(file)));
    }

    /// Removes the checkpoints, deletes the bitmaps that no mark in `kept` refers to, and aborts the job. Returns true
    /// if everything succeeded and the scratch files are gone.
    async fn abort(&self, host: &Host, kept: &[MarkRecord]) -> bool {
        let (mut script, earlier) = (Script::default(), &self.vm_state.domain.marks);
        for name in self.vm_state.checkpoints.iter().chain(self.checkpoint()).collect::<BTreeSet<_>>() {
            let is_marked = earlier.iter().chain(kept).any(|mark| mark.checkpoint == *name);
            script.add("checkpoint-delete", self.vm, &[name, "--metadata"][..if is_marked { 2 } else { 1 }]);
        }
        // Abort the job even if a bitmap cannot be deleted. A later cycle finds that bitmap in the image.
        drop(script.add_deletions(host, self.vm, stale_bitmaps(&self.disks, earlier, kept)).await);
        script.add("domjobabort", self.vm, &[]);
        let failure = script.run(&host.virsh).await.err();
        if let Some(failure) = &failure {
            tracing::info!(vm = %self.vm, %failure, "a backup job did not end cleanly");
            if matches!(failure.trouble, Trouble::NoDaemon | Trouble::Silent) {
                return false;
            }
        }
        // The abort is asynchronous. It is complete when the scratch files are gone.
        let until = Moment::now() + CLEANUP_TIMEOUT;
        while self.scratch_files.iter().any(|file| file.exists()) {
            if Moment::now() > until {
                return false;
            }
            sleep(CLEANUP_INTERVAL).await;
        }
        failure.is_none()
    }
}

impl BackupPlan<'_> {
    async fn begin(&self, host: &Host, vm: VmId) -> Result<(), Refusal> {
        let mut files = vec![host.xml_file(self.backup_xml(host)).await?];
        if let Some(checkpoint) = self.checkpoint() {
            files.push(host.xml_file(checkpoint).await?);
        }
        let (id, paths) = (vm.to_string(), files.iter().map(TempFile::path).collect::<Vec<String>>());
        let command: Vec<&str> = ["backup-begin", &id].into_iter().chain(paths.iter().map(String::as_str)).collect();
        let started = host.guard.guarded_virsh(&host.virsh).run(CHANGE, &command).await;
        if started.as_ref().is_err_and(|failure| failure.trouble == Trouble::Silent) {
            kill_hung_qemu(&host.virsh, vm).await;
        }
        Ok(started.map(drop)?)
    }

    /// Returns true if the disk has a usable stored bitmap for the base mark.
    fn is_incremental(&self, disk: &DiskImage) -> bool {
        self.since.is_some_and(|since| since.disks.contains_key(disk.image.target.as_str()))
    }

    fn backup_xml(&self, host: &Host) -> String {
        let disks: String = self.disks.iter().map(|disk| self.disk_xml(host, disk)).collect();
        let since = self.since.map(|since| format!("<incremental>{}</incremental>", escaped(&since.checkpoint)));
        let socket = escaped(&self.socket.to_string_lossy());
        format!(
            "<domainbackup mode='pull'>{}<server transport='unix' socket='{socket}'/><disks>{disks}</disks></domainbackup>",
            since.unwrap_or_default()
        )
    }

    fn disk_xml(&self, host: &Host, disk: &DiskImage) -> String {
        let target = disk.image.target.as_str();
        if disk.read_only {
            return format!("<disk name='{target}' backup='no'/>");
        }
        // A disk without a bitmap, such as one attached since the mark, is read in full.
        let changes = match self.is_incremental(disk) {
            true => format!("exportbitmap='{EXPORTED_BITMAP}'"),
            false => "backupmode='full'".to_owned(),
        };
        let file = escaped(&host.scratch.file(self.number, target).to_string_lossy());
        format!(
            "<disk name='{target}' backup='yes' type='file' exportname='{target}' {changes}><driver type='qcow2'/>\
             <scratch file='{file}'/></disk>"
        )
    }

    fn checkpoint(&self) -> Option<String> {
        let bitmap_name = self.new_bitmap?;
        let disks = self.disks.iter().map(|disk| {
            let kind = if disk.tracked { "bitmap" } else { "no" };
            format!("<disk name='{}' checkpoint='{kind}'/>", disk.image.target)
        });
        let (name, disks) = (escaped(bitmap_name), disks.collect::<String>());
        Some(format!("<domaincheckpoint><name>{name}</name><disks>{disks}</disks></domaincheckpoint>"))
    }
}

/// Returns the disks that the job serves over NBD.
fn served_disks(disks: &[DiskImage]) -> impl Iterator<Item = &DiskImage> {
    disks.iter().filter(|disk| !disk.read_only)
}
