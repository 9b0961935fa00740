//! Ends the VM of a failover that was taken back while this node was considered lost for good.
//!
//! The VM is stopped, because it may run elsewhere again. Its writes are kept as a branch: they were considered lost,
//! not unwanted.

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::Command;
use landfall_replica::folder::closing::End;
use landfall_store::State;
use tokio::time::timeout;

use super::ending::uses_of_others;
use super::runs::silent;
use super::{Failover, SERVICE_DEADLINE};
use crate::decide::failover::is_given_up;
use landfall_api::events::Happening;
use landfall_vm::service::VmRole;

impl Failover {
    pub(super) fn reconcile_given_up_runs(&self, state: &State) {
        for report in self.node.vms.vms().as_deref().into_iter().flatten() {
            let vm = report.vm.id;
            if report.role == VmRole::FailedOver && is_given_up(&state.vm(vm), self.node.me) {
                self.work(vm, |this| async move { this.give_way(vm).await });
            }
        }
    }

    /// Every step can be repeated. The VM leaves the service's list last, because that list triggers this work.
    async fn give_way(&self, vm: VmId) -> Result<(), Refusal> {
        // The probe brings this node's state up to date.
        self.node.proposer.commit(Command::Probe).await?;
        let state = self.node.state();
        let Some(replica) = state.replicas.get(&vm).filter(|_| is_given_up(&state.vm(vm), self.node.me)) else {
            return Ok(());
        };
        let service = self.node.vms.service()?;
        let listed = service.list().await?;
        // The list that led here may be older than the end of a failover that this node has taken back itself.
        if !listed.iter().any(|report| report.vm.id == vm && report.role == VmRole::FailedOver) {
            return Ok(());
        }
        self.stop(service.as_ref(), vm).await?;
        self.close_failovers(replica, End::GaveWay, uses_of_others(&self.node, vm).await).await?;
        timeout(SERVICE_DEADLINE, service.unregister(vm)).await.unwrap_or_else(|_| Err(silent("unregister a VM")))?;
        let message = format!(
            "the failover of {} was cancelled while this node did not answer: the VM is off here, and what it wrote \
             is kept as a branch",
            replica.vm.name
        );
        self.node.events.record(Happening::warning("failover_given_up", message).vm(vm).node(&self.node.name));
        Ok(())
    }
}
