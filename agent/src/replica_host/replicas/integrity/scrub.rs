//! Reads replicas back in the background: a point that somebody touched immediately, and every byte once an interval.

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::UnixMillis;
use landfall_proto::model::Replica;
use landfall_replica::folder::ReplicaStore;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::verify::{CHECK_INTERVAL, Pace, is_busy};
use crate::decide::replica_host::points::due;
use crate::node::blocking::blocking;
use crate::node::workers::Wake;
use crate::replica_host::replicas::Replicas;

/// What a slice reads of one point at most. Replication waits for a slice, which in turn pins nothing: a pin that lasted
/// for days would keep old points from going.
const SLICE_BYTES: u64 = 16 << 20;

/// The least time from one slice to the next: one of holes reads nothing, but takes the processor.
const SLICE_PAUSE: Duration = Duration::from_millis(100);

/// How long a replica whose store is in use holds up the others.
const STORE_DEADLINE: Duration = Duration::from_secs(10);

/// What is to be read back of a replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unread {
    /// When its oldest byte was last read, or else written.
    pub(crate) since: UnixMillis,
    /// A point whose files somebody else has changed.
    suspect: Option<u64>,
}

impl Unread {
    pub(in crate::replica_host::replicas) fn of(store: &ReplicaStore) -> Option<Self> {
        let suspects = store.suspects();
        let points = store.manifest().points.iter().filter(|point| store.damage_of(point).is_empty());
        let suspect = points.map(|point| point.sequence).find(|point| suspects.contains(point));
        Some(Self { since: store.read_back_at()?, suspect })
    }
}

impl Replicas {
    /// Reads back what is due, one replica at a time, at `scrub_rate`.
    pub fn start_scrubbing(&self) {
        self.node.start_worker("scrubbing", Wake::every(CHECK_INTERVAL), self, |this, ()| Box::pin(this.scrub()));
    }

    async fn scrub(&self) {
        while self.scrub_next().await {}
    }

    /// Whether a slice was read, so that the next one may follow.
    async fn scrub_next(&self) -> bool {
        let (state, now) = (self.node().state(), self.node().outside.clock.wall());
        let settings = state.resolved_settings();
        let Some(rate) = settings.scrub_rate else { return false };
        let mine = state.replicas.values().filter(|replica| replica.is_kept_at(self.node().me));
        let idle = mine.filter(|replica| !is_busy(&state, replica.vm.id) && !self.is_read(replica.vm.id));
        let idle: Vec<_> = idle.collect();
        // Nothing else opens a copy to which nothing is sent.
        for replica in
            idle.iter().filter(|replica| self.has_acknowledged(replica) && self.unread(replica.vm.id).is_none())
        {
            self.figures(replica.vm.id).await;
        }
        let idle: Vec<_> =
            idle.into_iter().filter_map(|replica| Some((replica, self.unread(replica.vm.id)?))).collect();
        if let Some((replica, point)) = idle.iter().find_map(|(replica, unread)| Some((replica, unread.suspect?))) {
            match self.read_whole(replica, point, Pace::Slow(rate)).await {
                Ok(()) => return false,
                Err(refusal) => {
                    tracing::info!(vm = %replica.vm.id, point, %refusal, "a recovery point cannot be verified now")
                }
            }
        }
        let ages = idle.iter().map(|(replica, unread)| (replica.vm.id, unread.since));
        for replica in due(ages, now, settings.scrub_interval).iter().filter_map(|vm| state.replicas.get(vm)) {
            match self.read_slice(replica, rate).await {
                Ok(true) => return true,
                Ok(false) => {}
                Err(refusal) => tracing::info!(vm = %replica.vm.id, %refusal, "a replica cannot be verified now"),
            }
        }
        false
    }

    /// Reads one slice, and waits for as long as its bytes take at `rate`. `false` if the store is in use.
    async fn read_slice(&self, replica: &Replica, rate: u64) -> Result<bool, Refusal> {
        let store = self.store(replica).await?;
        let Ok(mut store) = timeout(STORE_DEADLINE, store.lock_owned()).await else { return Ok(false) };
        let (began, clock) = (Instant::now(), Arc::clone(&self.node().outside.clock));
        let (this, vm, epoch) = (self.clone(), replica.vm.id, replica.epoch);
        let slice = blocking(move || {
            let slice = store.read_back_slice(clock.wall(), SLICE_BYTES);
            this.record(vm, epoch, &store);
            slice
        })
        .await?;
        if let Some(point) = slice.mismatch {
            // Not slowly: the replica is probably damaged, and it is repaired only once this has ended.
            self.read_whole(replica, point, Pace::Full).await?;
        }
        sleep_until(began + Duration::from_secs_f64(slice.bytes as f64 / rate.max(1) as f64).max(SLICE_PAUSE)).await;
        Ok(true)
    }

    async fn read_whole(&self, replica: &Replica, point: u64, pace: Pace) -> Result<(), Refusal> {
        let reading = self.begin_reading(replica, Some(point), pace).await?;
        while !reading.is_over() {
            sleep(CHECK_INTERVAL).await;
        }
        reading.figures().map(drop)
    }
}
