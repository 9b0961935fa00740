//! Ensures that a failover starts from intact data whenever an intact copy exists.
//!
//! A recovery point that is damaged on the replica host is first repaired from another copy. If that fails, a node with
//! an intact copy becomes the replica host.

use landfall_api::events::Happening;
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::message::control::{Point, PointState, ReplicaFigures};
use landfall_proto::model::{Command, Replica};
use landfall_proto::{Class, Code, Refusal};
use landfall_store::State;

use super::{FailoverAction, FailoverRequest, PreparedAction};
use crate::codes;
use crate::decide::replica_host::points::nodes_with_intact;
use crate::vms::actions::verification::{self, START_FIRST_SECONDS};
use crate::vms::census::{copy_reports, member_name};
use crate::vms::context::AgentContext;

/// Plans the verification of the chosen point, which has no known damage.
pub(super) fn plan_verification(
    replica: &Replica,
    point: &Point,
    request: &FailoverRequest,
    prepared: &mut PreparedAction,
) {
    prepared.plan.verified_at = point.verified_at.map(Into::into);
    let images = &replica.vm.launch.images;
    let copies_all_disks =
        replica.vm.disks.iter().all(|disk| images.iter().any(|image| image.raw && image.target == disk.target));
    if point.verified_at.is_some() || copies_all_disks {
        return;
    }
    if request.skip_verify {
        let message = "the recovery point is unverified: it has not been read back since it was created";
        prepared.plan.warnings.push(message.to_owned());
    } else {
        let step = match request.action == FailoverAction::Unplanned {
            true => format!(
                "verify the recovery point for up to {START_FIRST_SECONDS}s, and finish verifying while the VM runs"
            ),
            false => "verify the recovery point against its checksums".to_owned(),
        };
        prepared.plan.steps.insert(0, step);
        prepared.verify_on = Some(replica.host);
    }
}

/// Plans the repair of a damaged point from another node's intact copy. If there is no such copy, adds a blocker, or
/// only a warning if `request` is forced and no disk is copied to a raw image.
pub(super) async fn plan_repair(
    context: &AgentContext,
    state: &State,
    replica: &Replica,
    replica_report: &ReplicaFigures,
    point: &Point,
    request: &FailoverRequest,
    prepared: &mut PreparedAction,
) {
    let reports: Vec<_> = copy_reports(context, replica).await;
    let intact = nodes_with_intact(point, reports.iter().map(|(member, figures)| (*member, figures.points.as_slice())));
    let host_figures = member_name(state, replica.host);
    if let Some(other) = intact.first() {
        let other = member_name(state, *other);
        let step = format!(
            "repair the recovery point, which is damaged on {host_figures}, from the copy on {other}; if that fails, \
             {other} becomes the replica host"
        );
        prepared.plan.steps.insert(0, step);
        prepared.verify_on = Some(replica.host);
    } else if request.force && !copies_raw_images(replica) {
        prepared
            .plan
            .warnings
            .push("the recovery point is damaged, so the VM will start with corrupt data on its disks".to_owned());
    } else {
        prepared.blockers.push(damaged_everywhere_error(replica, replica_report, point, request.action));
    }
}

/// Returns true if a failover copies any disk to a raw image. Copying verifies hashes, so it fails on damage.
fn copies_raw_images(replica: &Replica) -> bool {
    replica.vm.launch.images.iter().any(|image| image.raw)
}

/// Returns the error for a point that is damaged on every reachable node.
fn damaged_everywhere_error(
    replica: &Replica,
    replica_report: &ReplicaFigures,
    point: &Point,
    action: FailoverAction,
) -> Refusal {
    let (vm, damage) =
        (replica.vm.id, replica_report.damage.as_deref().unwrap_or("run `landfall point list VM` for details"));
    let message =
        format!("recovery point {} is damaged on every reachable host that stores it: {damage}", point.sequence);
    let intact = replica_report.points.iter().rev().find(|other| other.state == PointState::Listed);
    let intact = intact.map_or_else(
        || "start the hosts that are down: one of them may have an intact copy".to_owned(),
        |intact| format!("add --point {} to use the newest intact recovery point", intact.sequence),
    );
    // The copies may be damaged in different places. A repair then loses nothing, unlike the other choices.
    let intact = match replica.in_sync.len() > 1 {
        true => format!(
            "run `landfall point verify {vm} --point {} --wait` to try a repair from the other copy, then repeat the \
             command; if the damage remains, {intact}",
            point.sequence
        ),
        false => intact,
    };
    let remedy = match action == FailoverAction::Unplanned && !copies_raw_images(replica) {
        true => {
            format!("{intact}; or run `landfall failover unplanned {vm} --force` to start the VM despite the damage")
        }
        false => intact,
    };
    Refusal::new(Class::Refused, Code::Damaged.word(), message).field("point").remedy(remedy)
}

/// Verifies the chosen point on the replica host, which also repairs it. If damage remains, hands the replica to a node
/// with an intact copy. Failing that, `force` accepts the damage unless a disk must be copied.
pub(super) async fn ensure_intact(
    context: &AgentContext,
    vm: VmId,
    host: MemberId,
    point: &Point,
    request: &FailoverRequest,
) -> Result<(), Refusal> {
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
            .remedy(format!("run `landfall failover test {vm} --stop` to stop the test, then repeat the command")));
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
