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

use super::Integrity;
use super::verifications::{Verification, VerifyOutcome};
use crate::codes;
use crate::node::workers::blocking::blocking;

/// How often this node checks whether a verification is due, has finished or may resume.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The number of bytes between checks whether a verification must slow down, pause or stop.
const THROTTLE_CHECK_BYTES: u64 = 1 << 20;

/// The speed of a verification.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Pace {
    /// Unthrottled, because a caller is waiting for the result.
    Full,
    /// Throttled to this many bytes per second.
    Slow(u64),
}

impl Integrity {
    /// Starts verifying `point` (by default the newest), unless that is already running at full speed, and returns the
    /// progress. If `start` is false, only reports on the latest verification.
    pub async fn verify_point(&self, vm: VmId, point: Option<u64>, start: bool) -> Result<ProofFigures, Refusal> {
        let latest = self.verifications.lock().get(&vm).cloned();
        let matching = latest.filter(|latest| point.is_none_or(|point| latest.point.sequence == point));
        match matching.filter(|latest| !start || !(latest.is_finished() || latest.is_throttled)) {
            Some(latest) => latest.progress(),
            None if !start => Err(Refusal::not_found("point", &point.map_or("newest".to_owned(), |at| at.to_string()))),
            None => {
                let _read_guard = self.stores.read_guard(vm);
                self.start_verification(&self.stores.find_replica(vm).await?, point, Pace::Full).await?.progress()
            }
        }
    }

    /// Returns true if the recovery point `sequence` is being verified at full speed.
    pub(crate) fn is_verifying(&self, vm: VmId, sequence: u64) -> bool {
        let verification = self.verifications.lock().get(&vm).cloned();
        verification.is_some_and(|verification| {
            verification.point.sequence == sequence && !verification.is_throttled && !verification.is_finished()
        })
    }

    pub(super) async fn start_verification(
        &self,
        replica: &Replica,
        point: Option<u64>,
        pace: Pace,
    ) -> Result<Arc<Verification>, Refusal> {
        let mut store = self.stores.store(replica).await?.lock_owned().await;
        let (pinned, verification) = blocking(move || {
            let pinned = store.pin(point)?;
            let verification = Verification {
                point: pinned.entry().clone(),
                known_damage: store.damage_of(pinned.entry()),
                was_modified: store.is_touched(pinned.entry().sequence),
                is_throttled: matches!(pace, Pace::Slow(_)),
                read_bytes: AtomicU64::new(0),
                outcome: Mutex::new(None),
            };
            Ok((pinned, Arc::new(verification)))
        })
        .await?;
        let (this, shared, replica) = (self.clone(), Arc::clone(&verification), replica.clone());
        self.verifications.lock().insert(replica.vm.id, Arc::clone(&verification));
        let read_guard = self.stores.read_guard(replica.vm.id);
        self.node.tasks.spawn(async move {
            let (integrity, progress) = (this.clone(), Arc::clone(&shared));
            let vm = replica.vm.id;
            let scan_result = blocking(move || {
                let mut throttle = Throttle::new(pace, RealClock(Instant::now()));
                let mut read_bytes = 0;
                let scan_result = pinned.examine(!progress.is_throttled, &mut |checked_bytes, data_bytes| {
                    progress.read_bytes.store(checked_bytes, Ordering::Relaxed);
                    read_bytes += data_bytes;
                    throttle.wait(read_bytes, &|| integrity.when_to_proceed(vm, pace))
                });
                integrity.stores.retention.pins.renew(vm, progress.point.sequence, Instant::now());
                scan_result
            })
            .await;
            drop(read_guard);
            let result = match scan_result {
                Ok(damage) => this.record_verification(&replica, &shared, damage).await,
                Err(refusal) => Err(refusal),
            };
            *shared.outcome.lock() = Some(result);
        });
        Ok(verification)
    }

    /// Decides whether a verification may continue. A throttled one pauses for failovers, replica moves and other
    /// readers.
    fn when_to_proceed(&self, vm: VmId, pace: Pace) -> Proceed {
        let state = self.node.state();
        let is_here = |replica: &Replica| replica.is_kept_at(self.node.me);
        if !state.vm(vm).replica().map_or_else(|| self.stores.locations.is_former(vm), is_here) {
            return Proceed::Never;
        }
        let is_throttled = matches!(pace, Pace::Slow(_));
        let should_pause = is_throttled && (is_busy(&state, vm) || self.stores.reader_count(vm) > 1);
        if should_pause || self.node.config.testing.hold_read_back { Proceed::Later } else { Proceed::Now }
    }

    async fn record_verification(
        &self,
        replica: &Replica,
        verification: &Verification,
        damage: Vec<Damage>,
    ) -> Result<VerifyOutcome, Refusal> {
        let (vm, at) = (replica.vm.id, self.node.outside.clock.wall());
        let (repaired, damage) = self.repair_point(replica, &verification.point, damage).await?;
        let ranges: Vec<String> = damage.iter().take(3).map(ToString::to_string).collect();
        let (entry, known_damage) = (verification.point.clone(), verification.known_damage.clone());
        let recording =
            self.stores.change_store(replica, move |store| store.take_examined(&entry, at, &damage, &known_damage));
        let damaged = recording.await?;
        let vm_runs_from_it =
            self.node.state().vm(vm).runs_from().is_some_and(|point| point.root == verification.point.root);
        if ranges.is_empty() {
            if vm_runs_from_it {
                let message =
                    format!("the recovery point that {} is running from was verified and is intact", replica.vm.name);
                self.node.events.record(Happening::info("point_verified", message).vm(vm).node(&self.node.name));
            }
            return Ok(VerifyOutcome { finished_at: at, damage: None, repaired });
        }
        let points: Vec<String> = damaged.iter().map(u64::to_string).collect();
        let message = format!("{}; damaged points: {}", ranges.join("; "), points.join(", "));
        let message = self.stores.statistics.with_repair_error(vm, message);
        let warning =
            if vm_runs_from_it { "; the VM runs from this replica and may have read the damaged data" } else { "" };
        let event = format!(
            "the replica of {} is damaged on this host: {message}{warning}; check this host's disks, and run \
             `landfall vm show` for the VM to see the next step",
            replica.vm.name
        );
        let event = Happening::critical("point_damaged", event).vm(vm).node(&self.node.name);
        self.node.events.record(event.with("points", &points.join(",")));
        Ok(VerifyOutcome { finished_at: at, damage: Some(message), repaired })
    }
}

/// Returns true if `vm` is in a failover or its replica is moving to another host.
pub(crate) fn is_busy(state: &State, vm: VmId) -> bool {
    let is_moving = state.vm(vm).replica().is_some_and(|replica| replica.handover.is_some());
    is_moving || state.vm(vm).is_in_failover()
}

/// Whether a verification continues now, pauses, or is aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Proceed {
    Now,
    Later,
    Never,
}

/// The clock that throttles a verification. Tests replace it.
trait ThrottleClock {
    /// Returns the time since the verification started.
    fn elapsed(&self) -> Duration;
    /// Blocks the thread for `time`.
    fn sleep(&self, time: Duration);
}

/// The real clock, measured from the contained start time.
struct RealClock(Instant);

impl ThrottleClock for RealClock {
    fn elapsed(&self) -> Duration {
        self.0.elapsed()
    }

    fn sleep(&self, time: Duration) {
        wait(tokio::time::sleep(time));
    }
}

/// The rate limiter of a verification.
struct Throttle<T> {
    pace: Pace,
    clock: T,
    /// The total time spent paused for other work, which earns no credit toward the rate.
    paused_for: Duration,
    checked_at_byte: Option<u64>,
}

impl<T: ThrottleClock> Throttle<T> {
    fn new(pace: Pace, clock: T) -> Self {
        Self { pace, clock, paused_for: Duration::ZERO, checked_at_byte: None }
    }

    /// Blocks until the verification may continue after `bytes_read` bytes. Fails if the replica has left this node.
    fn wait(&mut self, bytes_read: u64, proceed: &dyn Fn() -> Proceed) -> Result<(), Refusal> {
        if self.checked_at_byte.is_some_and(|checked| bytes_read < checked + THROTTLE_CHECK_BYTES) {
            return Ok(());
        }
        self.checked_at_byte = Some(bytes_read - bytes_read % THROTTLE_CHECK_BYTES);
        loop {
            match proceed() {
                Proceed::Never => {
                    return Err(Refusal::new(Class::Failed, codes::MOVED, "the replica has moved to another host")
                        .remedy("run `landfall vm locate VM` to find the new host"));
                }
                Proceed::Later => {
                    self.clock.sleep(CHECK_INTERVAL);
                    self.paused_for += CHECK_INTERVAL;
                }
                Proceed::Now => break,
            }
        }
        if let Pace::Slow(rate) = self.pace {
            let due = self.paused_for + Duration::from_secs_f64(bytes_read as f64 / rate.max(1) as f64);
            self.clock.sleep(due.saturating_sub(self.clock.elapsed()).min(CHECK_INTERVAL));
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

    /// A clock that advances only during waits.
    #[derive(Default)]
    struct Virtual(Cell<Duration>);

    impl ThrottleClock for &Virtual {
        fn elapsed(&self) -> Duration {
            self.0.get()
        }

        fn sleep(&self, time: Duration) {
            self.0.set(self.0.get() + time);
        }
    }

    /// Reads so many seconds' worth at [`RATE`]; returns how long that took.
    fn read(pace: Pace, seconds: u64, wanted: impl Fn(Duration) -> Proceed) -> Result<Duration, Refusal> {
        let time = Virtual::default();
        let mut paced = Throttle::new(pace, &time);
        for read in (PIECE..=seconds * RATE).step_by(PIECE as usize) {
            (&time).sleep(DISK);
            paced.wait(read, &|| wanted(time.0.get()))?;
            if let (Pace::Slow(rate), Proceed::Now) = (pace, wanted(time.0.get())) {
                let most = time.0.get().as_secs_f64() * rate as f64 + THROTTLE_CHECK_BYTES as f64;
                assert!(read as f64 <= most, "{read} bytes after {:?}", time.0.get());
            }
        }
        Ok(time.0.get())
    }

    #[test]
    fn throttled_replica_verification_keeps_its_rate_and_does_not_burst_after_a_pause() {
        let always = |_| Proceed::Now;
        let close = |took: Duration, seconds: u64| took.abs_diff(Duration::from_secs(seconds)) < DISK * 16;
        let took = read(Pace::Slow(RATE), 20, always).unwrap();
        assert!(close(took, 20), "{took:?}");
        // The least that can be set.
        let took = read(Pace::Slow(RATE / 10), 2, always).unwrap();
        assert!(close(took, 20), "{took:?}");
        // Others are served for five seconds.
        let (from, until) = (Duration::from_secs(4), Duration::from_secs(9));
        let busy = |now| if (from..until).contains(&now) { Proceed::Later } else { Proceed::Now };
        let took = read(Pace::Slow(RATE), 20, busy).unwrap();
        assert!(close(took, 25), "{took:?}");
        // At full pace, only the disk's speed limits the read.
        assert_eq!(read(Pace::Full, 20, always).unwrap(), DISK * (20 * RATE / PIECE) as u32);
        let moved = |now| if now < from { Proceed::Now } else { Proceed::Never };
        assert_eq!(read(Pace::Slow(RATE), 20, moved).unwrap_err().code, "moved");
    }
}
