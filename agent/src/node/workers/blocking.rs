//! Runs blocking disk I/O outside the async worker threads.

use landfall_proto::{Class, Refusal};
use landfall_vm::aside::{BrokeOff, aside};

use crate::codes;

/// Runs `work` on a blocking thread. Returns an error if it panics or is cancelled.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Refusal> + Send + 'static,
) -> Result<T, Refusal> {
    aside(work).await.unwrap_or_else(|BrokeOff| {
        Err(Refusal::new(
            Class::Failed,
            codes::DISK_WORK,
            "a disk operation failed unexpectedly; see the agent's log (`journalctl -u landfall`)",
        ))
    })
}
