//! Sends notices to other clusters in the background, so the caller never waits for a peer.

use std::sync::Arc;

use landfall_proto::planted::{self, Bug};
use tokio::sync::Semaphore;

use crate::node::workers::tasks::TaskSpawner;

/// The maximum number of notices in flight. Each may wait several seconds per unreachable node of a peer. Excess
/// notices are dropped, which is harmless: the primary site then asks this site for the replica's location.
pub const NOTICES_MAX: usize = 64;

/// A bounded set of background tasks that send notices.
#[derive(Clone, Debug)]
pub struct Notices {
    tasks: TaskSpawner,
    permits: Arc<Semaphore>,
}

impl Notices {
    /// Creates an empty set that spawns its notices on `tasks`.
    pub fn new(tasks: TaskSpawner) -> Self {
        Self { tasks, permits: Arc::new(Semaphore::new(NOTICES_MAX)) }
    }

    /// Spawns `notice` in the background. Returns false, and drops the notice, if too many are in flight.
    pub fn send(&self, notice: impl Future<Output = ()> + Send + 'static) -> bool {
        if planted::is(Bug::NoticeDropped) {
            return true;
        }
        let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() else { return false };
        self.tasks.spawn(async move {
            notice.await;
            drop(permit);
        });
        true
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::oneshot;
    use tokio::time::timeout;

    use super::*;
    use crate::node::workers::tasks::TaskSet;

    #[tokio::test]
    async fn sending_notifications_to_peers_never_blocks_and_limits_the_number_in_flight() {
        let set = TaskSet::default();
        let notices = Notices::new(set.spawner());
        let mut answers = Vec::new();
        for _ in 0..NOTICES_MAX {
            let (answer, answered) = oneshot::channel::<()>();
            answers.push(answer);
            assert!(notices.send(async move { drop(answered.await) }), "a peer that does not answer holds nobody up");
        }
        assert!(!notices.send(async {}));
        drop(answers.pop());
        let freed = timeout(Duration::from_secs(10), notices.permits.acquire()).await.unwrap().unwrap();
        drop(freed);
        assert!(notices.send(async {}));
    }
}
