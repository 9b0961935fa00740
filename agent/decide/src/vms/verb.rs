//! The step that a verb of `failover` commits, and which of its refusals call for the VM's next step as their remedy.

use landfall_api::shapes::failover::FailoverAction;
use landfall_proto::id::{Epoch, VmId};
use landfall_proto::level::{Form, Since};
use landfall_proto::model::{
    Command, FailbackStep, FailoverStep, HistoryStep, Loss, LossIfDied, PointName, PromotionId, PromotionState, Right,
    Side, SiteChange, StayChange, StayStep,
};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::VmRecord;

use crate::codes;

/// The command that commits `step`.
pub fn command_of(vm: VmId, step: HistoryStep) -> Command {
    Command::Site(Form, Box::new(SiteChange::History(Form, vm, step)))
}

/// The command for a `step` of the failed-over `vm`.
pub fn stay_command(vm: VmId, step: StayStep) -> Command {
    command_of(vm, HistoryStep::Stay(Form, step))
}

/// The command for a `change` of the failed-over `vm`, as long as `run` is its present one.
pub fn change_command(vm: VmId, run: PromotionId, change: StayChange) -> Command {
    stay_command(vm, StayStep::Change(Form, run, change))
}

/// What a step needs beside the VM's record.
#[derive(Clone, Debug)]
pub struct Choice {
    /// The id of a failover that begins.
    pub fresh: PromotionId,
    /// The point to begin with.
    pub point: Option<PointName>,
    /// What an unplanned failover gives up.
    pub loss: Loss,
    /// The same if the VM's site is dead.
    pub if_died: Option<LossIfDied>,
    /// The branch to keep.
    pub keep: Option<Side>,
    /// Whether a cancel goes on without the VM's node.
    pub force: bool,
    /// What the other cluster says of a right that is unknown here.
    pub right: Right,
}

impl Choice {
    /// Nothing is chosen yet.
    pub fn new(fresh: PromotionId, keep: Option<Side>, force: bool) -> Self {
        Self { fresh, point: None, loss: Loss::default(), if_died: None, keep, force, right: Right::Unknown }
    }
}

/// The refusal of a verb that needs a failover.
pub fn no_failover(vm: VmId) -> Refusal {
    Refusal::new(Class::NotFound, codes::NO_FAILOVER, format!("there is no failover of VM {vm}"))
        .field("vm")
        .remedy("check `landfall failover status VM`, and run the command at the site that started the failover")
}

/// The refusal of a verb that needs a replica.
pub fn no_replica(vm: VmId) -> Refusal {
    Refusal::new(Class::NotFound, codes::NO_REPLICA, format!("this site has no replica of VM {vm}"))
        .field("vm")
        .remedy("run the command at the replica's site")
}

/// Why a failover to the point `wanted` does not take `vm`, which is at this site with a later content.
pub fn runs_from_later(state: &State, vm: VmId, wanted: u64) -> Refusal {
    let again = format!("`landfall failover unplanned {vm} --point {wanted} --force`");
    let remedy = match state.vm(vm).promotion {
        Some(promotion) if promotion.state == PromotionState::Running => {
            format!("run `landfall failover cancel {vm} --wait`, then {again}")
        }
        _ => format!("run {again} to stop the VM and restart it from that time"),
    };
    Refusal::new(
        Class::Refused,
        codes::RUNS_FROM_LATER,
        "the VM is already running at this site, with data newer than the requested time",
    )
    .remedy(remedy)
}

/// Whether `resolve` decides the right to run `vm`, and not between branches.
pub fn resolves_the_right(vm: &VmRecord<'_>) -> bool {
    vm.unknown_right.is_some() && vm.rival.is_none()
}

/// The step that `action` commits. `discard` commits none.
pub fn step(vm: &VmRecord<'_>, action: FailoverAction, choice: &Choice) -> Result<FailoverStep, Refusal> {
    let Choice { fresh: id, loss, right, .. } = *choice;
    let promotion = || vm.promotion.map(|promotion| promotion.id).ok_or_else(|| no_failover(vm.id));
    let begin = || -> Result<(Epoch, PointName), Refusal> {
        let epoch = vm.replica.ok_or_else(|| no_replica(vm.id))?.epoch;
        Ok((epoch, choice.point.ok_or_else(|| Refusal::not_found("point", "newest"))?))
    };
    Ok(match action {
        FailoverAction::Test => begin().map(|(epoch, point)| FailoverStep::Test { epoch, id, point })?,
        FailoverAction::StopTest => FailoverStep::EndTest { id: vm.test.ok_or_else(|| no_failover(vm.id))?.id },
        FailoverAction::Planned => FailoverStep::Depart { id },
        FailoverAction::Unplanned => {
            let (epoch, point) = begin()?;
            FailoverStep::Promote { epoch, id, point, loss, if_died: Since(choice.if_died) }
        }
        FailoverAction::Complete => FailoverStep::Complete { id: promotion()? },
        FailoverAction::Reverse => FailoverStep::Reverse { id: promotion()? },
        FailoverAction::Cancel => match vm.departure {
            Some(departure) => FailoverStep::Recall { id: departure.id },
            None if choice.force => FailoverStep::GiveUp { id: promotion()? },
            None => FailoverStep::Withdraw { id: promotion()? },
        },
        FailoverAction::Resolve => match (choice.keep, vm.rival) {
            (None, _) => return Err(no_choice()),
            (Some(keep), _) if resolves_the_right(vm) => FailoverStep::Decide { keep, right, begin: begin().ok() },
            (Some(keep), Some(rival)) => FailoverStep::Resolve { id: rival.id, keep },
            (Some(Side::There), None) => FailoverStep::Abandon { id: promotion()?, decided_there: false },
            // The other cluster gives way: nothing changes here.
            (Some(Side::Here), None) => FailoverStep::Start { id: promotion()? },
        },
        FailoverAction::Discard => return Err(no_failover(vm.id)),
    })
}

/// The refusal of `resolve` without `--keep`.
pub fn no_choice() -> Refusal {
    Refusal::invalid("keep", "", "choose the site whose VM is kept: `here` or `there`")
}

/// Whether `refusal` means that the verb was given at the wrong site, or is of the wrong kind for a VM that is down.
pub fn is_misplaced(vm: &VmRecord<'_>, action: FailoverAction, refusal: &Refusal) -> bool {
    match (action, refusal.code.as_str()) {
        (
            FailoverAction::Planned,
            codes::NO_PRIMARY | codes::NO_QUORUM | codes::OWNER_UNREACHABLE | codes::NOT_OWNER,
        ) => true,
        // An unplanned failover loses data: it is no remedy while a node has the VM.
        (FailoverAction::Planned, codes::NOT_REPLICATING) => vm.primary.is_some_and(|primary| primary.sender.is_none()),
        (FailoverAction::Unplanned, codes::NO_REPLICA) => true,
        _ => false,
    }
}

/// The command that commits a `step` of the failback of `vm`.
pub fn failback_command(vm: VmId, step: FailbackStep) -> Command {
    command_of(vm, HistoryStep::Failback(Form, step))
}
