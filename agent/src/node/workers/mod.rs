//! Everything that an agent does in the background has a name, and runs under the [`Supervisor`].
//!
//! Most workers say what [`Wake`]s them, and have one step. Those that answer several kinds of event, such as the
//! election, keep their own loop.

mod supervisor;
mod wake;

use std::sync::Arc;

use futures_util::future::BoxFuture;
use landfall_proto::Refusal;
pub use supervisor::Supervisor;
pub use wake::Wake;
use wake::Waker;

use super::Node;

/// What a step returns: nothing, or whether it has failed.
pub trait StepOutcome {
    /// Why it has failed.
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
    /// Takes a `step` whenever `wake` says so, until the membership ends. Its memory `M` lasts from step to step, and
    /// is empty again after a panic.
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
            let mut waker = Waker::new(&node, name, wake);
            let supervisor = node.supervisor.clone();
            let step = Arc::clone(&step);
            async move {
                let mut memory = M::default();
                while let Some(woken) = waker.next().await {
                    if woken.starts_afresh {
                        memory = M::default();
                    }
                    supervisor.record_step(name, step(&context, &mut memory).await.failure());
                }
            }
        });
    }

    /// Runs a worker that waits for its own events, until it returns or the membership ends.
    pub fn start_loop<C, F>(&self, name: &'static str, context: &C, run: impl Fn(C) -> F + Send + 'static)
    where
        C: Clone + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        self.tasks.spawn(self.supervisor.supervise(name, context, run));
    }
}
