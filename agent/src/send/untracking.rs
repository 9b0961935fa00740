//! Has the VM service stop tracking the writes of VMs that are not replicated, also if their replication ended while this
//! node was away.

use std::collections::BTreeSet;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_vm::service::VmRole;

use crate::node::Node;
use crate::node::workers::Wake;

/// How often the VMs are checked: an operator who has disabled replication waits for it.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the worker, which does nothing unless the VM service tracks writes.
pub(super) fn start(node: &Node) {
    let wake = Wake::every(CHECK_INTERVAL).not_at_start();
    node.start_worker("untracking", wake, node, |node, done| Box::pin(forget_unused(node, done)));
}

async fn forget_unused(node: &Node, done: &mut BTreeSet<(VmId, u64)>) {
    let Ok(service) = node.vms.service() else { return };
    let Some(vms) = node.vms.vms() else { return };
    if node.vms.abilities().await.is_ok_and(|able| !able.reads_by_instants) {
        return;
    }
    let before = std::mem::take(done);
    for report in vms.iter().filter(|report| report.role == VmRole::Primary) {
        let (state, vm) = (node.state(), report.vm.id);
        // A node that has just joined does not know yet what is replicated.
        if !state.members.contains(&node.me) || state.primaries.contains(&vm) {
            continue;
        }
        // Its old images are being made a replica, and must not change meanwhile.
        if state.replicas.contains(&vm) {
            continue;
        }
        if before.contains(&(vm, report.run)) || service.forget_marks(vm).await.is_ok() {
            done.insert((vm, report.run));
        }
    }
}
