//! The service's background tasks: polling, events, health checks, bitmap relocation and Pacemaker coordination.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_proto::Refusal;
use tokio::net::UnixListener;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};

use super::catalog::{Entry, POLL_EVERY};
use super::daemon::guard::end_leftover;
use super::daemon::virsh::Failure;
use super::guests::freezing;
use super::health;
use super::pacemaker::stops_storage;
use super::service::Inner;
use super::tracking::change_over;
use crate::instant::Note;
use crate::vm_path::location;

/// The interval between health checks while the host is healthy.
const HEALTH_EVERY: Duration = Duration::from_secs(60);
/// How often Pacemaker is polled while one of its VMs is read. LVM tries for 5 s to deactivate an open volume.
const GIVE_WAY_EVERY: Duration = Duration::from_millis(500);
/// The delay before retrying a bitmap relocation.
const CHANGE_OVER_AGAIN: Duration = Duration::from_secs(30);
/// How long to leave a stopped VM's image alone after a snapshot, so that a scripted `virsh start` finds it unlocked.
const SETTLES_IN: Duration = Duration::from_secs(4);

/// Spawns the background tasks. If the `cables` listener is missing, only drills fail.
pub(super) fn start(inner: &Arc<Inner>, cables: Option<UnixListener>) -> Vec<AbortHandle> {
    let tasks = [
        tokio::spawn(events(inner.clone())),
        tokio::spawn(poll_forever(inner.clone())),
        tokio::spawn(check_forever(inner.clone())),
        tokio::spawn(probe_forever(inner.clone())),
        tokio::spawn(follow_snapshots(inner.clone())),
        tokio::spawn(follow_pacemaker(inner.clone())),
        tokio::spawn(give_way_to_pacemaker(inner.clone())),
        tokio::spawn(inner.addressing.clone().follow(inner.host.virsh.clone(), inner.catalog.clone())),
    ];
    let cables = cables.map(|listener| tokio::spawn(inner.cables.clone().serve(listener)));
    tasks.into_iter().chain(cables).map(|task| task.abort_handle()).collect()
}

impl Inner {
    /// Aborts the jobs left by a previous service process and its guard, and deletes their scratch files.
    async fn end_leftovers(&self) -> Result<(), Failure> {
        let used = end_leftover(&self.host.virsh).await?;
        self.host.scratch.sweep(&used);
        Ok(())
    }

    pub(super) async fn poll(&self) {
        if let Err(refusal) = self.catalog.poll(&self.host).await {
            self.blame(Some(refusal));
        }
    }

    async fn check(&self) {
        self.blame(health::check(&self.host).await.err());
    }

    /// Sets or clears the host's error, and logs only changes.
    fn blame(&self, refusal: Option<Refusal>) {
        let mut fault = self.fault.lock();
        match &refusal {
            Some(refusal) if fault.as_ref() != Some(refusal) => tracing::error!(err = %refusal, "VMs cannot be read"),
            None if fault.is_some() => tracing::info!("VMs can be read again"),
            _ => {}
        }
        *fault = refusal;
    }

    pub(super) async fn probe_locations(&self) {
        join_all(self.locations.iter().map(|location| location.clone().probe(self.clock.clone()))).await;
    }
}

async fn poll_forever(inner: Arc<Inner>) {
    freezing::thaw_leftovers(&inner.host);
    // No VM can be read before the first poll, so any open job belongs to a previous service process.
    while let Err(failure) = inner.end_leftovers().await {
        inner.blame(Some(failure.into()));
        sleep(POLL_EVERY).await;
    }
    inner.poll().await;
    for known in inner.catalog.all() {
        // Errors can be ignored: starting the VM retries this and reports them.
        _ = inner.hold_cables(known.domain.id).await;
    }
    loop {
        inner.catalog.due().await;
        inner.poll().await;
    }
}

async fn check_forever(inner: Arc<Inner>) {
    let mut may_reload = inner.host.virsh.is_system();
    loop {
        // On the first call, libvirt probes every QEMU binary, which can take a minute.
        inner.check().await;
        let is_good = inner.fault.lock().is_none();
        let unlocked = if is_good { inner.replicas.prove_lock().await.err() } else { None };
        if unlocked.is_some() && std::mem::take(&mut may_reload) {
            health::reload_daemon();
            sleep(POLL_EVERY).await;
            continue;
        }
        *inner.unlocked.lock() = unlocked.map(|Refusal { code, message, remedy, .. }| Note {
            vm: Note::HOST,
            code,
            message,
            remedy: remedy.unwrap_or_default(),
        });
        _ = timeout(if is_good { HEALTH_EVERY } else { POLL_EVERY }, inner.replicas.hook_changed()).await;
    }
}

async fn probe_forever(inner: Arc<Inner>) {
    let mut ticks = tokio::time::interval(location::PROBE_EVERY);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        inner.probe_locations().await;
    }
}

async fn events(inner: Arc<Inner>) {
    let unblock = |vm| {
        let instants = inner.instants.clone();
        tokio::spawn(async move { instants.unblock(vm).await });
    };
    tokio::join!(inner.catalog.listen(&inner.host, unblock), inner.obstacles.follow(&inner.host, &inner.catalog));
}

/// Relocates bitmaps as soon as internal snapshots change, because a user can revert before the next cycle.
async fn follow_snapshots(inner: Arc<Inner>) {
    let mut polls = inner.catalog.polls();
    let mut waits = BTreeMap::new();
    while polls.changed().await.is_ok() {
        let mut before = std::mem::take(&mut waits);
        for known in inner.catalog.all() {
            let vm = known.domain.id;
            if !known.images.iter().flatten().any(|found| change_over::is_due(&inner.host, &known.domain, found)) {
                continue;
            }
            let wait = |time| Wait::of(&known, time);
            let next = match before.remove(&vm).filter(|last: &Wait| last.is_about(&known)) {
                Some(last) if Instant::now() < last.until => last,
                None if known.domain.run.is_none() => wait(SETTLES_IN),
                _ if inner.instants.change_over(vm).await => wait(CHANGE_OVER_AGAIN),
                _ => wait(Duration::ZERO),
            };
            waits.insert(vm, next);
        }
    }
}

/// The delay before a VM's bitmaps are relocated. It is reset if the VM starts or stops, or its snapshots change.
struct Wait {
    until: Instant,
    run: u64,
    snapshots: Vec<u64>,
}

impl Wait {
    fn of(known: &Entry, time: Duration) -> Self {
        Self { until: Instant::now() + time, run: known.run, snapshots: Self::snapshots(known) }
    }

    fn snapshots(known: &Entry) -> Vec<u64> {
        known.images.iter().flatten().map(|found| found.snapshots).collect()
    }

    fn is_about(&self, known: &Entry) -> bool {
        self.run == known.run && self.snapshots == Self::snapshots(known)
    }
}

async fn follow_pacemaker(inner: Arc<Inner>) {
    let mut polls = inner.catalog.polls();
    while polls.changed().await.is_ok() {
        inner.pacemaker.follow(&inner.catalog).await;
        // Limit the rate, since libvirt events trigger extra polls.
        sleep(Duration::from_secs(1)).await;
    }
}

/// Closes stopped VMs' disks when Pacemaker stops storage. An open volume would fail the stop and fence the host.
async fn give_way_to_pacemaker(inner: Arc<Inner>) {
    loop {
        sleep(GIVE_WAY_EVERY).await;
        let mut open = inner.instants.of_vms_that_are_off();
        open.retain(|_, vm| inner.pacemaker.has(*vm));
        if !open.is_empty() && stops_storage().await {
            tracing::info!("Pacemaker is stopping a resource; postponing reads of VMs that are off");
            join_all(open.into_keys().map(|id| inner.instants.thaw(id, None))).await;
        }
    }
}
