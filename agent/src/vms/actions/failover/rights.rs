//! `failover resolve` after `cluster recover`, when this site no longer knows which site may run a VM.

use landfall_api::shapes::failover::FailoverPlan;
use landfall_proto::id::VmId;
use landfall_proto::model::{PointName, Right, Side};
use landfall_store::State;

use crate::decide::replica_host::points::newest_reachable;
use crate::decide::vms::verb::FailoverParams;
use crate::failover::split_brain::rights;
use crate::vms::census::member_name;
use crate::vms::context::AgentContext;
use crate::vms::peer::release;

/// Asks the other site who may run the VM, and fills in `choice` and `plan` for the operator's decision.
pub(crate) async fn prepare(
    context: &AgentContext,
    state: &State,
    vm: VmId,
    choice: &mut FailoverParams,
    plan: &mut FailoverPlan,
) {
    let Some(keep) = choice.keep else { return };
    let right = match rights::query_right(&context.node, state, vm, false).await {
        Ok(right) => right,
        Err(refusal) => {
            plan.warnings.push(format!("the other site does not answer: {}", refusal.message));
            Right::Unknown
        }
    };
    (choice.right, choice.point) = (right, select_start_point(context, state, vm, plan).await);
    plan.steps = plan_steps(state, vm, keep, &right).into_iter().map(str::to_owned).collect();
    if state.vm(vm).unknown_right().is_some_and(|mark| mark.lost_instance) && keep == Side::Here {
        plan.warnings.push(
            "make sure that the VM's previous host is powered off, because the VM may still be running on it"
                .to_owned(),
        );
    }
}

/// Returns the newest recovery point of this site's replica, and records it in `plan`.
async fn select_start_point(
    context: &AgentContext,
    state: &State,
    vm: VmId,
    plan: &mut FailoverPlan,
) -> Option<PointName> {
    let replica = state.vm(vm).replica()?;
    plan.node = Some(member_name(state, replica.host));
    let report = release::replica_report(context, state, replica).await.ok()?;
    let point = newest_reachable(&report.points)?;
    plan.point = Some(point.sequence);
    plan.taken_at = Some(point.taken_at.into());
    Some(PointName { sequence: point.sequence, root: point.root })
}

fn plan_steps(state: &State, vm: VmId, keep: Side, right: &Right) -> Vec<&'static str> {
    let (is_primary, is_failed_over) = (state.vm(vm).primary().is_some(), state.vm(vm).is_failed_over());
    match (keep, is_primary, is_failed_over) {
        (Side::Here, true, _) => vec![
            "the VM may be started here again",
            "the other site is notified; if it has already taken the VM over (split brain), you must choose \
             which version to keep",
        ],
        (Side::There, true, _) => vec!["the VM is stopped at this site and blocked from starting; its disks are kept"],
        (Side::Here, false, true) => {
            vec!["the failed-over VM keeps running here, or is started here from its recovery point"]
        }
        (Side::Here, false, false) => {
            vec!["take the VM over, and start it from the newest recovery point at this site"]
        }
        (Side::There, false, true) => {
            vec!["the failed-over VM is stopped here, and what it wrote is saved as a branch"]
        }
        (Side::There, false, false) if matches!(right, Right::Released { .. }) => {
            vec!["decline to take the VM over: the other site may run it again"]
        }
        (Side::There, false, false) => vec!["this site keeps only a replica, and the other site may run the VM"],
    }
}
