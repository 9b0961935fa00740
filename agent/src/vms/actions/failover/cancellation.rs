//! Plans `failover cancel`, and checks whether the host that runs the VM is reachable.

use landfall_proto::id::{MemberId, VmId};
use landfall_proto::model::Action;
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use crate::codes;
use crate::decide::vms::next_step::lost_host_remedy;
use crate::decide::vms::verb::no_failover_error;
use crate::node::{members::member_view, network::connectivity};
use crate::vms::actions::lost_instances::is_lost_and_off;
use crate::vms::census::{fetch_vm_stats, member_name};
use crate::vms::context::AgentContext;
use landfall_api::shapes::failover::FailoverPlan;

/// Adds the cancellation's steps and warnings to `plan`. `force` proceeds without the VM's host, and is rejected if
/// that host is reachable and still has the VM's images.
pub(crate) async fn prepare(
    context: &AgentContext,
    state: &State,
    vm: VmId,
    force: bool,
    plan: &mut FailoverPlan,
) -> Result<(), Refusal> {
    let force_error = |code: &str, message: String| Refusal::new(Class::Refused, code, message).field("force");
    if state.vm(vm).departure().is_some() {
        if force {
            let message = format!(
                "--force does not apply here, because {} was failed over from this site and is not running on \
                 any of its hosts",
                plan.name
            );
            return Err(
                force_error(codes::NOT_HERE, message).remedy("run the command without --force, or at the other site")
            );
        }
        plan.steps.push(
            "cancel the planned failover and keep the VM here, unless the other site has already taken it over"
                .to_owned(),
        );
        return Ok(());
    }
    let failover = state.vm(vm).failover().ok_or_else(|| no_failover_error(vm))?;
    let node = member_name(state, failover.host);
    let is_reachable = is_host_reachable(context, failover.host, vm).await;
    plan.node = Some(node.clone());
    if !force {
        plan.steps
            .push("stop the VM, save what it wrote since the failover as a branch, and resume replication".to_owned());
        if !is_reachable {
            let remedy = lost_host_remedy(state, vm);
            plan.warnings.push(format!(
                "the VM's host {node} does not answer, so the failover will not be cancelled until that host is \
                 back; {remedy}"
            ));
        }
        return Ok(());
    }
    if is_reachable && !is_lost_and_off(context, state, vm).await {
        let message = format!("--force is only for a lost host, but {node}, which runs {}, is reachable", plan.name);
        return Err(force_error(codes::NODE_ANSWERS, message)
            .remedy("repeat the command without --force, so that the host stops the VM"));
    }
    plan.steps.push(format!("discard everything that the VM wrote on {node} since the failover"));
    if state.vm(vm).first_own_point().is_some()
        && state.vm(vm).replica().is_some_and(|replica| replica.in_sync.len() > 1)
    {
        plan.warnings.push(format!(
            "to restart the VM on another host and keep what it wrote, run {} instead",
            Action::SiteFailover.bare().lost_host(&node)
        ));
    }
    plan.steps
        .push("continue with another copy of the replica; if there is none, get a new one from the primary".to_owned());
    if !is_reachable {
        plan.warnings.push(format!(
            "make sure that {node} is powered off and stays off; otherwise the VM may end up running on two \
             hosts at once (split brain)"
        ));
    }
    Ok(())
}

/// Returns true if this host or another one reaches `host`. A missed query about `vm` does not show that the host is
/// lost: it may be busy, or only the link from this host may have failed.
async fn is_host_reachable(context: &AgentContext, host: MemberId, vm: VmId) -> bool {
    if fetch_vm_stats(context, host, vm).await.is_some() {
        return true;
    }
    let live = member_view::liveness(&context.node);
    connectivity::probe_suspect(&context.node, host, &live).await
}
