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
use crate::decide::failover::paused;
use crate::decide::replica_host::dating::name_of;
use crate::node::rewind;
use crate::send::schedule::demand::{Demand, Taken};

/// A request for a recovery point fails if the sender reports errors for this long.
const FAULT_PATIENCE: Duration = Duration::from_secs(10);

impl Senders {
    /// Fails if replication of `vm` is paused at this site or, as far as the sender knows, at the replica site.
    pub(crate) fn refuse_paused(&self, vm: VmId) -> Result<(), Refusal> {
        self.node().state().sending(vm).as_ref().and_then(paused).map_or(Ok(()), Err)?;
        let fault = self.figures(vm).and_then(|figures| figures.fault);
        fault.filter(|fault| Code::of(fault) == Some(Code::PausedAtReplica)).map_or(Ok(()), Err)
    }

    /// Creates a recovery point of `vm` now, and waits until it is acknowledged.
    pub(crate) async fn point_now(&self, vm: VmId, application: bool) -> Result<Taken, Refusal> {
        let not_sent = |why: &str| {
            Refusal::new(Class::Failed, codes::NOT_SENT, format!("cannot create a recovery point of the VM: {why}"))
                .remedy(format!("run `landfall vm show {vm}` for details"))
        };
        let taken = async {
            let (answer, taken) = oneshot::channel();
            self.demands(vm)?.send(Demand { application, answer }).await.ok()?;
            taken.await.ok()
        };
        let lasting_fault = async {
            let mut has_failed = false;
            loop {
                if self.node().state().sending(vm).is_some_and(|primary| primary.paused.is_some()) {
                    return not_sent("replication is paused")
                        .remedy(format!("run `landfall vm resume {vm}` to resume replication"));
                }
                match self.any_figures(vm).and_then(|figures| figures.fault) {
                    Some(fault) if has_failed => return not_sent(&fault.message),
                    fault => has_failed = fault.is_some(),
                }
                sleep(FAULT_PATIENCE).await;
            }
        };
        tokio::select! {
            taken = taken => taken.ok_or_else(|| not_sent("replication has stopped, or the replica site has no quorum")),
            fault = lasting_fault => Err(fault),
        }
    }

    /// Labels the `requested` recovery point, so that the replica site retains it for `millis` milliseconds.
    pub(crate) async fn label(
        &self,
        primary: &Primary,
        taken: &Taken,
        (text, undoes): (String, bool),
        millis: u64,
    ) -> Result<(), Refusal> {
        // `until` holds a duration here. The replica site adds its own current time.
        let label = Label { point: name_of(&taken.point), text, until: UnixMillis(millis), undoes };
        rewind::ask(self.node(), primary, RewindRequest::Label(label)).await.map(drop)
    }
}
