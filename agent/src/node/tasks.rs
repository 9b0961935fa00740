//! The tasks of a membership. They end with it, because the node needs what they hold, such as an endpoint, to begin
//! anew.

use std::future::Future;
use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::task::JoinSet;

/// The tasks; nothing once they were ended.
type Running = Mutex<Option<JoinSet<()>>>;

/// All tasks of one membership. Dropping it ends them.
#[derive(Debug)]
pub struct TaskSet(Arc<Running>);

impl Default for TaskSet {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Some(JoinSet::new()))))
    }
}

impl TaskSet {
    /// A weak handle that starts tasks in this set.
    pub fn tasks(&self) -> Tasks {
        Tasks(Arc::downgrade(&self.0))
    }

    /// Ends every task where it waits; none begins any more.
    pub async fn end(&self) {
        let running = self.0.lock().take();
        if let Some(mut running) = running {
            running.shutdown().await;
        }
    }
}

/// Begins tasks that end with the membership at the latest.
#[derive(Clone, Debug, Default)]
pub struct Tasks(Weak<Running>);

impl Tasks {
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
    async fn what_waits_for_ever_lets_go_of_what_it_holds_when_its_set_ends() {
        let (set, held) = (TaskSet::default(), Arc::new(()));
        let tasks = set.tasks();
        let begin = || {
            let holds = Arc::clone(&held);
            tasks.spawn(async move {
                std::future::pending::<()>().await;
                drop(holds);
            });
        };
        begin();
        assert_eq!(Arc::strong_count(&held), 2);
        set.end().await;
        assert_eq!(Arc::strong_count(&held), 1);
        begin();
        assert_eq!(Arc::strong_count(&held), 1, "nothing begins after the end");
    }
}
