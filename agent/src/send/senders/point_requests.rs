//! Creates and labels recovery points on request, for operators, restores and failovers.

use std::time::Duration;

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::message::rewind::RewindRequest;
use landfall_proto::model::{Label, Primary};
use landfall_proto::{Class, Code, Refusal};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::Senders;
use crate::codes;
use crate::decide::failover::paused_error;
use crate::decide::replica_host::arrival_times::point_name;
use crate::node::replication::rewind;
use crate::send::schedule::demand::{PointRequest, RequestedPoint};

/// A request for a recovery point fails if the sender reports errors for this long.
const ERROR_TIMEOUT: Duration = Duration::from_secs(10);

impl Senders {
    /// Fails if replication of `vm` is paused at this site or, as far as the sender knows, at the replica site.
    pub(crate) fn ensure_not_paused(&self, vm: VmId) -> Result<(), Refusal> {
        self.node().state().vm(vm).sending().as_ref().and_then(paused_error).map_or(Ok(()), Err)?;
        let fault = self.peer_sender_status(vm).and_then(|status| status.fault);
        fault.filter(|fault| Code::of(fault) == Some(Code::PausedAtReplica)).map_or(Ok(()), Err)
    }

    /// Creates a recovery point of `vm` now, and waits until it is acknowledged.
    pub(crate) async fn create_point(&self, vm: VmId, freeze_guest: bool) -> Result<RequestedPoint, Refusal> {
        let not_sent_error = |why: &str| {
            Refusal::new(Class::Failed, codes::NOT_SENT, format!("cannot create a recovery point of the VM: {why}"))
                .remedy(format!("run `landfall vm show {vm}` for details"))
        };
        let requested = async {
            let (reply, requested) = oneshot::channel();
            self.point_request_queue(vm)?.send(PointRequest { freeze_guest, reply }).await.ok()?;
            requested.await.ok()
        };
        let persistent_error = async {
            let mut has_failed = false;
            loop {
                if self.node().state().vm(vm).sending().is_some_and(|primary| primary.paused.is_some()) {
                    return not_sent_error("replication is paused")
                        .remedy(format!("run `landfall vm resume {vm}` to resume replication"));
                }
                match self.sender_status(vm).and_then(|status| status.fault) {
                    Some(fault) if has_failed => return not_sent_error(&fault.message),
                    fault => has_failed = fault.is_some(),
                }
                sleep(ERROR_TIMEOUT).await;
            }
        };
        tokio::select! {
            requested = requested => requested.ok_or_else(|| not_sent_error("replication has stopped, or the replica site has no quorum")),
            fault = persistent_error => Err(fault),
        }
    }

    /// Labels the `requested` recovery point, so that the replica site retains it for `millis` milliseconds.
    /// `is_undo_point` marks it as the state before a restore.
    pub(crate) async fn label_point(
        &self,
        primary: &Primary,
        requested: &RequestedPoint,
        (text, is_undo_point): (String, bool),
        millis: u64,
    ) -> Result<(), Refusal> {
        // `until` holds a duration here. The replica site adds its own current time.
        let label =
            Label { point: point_name(&requested.point), text, until: UnixMillis(millis), undoes: is_undo_point };
        rewind::ask_replica_site(self.node(), primary, RewindRequest::Label(label)).await.map(drop)
    }
}
