//! Ensures that a failover starts from intact data whenever an intact copy exists.
//!
//! A recovery point that is damaged on the replica host is first repaired from another copy. If that fails, a node with
//! an intact copy becomes the replica host.

use landfall_api::events::Happening;
use landfall_proto::message::control::PointState;
use landfall_proto::model::{Action, Command};
use landfall_proto::{Class, Code, Refusal};

use super::{FailoverAction, FailoverRequest};
use crate::codes;
use crate::decide::plan::PlannedVm;
use crate::decide::plan::start::copies_raw_images;
use crate::decide::replica_host::points::nodes_with_intact;
use crate::vms::actions::verification;
use crate::vms::census::{copy_reports, member_name};
use crate::vms::context::AgentContext;

/// Verifies the chosen point on the replica host, which also repairs it. If damage remains, hands the replica to a node
/// with an intact copy. Failing that, `force` accepts the damage unless a disk must be copied.
pub(super) async fn ensure_intact(
    context: &AgentContext,
    plan: &PlannedVm,
    request: &FailoverRequest,
) -> Result<(), Refusal> {
    let (vm, Some((host, point))) = (plan.vm, plan.to_verify()) else { return Ok(()) };
    let start_early = point.state != PointState::Damaged && request.action == FailoverAction::Unplanned;
    let verify_on = |member| {
        verification::verify_before_failover(
            context,
            vm,
            member,
            point,
            request.wait_seconds,
            start_early && member == host,
        )
    };
    let refusal = match request.skip_verify {
        // With `skip_verify`, only points with known damage get here.
        true => verification::damaged_point_error(point, "the damage was found when the point was last read back"),
        false => match verify_on(host).await {
            Ok(()) => return Ok(()),
            Err(refusal) => refusal,
        },
    };
    if Code::of(&refusal) != Some(Code::Damaged) || context.node.state().vm(vm).has_vm_itself() {
        return Err(refusal);
    }
    let state = context.node.state();
    let replica = state.vm(vm).replica().ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))?;
    if state.vm(vm).test().is_some() {
        let message = format!("{}; the point cannot be repaired while a test failover is using it", refusal.message);
        return Err(Refusal::new(Class::Refused, codes::TEST_RUNNING, message)
            .field("point")
            .remedy(format!("run {} to stop the test, then repeat the command", Action::StopTest.of(vm))));
    }
    let reports = copy_reports(context, replica).await;
    for member in nodes_with_intact(point, reports.iter().map(|(member, figures)| (*member, figures.points.as_slice())))
    {
        if !request.skip_verify
            && let Err(refusal) = verify_on(member).await
        {
            tracing::info!(%vm, %member, %refusal, "the recovery point is damaged in another copy of the replica too");
            continue;
        }
        let command = Command::Handover { vm, epoch: replica.epoch, to: Some(member) };
        context.node.proposer.commit(command).await?;
        let (from, to) = (member_name(&state, host), member_name(&state, member));
        let message = format!(
            "{to} is now the replica host of {}, because the recovery point is damaged on {from}; \
             check the storage of {from}",
            replica.vm.name
        );
        context.node.events.record(Happening::warning("replica_moved", message).vm(vm).node(&to));
        return Ok(());
    }
    if request.force && !copies_raw_images(replica) { Ok(()) } else { Err(refusal) }
}
