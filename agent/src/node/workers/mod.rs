//! Named background workers, which run under the [`Supervisor`].
//!
//! Most workers consist of a [`Wake`] schedule and a step function. Workers that react to several kinds of event, such
//! as elections, run their own loop.

pub mod blocking;
pub mod changes;
mod supervisor;
pub mod tasks;
mod wake;

use std::sync::Arc;

use futures_util::future::BoxFuture;
use landfall_proto::Refusal;
pub use supervisor::Supervisor;
use wake::Scheduler;
pub use wake::Wake;

use super::Node;

/// The return type of a worker step: `()` or a `Result`.
pub trait StepOutcome {
    /// Returns the error if the step failed.
    fn failure(self) -> Option<Refusal>;
}

impl StepOutcome for () {
    fn failure(self) -> Option<Refusal> {
        None
    }
}

impl StepOutcome for Result<(), Refusal> {
    fn failure(self) -> Option<Refusal> {
        self.err()
    }
}

impl Node {
    /// Starts a worker that runs `step` on the schedule `wake` until the membership stops. The worker's state `M`
    /// persists between steps and is reset after a panic.
    pub fn start_worker<C, M, O>(
        &self,
        name: &'static str,
        wake: Wake,
        context: &C,
        step: impl for<'a> Fn(&'a C, &'a mut M) -> BoxFuture<'a, O> + Send + Sync + 'static,
    ) where
        C: Clone + Send + Sync + 'static,
        M: Default + Send + 'static,
        O: StepOutcome + 'static,
    {
        let node = self.clone();
        let step = Arc::new(step);
        self.start_loop(name, context, move |context| {
            let mut scheduler = Scheduler::new(&node, name, wake);
            let supervisor = node.supervisor.clone();
            let step = Arc::clone(&step);
            async move {
                let mut state = M::default();
                while let Some(wakeup) = scheduler.next().await {
                    if wakeup.resets_state {
                        state = M::default();
                    }
                    supervisor.record_step(name, scheduler.run(step(&context, &mut state)).await.failure());
                }
            }
        });
    }

    /// Starts a worker with its own event loop. It runs until it returns or the membership stops.
    pub fn start_loop<C, F>(&self, name: &'static str, context: &C, run: impl Fn(C) -> F + Send + 'static)
    where
        C: Clone + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        self.tasks.spawn(self.supervisor.supervise(name, context, run));
    }
}
