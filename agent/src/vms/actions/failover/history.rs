//! Test and unplanned failovers from an older recovery point of a VM that is already at this site.

use landfall_api::shapes::failover::{FailoverAction, FailoverRequest};
use landfall_proto::id::VmId;
use landfall_proto::message::control::PointState;
use landfall_proto::model::{FailoverState, FailoverStep, HistoryStep, Replica, Rewind};
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use super::{PreparedAction, empty_plan, intact_point, plan_verification, point_not_found_error, select_point};
use crate::codes;
use crate::decide::vms::verb::{self, FailoverParams};
use crate::vms::actions::failover::readable_points::readable_report;
use crate::vms::actions::rewind_points;
use crate::vms::census::member_name;
use crate::vms::context::AgentContext;
use crate::vms::status::history::former_replica_with;

/// Returns true if `request` names an older recovery point of a VM that is at this site.
///
/// Except for tests, returns false while a failover is not final (it must be cancelled instead), and for the point that
/// the failover started from, so that a repeated command does not restart the VM.
pub(super) fn targets_older_point(state: &State, vm: VmId, request: &FailoverRequest) -> bool {
    let Some(point) = request.point.filter(|_| state.vm(vm).has_vm_itself()) else { return false };
    request.action == FailoverAction::Test
        || state
            .vm(vm)
            .failover()
            .is_none_or(|failover| failover.state != FailoverState::Running && failover.point.sequence != point)
}

pub(super) async fn prepare(
    context: &AgentContext,
    state: &State,
    vm: VmId,
    request: &FailoverRequest,
    prepared: &mut PreparedAction,
) -> Result<(), Refusal> {
    let (replica, points) = match state.vm(vm).replica() {
        Some(replica) => (replica.clone(), readable_report(context, state, replica).await?.points),
        None => former_replica_with(context, vm, request.point).await?,
    };
    let listed =
        points.iter().find(|point| Some(point.sequence) == request.point && point.state != PointState::Unreachable);
    let point = listed.ok_or_else(|| point_not_found_error(&points, request.point))?;
    let (vm_name, number) = (&replica.vm.name, point.sequence);
    select_point(context, &replica, &points, point, prepared).await;
    prepared.plan.node = Some(member_name(state, replica.host));
    prepared.plan.steps = match request.action {
        FailoverAction::Test => vec![format!("start recovery point {number} as '{vm_name} - Test', without a network")],
        _ => vec![
            format!("stop {vm_name} at this site, and save its current disks as a branch"),
            format!(
                "start the VM from recovery point {number}; it is not replicated until you run `landfall \
                 failover reverse {vm}`"
            ),
        ],
    };
    if point.state == PointState::Damaged {
        let damaged =
            Refusal::new(Class::Refused, codes::DAMAGED, format!("recovery point {number} is damaged")).field("point");
        return Err(damaged.remedy(format!("choose another recovery point from `landfall point list {vm}`")));
    }
    if request.action == FailoverAction::Unplanned && !request.force {
        let message = format!(
            "{vm_name} is already running at this site, and recovery point {number} is older than its \
                 current state"
        );
        let remedy = "add --force to restart the VM from that point; its current disks will be saved as a branch";
        return Err(Refusal::new(Class::Refused, codes::RUNS_HERE, message).field("force").remedy(remedy));
    }
    if request.action == FailoverAction::Unplanned {
        prepared.plan.warnings.extend(Box::pin(rewind_points::dropped_data_warnings(context, vm, number)).await?);
    }
    plan_verification(&replica, point, request, prepared);
    prepared.former_replica = Some(replica);
    Ok(())
}

/// Returns the failover step for `action`, and the `HistoryStep` to commit instead if the plain step does not say
/// enough.
pub(super) fn build_step(
    state: &State,
    vm: VmId,
    action: FailoverAction,
    prepared: &PreparedAction,
) -> Result<(FailoverStep, Option<HistoryStep>), Refusal> {
    let record = state.vm(vm);
    let replica = prepared.former_replica.as_ref().or(record.replica());
    let step = verb::failover_step(&record, replica, action, &prepared.choice)?;
    let history_step = match (&step, prepared.former_replica.clone()) {
        (&FailoverStep::Test { id, point, .. }, Some(older)) => Some(HistoryStep::Test { id, point, node: older.host }),
        (&FailoverStep::Unplanned { id, point, loss, .. }, Some(Replica { host: node, storage, trust_group, .. })) => {
            Some(HistoryStep::Rewind(Box::new(Rewind { id, point, loss, node, storage, trust_group })))
        }
        (FailoverStep::Unplanned { .. }, None) if prepared.is_recovery => {
            Some(HistoryStep::Recover(Box::new(step.clone())))
        }
        (&FailoverStep::Depart { id }, _) if prepared.choice.force => Some(HistoryStep::DepartOvercommitted(id)),
        _ => None,
    };
    Ok((step, history_step))
}

/// Builds the `Rewind` that restarts `vm` at this site from point `number`. With `verify`, first verifies the point.
pub(crate) async fn prepare_rewind(
    context: &AgentContext,
    vm: VmId,
    number: u64,
    verify: bool,
) -> Result<Rewind, Refusal> {
    let state = context.node.state();
    let request = FailoverRequest { point: Some(number), force: true, ..FailoverAction::Unplanned.into() };
    let mut prepared = empty_plan(context, &state, vm, &request);
    Box::pin(rewind_points::materialize_requested(context, vm, Some(number))).await?;
    prepare(context, &state, vm, &request, &mut prepared).await?;
    if let Some((point, member)) = prepared.chosen_point.as_ref().zip(prepared.verify_on).filter(|_| verify) {
        intact_point::ensure_intact(context, vm, member, point, &request).await?;
    }
    let FailoverParams { new_id: id, point, loss, .. } = prepared.choice;
    let (point, Replica { host: node, storage, trust_group, .. }) =
        point.zip(prepared.former_replica).ok_or_else(|| verb::no_replica_error(vm))?;
    Ok(Rewind { id, point, loss, node, storage, trust_group })
}
