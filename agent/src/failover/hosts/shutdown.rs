//! Shuts down a VM of this host, and checks that it is off.

use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::model::VmSpec;
use landfall_proto::{Class, Refusal};
use landfall_vm::service::{STOP_DEADLINE, VmReport, VmRole, VmState};
use tokio::time::{sleep, timeout};

use crate::codes;
use crate::decide::failover::shutdown_blockers;
use crate::failover::context::{CHECK_INTERVAL, SERVICE_DEADLINE, call_within};
use crate::failover::hosts::LocalVms;
use crate::node::vm_service::vm_locations;

impl LocalVms {
    /// Returns a reason not to stop `vm`: state that it would lose in a shutdown, or by starting from its disks alone.
    pub(in crate::failover) async fn obstacle_to_stop(&self, vm: &VmSpec) -> Result<Option<Refusal>, Refusal> {
        Ok(shutdown_blockers(vm, self.node.vms.service()?.obstacles(vm.id).await?).next())
    }

    pub(in crate::failover) async fn stop_primary(&self, vm: VmId) -> Result<(), Refusal> {
        if self.node.vms.vm(vm).is_none_or(|report| report.role != VmRole::Primary) {
            return Ok(());
        }
        self.commit_pending_start(vm).await?;
        let service = self.node.vms.service()?;
        call_within(STOP_DEADLINE, "stop a VM", service.shut_down(vm)).await
    }

    /// Waits until `vm` is off and returns its report. Fails on timeout, or if another host is running the VM.
    pub(in crate::failover) async fn wait_until_stopped(&self, vm: VmId) -> Result<VmReport, Refusal> {
        let poll_until_off = async {
            loop {
                let report = self.primary_report(vm).await?;
                if report.state == VmState::Stopped {
                    return Ok::<_, Refusal>(report);
                }
                sleep(CHECK_INTERVAL).await;
            }
        };
        let report = timeout(SERVICE_DEADLINE, poll_until_off).await.unwrap_or_else(|_| {
            Err(Refusal::new(
                Class::Failed,
                codes::STILL_RUNNING,
                "the VM did not shut down, or another program is writing to its disks",
            )
            .remedy("shut the VM down from inside the guest, and stop any program that uses its disks"))
        })?;
        vm_locations::refuse_running_elsewhere(&self.node, vm, Duration::ZERO).await.map(|()| report)
    }

    /// Asks the VM service for its current report on `vm` in `role`.
    pub(in crate::failover) async fn report_as(&self, vm: VmId, role: VmRole) -> Result<Option<VmReport>, Refusal> {
        Ok(self.node.vms.service()?.list_vm(vm).await?.into_iter().find(|report| report.role == role))
    }

    pub(in crate::failover) async fn primary_report(&self, vm: VmId) -> Result<VmReport, Refusal> {
        self.report_as(vm, VmRole::Primary).await?.ok_or_else(|| {
            Refusal::not_found("vm", &vm.to_string())
                .remedy("the VM is no longer on this host; run `landfall vm list` to find it")
        })
    }
}
