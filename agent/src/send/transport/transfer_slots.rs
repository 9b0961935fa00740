//! Limits this node's concurrent transfers to the current `maximum_active_transfers`.
//!
//! A change set may take long on a slow line or under a low limit. If such transfers held every slot, no other VM could
//! finish a cycle. So a transfer yields its slot after a turn if others wait, and queues again.
//!
//! Control traffic never waits for a transfer: it has a socket of its own. A session that waits for its turn stays
//! open, because QUIC's keep-alive goes on.

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::seam::{Clock, Time};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// How long a transfer keeps its slot while others wait: long enough to fill a line, and short enough to serve a dozen
/// waiting senders well within an interval of 30 s.
const TURN: Duration = Duration::from_secs(2);

/// The slots for transfers.
#[derive(Clone, Debug)]
pub struct Transfers {
    places: Arc<Semaphore>,
    granted: Arc<Mutex<usize>>,
}

impl Transfers {
    /// `limit` slots.
    pub fn new(limit: usize) -> Self {
        Self { places: Arc::new(Semaphore::new(limit)), granted: Arc::new(Mutex::new(limit)) }
    }

    /// Sets the number of slots. Running transfers continue; a lower limit takes effect as they end.
    pub fn set_limit(&self, limit: usize) {
        let mut granted = self.granted.lock();
        if limit > *granted {
            self.places.add_permits(limit - *granted);
            *granted = limit;
        } else {
            // Only free slots can be withdrawn now; the next call withdraws what has become free meanwhile.
            *granted -= self.places.forget_permits(*granted - limit);
        }
    }

    /// Waits for a slot, which is free again when the permit is dropped.
    pub async fn enter(&self) -> Option<OwnedSemaphorePermit> {
        // The semaphore is never closed.
        Arc::clone(&self.places).acquire_owned().await.ok()
    }

    /// Waits for a slot that is yielded after each turn.
    pub async fn turn(&self, clock: Arc<dyn Clock>) -> Turn {
        let place = self.enter().await;
        Turn { transfers: self.clone(), place, since: clock.now(), clock }
    }
}

/// A slot that is yielded after each turn.
#[derive(Debug)]
pub struct Turn {
    transfers: Transfers,
    place: Option<OwnedSemaphorePermit>,
    since: Time,
    clock: Arc<dyn Clock>,
}

impl Turn {
    /// Yields the slot if this turn is over. If no sender waits, the transfer continues immediately.
    pub async fn renew(&mut self) {
        if self.place.is_some() && self.clock.now().since(self.since) < TURN {
            return;
        }
        // Slots are granted first come, first served.
        self.place = None;
        self.place = self.transfers.enter().await;
        self.since = self.clock.now();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn fewer_places_take_effect_as_transfers_end() {
        let transfers = Transfers::new(2);
        let (first, second) = (transfers.enter().await, transfers.enter().await);
        transfers.set_limit(1);
        drop(first);
        transfers.set_limit(1);
        assert_eq!(transfers.places.available_permits(), 0, "one transfer is still under way, and one is the limit");
        drop(second);
        assert_eq!(transfers.places.available_permits(), 1);
        transfers.set_limit(3);
        assert_eq!(transfers.places.available_permits(), 3);
    }

    /// A clock that is set by hand.
    #[derive(Debug, Default)]
    struct ByHand(Mutex<u64>);

    impl Clock for ByHand {
        fn now(&self) -> Time {
            Time(Duration::from_secs(*self.0.lock()))
        }

        fn wall(&self) -> landfall_proto::id::UnixMillis {
            landfall_proto::id::UnixMillis(0)
        }
    }

    #[tokio::test]
    async fn a_slow_transfer_makes_room_for_those_that_wait_and_goes_on_in_its_turn() {
        let (transfers, clock) = (Transfers::new(1), Arc::new(ByHand::default()));
        let mut slow = transfers.turn(clock.clone()).await;
        let mut waiting = Box::pin(transfers.turn(clock.clone()));
        assert!((&mut waiting).now_or_never().is_none());
        *clock.0.lock() = 1;
        slow.renew().await;
        assert!((&mut waiting).now_or_never().is_none(), "its turn is not over");
        *clock.0.lock() = 2;
        let mut again = Box::pin(slow.renew());
        assert!((&mut again).now_or_never().is_none(), "somebody waits");
        let other = waiting.await;
        drop(other);
        again.await;
        assert_eq!(transfers.places.available_permits(), 0, "it has its place again");
        *clock.0.lock() = 9;
        slow.renew().await;
        assert_eq!(transfers.places.available_permits(), 0, "nobody waits: it goes on");
    }
}
