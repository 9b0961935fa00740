//! Removes the dirty bitmaps of VMs that are no longer replicated, even if replication was disabled while this node was
//! down.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_vm::service::VmRole;
use tokio::time::Instant;

use crate::node::Node;
use crate::node::workers::Wake;

/// How often the VMs are checked. Kept short because an operator who disables replication waits for the cleanup.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum retry delay. Each attempt briefly defines a libvirt checkpoint, which can disturb other programs.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(300);

/// The result of the last cleanup attempt for one run of a VM.
#[derive(Clone, Copy)]
enum CleanupResult {
    Done,
    Failed { at: Instant, pause: Duration },
}

/// Starts the worker, which does nothing unless the VM service tracks writes.
pub(crate) fn start(node: &Node) {
    let wake = Wake::every(CHECK_INTERVAL).skip_first();
    node.start_worker("untracking", wake, node, |node, results| Box::pin(remove_unused_bitmaps(node, results)));
}

async fn remove_unused_bitmaps(node: &Node, results: &mut BTreeMap<(VmId, u64), CleanupResult>) {
    let Ok(service) = node.vms.service() else { return };
    let Some(vms) = node.vms.vms() else { return };
    if node.vms.abilities().await.is_ok_and(|abilities| !abilities.reads_by_instants) {
        return;
    }
    let previous = std::mem::take(results);
    for report in vms.iter().filter(|report| report.role == VmRole::Primary) {
        let (state, vm) = (node.state(), report.vm.id);
        // A node that has just joined does not yet know which VMs are replicated.
        if !state.cluster.members.contains(&node.me) || state.vm(vm).primary().is_some() {
            continue;
        }
        // The VM's old images are being converted into a replica and must not change.
        if state.vm(vm).replica().is_some() {
            continue;
        }
        let pause = match previous.get(&(vm, report.run)).copied() {
            None => CHECK_INTERVAL,
            Some(CleanupResult::Failed { at, pause }) if at.elapsed() >= pause => RETRY_DELAY_MAX.min(2 * pause),
            Some(unchanged) => {
                results.insert((vm, report.run), unchanged);
                continue;
            }
        };
        let result = match service.forget_marks(vm).await {
            Ok(()) => CleanupResult::Done,
            Err(refusal) => {
                tracing::info!(vm = %report.vm.name, %refusal, "failed to remove the VM's unused dirty bitmaps; retrying");
                CleanupResult::Failed { at: Instant::now(), pause }
            }
        };
        results.insert((vm, report.run), result);
    }
}
