//! Waiting for a condition, with the last value seen in the error.

use std::time::{Duration, Instant};

use landfall_proto::{Class, Refusal};
use tokio::time::sleep;

/// The polling interval: short compared to everything that is measured.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The value that was seen instead of the expected one.
#[derive(Debug)]
pub struct Unexpected(String);

impl From<String> for Unexpected {
    fn from(seen: String) -> Self {
        Self(seen)
    }
}

impl From<&str> for Unexpected {
    fn from(seen: &str) -> Self {
        Self(seen.to_owned())
    }
}

impl From<Refusal> for Unexpected {
    fn from(refusal: Refusal) -> Self {
        Self(refusal.to_string())
    }
}

/// Polls until `poll` succeeds, at least once after `limit`. `what` completes "waited for".
pub async fn until<T>(
    what: &str,
    limit: Duration,
    mut poll: impl AsyncFnMut() -> Result<T, Unexpected>,
) -> Result<T, Refusal> {
    let began = Instant::now();
    loop {
        let late = began.elapsed() >= limit;
        match poll().await {
            Ok(found) => return Ok(found),
            Err(Unexpected(seen)) if late => {
                let waited = limit.as_secs();
                return Err(step_failed(format!("waited {waited} s for {what}; last seen: {seen}")));
            }
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Fails if `holds` is false; `seen` is the message.
pub fn check(holds: bool, seen: impl FnOnce() -> String) -> Result<(), Refusal> {
    if holds { Ok(()) } else { Err(step_failed(seen())) }
}

/// The failure of a step.
pub fn step_failed(seen: String) -> Refusal {
    Refusal::new(Class::Failed, "demo_failed", seen)
}

/// The failure to create or read a file of the demo.
pub fn io(what: &std::path::Path, error: &std::io::Error) -> Refusal {
    Refusal::new(Class::Failed, "io", format!("{}: {error}", what.display()))
        .remedy("free up disk space, or set TMPDIR to a writable directory")
}
