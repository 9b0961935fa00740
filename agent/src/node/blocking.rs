//! Disk work, off the threads of the runtime.

use landfall_proto::{Class, Refusal};
use landfall_vm::aside::{BrokeOff, aside};

use crate::codes;

/// Runs what blocks on disk where blocking is allowed.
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
