//! Records whether a failed-over VM is off on purpose. All other failed-over VMs start when their host boots.

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::StayChange;
use landfall_replica::folder::instance::InstanceDir;
use landfall_store::state::Start;
use landfall_vm::service::VmState;

use crate::decide::vms::verb::change_command;
use crate::failover::hosts::LocalVms;
use crate::failover::hosts::instances::InstanceSpec;
use crate::node::Node;

/// Commits whether `vm` should stay off. Does nothing unless it is failed over.
pub(crate) async fn set_stays_off(node: &Node, vm: VmId, stays_off: bool) -> Result<(), Refusal> {
    let state = node.state();
    let should_commit = state.vm(vm).stays_off() != stays_off;
    let Some(run) = state.vm(vm).running().filter(|_| should_commit) else { return Ok(()) };
    node.proposer.commit(change_command(vm, run.id, StayChange::StayOff(stays_off))).await.map(drop)
}

impl LocalVms {
    /// Asks the VM service whether `vm` is running, because the cached report may predate a stop.
    pub(in crate::failover) async fn is_running_now(&self, vm: VmId) -> Result<bool, Refusal> {
        let reports = self.node.vms.service()?.list_vm(vm).await?;
        Ok(reports.iter().any(|report| report.state == VmState::Running))
    }

    /// Returns true if the VM should not be started, because it arrived off or was stopped on purpose. `boot` is the
    /// host's current boot ID.
    pub(in crate::failover) async fn should_stay_off(
        &self,
        run: &InstanceSpec,
        folder: &InstanceDir,
        boot: &str,
    ) -> Result<bool, Refusal> {
        let state = self.node.state();
        let vm = run.replica.vm.id;
        let is_intended = match folder.started_in() {
            None => state.vm(vm).start() == Start::Never || state.vm(vm).stays_off(),
            Some(started_in) => started_in != boot && state.vm(vm).stays_off(),
        };
        Ok(is_intended && !run.test && !self.is_running_now(vm).await?)
    }

    /// Clears the stay-off flag of a VM that was started outside Landfall.
    pub(in crate::failover) async fn record_external_start(&self, vm: VmId) -> Result<(), Refusal> {
        if self.is_running_now(vm).await? { set_stays_off(&self.node, vm, false).await } else { Ok(()) }
    }
}
