//! `failover resolve` for a VM whose right to run is unknown since `cluster recover`.

use landfall_proto::id::VmId;
use landfall_proto::model::{PointName, Right, Side};
use landfall_store::State;

use crate::decide::vms::verb::Choice;
use crate::failover::two_versions::rights;
use crate::vms::context::AgentContext;
use crate::vms::peer::release;
use crate::vms::status::census::{name, newest};
use landfall_api::shapes::failover::FailoverPlan;

/// Fills in what a decision would do, and what its step needs.
pub(crate) async fn prepare(
    context: &AgentContext,
    state: &State,
    vm: VmId,
    choice: &mut Choice,
    plan: &mut FailoverPlan,
) {
    let Some(keep) = choice.keep else { return };
    let right = match rights::ask(&context.node, state, vm, false).await {
        Ok(right) => right,
        Err(refusal) => {
            plan.warnings.push(format!("the other site does not answer: {}", refusal.message));
            Right::Unknown
        }
    };
    (choice.right, choice.point) = (right, begin_with(context, state, vm, plan).await);
    plan.steps = steps(state, vm, keep, &right).into_iter().map(str::to_owned).collect();
    if state.vm(vm).unknown_right.is_some_and(|mark| mark.lost_run) && keep == Side::Here {
        plan.warnings.push("make sure that the host that ran it is off: the VM may still run there".to_owned());
    }
}

/// The newest point of a replica here.
async fn begin_with(context: &AgentContext, state: &State, vm: VmId, plan: &mut FailoverPlan) -> Option<PointName> {
    let replica = state.replicas.get(&vm)?;
    plan.node = Some(name(state, replica.holder));
    let holder = release::holder_of(context, state, replica).await.ok()?;
    let point = newest(&holder.points)?;
    plan.point = Some(point.sequence);
    plan.taken_at = Some(point.taken_at.into());
    Some(PointName { sequence: point.sequence, root: point.root })
}

fn steps(state: &State, vm: VmId, keep: Side, right: &Right) -> Vec<&'static str> {
    let (primary, runs) = (state.primaries.contains(&vm), state.vm(vm).is_failed_over());
    match (keep, primary, runs) {
        (Side::Here, true, _) => vec![
            "the VM may be started here again",
            "the other site is notified; if it has taken the VM over, there are two versions, and you must choose \
             one",
        ],
        (Side::There, true, _) => vec!["the VM is stopped here and cannot be started; its disks are kept"],
        (Side::Here, false, true) => vec!["the failed-over VM continues here, or is started here from its point"],
        (Side::Here, false, false) => vec!["take the VM over, and start it from the newest point here"],
        (Side::There, false, true) => {
            vec!["the failed-over VM is stopped here; what it wrote is kept as a branch beside the replica"]
        }
        (Side::There, false, false) if matches!(right, Right::Released { .. }) => {
            vec!["decline to take the VM over: the other site may run it again"]
        }
        (Side::There, false, false) => vec!["the replica remains a replica; the other site may run the VM"],
    }
}
