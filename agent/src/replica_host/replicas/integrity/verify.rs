//! Verifies recovery points against their hashes: on request, before a failover, and for `scrub`.
//!
//! Every node verifies its own copy. The point is pinned while it is read, and replication continues. Damage is
//! repaired from another copy (`repair`). If that fails, every affected point is marked as damaged, a critical event is
//! recorded, and a failover to those points is refused unless it is forced.
//!
//! A damaged point remains listed until retention removes it, so the operator can see why it is unusable. A point whose
//! overlay cannot be opened is verified immediately, because no new point can be built on that overlay.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::id::VmId;
use landfall_proto::message::control::ProofFigures;
use landfall_proto::model::Replica;
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::proofs::Damage;
use landfall_store::State;
use landfall_vm::aside::wait;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::codes;
use crate::node::blocking::blocking;
use crate::replica_host::replicas::Replicas;
use crate::replica_host::replicas::integrity::verifications::{Proven, Reading};

/// How often this node checks whether a verification is due, has finished or may resume.
pub(in crate::replica_host::replicas) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The number of bytes between checks whether a verification must slow down, pause or stop.
const PACE_BYTES: u64 = 1 << 20;

/// The speed of a verification.
#[derive(Clone, Copy, Debug)]
pub(in crate::replica_host::replicas) enum Pace {
    /// Unthrottled, because a caller is waiting for the result.
    Full,
    /// Throttled to this many bytes per second.
    Slow(u64),
}

impl Replicas {
    /// Starts verifying `point` (by default the newest), unless that is already running at full speed, and returns the
    /// progress. If `start` is false, only reports on the latest verification.
    pub async fn prove(&self, vm: VmId, point: Option<u64>, begin: bool) -> Result<ProofFigures, Refusal> {
        let found = self.proving.0.lock().get(&vm).cloned();
        let named = found.filter(|found| point.is_none_or(|point| found.point.sequence == point));
        match named.filter(|found| !begin || !(found.is_over() || found.is_slow)) {
            Some(found) => found.figures(),
            None if !begin => Err(Refusal::not_found("point", &point.map_or("newest".to_owned(), |at| at.to_string()))),
            None => {
                let _reading = self.read(vm);
                self.begin_reading(&self.history(vm).await?, point, Pace::Full).await?.figures()
            }
        }
    }

    /// Returns true if the recovery point `sequence` is being verified at full speed.
    pub(crate) fn is_verifying(&self, vm: VmId, sequence: u64) -> bool {
        let reading = self.proving.0.lock().get(&vm).cloned();
        reading.is_some_and(|reading| reading.point.sequence == sequence && !reading.is_slow && !reading.is_over())
    }

    pub(in crate::replica_host::replicas) async fn begin_reading(
        &self,
        replica: &Replica,
        point: Option<u64>,
        pace: Pace,
    ) -> Result<Arc<Reading>, Refusal> {
        let store = self.store(replica).await?;
        let mut store = store.lock_owned().await;
        let (pinned, known, touched) = blocking(move || {
            let pinned = store.pin(point)?;
            let (known, touched) = (store.damage_of(pinned.entry()), store.is_touched(pinned.entry().sequence));
            Ok((pinned, known, touched))
        })
        .await?;
        let bytes = pinned.entry().disks.iter().map(|disk| disk.bytes).sum();
        let (read, ended, is_slow) = (AtomicU64::new(0), Mutex::new(None), matches!(pace, Pace::Slow(_)));
        let reading = Arc::new(Reading { point: pinned.entry().clone(), known, touched, is_slow, bytes, read, ended });
        let (this, shown, replica) = (self.clone(), Arc::clone(&reading), replica.clone());
        self.proving.0.lock().insert(replica.vm.id, Arc::clone(&reading));
        let in_use = self.read(replica.vm.id);
        self.node().tasks.spawn(async move {
            let (looks, seen) = (this.clone(), Arc::clone(&shown));
            let vm = replica.vm.id;
            let examined = blocking(move || {
                let mut paced = Paced::new(pace, Waits(Instant::now()));
                let mut read = 0;
                let examined = pinned.examine(&mut |done, data| {
                    seen.read.store(done, Ordering::Relaxed);
                    read += data;
                    paced.wait(read, &|| looks.is_wanted(vm, pace))
                });
                looks.chosen.renew(vm, seen.point.sequence, Instant::now());
                examined
            })
            .await;
            drop(in_use);
            let proven = match examined {
                Ok(damage) => this.take_proof(&replica, &shown, damage).await,
                Err(refusal) => Err(refusal),
            };
            *shown.ended.lock() = Some(proven);
        });
        Ok(reading)
    }

    /// Decides whether a verification may continue. A throttled one pauses for failovers, replica moves and other
    /// readers.
    fn is_wanted(&self, vm: VmId, pace: Pace) -> Wanted {
        let state = self.node().state();
        let is_here = |replica: &Replica| replica.is_kept_at(self.node().me);
        if !state.replicas.get(&vm).map_or_else(|| self.former.lock().contains_key(&vm), is_here) {
            return Wanted::Never;
        }
        let slow = matches!(pace, Pace::Slow(_));
        let yields = slow && (is_busy(&state, vm) || self.reader_count(vm) > 1);
        if yields || self.node().config.testing.hold_read_back { Wanted::Later } else { Wanted::Now }
    }

    async fn take_proof(&self, replica: &Replica, reading: &Reading, damage: Vec<Damage>) -> Result<Proven, Refusal> {
        let (vm, at) = (replica.vm.id, self.node().outside.clock.wall());
        let (repaired, damage) = self.mend_point(replica, &reading.point, damage).await?;
        let found: Vec<String> = damage.iter().take(3).map(ToString::to_string).collect();
        let store = self.store(replica).await?;
        let (mut guard, entry, known) = (store.lock_owned().await, reading.point.clone(), reading.known.clone());
        let (guard, damaged) = blocking(move || {
            let damaged = guard.take_examined(&entry, at, &damage, &known)?;
            Ok((guard, damaged))
        })
        .await?;
        self.record(vm, replica.epoch, &guard);
        let runs = self.node().state().runs_from(vm).is_some_and(|point| point.root == reading.point.root);
        if found.is_empty() {
            if runs {
                let message =
                    format!("the recovery point that {} is running from was verified and is intact", replica.vm.name);
                self.node().events.record(Happening::info("point_verified", message).vm(vm).node(&self.node().name));
            }
            return Ok(Proven { at, damage: None, repaired });
        }
        let points: Vec<String> = damaged.iter().map(u64::to_string).collect();
        let message = format!("{}; damaged points: {}", found.join("; "), points.join(", "));
        let read = if runs { "; the VM runs from this replica and may have read the damaged data" } else { "" };
        let event = format!("the replica of {} is damaged on this host: {message}{read}", replica.vm.name);
        let event = Happening::critical("point_damaged", event).vm(vm).node(&self.node().name);
        self.node().events.record(event.with("points", &points.join(",")));
        Ok(Proven { at, damage: Some(message), repaired })
    }
}

/// Returns true if `vm` is in a failover or its replica is moving to another host.
pub(in crate::replica_host::replicas) fn is_busy(state: &State, vm: VmId) -> bool {
    let moving = state.replicas.get(&vm).is_some_and(|replica| replica.handover.is_some());
    moving || state.vm(vm).is_in_failover()
}

/// Whether a verification continues now, pauses, or is aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wanted {
    Now,
    Later,
    Never,
}

/// The clock that throttles a verification. Tests replace it.
trait Elapsing {
    /// Returns the time since the verification started.
    fn elapsed(&self) -> Duration;
    /// Blocks the thread for `time`.
    fn sleep(&self, time: Duration);
}

/// The real clock, measured from the contained start time.
struct Waits(Instant);

impl Elapsing for Waits {
    fn elapsed(&self) -> Duration {
        self.0.elapsed()
    }

    fn sleep(&self, time: Duration) {
        wait(tokio::time::sleep(time));
    }
}

/// The rate limiter of a verification.
struct Paced<T> {
    pace: Pace,
    time: T,
    /// The total time spent paused for other work, which earns no credit toward the rate.
    stood: Duration,
    looked: Option<u64>,
}

impl<T: Elapsing> Paced<T> {
    fn new(pace: Pace, time: T) -> Self {
        Self { pace, time, stood: Duration::ZERO, looked: None }
    }

    /// Blocks until the verification may continue after `bytes_read` bytes. Fails if the replica has left this node.
    fn wait(&mut self, read: u64, wanted: &dyn Fn() -> Wanted) -> Result<(), Refusal> {
        if self.looked.is_some_and(|looked| read < looked + PACE_BYTES) {
            return Ok(());
        }
        self.looked = Some(read - read % PACE_BYTES);
        loop {
            match wanted() {
                Wanted::Never => {
                    return Err(Refusal::new(Class::Failed, codes::MOVED, "the replica has moved to another host")
                        .remedy("run `landfall vm locate VM` to find the new host"));
                }
                Wanted::Later => {
                    self.time.sleep(CHECK_INTERVAL);
                    self.stood += CHECK_INTERVAL;
                }
                Wanted::Now => break,
            }
        }
        if let Pace::Slow(rate) = self.pace {
            let due = self.stood + Duration::from_secs_f64(read as f64 / rate.max(1) as f64);
            self.time.sleep(due.saturating_sub(self.time.elapsed()).min(CHECK_INTERVAL));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// How much is read at a time, and how long the disk takes for it.
    const PIECE: u64 = 64 << 10;
    const DISK: Duration = Duration::from_micros(100);
    const RATE: u64 = 10 << 20;

    /// Time that goes by only where somebody waits for something.
    #[derive(Default)]
    struct Virtual(Cell<Duration>);

    impl Elapsing for &Virtual {
        fn elapsed(&self) -> Duration {
            self.0.get()
        }

        fn sleep(&self, time: Duration) {
            self.0.set(self.0.get() + time);
        }
    }

    /// Reads so many seconds' worth at [`RATE`]; returns how long that took.
    fn read(pace: Pace, seconds: u64, wanted: impl Fn(Duration) -> Wanted) -> Result<Duration, Refusal> {
        let time = Virtual::default();
        let mut paced = Paced::new(pace, &time);
        for read in (PIECE..=seconds * RATE).step_by(PIECE as usize) {
            (&time).sleep(DISK);
            paced.wait(read, &|| wanted(time.0.get()))?;
            if let (Pace::Slow(rate), Wanted::Now) = (pace, wanted(time.0.get())) {
                let most = time.0.get().as_secs_f64() * rate as f64 + PACE_BYTES as f64;
                assert!(read as f64 <= most, "{read} bytes after {:?}", time.0.get());
            }
        }
        Ok(time.0.get())
    }

    #[test]
    fn a_slow_reading_keeps_to_its_rate_and_does_not_make_up_for_the_time_that_it_stood() {
        let always = |_| Wanted::Now;
        let close = |took: Duration, seconds: u64| took.abs_diff(Duration::from_secs(seconds)) < DISK * 16;
        let took = read(Pace::Slow(RATE), 20, always).unwrap();
        assert!(close(took, 20), "{took:?}");
        // The least that can be set.
        let took = read(Pace::Slow(RATE / 10), 2, always).unwrap();
        assert!(close(took, 20), "{took:?}");
        // Others are served for five seconds.
        let (from, until) = (Duration::from_secs(4), Duration::from_secs(9));
        let busy = |now| if (from..until).contains(&now) { Wanted::Later } else { Wanted::Now };
        let took = read(Pace::Slow(RATE), 20, busy).unwrap();
        assert!(close(took, 25), "{took:?}");
        // Somebody waits for this one: the disk alone says how long it takes.
        assert_eq!(read(Pace::Full, 20, always).unwrap(), DISK * (20 * RATE / PIECE) as u32);
        let moved = |now| if now < from { Wanted::Now } else { Wanted::Never };
        assert_eq!(read(Pace::Slow(RATE), 20, moved).unwrap_err().code, "moved");
    }
}
