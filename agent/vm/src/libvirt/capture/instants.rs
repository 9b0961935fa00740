//! Manages the open instants (point-in-time views), one per VM. The agent closes each, or it expires.

mod bitmaps;
mod shutdown;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::message::control::Consistency;
use landfall_proto::{Class, Refusal};
use parking_lot::Mutex;
use tokio::task::AbortHandle;
use tokio::time::{Instant as Moment, sleep};

use super::hung_storage::{image_paths, unless_storage_hangs};
use super::incidents::Incidents;
use super::job::{Job, LiveSource};
use super::reader_locks::{VmGuard, VmLocks, shutdown_error};
use super::scratch::CHECK_INTERVAL;
use super::stopped_vm::{OfflineInstant, is_off, may_be_outdated};
use crate::codes;
use crate::instant::{Asked, Instant, Mark};
use crate::libvirt::catalog::Catalog;
use crate::libvirt::daemon::guard::RENEW_INTERVAL;
use crate::libvirt::daemon::virsh::{ASK, CHANGE};
use crate::libvirt::disks::image::DiskImage;
use crate::libvirt::guests::fs_freeze::FrozenGuest;
use crate::libvirt::host::{DomainState, Host};
use crate::libvirt::tracking::last_writes::ShutdownJob;
use crate::libvirt::tracking::offline_writes::OfflineMarks;
use crate::service::{FreezeId, FreezeMethod, Frozen, HOLD_MAX, Thawed, VmRole};

/// The maximum number of open and waiting views. Normal operation needs fewer.
const INSTANTS_MAX: usize = 256;
/// How long to wait for the VM's previous view to close. A long read uses a series of views, each shorter than this.
const LOCK_TIMEOUT: Duration = Duration::from_secs(15);

/// The open point-in-time views of this host.
#[derive(Debug)]
pub(in crate::libvirt) struct Instants {
    /// The service's shared state.
    pub host: Arc<Host>,
    /// The cache of this host's VMs.
    pub catalog: Arc<Catalog>,
    open: Mutex<BTreeMap<FreezeId, Entry>>,
    pub(in crate::libvirt) incidents: Incidents,
    pub(in crate::libvirt) untouched: OfflineMarks,
    vm_locks: VmLocks,
    /// The VMs being shut down. Tracked separately, since a long read can keep a shutdown from locking the VM.
    pub(in crate::libvirt) stopping: Mutex<BTreeSet<VmId>>,
}

#[derive(Debug)]
struct Entry {
    vm: VmId,
    /// `None` while the view is waiting for the VM's lock or being opened.
    held: Option<(Source, VmGuard)>,
    timer: Option<AbortHandle>,
}

/// The resources behind an open view.
#[derive(Debug)]
enum Source {
    Running(LiveSource),
    Off(Box<OfflineInstant>),
    /// A placeholder that excludes readers while the guest shuts down.
    Shutdown(Option<Box<ShutdownJob>>),
}

fn runs_error(name: &str) -> Refusal {
    let message = format!("VM {name} is running, so its images cannot be read as plain files");
    Refusal::new(Class::Refused, codes::VM_RUNS, message)
        .field("vm")
        .remedy("upgrade the agent on this host to a version that can read running VMs, or stop the VM")
}

impl Instants {
    pub(in crate::libvirt) fn new(host: Arc<Host>, catalog: Arc<Catalog>) -> Self {
        Self {
            host,
            catalog,
            open: Mutex::default(),
            incidents: Incidents::default(),
            untouched: OfflineMarks::default(),
            vm_locks: VmLocks::default(),
            stopping: Mutex::default(),
        }
    }

    /// Opens a view that expires after `hold`. With a `request`, disks are served over NBD; without, the caller reads a
    /// stopped VM's images. Continues if the caller is cancelled, so that every started job is later aborted.
    pub(in crate::libvirt) async fn begin(
        self: &Arc<Self>,
        vm: VmId,
        hold: Duration,
        request: Option<Asked>,
    ) -> Result<Instant, Refusal> {
        if hold.is_zero() || hold > HOLD_MAX {
            let remedy = format!("use 1 to {} milliseconds", HOLD_MAX.as_millis());
            return Err(Refusal::invalid("hold_ms", &hold.as_millis().to_string(), &remedy));
        }
        let this = self.clone();
        let task = tokio::spawn(async move { this.create(vm, hold, request).await });
        task.await.unwrap_or_else(|_| {
            Err(Refusal::new(Class::Failed, codes::INTERNAL, "the VM service failed with an internal error").remedy(
                "for details, read .landfall/vm-service.log under the directory that is configured as \
                     vm_service.path",
            ))
        })
    }

    async fn create(self: Arc<Self>, vm: VmId, hold: Duration, request: Option<Asked>) -> Result<Instant, Refusal> {
        let id = FreezeId(self.host.numbers.next()?);
        self.run_locked(id, vm, hold, Box::pin(self.open_disks(id, vm, request))).await
    }

    /// Takes the VM's lock, runs `work`, and returns the lock too. Gives both up if the stopped VM's storage hangs.
    async fn with_lock<T>(
        &self,
        vm: VmId,
        max_wait: Duration,
        work: impl Future<Output = T>,
    ) -> Result<(T, VmGuard), Refusal> {
        let lock = self.vm_locks.acquire(vm, max_wait).await?;
        let paths = self.catalog.get(vm).map(|entry| image_paths(entry.images.iter().flatten())).unwrap_or_default();
        Ok((unless_storage_hangs(&self.catalog, vm, paths, Box::pin(work)).await?, lock))
    }

    /// Runs `begin` under the VM's lock. The view expires after `hold`, or below the free bytes that `begin` returns.
    async fn run_locked<T>(
        self: &Arc<Self>,
        id: FreezeId,
        vm: VmId,
        hold: Duration,
        begin: impl Future<Output = Result<(Source, T, u64), Refusal>>,
    ) -> Result<T, Refusal> {
        self.register(id, vm)?;
        let opening = async {
            let explain = |refusal| if self.is_shutting_down(vm) { shutdown_error(vm) } else { refusal };
            let (begun, lock) = self.with_lock(vm, LOCK_TIMEOUT, begin).await.map_err(explain)?;
            let (source, instant, min_free) = begun?;
            Ok(((source, lock), instant, min_free))
        };
        let (source, instant, min_free) = match opening.await {
            Ok(opened) => opened,
            Err(refusal) => {
                self.open.lock().remove(&id);
                return Err(refusal);
            }
        };
        let until = Moment::now() + hold;
        let this = self.clone();
        let timer = tokio::spawn(async move { this.supervise(id, vm, until, min_free).await }).abort_handle();
        let cancelled_view = {
            let mut open = self.open.lock();
            match open.get_mut(&id) {
                Some(entry) => {
                    (entry.held, entry.timer) = (Some(source), Some(timer));
                    None
                }
                None => Some(source),
            }
        };
        let Some((source, _lock)) = cancelled_view else { return Ok(instant) };
        self.end(source, None).await;
        Err(Refusal::new(
            Class::Failed,
            codes::FREEZE_EXPIRED,
            "all disk reads on this host were cancelled just as Landfall started to read this VM",
        )
        .remedy("Landfall retries automatically"))
    }

    /// Registers a view before it is opened, so that [`Instants::thaw_all`] cancels it too.
    fn register(&self, id: FreezeId, vm: VmId) -> Result<(), Refusal> {
        let mut open = self.open.lock();

        if open.len() >= INSTANTS_MAX {
            let message = format!("this host is already reading the disks of {INSTANTS_MAX} VMs, which is the limit");
            return Err(
                Refusal::new(Class::Failed, codes::TOO_MANY_FREEZES, message).remedy("Landfall retries automatically")
            );
        }
        open.insert(id, Entry { vm, held: None, timer: None });
        Ok(())
    }

    /// Opens the VM's disks. Also returns the free scratch space below which the view must be aborted.
    async fn open_disks(
        &self,
        id: FreezeId,
        vm: VmId,
        request: Option<Asked>,
    ) -> Result<(Source, Instant, u64), Refusal> {
        let host = &self.host;
        let mut entry = self.catalog.get(vm)?;
        if entry.domain.role == VmRole::Replica {
            let message = format!("VM {vm} is a replica on this host");
            return Err(Refusal::new(Class::Refused, codes::VM_IS_REPLICA, message)
                .field("vm")
                .remedy("use one of its recovery points instead; run `landfall point list` to see them"));
        }
        let watched_since = self.catalog.watch(vm, id.0);
        let mut vm_state = host.query(vm).await?;
        if (entry.domain.run, &entry.domain.disks) != (vm_state.domain.run, &vm_state.domain.disks) {
            self.catalog.invalidate(vm);
            self.catalog.poll(host).await?;
            entry = self.catalog.get(vm)?;
        }
        host.agents.check_before_job(host, &vm_state, self.catalog.since_boot(vm)).await?;
        let mut disk_images = host.readable_disks(&vm_state.domain).await?;
        // Relocate the bitmaps first, or the backup job would not find them.
        if vm_state.domain.run.is_some() && self.relocate_locked(&vm_state, &disk_images).await {
            vm_state = host.query(vm).await?;
            disk_images = host.readable_disks(&vm_state.domain).await?;
        }
        let frozen = |images, method, consistency| Frozen { freeze: id, method, consistency, images, run: entry.run };
        if vm_state.domain.run.is_some() {
            host.flush_variables(vm, &vm_state.description).await;
        }
        // Copy the definition before the view opens. A change in between is rare, and reaches the next recovery point.
        let machine = host.write_machine(vm, vm_state.description.clone()).await?;
        let maps =
            host.write_maps.prepare_view(&mut vm_state, &disk_images, request.and_then(|asked| asked.since)).await;
        let running = vm_state.domain.run.map(|_| vm_state.domain.clone());
        let has_front_on_volume = disk_images.iter().any(DiskImage::is_front_on_volume);
        let originals: Vec<_> = disk_images.iter().map(|disk| disk.image.clone()).collect();
        let (source, mut instant, min_free) = if vm_state.domain.run.is_some()
            && (request.is_none() || !is_off(&vm_state, &disk_images).await)
        {
            let request = request.ok_or_else(|| runs_error(&vm_state.domain.name))?;
            let min_free = host.scratch.abort_threshold()?;
            let frozen = frozen(originals.clone(), FreezeMethod::Cloned, Consistency::Crash);
            let block_job = vm_state.description.block_job_error(vm);
            let read = self.open_running(frozen, vm_state, disk_images, request, watched_since).await;
            let (running, instant) = read.map_err(|why| block_job.filter(|job| job.code == why.code).unwrap_or(why))?;
            (Source::Running(running), instant, min_free)
        } else {
            // A crashed, saved or paused guest has not flushed its memory to disk.
            let at_rest = vm_state.domain.run.is_none()
                && !vm_state.state.ends_with("(crashed)")
                && !vm_state.state.ends_with("(saved)");
            let consistency = if at_rest { Consistency::Off } else { Consistency::Crash };
            let has_migrated = vm_state.state.ends_with("(migrated)");
            let may_be_outdated = vm_state.domain.run.is_none() && may_be_outdated(host, vm, &disk_images).await?;
            let (off, views) =
                OfflineInstant::begin(host, entry.run, vm_state, &disk_images, request, &self.untouched).await?;
            let instant = Instant::viewed(frozen(originals.clone(), FreezeMethod::Off, consistency), views);
            (Source::Off(Box::new(off)), Instant { has_migrated, may_be_outdated, ..instant }, 0)
        };
        // After a snapshot or block commit just now, the mark would record a stale backing chain and force a resync.
        if let Some(domain) = running.filter(|_| !matches!(source, Source::Running(LiveSource::Idle(_))))
            && let Err(refusal) = host.confirm_disks(&domain).await
        {
            self.end(source, None).await;
            return Err(refusal);
        }
        host.write_maps.offer(maps, &originals, &mut instant.views).await;
        instant.frozen.images.extend(machine);
        instant.frozen.images.sort_by(|a, b| a.target.cmp(&b.target));
        Ok((source, Instant { has_front_on_volume, originals, ..instant }, min_free))
    }

    /// Starts the backup job of a running VM, freezing the guest if application consistency is requested.
    async fn open_running(
        &self,
        frozen: Frozen,
        vm_state: DomainState,
        disks: Vec<DiskImage>,
        request: Asked,
        watched_since: Option<u64>,
    ) -> Result<(LiveSource, Instant), Refusal> {
        if self.stopping.lock().contains(&vm_state.domain.id) {
            return Err(shutdown_error(vm_state.domain.id));
        }
        let guest = match request.application {
            true if vm_state.state.starts_with("running") => {
                Some(FrozenGuest::freeze(&self.host, vm_state.domain.id).await)
            }
            true => Some(Err(format!("the VM is {}", vm_state.state))),
            false => None,
        };
        let job_result = Job::begin(&self.host, frozen.freeze.0, vm_state, disks, (request, watched_since)).await;
        let mut instant = Instant::from(frozen);
        if let Some(guest) = guest {
            match async { guest?.thaw().await }.await {
                Ok(freeze_time) => {
                    instant.frozen.consistency = Consistency::Application;
                    instant.at_rest_micros = u64::try_from(freeze_time.as_micros()).unwrap_or(u64::MAX);
                }
                Err(why) => instant.not_at_rest = Some(why),
            }
        }
        let (running, views) = job_result?;
        Ok((running, Instant { views, ..instant }))
    }

    /// Renews the job's lease, and aborts the view at `until` or when scratch space falls below `min_free` bytes.
    async fn supervise(&self, id: FreezeId, vm: VmId, until: Moment, min_free: u64) {
        let mut renew_at = Moment::now();
        let is_scratch_full = loop {
            if Moment::now() >= renew_at {
                self.host.guard.renew(vm);
                renew_at = Moment::now() + RENEW_INTERVAL;
            }
            if Moment::now() >= until {
                break false;
            }
            if min_free > 0 && self.host.scratch.free_bytes().is_ok_and(|free| free < min_free) {
                break true;
            }
            sleep(CHECK_INTERVAL.min(until.saturating_duration_since(Moment::now()))).await;
        };
        let Some(entry) = self.open.lock().remove(&id) else { return };
        if is_scratch_full {
            tracing::warn!(vm = %entry.vm, "aborting the read of a VM's disks, because scratch space is running out");
        } else {
            tracing::warn!(vm = %entry.vm, "aborting the read of a VM's disks, because it timed out");
        }
        if let Some((source, _lock)) = entry.held {
            self.end(source, None).await;
        }
    }

    /// Closes a view. `marks` holds the mark to record and an earlier one to keep. `held` is false for an unknown view.
    pub(in crate::libvirt) async fn thaw(
        self: &Arc<Self>,
        id: FreezeId,
        marks: Option<(Mark, Option<Mark>)>,
    ) -> Thawed {
        let entry = self.open.lock().remove(&id);
        let (this, mut held) = (self.clone(), false);
        if let Some(Entry { held: Some((source, lock)), timer, .. }) = entry {
            timer.iter().for_each(AbortHandle::abort);
            let ending = async move {
                let _lock = lock;
                this.end(source, marks).await
            };
            held = tokio::spawn(ending).await.unwrap_or(false);
        }
        Thawed { held, stood_still_micros: 0 }
    }

    /// Closes all views.
    pub(in crate::libvirt) async fn thaw_all(self: &Arc<Self>) {
        let ids: Vec<FreezeId> = self.open.lock().keys().copied().collect();
        futures_util::future::join_all(ids.into_iter().map(|id| self.thaw(id, None))).await;
    }

    /// Releases a view, and returns true if it stayed consistent. The caller must hold the VM's lock.
    async fn end(&self, source: Source, marks: Option<(Mark, Option<Mark>)>) -> bool {
        match source {
            Source::Running(LiveSource::Job(job)) => {
                self.host.agents.record_job_end(job.vm);
                job.end(&self.host, marks).await
            }
            Source::Running(LiveSource::Idle(idle)) => {
                idle.end(&self.host, marks).await;
                true
            }
            Source::Shutdown(None) => true,
            Source::Shutdown(Some(job)) => {
                job.end(&self.host, &self.catalog).await;
                true
            }
            Source::Off(off) => {
                let run = self.catalog.get(off.vm).ok().map(|entry| entry.run);
                let (vm, paths) = (off.vm, image_paths(off.disks.iter()));
                let ending = Box::pin(off.end(&self.host, run, marks, &self.untouched));
                unless_storage_hangs(&self.catalog, vm, paths, ending).await.unwrap_or(false)
            }
        }
    }

    /// Returns the views that keep the disks of a stopped VM open.
    pub(in crate::libvirt) fn offline_views(&self) -> BTreeMap<FreezeId, VmId> {
        let open = self.open.lock();
        let off = open.iter().filter(|(_, entry)| matches!(entry.held, Some((Source::Off(_), _))));
        off.map(|(id, entry)| (*id, entry.vm)).collect()
    }

    /// Returns true if no view is open or waiting.
    pub(in crate::libvirt) fn is_empty(&self) -> bool {
        self.open.lock().is_empty()
    }

    /// Aborts the view of `vm` after an I/O error, and resumes the VM, since full scratch space may be the cause.
    pub(in crate::libvirt) async fn unblock(self: &Arc<Self>, vm: VmId) {
        let id = {
            let open = self.open.lock();
            let vm_views = open.iter().filter(|(_, entry)| entry.vm == vm);
            // Prefer the open view to a waiting one. An untracked shutdown uses no scratch space.
            let active_view = vm_views.min_by_key(|(_, entry)| entry.held.is_none());
            active_view.filter(|(_, entry)| !matches!(entry.held, Some((Source::Shutdown(None), _)))).map(|(id, _)| *id)
        };
        let Some(id) = id else { return };
        self.thaw(id, None).await;
        let name = vm.to_string();
        let resumed = match self.host.virsh.run(ASK, &["domstate", &name, "--reason"]).await {
            Ok(state) if state.trim() == "paused (I/O error)" => self.host.virsh.run(CHANGE, &["resume", &name]).await,
            _ => return,
        };
        self.incidents.record(vm, resumed.err());
    }
}
