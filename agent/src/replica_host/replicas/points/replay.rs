//! Materializes a rewind point as a recovery point by replaying the rewind journal.
//!
//! A replay can take minutes, so it runs in a background task while the client polls.

use std::sync::Arc;
use std::time::Duration;

use landfall_api::shapes::Utc;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::message::control::Point;
use landfall_proto::message::rewind::{RewindAnswer, Which};
use landfall_proto::model::{PointName, Replica};
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::ReplicaStore;
use landfall_replica::folder::journal::Replay;
use landfall_vm::aside::wait;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::Points;
use crate::codes;
use crate::decide::replica_host::{arrival_times, comparisons};
use crate::latest::Latest;
use crate::node::replication::rewind;
use crate::node::workers::blocking::blocking;
use crate::replica_host::replicas::stores::SharedStore;

/// How long a request waits for a replay or the store's lock before it tells the client to poll again.
const REQUEST_WAIT: Duration = Duration::from_secs(1);

impl Points {
    /// Answers [`Make`](landfall_proto::message::rewind::RewindRequest::Make).
    pub(crate) async fn materialize_point(&self, vm: VmId, which: Which) -> Result<RewindAnswer, Refusal> {
        let (_read_guard, running) = (self.stores.read_guard(vm), self.stores.replays.lock().get(&vm).cloned());
        if let Some((replayed, mut outcome)) = running {
            if timeout(REQUEST_WAIT, outcome.wait_for(Option::is_some)).await.is_err() {
                return Ok(RewindAnswer::Making);
            }
            self.stores.replays.lock().retain(|_, (_, other)| !other.same_channel(&outcome));
            outcome.latest().filter(|_| replayed == which).transpose()?;
        }
        let replica = self.stores.find_replica(vm).await?;
        let shared = self.stores.store(&replica).await?;
        let Ok(mut store) = timeout(REQUEST_WAIT, Arc::clone(&shared).lock_owned()).await else {
            return Ok(RewindAnswer::Making);
        };
        let this = self.clone();
        blocking(move || {
            if this.stores.replays.lock().contains_key(&vm) {
                return Ok(RewindAnswer::Making);
            }
            let sequence = match which {
                Which::Number(sequence) => sequence,
                Which::Before(time) => this.newest_before(&replica, &store, time)?,
            };
            if let Some(replay) = store.begin_replay(sequence)? {
                this.spawn_replay(&replica, shared, (which, sequence), replay);
                return Ok(RewindAnswer::Making);
            }
            this.stores.retention.pins.pin_requested(vm, sequence, Instant::now());
            let entry = store.pin(Some(sequence))?.entry().clone();
            let points = this.stores.statistics.points(&store);
            let mut point = points.into_iter().find(|point| point.sequence == sequence).unwrap_or(entry.point());
            point.taken_at = arrival_times::capture_time(&this.node.state(), vm, &point);
            comparisons::mark_points(&this.node.state(), vm, std::slice::from_mut(&mut point));
            Ok(RewindAnswer::Point(point, entry.specs()))
        })
        .await
    }

    fn spawn_replay(&self, replica: &Replica, store: SharedStore, (which, sequence): (Which, u64), replay: Replay) {
        let (vm, this, (outcome_tx, outcome)) = (replica.vm.id, self.clone(), watch::channel(None));
        self.stores.replays.lock().insert(vm, (which, outcome));
        let (read_guard, epoch) = (self.stores.read_guard(vm), replica.epoch);
        let task = blocking(move || {
            let (_read_guard, replayed) = (read_guard, replay.run()?);
            let mut store = wait(store.lock());
            this.stores.retention.pins.pin_requested(vm, sequence, Instant::now());
            store.list_replayed(replayed)?;
            if this.node.state().vm(vm).replica().is_some() {
                this.stores.refresh_stats(vm, epoch, &store);
            }
            Ok(())
        });
        self.node.tasks.spawn(async move { _ = outcome_tx.send_replace(Some(task.await)) });
    }

    /// Returns the number of the newest recovery or rewind point that had arrived by `time`. Performs blocking I/O.
    fn newest_before(&self, replica: &Replica, store: &ReplicaStore, time: UnixMillis) -> Result<u64, Refusal> {
        let (vm, state, points) = (store.manifest().vm, self.node.state(), store.points());
        let point =
            arrival_times::newest_before(&state, vm, &points, Some(time), self.newest_arrived_by(vm, time).ok());
        let rewind_point = self.find_rewind_point(replica, &store.journal()?, &store.sound_points(), time)?;
        let is_chosen =
            |point: &&Point| rewind_point.is_none_or(|rewind_point| rewind_point.tip.sequence <= point.sequence);
        if let Some(point) = point.filter(is_chosen) {
            arrival_times::check_not_undone(&state, vm, &points, time, point)?;
        }
        point.map(|point| point.sequence).max(rewind_point.map(|rewind_point| rewind_point.tip.sequence)).ok_or_else(
            || {
                let oldest = points.first().map(|point| format!("; the oldest is from {}", Utc(point.taken_at)));
                let message =
                    format!("the VM has no recovery point from before {}{}", Utc(time), oldest.unwrap_or_default());
                Refusal::new(Class::NotFound, codes::NO_POINT, message)
                    .field("before")
                    .remedy(format!("run `landfall point list {vm}` to see the available recovery points"))
            },
        )
    }

    /// If `point` is a rewind point, builds a recovery point from it here. Errors are ignored, and surface when
    /// the point is used.
    pub(crate) async fn materialize_if_needed(&self, vm: VmId, point: PointName) {
        if self.node.state().vm(vm).may_have_journal() {
            let which = Which::Number(point.sequence);
            drop(rewind::build_point(which, |_| self.materialize_point(vm, which)).await);
        }
    }
}
