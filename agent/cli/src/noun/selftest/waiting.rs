//! The time limit of a step, and polling within it.

use std::time::Duration;

use landfall_api::shapes::WaitSeconds;
use landfall_proto::display::format_duration;
use landfall_proto::{Class, Refusal};
use tokio::time::{Instant, sleep, timeout_at};

use crate::codes;

/// The pause between two attempts. The guest writes at about this rate.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a call may outlast the deadline, so that its own error arrives first. That error names the cause.
const GRACE: Duration = Duration::from_secs(15);

/// The time by which a step must be complete.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deadline {
    at: Instant,
    limit: Duration,
}

impl Deadline {
    pub(super) fn after(limit: Duration) -> Self {
        Self { at: Instant::now() + limit, limit }
    }

    /// Returns an earlier deadline, for retrying a refusal that is more likely to last than to pass.
    pub(super) fn shortened(self) -> Self {
        Self { at: self.at.min(Instant::now() + self.limit / 4), ..self }
    }

    /// Returns the time limit for one call. It is never so short that a last attempt fails for lack of time.
    pub(super) fn remaining(self) -> Duration {
        self.at.saturating_duration_since(Instant::now()).max(GRACE / 2)
    }

    /// Returns [`Deadline::remaining`] for a request that waits at the agent.
    pub(super) fn wait_seconds(self) -> Option<WaitSeconds> {
        WaitSeconds::try_from(self.remaining().as_secs()).ok()
    }

    /// Repeats `attempt` until it succeeds. At the deadline, returns its last error.
    pub(super) async fn until<T>(self, mut attempt: impl AsyncFnMut() -> Result<T, Refusal>) -> Result<T, Refusal> {
        loop {
            match attempt().await {
                Err(_) if Instant::now() < self.at => sleep(POLL_INTERVAL).await,
                result => return result,
            }
        }
    }

    /// Fails if `work` hangs beyond the deadline.
    pub(super) async fn enforce<T>(self, work: impl Future<Output = Result<T, Refusal>>) -> Result<T, Refusal> {
        timeout_at(self.at + GRACE, work).await.unwrap_or_else(|_| Err(self.pending("a request has no answer")))
    }

    /// Returns the error for a `state` that should end by itself, and is a failure if it lasts until the deadline.
    pub(super) fn pending(self, state: &str) -> Refusal {
        let message = format!("{state} (time limit: {})", format_duration(self.limit.as_secs()));
        Refusal::new(Class::Failed, codes::TIMED_OUT, message)
            .remedy("run `landfall doctor` at both sites. If the hosts are only slow, raise the limit with --timeout")
    }
}
