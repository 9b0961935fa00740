//! The service's background tasks: polling, events, health checks, bitmap relocation and Pacemaker coordination.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_proto::Refusal;
use tokio::net::UnixListener;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};

use super::catalog::{Entry, POLL_INTERVAL};
use super::daemon::guard::clean_up_leftovers;
use super::daemon::virsh::Failure;
use super::domain::{Disk, Source};
use super::guests::fs_freeze;
use super::health;
use super::pacemaker::is_stopping_storage;
use super::service::Inner;
use super::tracking::bitmap_relocation;
use crate::instant::Note;
use crate::vm_path::location;

/// The interval between health checks while the host is healthy.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How often Pacemaker is polled while one of its VMs is read. LVM tries for 5 s to deactivate an open volume.
const PACEMAKER_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The delay before retrying a bitmap relocation.
const RELOCATION_RETRY_DELAY: Duration = Duration::from_secs(30);
/// How long to leave a stopped VM's image alone after a snapshot, so that a scripted `virsh start` finds it unlocked.
const SNAPSHOT_SETTLE_TIME: Duration = Duration::from_secs(4);

/// Spawns the background tasks. `cables` accepts the agent's links to drill VMs; without it, only drills fail.
pub(super) fn spawn_tasks(inner: &Arc<Inner>, cables: Option<UnixListener>) -> Vec<AbortHandle> {
    let tasks = [
        tokio::spawn(watch_events(inner.clone())),
        tokio::spawn(poll_forever(inner.clone())),
        tokio::spawn(check_forever(inner.clone())),
        tokio::spawn(probe_forever(inner.clone())),
        tokio::spawn(protect_forever(inner.clone())),
        tokio::spawn(watch_snapshots(inner.clone())),
        tokio::spawn(reconcile_pacemaker(inner.clone())),
        tokio::spawn(yield_to_pacemaker(inner.clone())),
        tokio::spawn(inner.addressing.clone().watch_boots(inner.host.virsh.clone(), inner.catalog.clone())),
    ];
    let cables = cables.map(|listener| tokio::spawn(inner.cables.clone().serve(listener)));
    tasks.into_iter().chain(cables).map(|task| task.abort_handle()).collect()
}

impl Inner {
    /// Aborts the backup jobs that outlived a previous service process, and deletes their scratch files.
    async fn remove_leftovers(&self) -> Result<(), Failure> {
        let files_in_use = clean_up_leftovers(&self.host.virsh).await?;
        self.host.scratch.remove_unused(&files_in_use);
        Ok(())
    }

    pub(super) async fn poll(&self) {
        if let Err(refusal) = self.catalog.poll(&self.host).await {
            self.set_host_error(Some(refusal));
        }
    }

    /// Sets or clears the host's error, and logs only changes.
    fn set_host_error(&self, refusal: Option<Refusal>) {
        let mut current = self.host_error.lock();
        match &refusal {
            Some(refusal) if current.as_ref() != Some(refusal) => tracing::error!(err = %refusal, "VMs cannot be read"),
            None if current.is_some() => tracing::info!("VMs can be read again"),
            _ => {}
        }
        *current = refusal;
    }

    /// Returns the problems of this host that the background checks have found.
    pub(super) fn host_notes(&self) -> Vec<Note> {
        let hook_problem = self.hook_problem.lock().clone();
        self.locations.iter().filter_map(|location| location.access_warning()).chain(hook_problem).collect()
    }

    pub(super) async fn probe_locations(&self) {
        let entries = self.catalog.all();
        let probes = self.locations.iter().map(|location| {
            let mut running = entries.iter().map(|entry| &entry.domain).filter(|domain| domain.run.is_some());
            let is_used = running.any(|vm| location.is_used_by(vm.role, vm.disks.iter().filter_map(image_file)));
            location.clone().probe(self.clock.clone(), is_used)
        });
        join_all(probes).await;
    }
}

fn image_file(disk: &Disk) -> Option<&Path> {
    if let Source::File(path) = &disk.source { Some(path) } else { None }
}

async fn poll_forever(inner: Arc<Inner>) {
    fs_freeze::thaw_leftovers(&inner.host);
    // No VM can be read before the first poll, so any open job belongs to a previous service process.
    while let Err(failure) = inner.remove_leftovers().await {
        inner.set_host_error(Some(failure.into()));
        sleep(POLL_INTERVAL).await;
    }
    inner.poll().await;
    for entry in inner.catalog.all() {
        // Errors can be ignored: starting the VM retries this and reports them.
        _ = inner.bind_drill_ports(entry.domain.id).await;
    }
    loop {
        inner.catalog.wait_until_due().await;
        inner.poll().await;
    }
}

async fn check_forever(inner: Arc<Inner>) {
    let mut may_reload = inner.host.virsh.is_system();
    loop {
        // On the first call, libvirt probes every QEMU binary, which can take a minute.
        inner.set_host_error(health::check_host(&inner.host).await.err());
        let is_healthy = inner.host_error.lock().is_none();
        let hook_error = if is_healthy { inner.replicas.prove_lock().await.err() } else { None };
        if hook_error.is_some() && std::mem::take(&mut may_reload) {
            health::reload_daemon();
            sleep(POLL_INTERVAL).await;
            continue;
        }
        if is_healthy && *inner.catalog.polls().borrow() > 0 {
            inner.host.write_maps.forget_leftovers(|vm| inner.catalog.get(vm).is_ok()).await;
        }
        *inner.hook_problem.lock() = hook_error.map(|Refusal { code, message, remedy, .. }| Note {
            vm: Note::HOST,
            code,
            message,
            remedy: remedy.unwrap_or_default(),
        });
        _ = timeout(
            if is_healthy { HEALTH_CHECK_INTERVAL } else { POLL_INTERVAL },
            inner.replicas.wait_for_hook_change(),
        )
        .await;
    }
}

async fn probe_forever(inner: Arc<Inner>) {
    let mut ticks = tokio::time::interval(location::PROBE_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        inner.probe_locations().await;
    }
}

async fn protect_forever(inner: Arc<Inner>) {
    while !inner.locations.is_empty() {
        // Change nothing while QEMU's user is unknown, because a guess could lock a VM out of its images.
        if let Ok(readers) = inner.replicas.readers().await {
            inner.locations.iter().for_each(|location| location.clone().protect(readers.clone()));
        }
        sleep(location::PROTECT_INTERVAL).await;
    }
}

async fn watch_events(inner: Arc<Inner>) {
    let unblock = |vm| {
        let instants = inner.instants.clone();
        tokio::spawn(async move { instants.unblock(vm).await });
    };
    tokio::join!(inner.catalog.listen(&inner.host, unblock), inner.obstacles.keep_updated(&inner.host, &inner.catalog));
}

/// Moves dirty bitmaps between image and memory as soon as a disk's internal snapshots change. A bitmap in the image
/// makes a revert fail, and a user can revert before the next cycle.
async fn watch_snapshots(inner: Arc<Inner>) {
    let mut polls = inner.catalog.polls();
    let mut delays = BTreeMap::new();
    while polls.changed().await.is_ok() {
        let mut previous_delays = std::mem::take(&mut delays);
        for entry in inner.catalog.all() {
            let vm = entry.domain.id;
            if !entry.images.iter().flatten().any(|disk| bitmap_relocation::is_due(&inner.host, &entry.domain, disk)) {
                continue;
            }
            let wait = |time| RelocationDelay::new(&entry, time);
            let next = match previous_delays.remove(&vm).filter(|last: &RelocationDelay| last.applies_to(&entry)) {
                Some(last) if Instant::now() < last.until => last,
                None if entry.domain.run.is_none() => wait(SNAPSHOT_SETTLE_TIME),
                _ if inner.instants.relocate_bitmaps(vm).await => wait(RELOCATION_RETRY_DELAY),
                _ => wait(Duration::ZERO),
            };
            delays.insert(vm, next);
        }
    }
}

/// The delay before a VM's bitmaps are relocated. It is reset if the VM starts or stops, or its snapshots change.
struct RelocationDelay {
    until: Instant,
    run: u64,
    snapshots: Vec<u64>,
}

impl RelocationDelay {
    fn new(entry: &Entry, time: Duration) -> Self {
        Self { until: Instant::now() + time, run: entry.run, snapshots: Self::snapshot_counts(entry) }
    }

    fn snapshot_counts(entry: &Entry) -> Vec<u64> {
        entry.images.iter().flatten().map(|disk| disk.snapshots).collect()
    }

    fn applies_to(&self, entry: &Entry) -> bool {
        self.run == entry.run && self.snapshots == Self::snapshot_counts(entry)
    }
}

async fn reconcile_pacemaker(inner: Arc<Inner>) {
    let mut polls = inner.catalog.polls();
    while polls.changed().await.is_ok() {
        inner.pacemaker.reconcile(&inner.catalog).await;
        // Limit the rate, since libvirt events trigger extra polls.
        sleep(Duration::from_secs(1)).await;
    }
}

/// Closes stopped VMs' disks when Pacemaker stops storage. An open volume would fail the stop and fence the host.
async fn yield_to_pacemaker(inner: Arc<Inner>) {
    loop {
        sleep(PACEMAKER_POLL_INTERVAL).await;
        let mut offline_views = inner.instants.offline_views();
        offline_views.retain(|_, vm| inner.pacemaker.has_resource(*vm));
        if !offline_views.is_empty() && is_stopping_storage().await {
            tracing::info!("Pacemaker is stopping a resource; postponing reads of VMs that are off");
            join_all(offline_views.into_keys().map(|id| inner.instants.thaw(id, None))).await;
        }
    }
}
