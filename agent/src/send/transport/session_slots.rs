//! Limits the number of concurrent sessions with each remote node.
//!
//! Each session uses one stream of the single data connection between two nodes, and agents of the first release allow
//! only 32 streams. A VM keeps its session between cycles only while no other VM is waiting for a slot, so any number
//! of VMs can be replicated between two nodes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// The maximum number of sessions with one node. The remaining streams are for reverse replication and point repair.
const SESSIONS_PER_NODE: usize = 28;

/// The session slots at each remote node.
#[derive(Clone, Debug, Default)]
pub struct SessionSlots(Arc<Mutex<BTreeMap<SocketAddr, NodeSlots>>>);

/// The session slots at one remote node.
#[derive(Clone, Debug)]
struct NodeSlots {
    free: Arc<Semaphore>,
    waiting: watch::Sender<usize>,
}

/// An occupied session slot, released on drop.
#[derive(Debug)]
pub struct SessionSlot {
    _permit: Option<OwnedSemaphorePermit>,
    waiting: watch::Receiver<usize>,
}

/// Counts a sender as waiting until the guard is dropped.
struct WaiterGuard<'a>(&'a watch::Sender<usize>);

impl<'a> WaiterGuard<'a> {
    fn new(waiting: &'a watch::Sender<usize>) -> Self {
        waiting.send_modify(|count| *count += 1);
        Self(waiting)
    }
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl SessionSlots {
    /// Waits for a slot at the node whose data port is `address`. Slots are granted first come, first served.
    pub async fn acquire(&self, address: SocketAddr) -> SessionSlot {
        let slots = {
            let mut by_node = self.0.lock();
            let new =
                || NodeSlots { free: Arc::new(Semaphore::new(SESSIONS_PER_NODE)), waiting: watch::Sender::new(0) };
            by_node.entry(address).or_insert_with(new).clone()
        };
        let waiting = slots.waiting.subscribe();
        if let Ok(permit) = Arc::clone(&slots.free).try_acquire_owned() {
            return SessionSlot { _permit: Some(permit), waiting };
        }
        let _waiter = WaiterGuard::new(&slots.waiting);
        // The semaphore is never closed.
        SessionSlot { _permit: Arc::clone(&slots.free).acquire_owned().await.ok(), waiting }
    }
}

impl SessionSlot {
    /// Waits until another sender needs a slot at the same node.
    pub async fn wait_for_contention(&mut self) {
        if self.waiting.wait_for(|count| *count > 0).await.is_err() {
            std::future::pending().await
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn replication_session_is_asked_to_yield_only_while_another_waits_for_the_same_host() {
        let places = SessionSlots::default();
        let [here, elsewhere] = [7444, 7445].map(|port| SocketAddr::from(([10, 0, 0, 1], port)));
        let mut taken = Vec::new();
        for _ in 0..SESSIONS_PER_NODE {
            taken.push(places.acquire(here).now_or_never().expect("a free place"));
        }
        assert!(places.acquire(elsewhere).now_or_never().is_some());
        assert!(taken[0].wait_for_contention().now_or_never().is_none());
        let mut next = Box::pin(places.acquire(here));
        assert!((&mut next).now_or_never().is_none());
        assert!(taken[0].wait_for_contention().now_or_never().is_some());
        drop(taken.pop());
        let mut place = next.now_or_never().expect("the place that was given back");
        assert!(place.wait_for_contention().now_or_never().is_none());
        // A cancelled wait no longer counts.
        drop(Box::pin(places.acquire(here)).now_or_never());
        assert!(place.wait_for_contention().now_or_never().is_none());
    }
}
