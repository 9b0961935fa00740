//! Short-lived, in-memory pins on recovery points that a failover or restore is about to use.
//!
//! Without a pin, the primary's next change set could replace the chosen point before the failover is committed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::model::{Hold, HoldReason};
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a failover's point stays pinned after it was chosen or verified. Allows for a leader election.
const FAILOVER_PIN_TTL: Duration = Duration::from_secs(20);

/// How long a point requested by time or for a restore stays pinned. Allows the operator to inspect it before use.
const REQUEST_PIN_TTL: Duration = Duration::from_secs(15 * 60);
/// The maximum number of requested points pinned per replica.
const REQUEST_PINS_MAX: usize = 4;

type ByReplica<T> = Arc<Mutex<BTreeMap<VmId, T>>>;

/// For each replica, the point chosen for a failover and the requested points, each with the expiry of its pin.
#[derive(Clone, Debug, Default)]
pub(crate) struct TemporaryPins(ByReplica<(u64, Instant)>, ByReplica<Vec<(u64, Instant)>>);

impl TemporaryPins {
    pub(crate) fn pin_for_failover(&self, vm: VmId, sequence: u64, now: Instant) {
        self.0.lock().insert(vm, (sequence, now + FAILOVER_PIN_TTL));
    }

    /// Restarts the timer of any pin on the point `sequence`, for example after a verification that took hours.
    pub(crate) fn renew(&self, vm: VmId, sequence: u64, now: Instant) {
        if let Some((_, until)) = self.0.lock().get_mut(&vm).filter(|(chosen, _)| *chosen == sequence) {
            *until = now + FAILOVER_PIN_TTL;
        }
        let mut by_vm = self.1.lock();
        let pins = by_vm.get_mut(&vm).into_iter().flatten().filter(|(point, _)| *point == sequence);
        pins.for_each(|(_, until)| *until = now + REQUEST_PIN_TTL);
    }

    pub(crate) fn pin_requested(&self, vm: VmId, sequence: u64, now: Instant) {
        let mut by_vm = self.1.lock();
        let pins = by_vm.entry(vm).or_default();
        pins.retain(|(point, _)| *point != sequence);
        pins.drain(..pins.len().saturating_sub(REQUEST_PINS_MAX - 1));
        pins.push((sequence, now + REQUEST_PIN_TTL));
    }

    /// Returns the unexpired pins on the point `sequence` as reasons to retain it. `wall` is the wall time at `now`.
    pub(crate) fn holds(&self, vm: VmId, sequence: u64, now: Instant, wall: UnixMillis) -> Vec<Hold> {
        let is_active = |(point, until): &(u64, Instant)| *point == sequence && now < *until;
        let requested = self.1.lock().get(&vm).and_then(|pins| pins.iter().copied().find(is_active));
        let requested =
            requested.map(|(_, until)| HoldReason::Asked.until(UnixMillis(wall.0 + (until - now).as_millis() as u64)));
        let chosen = self.has_failover_pin(vm, sequence, now).then_some(HoldReason::Chosen.undated());
        requested.into_iter().chain(chosen).collect()
    }

    fn has_failover_pin(&self, vm: VmId, sequence: u64, now: Instant) -> bool {
        self.0.lock().get(&vm).is_some_and(|(chosen, until)| *chosen == sequence && now < *until)
    }

    /// Releases the failover pin of `vm`. Once the failover is committed, the committed state retains the point.
    pub(crate) fn release_failover_pin(&self, vm: VmId) {
        self.0.lock().remove(&vm);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletion_protection_of_recovery_point_chosen_for_failover_expires_unless_renewed() {
        let (chosen, vm, then) = (TemporaryPins::default(), VmId(uuid::Uuid::nil()), Instant::now());
        let later = then + 100 * FAILOVER_PIN_TTL;
        chosen.pin_for_failover(vm, 7, then);
        assert_eq!(
            [(7, then), (6, then), (7, later)].map(|(at, now)| chosen.has_failover_pin(vm, at, now)),
            [true, false, false]
        );
        chosen.renew(vm, 6, later);
        assert!(!chosen.has_failover_pin(vm, 6, later) && !chosen.has_failover_pin(vm, 7, later));
        chosen.renew(vm, 7, later);
        assert!(chosen.has_failover_pin(vm, 7, later));
        chosen.release_failover_pin(vm);
        assert!(!chosen.has_failover_pin(vm, 7, later));
    }
}
