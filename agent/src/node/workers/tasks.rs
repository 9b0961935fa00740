//! Background tasks scoped to a cluster membership. They are aborted when the membership stops, so that the next
//! membership can reuse their resources, such as endpoints.

use std::future::Future;
use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::task::JoinSet;

/// The running tasks, or `None` after shutdown.
type RunningTasks = Mutex<Option<JoinSet<()>>>;

/// All tasks of one membership. Dropping the set aborts them.
#[derive(Debug)]
pub struct TaskSet(Arc<RunningTasks>);

impl Default for TaskSet {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Some(JoinSet::new()))))
    }
}

impl TaskSet {
    /// Returns a weak handle for spawning tasks into this set.
    pub fn spawner(&self) -> TaskSpawner {
        TaskSpawner(Arc::downgrade(&self.0))
    }

    /// Aborts all tasks and waits for them to exit. Later spawns are ignored.
    pub async fn shutdown(&self) {
        let running = self.0.lock().take();
        if let Some(mut running) = running {
            running.shutdown().await;
        }
    }
}

/// A handle for spawning tasks that are aborted when the membership stops.
#[derive(Clone, Debug, Default)]
pub struct TaskSpawner(Weak<RunningTasks>);

impl TaskSpawner {
    /// Runs `task` in the background, unless the membership has ended.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let Some(running) = self.0.upgrade() else { return };
        // Boxed, because each distinct task type would add its own code to the program.
        let task: BoxFuture<'static, ()> = Box::pin(task);
        if let Some(running) = running.lock().as_mut() {
            while running.try_join_next().is_some() {}
            running.spawn(task);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn task_set_shutdown_drops_pending_tasks_and_refuses_new_ones() {
        let (set, held) = (TaskSet::default(), Arc::new(()));
        let tasks = set.spawner();
        let begin = || {
            let holds = Arc::clone(&held);
            tasks.spawn(async move {
                std::future::pending::<()>().await;
                drop(holds);
            });
        };
        begin();
        assert_eq!(Arc::strong_count(&held), 2);
        set.shutdown().await;
        assert_eq!(Arc::strong_count(&held), 1);
        begin();
        assert_eq!(Arc::strong_count(&held), 1, "nothing begins after the end");
    }
}
