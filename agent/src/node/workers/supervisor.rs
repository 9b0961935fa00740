//! Restarts workers after a panic, and reports unhealthy workers to `doctor`.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal, planted};
use landfall_vm::instant::Note;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::codes;

/// The initial pause before a restart. It doubles with each consecutive panic.
const BACK_OFF_MIN: Duration = Duration::from_secs(1);
const BACK_OFF_MAX: Duration = Duration::from_secs(60);
/// How long `doctor` reports a panic. Long enough to span a weekend.
const PANIC_REPORT_PERIOD: Duration = Duration::from_secs(3 * 24 * 3600);
/// How long a worker must keep failing before `doctor` reports it.
const FAILURE_REPORT_DELAY: Duration = Duration::from_secs(300);

/// Restarts an agent's workers and tracks their health by name. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct Supervisor(Arc<Mutex<BTreeMap<&'static str, WorkerHealth>>>);

#[derive(Debug, Default)]
struct WorkerHealth {
    last_panic: Option<Incident>,
    /// When the current series of failures started, and its latest error.
    failing: Option<Incident>,
}

#[derive(Debug)]
struct Incident {
    at: Instant,
    refusal: Refusal,
}

/// Runs `work` and converts a panic into an error.
async fn catch_panic<T>(work: BoxFuture<'_, T>) -> Result<T, Refusal> {
    AssertUnwindSafe(work).catch_unwind().await.map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref().copied());
        Refusal::new(Class::Failed, codes::INTERNAL, format!("internal error {}", quoted(text.unwrap_or_default())))
            .remedy("report this bug with the agent's log from `journalctl -u landfall`")
    })
}

impl Supervisor {
    /// Runs the worker `name` until it returns, restarting it after each panic.
    pub fn supervise<C, F>(
        &self,
        name: &'static str,
        context: &C,
        run: impl Fn(C) -> F + Send + 'static,
    ) -> BoxFuture<'static, ()>
    where
        C: Clone + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let context = context.clone();
        self.clone().run_with_restarts(name, Box::new(move || run(context.clone()).boxed())).boxed()
    }

    async fn run_with_restarts(self, name: &'static str, start: Box<dyn Fn() -> BoxFuture<'static, ()> + Send>) {
        let mut back_off = BACK_OFF_MIN;
        loop {
            self.record_step(name, None);
            let started = Instant::now();
            let Err(refusal) = Self::run_once(name, start()).await else { return };
            self.record_panic(name, refusal);
            if started.elapsed() > BACK_OFF_MAX {
                back_off = BACK_OFF_MIN;
            }
            sleep(back_off).await;
            back_off = (2 * back_off).min(BACK_OFF_MAX);
        }
    }

    /// Runs the work for one VM or peer, so that a panic does not affect the rest of the worker `name`. The panic is
    /// still recorded against that worker.
    pub async fn isolate_panic<T>(&self, name: &'static str, work: BoxFuture<'_, T>) -> Result<T, Refusal> {
        catch_panic(work).await.inspect_err(|refusal| self.record_panic(name, refusal.clone()))
    }

    fn record_panic(&self, name: &'static str, refusal: Refusal) {
        tracing::error!(worker = name, %refusal, "a background task panicked and is being restarted");
        self.0.lock().entry(name).or_default().last_panic = Some(Incident { at: Instant::now(), refusal });
    }

    /// Runs the worker `name` without restarts. Returns an error if it panics.
    pub async fn run_once(name: &'static str, work: BoxFuture<'static, ()>) -> Result<(), Refusal> {
        catch_panic(Box::pin(async move {
            planted::panic_in(name);
            work.await;
        }))
        .await
    }

    /// Records a step's result. Ignores a lost quorum or an unreachable host, which are reported separately.
    pub(super) fn record_step(&self, name: &'static str, failure: Option<Refusal>) {
        if let Some(refusal) = &failure {
            tracing::debug!(worker = name, %refusal, "a background task failed");
        }
        let mut workers = self.0.lock();
        let failing = &mut workers.entry(name).or_default().failing;
        *failing = failure.filter(|refusal| refusal.class != Class::Unreachable).map(|refusal| {
            if failing.is_none() {
                tracing::warn!(worker = name, %refusal, "a background task failed; retrying");
            }
            Incident { at: failing.as_ref().map_or_else(Instant::now, |first| first.at), refusal }
        });
    }

    /// Returns `doctor` findings for recent panics and persistent failures.
    pub fn notes(&self) -> Vec<Note> {
        let mut notes = Vec::new();
        for (name, WorkerHealth { last_panic, failing }) in self.0.lock().iter() {
            notes.extend(last_panic.as_ref().filter(|last| last.at.elapsed() < PANIC_REPORT_PERIOD).map(|last| {
                Note {
                    vm: Note::HOST,
                    code: codes::WORKER_PANICKED.to_owned(),
                    message: format!("the agent's worker '{name}' was restarted after the {}", last.refusal.message),
                    remedy: "report this bug with the host's `journalctl -u landfall`; to clear this warning, run \
                     `systemctl restart landfall` on the host (VMs keep running)"
                        .to_owned(),
                }
            }));
            notes.extend(failing.as_ref().filter(|first| first.at.elapsed() >= FAILURE_REPORT_DELAY).map(|first| {
                Note {
                    vm: Note::HOST,
                    code: codes::WORKER_FAILING.to_owned(),
                    message: format!("the agent's worker '{name}' keeps failing: {}", first.refusal.message),
                    remedy: first
                        .refusal
                        .remedy
                        .as_deref()
                        .unwrap_or("run `journalctl -u landfall` on the host for details")
                        .to_owned(),
                }
            }));
        }
        notes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn panicking_worker_is_restarted_with_backoff_and_reported_for_a_limited_time() {
        let supervisor = Supervisor::default();
        let begun = Instant::now();
        let starts = Arc::new(Mutex::new(Vec::new()));
        let worker = supervisor.supervise("merging", &starts, move |starts| async move {
            starts.lock().push(begun.elapsed().as_secs());
            assert!(starts.lock().len() > 8, "too early");
        });
        worker.await;
        assert_eq!(*starts.lock(), [0, 1, 3, 7, 15, 31, 63, 123, 183]);
        let message = "the agent's worker 'merging' was restarted after the internal error 'too early'";
        assert_eq!(supervisor.notes()[0].message, message);
        sleep(PANIC_REPORT_PERIOD).await;
        assert_eq!(supervisor.notes(), []);
    }

    #[tokio::test(start_paused = true)]
    async fn worker_is_reported_after_persistent_failures_until_it_succeeds() {
        let supervisor = Supervisor::default();
        for _ in 0..5 {
            supervisor.record_step("leftovers", Some(Refusal::new(Class::Failed, "io_error", "the disk fails")));
            supervisor.record_step("levels", Some(Refusal::new(Class::Unreachable, "no_quorum", "no owner")));
            assert_eq!(supervisor.notes(), []);
            sleep(FAILURE_REPORT_DELAY / 5).await;
        }
        let messages: Vec<String> = supervisor.notes().into_iter().map(|note| note.message).collect();
        assert_eq!(messages, ["the agent's worker 'leftovers' keeps failing: the disk fails"]);
        supervisor.record_step("leftovers", None);
        assert_eq!(supervisor.notes(), []);
    }
}
