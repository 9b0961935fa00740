//! Waits for this node's VM service to apply committed changes.

use std::time::Duration;

use landfall_proto::id::{Epoch, Position, Revision, Term, VmId};
use landfall_proto::{Class, Refusal};
use tokio::time::{Instant, timeout};

use crate::codes;
use crate::node::Node;

/// The timeout for each wait. It is shorter than the callers' deadlines, so that they receive the specific error.
const WAIT_TIMEOUT: Duration = Duration::from_secs(4);

/// Waits until this node has applied the log up to `position`, and its VM service has registered the replica of `vm`
/// at assignment `epoch`. Fails if the requesting leader's `term` is stale.
pub async fn await_registered(
    node: &Node,
    term: Term,
    vm: VmId,
    epoch: Epoch,
    position: Position,
) -> Result<(), Refusal> {
    node.proposer.wait_applied(position, Instant::now() + WAIT_TIMEOUT).await?;
    node.check_term(term)?;
    let mut registered = node.registered.subscribe();
    let done = registered.wait_for(|registered| registered.get(&vm).is_some_and(|at| *at >= epoch));
    match timeout(WAIT_TIMEOUT, done).await {
        Ok(Ok(_)) => Ok(()),
        _ => Err(Refusal::new(
            Class::Failed,
            codes::NOT_REGISTERED,
            format!(
                "the VM service {}",
                node.vms.state().problem().unwrap_or_else(|| "did not register the replica".into())
            ),
        )),
    }
}

/// Waits until this node's VM service has acknowledged the settings at `revision`.
pub async fn await_settings(node: &Node, revision: Revision) -> Result<(), Refusal> {
    let mut reports = node.vms.watch();
    let done = reports.wait_for(|report| report.applied >= revision);
    match timeout(WAIT_TIMEOUT, done).await {
        Ok(Ok(_)) => Ok(()),
        _ => Err(Refusal::new(
            Class::Failed,
            codes::NOT_APPLIED,
            format!(
                "the host's VM service {}",
                node.vms.state().problem().unwrap_or_else(|| "has not confirmed the new settings".to_owned())
            ),
        )),
    }
}
