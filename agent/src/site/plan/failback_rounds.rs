//! Decides which VMs fail back in rounds, which copy changes straight to the original disks while the VM runs.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::message::site::{MemberRequest, RunPlan};
use landfall_proto::model::{DiskSpec, Goal, RunStep, RunVm, SiteRun};
use landfall_store::State;

use super::planned_move::PLAN_TIMEOUT;
use crate::codes;
use crate::node::vm_service::vm_locations;
use crate::site::ask_node;
use crate::vms::context::AgentContext;
use crate::vms::requests::join_bounded;

/// Marks the VMs that could fail back in rounds, by setting `progress.point` in their rows.
pub(in crate::site) async fn propose_rounds(context: &AgentContext, state: &State, run: &mut SiteRun) {
    if run.goal != Goal::Failback || !state.peers.contains(&run.peer) {
        return;
    }
    let hosts = vm_locations::recent_survey(&context.node, Duration::ZERO).await;
    for row in run.vms.iter_mut().filter(|row| row.progress.step == RunStep::Waiting) {
        let vm = state.vm(row.vm);
        // A VM that was migrated to another host gets no new recovery points, so it cannot use rounds.
        let location = hosts.locate(row.vm);
        let has_migrated = |replica_host| {
            let has_left = !hosts.unreachable.contains(&replica_host)
                && !location.runs_on.contains(&replica_host)
                && !location.off_on.contains(&replica_host);
            location.runs_on.iter().any(|host| *host != replica_host) || (has_left && !location.off_on.is_empty())
        };
        let failover = vm.failover().filter(|failover| !has_migrated(failover.host));
        let is_eligible = vm.peer() == Some(&run.peer) && state.vm(row.vm).may_leave_in_rounds();
        row.progress.point = failover.filter(|_| is_eligible).map(|failover| failover.point);
    }
}

/// At the home site, unmarks the VMs whose hosts cannot write rounds, and adds the reasons to the plan's notes.
pub(in crate::site) async fn confirm_rounds(
    context: &AgentContext,
    state: &State,
    plan: &mut RunPlan,
    disks: &BTreeMap<VmId, Vec<DiskSpec>>,
) {
    let ask = async |row: &mut RunVm| {
        let disks = disks.get(&row.vm).or(state.vm(row.vm).spec().map(|spec| &spec.disks))?.clone();
        let request = MemberRequest::TakesRounds(row.vm, disks);
        // An unreachable host does not rule out rounds, because the run waits for the host.
        let why = ask_node(context, state.vm(row.vm).inbound_host()?, request, PLAN_TIMEOUT / 2)
            .await
            .err()
            .filter(|why| !why.is_retryable() && why.code != codes::CONSENT_NEEDED)?;
        row.progress.point = None;
        (why.code != codes::NOT_SUPPORTED)
            .then(|| (row.vm, format!("the VM needs a replica at the home site to fail back, because {}", why.message)))
    };
    let proposed = plan.run.vms.iter_mut().filter(|row| row.progress.point.is_some());
    plan.notes.extend(join_bounded(proposed.map(ask).collect()).await.into_iter().flatten());
}

/// Returns the copy of `run` to send to the other site, edited so that it cannot start a VM that is failed over here.
pub(in crate::site) fn half_for_peer(state: &State, run: &SiteRun) -> SiteRun {
    let mut half = run.clone().bounded();
    for row in half.vms.iter_mut().filter(|row| !run.arrives && state.vm(row.vm).is_failed_over()) {
        row.progress.failover = None;
    }
    // Hide `GIVEN_BACK` if this site has since taken the VM over, or the other site would start the VM too.
    for row in half.vms.iter_mut().filter(|row| run.arrives && state.vm(row.vm).takeover_here().is_some()) {
        row.progress.fault.take_if(|fault| fault.code == codes::GIVEN_BACK);
    }
    half
}
