//! Limits this node's concurrent transfers to `maximum_active_transfers`.
//!
//! A change set can take a long time on a slow or throttled link. If such transfers held every slot, no other VM could
//! finish a cycle. A transfer therefore yields its slot after each time slice, and queues again.
//!
//! Control traffic has its own socket and never waits for a transfer. QUIC keep-alives hold a queued session open.

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::seam::{Clock, Time};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// How long a transfer keeps its slot while others wait. Long enough to saturate a link, and short enough to serve a
/// dozen senders well within a 30 s interval.
const TIME_SLICE: Duration = Duration::from_secs(2);

/// A resizable pool of transfer slots.
#[derive(Clone, Debug)]
pub struct TransferSlots {
    semaphore: Arc<Semaphore>,
    capacity: Arc<Mutex<usize>>,
}

impl TransferSlots {
    /// Creates a pool of `limit` slots.
    pub fn new(limit: usize) -> Self {
        Self { semaphore: Arc::new(Semaphore::new(limit)), capacity: Arc::new(Mutex::new(limit)) }
    }

    /// Sets the number of slots. Running transfers continue; a lower limit takes effect as they end.
    pub fn set_limit(&self, limit: usize) {
        let mut capacity = self.capacity.lock();
        if limit > *capacity {
            self.semaphore.add_permits(limit - *capacity);
            *capacity = limit;
        } else {
            // Only free slots can be withdrawn now; the next call withdraws what has become free meanwhile.
            *capacity -= self.semaphore.forget_permits(*capacity - limit);
        }
    }

    /// Waits for a slot, which is free again when the permit is dropped.
    pub async fn acquire(&self) -> Option<OwnedSemaphorePermit> {
        // The semaphore is never closed.
        Arc::clone(&self.semaphore).acquire_owned().await.ok()
    }

    /// Waits for a slot that is yielded after each time slice.
    pub async fn acquire_time_sliced(&self, clock: Arc<dyn Clock>) -> TransferSlot {
        let permit = self.acquire().await;
        TransferSlot { pool: self.clone(), permit, acquired_at: clock.now(), clock }
    }
}

/// A transfer slot that is yielded after each time slice.
#[derive(Debug)]
pub struct TransferSlot {
    pool: TransferSlots,
    permit: Option<OwnedSemaphorePermit>,
    acquired_at: Time,
    clock: Arc<dyn Clock>,
}

impl TransferSlot {
    /// Yields and reacquires the slot if its time slice has expired. Returns immediately if no other sender is waiting.
    pub async fn yield_if_expired(&mut self) {
        if self.permit.is_some() && self.clock.now().since(self.acquired_at) < TIME_SLICE {
            return;
        }
        // The semaphore is fair, so releasing and reacquiring lets waiting senders go first.
        self.permit = None;
        self.permit = self.pool.acquire().await;
        self.acquired_at = self.clock.now();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn lowered_transfer_limit_takes_effect_as_transfers_finish() {
        let transfers = TransferSlots::new(2);
        let (first, second) = (transfers.acquire().await, transfers.acquire().await);
        transfers.set_limit(1);
        drop(first);
        transfers.set_limit(1);
        assert_eq!(transfers.semaphore.available_permits(), 0, "one transfer is still under way, and one is the limit");
        drop(second);
        assert_eq!(transfers.semaphore.available_permits(), 1);
        transfers.set_limit(3);
        assert_eq!(transfers.semaphore.available_permits(), 3);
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
    async fn slow_transfer_yields_its_slot_to_waiters_and_resumes_later() {
        let (transfers, clock) = (TransferSlots::new(1), Arc::new(ByHand::default()));
        let mut slow = transfers.acquire_time_sliced(clock.clone()).await;
        let mut waiting = Box::pin(transfers.acquire_time_sliced(clock.clone()));
        assert!((&mut waiting).now_or_never().is_none());
        *clock.0.lock() = 1;
        slow.yield_if_expired().await;
        assert!((&mut waiting).now_or_never().is_none(), "its turn is not over");
        *clock.0.lock() = 2;
        let mut again = Box::pin(slow.yield_if_expired());
        assert!((&mut again).now_or_never().is_none(), "somebody waits");
        let other = waiting.await;
        drop(other);
        again.await;
        assert_eq!(transfers.semaphore.available_permits(), 0, "it has its place again");
        *clock.0.lock() = 9;
        slow.yield_if_expired().await;
        assert_eq!(transfers.semaphore.available_permits(), 0, "nobody waits: it goes on");
    }
}
