//! Maps each `failover` subcommand to the step that it commits, and identifies the errors whose remedy should be the
//! VM's suggested next step.

use landfall_api::shapes::failover::FailoverAction;
use landfall_proto::id::{Epoch, VmId};
use landfall_proto::level::Since;
use landfall_proto::model::{
    Action, Command, FailbackStep, FailoverId, FailoverState, FailoverStep, HistoryStep, Loss, LossIfDied, PointName,
    Replica, Right, Side, SiteChange, StayChange, StayStep,
};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::VmRecord;

use crate::codes;

/// Returns the command that commits a history `step` of `vm`.
pub fn history_command(vm: VmId, step: HistoryStep) -> Command {
    Command::Site(Box::new(SiteChange::History(vm, step)))
}

/// Returns the command that commits a `step` in the failed-over period (stay) of `vm`.
pub fn stay_command(vm: VmId, step: StayStep) -> Command {
    history_command(vm, HistoryStep::Stay(step))
}

/// Returns the command that commits a `change` of the failed-over `vm`, provided that `run` still identifies its
/// running instance.
pub fn change_command(vm: VmId, run: FailoverId, change: StayChange) -> Command {
    stay_command(vm, StayStep::Change(run, change))
}

/// The parameters of a failover step, in addition to the VM's record.
#[derive(Clone, Debug)]
pub struct FailoverParams {
    /// The ID to use if the step starts a new failover.
    pub new_id: FailoverId,
    /// The recovery point to start from.
    pub point: Option<PointName>,
    /// The data that an unplanned failover loses.
    pub loss: Loss,
    /// The data loss if the VM's primary site died when it became unreachable.
    pub if_died: Option<LossIfDied>,
    /// The site whose version of the VM is kept after a split brain.
    pub keep: Option<Side>,
    /// Whether a cancel proceeds without the VM's host.
    pub force: bool,
    /// The other site's answer about which site may run the VM, if that is unknown here.
    pub right: Right,
}

impl FailoverParams {
    /// Creates parameters with no recovery point or loss estimate.
    pub fn new(new_id: FailoverId, keep: Option<Side>, force: bool) -> Self {
        Self { new_id, point: None, loss: Loss::default(), if_died: None, keep, force, right: Right::Unknown }
    }
}

/// Returns the error for a command that requires an existing failover.
pub fn no_failover_error(vm: VmId) -> Refusal {
    Refusal::new(Class::NotFound, codes::NO_FAILOVER, format!("there is no failover of VM {vm}"))
        .field("vm")
        .remedy("check `landfall failover status VM`, and run the command at the site that started the failover")
}

/// Returns the error for a command that requires a replica at this site.
pub fn no_replica_error(vm: VmId) -> Refusal {
    Refusal::new(Class::NotFound, codes::NO_REPLICA, format!("this site has no replica of VM {vm}"))
        .field("vm")
        .remedy("run the command at the replica's site")
}

/// Returns the error for a failover to point `wanted` when `vm` already runs at this site with newer data.
pub fn newer_data_error(state: &State, vm: VmId, wanted: u64) -> Refusal {
    let failover_command = state.vm(vm).advise(Action::Unplanned).point(wanted).force();
    let remedy = match state.vm(vm).failover() {
        Some(failover) if failover.state == FailoverState::Running => {
            format!("run {}, then {failover_command}", state.vm(vm).advise(Action::Cancel).wait())
        }
        _ => format!("run {failover_command} to stop the VM and restart it from that time"),
    };
    Refusal::new(
        Class::Refused,
        codes::RUNS_FROM_LATER,
        "the VM is already running at this site, with data newer than the requested time",
    )
    .remedy(remedy)
}

/// Returns true if `failover resolve` decides which site may run `vm` when that is unknown, rather than resolving a
/// split brain.
pub fn resolves_unknown_right(vm: &VmRecord<'_>) -> bool {
    vm.unknown_right().is_some() && vm.rival().is_none()
}

/// Returns the step that `action` commits. Fails for `discard`, which commits none.
pub fn failover_step(
    vm: &VmRecord<'_>,
    replica: Option<&Replica>,
    action: FailoverAction,
    params: &FailoverParams,
) -> Result<FailoverStep, Refusal> {
    let FailoverParams { new_id: id, loss, right, .. } = *params;
    let failover = || vm.failover().map(|failover| failover.id).ok_or_else(|| no_failover_error(vm.id));
    let start_point = || -> Result<(Epoch, PointName), Refusal> {
        let epoch = replica.ok_or_else(|| no_replica_error(vm.id))?.epoch;
        Ok((epoch, params.point.ok_or_else(|| Refusal::not_found("point", "newest"))?))
    };
    Ok(match action {
        FailoverAction::Test => start_point().map(|(epoch, point)| FailoverStep::Test { epoch, id, point })?,
        FailoverAction::StopTest => FailoverStep::EndTest { id: vm.test().ok_or_else(|| no_failover_error(vm.id))?.id },
        FailoverAction::Planned => FailoverStep::Depart { id },
        FailoverAction::Unplanned => {
            let (epoch, point) = start_point()?;
            FailoverStep::Unplanned { epoch, id, point, loss, if_died: Since(params.if_died) }
        }
        FailoverAction::Complete => FailoverStep::Complete { id: failover()? },
        FailoverAction::Reverse => FailoverStep::Reverse { id: failover()? },
        FailoverAction::Cancel => match vm.departure() {
            Some(departure) => FailoverStep::Recall { id: departure.id },
            None if params.force => FailoverStep::GiveUp { id: failover()? },
            None => FailoverStep::Withdraw { id: failover()? },
        },
        FailoverAction::Resolve => match (params.keep, vm.rival()) {
            (None, _) => return Err(missing_keep_error()),
            (Some(keep), _) if resolves_unknown_right(vm) => {
                FailoverStep::Decide { keep, right, begin: start_point().ok() }
            }
            (Some(keep), Some(rival)) => FailoverStep::Resolve { id: rival.id, keep },
            (Some(Side::There), None) => FailoverStep::Abandon { id: failover()?, decided_there: false },
            // The other site gives up its version, so nothing changes at this site.
            (Some(Side::Here), None) => FailoverStep::Start { id: failover()? },
        },
        FailoverAction::Discard => return Err(no_failover_error(vm.id)),
    })
}

/// Returns the error for `resolve` without `--keep`.
pub fn missing_keep_error() -> Refusal {
    Refusal::invalid("keep", "", "choose the site whose VM is kept: `here` or `there`")
}

/// Returns true if `refusal` means that the command was run at the wrong site, or is unsuitable for a VM that is down.
pub fn is_misplaced(vm: &VmRecord<'_>, action: FailoverAction, refusal: &Refusal) -> bool {
    match (action, refusal.code.as_str()) {
        (
            FailoverAction::Planned,
            codes::NO_PRIMARY | codes::NO_QUORUM | codes::OWNER_UNREACHABLE | codes::NOT_OWNER,
        ) => true,
        // An unplanned failover loses data, so do not suggest it while a node still has the VM.
        (FailoverAction::Planned, codes::NOT_REPLICATING) => {
            vm.primary().is_some_and(|primary| primary.sender.is_none())
        }
        (FailoverAction::Unplanned, codes::NO_REPLICA) => true,
        _ => false,
    }
}

/// Returns the command that commits a `step` of the failback of `vm`.
pub fn failback_command(vm: VmId, step: FailbackStep) -> Command {
    history_command(vm, HistoryStep::Failback(step))
}
