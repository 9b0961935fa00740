//! Verifies replicas in the background: all data once per `scrub_interval`, and externally modified points immediately.

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::model::Replica;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::Integrity;
use super::verify::{CHECK_INTERVAL, Pace, is_busy};
use crate::decide::replica_host::points::due_for_verification;
use crate::node::workers::Wake;
use crate::node::workers::blocking::blocking;

/// The most bytes read from one recovery point per slice (one step of a scrub). A slice locks the store, which delays
/// replication. Pinning the point instead would last for days, and keep old points from being pruned.
const SLICE_BYTES: u64 = 16 << 20;

/// The minimum time per slice. A slice of holes reads no data but still uses CPU.
const SLICE_PAUSE: Duration = Duration::from_millis(100);

/// How long to wait for a locked store before moving on to the next replica.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

impl Integrity {
    /// Starts the worker that scrubs replicas, one at a time, at `scrub_rate`.
    pub fn start_scrubbing(&self) {
        self.node.start_worker("scrubbing", Wake::every(CHECK_INTERVAL), self, |this, ()| Box::pin(this.scrub()));
    }

    async fn scrub(&self) {
        while self.scrub_next().await {}
    }

    /// Verifies a suspect point or the next slice that is due. Returns true if a slice was read and more may follow.
    async fn scrub_next(&self) -> bool {
        let (state, now) = (self.node.state(), self.node.outside.clock.wall());
        let settings = state.resolved_settings();
        let Some(rate) = settings.scrub_rate else { return false };
        let local = state.vms.replicas.values().filter(|replica| replica.is_kept_at(self.node.me));
        let idle = local.filter(|replica| !is_busy(&state, replica.vm.id) && !self.stores.has_readers(replica.vm.id));
        let idle: Vec<_> = idle.collect();
        let status_of = |replica: &Replica| self.stores.statistics.scrub_status(replica.vm.id);
        // Open idle replicas to learn their scrub status. Nothing else opens a replica that receives no data.
        for replica in
            idle.iter().filter(|replica| self.stores.has_acknowledged(replica) && status_of(replica).is_none())
        {
            self.stores.stats(replica.vm.id).await;
        }
        let idle: Vec<_> = idle.into_iter().filter_map(|replica| Some((replica, status_of(replica)?))).collect();
        if let Some((replica, point)) = idle.iter().find_map(|(replica, status)| Some((replica, status.suspect?))) {
            match self.verify_and_wait(replica, point, Pace::Slow(rate)).await {
                Ok(()) => return false,
                Err(refusal) => {
                    tracing::info!(vm = %replica.vm.id, point, %refusal, "a recovery point cannot be verified now")
                }
            }
        }
        let ages = idle.iter().map(|(replica, status)| (replica.vm.id, status.verified_at));
        for replica in
            due_for_verification(ages, now, settings.scrub_interval).iter().filter_map(|vm| state.vms.replicas.get(vm))
        {
            match self.scrub_slice(replica, rate).await {
                Ok(true) => return true,
                Ok(false) => {}
                Err(refusal) => tracing::info!(vm = %replica.vm.id, %refusal, "a replica cannot be verified now"),
            }
        }
        false
    }

    /// Verifies one slice, then sleeps to stay within `rate`. Returns false if the store is locked.
    async fn scrub_slice(&self, replica: &Replica, rate: u64) -> Result<bool, Refusal> {
        let store = self.stores.store(replica).await?;
        let Ok(mut store) = timeout(LOCK_TIMEOUT, store.lock_owned()).await else { return Ok(false) };
        let (started_at, clock) = (Instant::now(), Arc::clone(&self.node.outside.clock));
        let (this, vm, epoch) = (self.clone(), replica.vm.id, replica.epoch);
        let slice = blocking(move || {
            let slice = store.read_back_slice(clock.wall(), SLICE_BYTES);
            this.stores.refresh_stats(vm, epoch, &store);
            slice
        })
        .await?;
        if let Some(point) = slice.mismatch {
            // Use full speed: the replica is probably damaged, and the repair starts only after verification.
            self.verify_and_wait(replica, point, Pace::Full).await?;
        }
        sleep_until(started_at + Duration::from_secs_f64(slice.bytes as f64 / rate.max(1) as f64).max(SLICE_PAUSE))
            .await;
        Ok(true)
    }

    async fn verify_and_wait(&self, replica: &Replica, point: u64, pace: Pace) -> Result<(), Refusal> {
        let verification = self.start_verification(replica, Some(point), pace).await?;
        while !verification.is_finished() {
            sleep(CHECK_INTERVAL).await;
        }
        verification.progress().map(drop)
    }
}
