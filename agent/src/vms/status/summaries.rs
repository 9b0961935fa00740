//! Extends each row of `vm list` with what a table of VMs shows. Only a third site adds requests.

use landfall_api::shapes::third_site::VmHops;
use landfall_api::shapes::vm::{VmRole, VmState, VmStatus, VmSummary};

use super::{hops, list_with_inventory};
use crate::decide::replica_host::unusual_change::warning_status;
use crate::decide::vms::condition::condition;
use crate::decide::vms::protection::protection;
use crate::vms::context::AgentContext;

/// Returns the summary of every VM of this site, sorted by name, and the hops of adopted VMs that no host lists.
pub(crate) async fn list(context: &AgentContext) -> (Vec<VmSummary>, Vec<VmHops>) {
    let ((statuses, inventory), mut all_hops) =
        tokio::join!(Box::pin(list_with_inventory(context)), hops::list(context));
    let state = context.node.state();
    let now = context.node.outside.clock.wall();
    let silent: Vec<_> = state.peers.keys().filter(|cap| context.monitor.unreachable_since(cap).is_some()).collect();
    let summarize = |status: VmStatus| {
        let id = status.uuid;
        let local = inventory.vms.get(&id).map(|(_, local)| local);
        let spec = state.vm(id).spec().or(local.map(|local| &local.vm));
        let host =
            if status.role == VmRole::Replica { status.replica_host.clone() } else { status.primary_host.clone() };
        let protection = protection(&state, &status);
        let mut summary = VmSummary::new(status, protection);
        summary.bytes = spec.iter().flat_map(|spec| &spec.disks).map(|disk| disk.bytes).fold(0, u64::saturating_add);
        summary.host = host;
        summary.vm_state = local.map(|local| if local.running { VmState::Running } else { VmState::Stopped });
        summary.unusual_change = warning_status(&state, id, now);
        summary.hops = all_hops.extract_if(.., |each| each.uuid == id).next();
        summary.condition = condition(&state, &summary, &silent);
        summary
    };
    let summaries = statuses.into_iter().map(summarize).collect();
    (summaries, all_hops)
}
