//! Polling, assertions and errors for demo steps.

use std::time::{Duration, Instant};

use landfall_proto::{Class, Refusal};
use tokio::time::sleep;

/// The polling interval, which is short compared with the durations that the demo measures.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Describes what a failed poll observed, for the timeout message.
#[derive(Debug)]
pub struct Unexpected(String);

impl From<String> for Unexpected {
    fn from(observation: String) -> Self {
        Self(observation)
    }
}

impl From<&str> for Unexpected {
    fn from(observation: &str) -> Self {
        Self(observation.to_owned())
    }
}

impl From<Refusal> for Unexpected {
    fn from(refusal: Refusal) -> Self {
        Self(refusal.to_string())
    }
}

/// Calls `poll` until it succeeds, with a last attempt after `limit`. `what` names the condition in the error.
pub async fn until<T>(
    what: &str,
    limit: Duration,
    poll: impl AsyncFnMut() -> Result<T, Unexpected>,
) -> Result<T, Refusal> {
    until_every(POLL_INTERVAL, what, limit, poll).await
}

/// Like [`until`], but pauses for `interval` between attempts.
pub async fn until_every<T>(
    interval: Duration,
    what: &str,
    limit: Duration,
    mut poll: impl AsyncFnMut() -> Result<T, Unexpected>,
) -> Result<T, Refusal> {
    let started_at = Instant::now();
    loop {
        let is_past_limit = started_at.elapsed() >= limit;
        match poll().await {
            Ok(value) => return Ok(value),
            Err(Unexpected(observation)) if is_past_limit => {
                let limit_seconds = limit.as_secs();
                return Err(step_failed(format!("waited {limit_seconds} s for {what}; last seen: {observation}")));
            }
            Err(_) => sleep(interval).await,
        }
    }
}

/// Fails the step with `message` unless `condition` is true.
pub fn check(condition: bool, message: impl FnOnce() -> String) -> Result<(), Refusal> {
    if condition { Ok(()) } else { Err(step_failed(message())) }
}

/// Returns the error for a failed step.
pub fn step_failed(message: String) -> Refusal {
    Refusal::new(Class::Failed, "demo_failed", message)
}

/// Returns the error for a demo file that cannot be created or read.
pub fn io_error(path: &std::path::Path, error: &std::io::Error) -> Refusal {
    Refusal::new(Class::Failed, "io", format!("{}: {error}", path.display()))
        .remedy("free up disk space, or set TMPDIR to a writable directory")
}
