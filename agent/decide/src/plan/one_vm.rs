//! Renders the plan of a command for one VM.

use landfall_api::shapes::failover::{FailoverAction, FailoverPlan, FailoverRequest};
use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::message::control::PointState;
use landfall_proto::model::{Action, Replica};
use landfall_store::State;
use landfall_vm::launching::Starter;
use landfall_vm::naming;

use super::start::{Course, START_FIRST_SECONDS, Verification, copies_raw_images};
use super::{Facts, Plan, PlannedVm, Request, VmFacts, draft_vm, plan};
use crate::cluster::member_name;
use crate::codes;
use crate::failover::network::steps_and_warnings;

/// A command's plan, and the inputs for committing it.
#[derive(Clone, Debug)]
pub struct PreparedAction {
    /// What a dry run shows, without the blockers.
    pub plan: FailoverPlan,
    /// Why the command is refused, with the most important reason first.
    pub blockers: Vec<Refusal>,
    /// The decisions behind `plan`.
    pub vm: PlannedVm,
}

/// Plans `command` for `vm`. For an action that starts no failover, the caller fills the plan in and checks it.
pub fn prepare(vm: VmId, command: &FailoverRequest, facts: &Facts<'_>) -> PreparedAction {
    use FailoverAction::{Planned, Test, Unplanned};
    let (request, state, action) = (Request::Vm(vm, command), facts.state, command.action);
    let Plan { mut vms, warnings, mut blockers } =
        if matches!(action, Test | Unplanned | Planned) { plan(request, facts) } else { Plan::default() };
    let decided = vms.pop().unwrap_or_else(|| draft_vm(request, facts, vm, &VmFacts::default()));
    blockers.extend(decided.blockers.iter().map(|(_, why)| why.clone()));
    let (point, loss) = (decided.point.as_ref(), decided.params.loss);
    let mut shown = FailoverPlan {
        uuid: vm,
        name: state.vm(vm).spec().map(|spec| spec.name.to_string()).unwrap_or_default(),
        action,
        point: point.map(|point| point.sequence),
        taken_at: point.map(|point| point.taken_at.into()),
        verified_at: point
            .filter(|point| point.state != PointState::Damaged)
            .and_then(|point| point.verified_at)
            .map(Into::into),
        node: decided.source.as_ref().map(|replica| member_name(state, replica.host)),
        loss_seconds: point.and(loss.known_millis()).map(|millis| millis.div_ceil(1000)),
        loss_if_died: decided.params.if_died.map(Into::into),
        loss_bytes: point.map(|_| loss.bytes),
        command: Vec::new(),
        steps: Vec::new(),
        warnings: Vec::new(),
        blockers: Vec::new(),
    };
    if let Some(replica) = &decided.source {
        describe_verification(state, replica, decided.verification, &mut shown);
        match decided.course {
            Course::GoesBack => describe_going_back(replica, &mut shown),
            _ => describe_start(state, replica, &mut shown),
        }
    } else if let Some(primary) = state.vm(vm).primary().filter(|_| action == Planned) {
        let no_loss = blockers.iter().all(|why| why.code != codes::DISK_DAMAGED).then_some(0);
        (shown.loss_seconds, shown.loss_bytes) = (no_loss, no_loss);
        shown.node = primary.sender.map(|member| member_name(state, member));
        shown.command = Starter::of(&primary.vm.launch.command).shown();
        shown.steps = vec![
            "stop the VM and block it from starting at this site".to_owned(),
            "send the VM's last changes and wait until they are acknowledged".to_owned(),
            "record that this site hands the VM over".to_owned(),
            format!("{} takes the VM over, and starts it", primary.to),
        ];
    }
    shown.warnings.extend(decided.notes.iter().cloned().chain(warnings));
    PreparedAction { plan: shown, blockers, vm: decided }
}

fn describe_verification(state: &State, replica: &Replica, verification: Verification, plan: &mut FailoverPlan) {
    match verification {
        Verification::Unneeded => {}
        Verification::Skipped => {
            let warning = "the recovery point is unverified: it has not been read back since it was created";
            plan.warnings.push(warning.to_owned());
        }
        Verification::Needed if plan.action == FailoverAction::Unplanned => plan.steps.push(format!(
            "verify the recovery point for up to {START_FIRST_SECONDS}s, and finish verifying while the VM runs"
        )),
        Verification::Needed => plan.steps.push("verify the recovery point against its checksums".to_owned()),
        Verification::RepairFrom(other) => {
            let (host, other) = (member_name(state, replica.host), member_name(state, other));
            plan.steps.push(format!(
                "repair the recovery point, which is damaged on {host}, from the copy on {other}; if that fails, \
                 {other} becomes the replica host"
            ));
        }
    }
}

fn describe_start(state: &State, replica: &Replica, plan: &mut FailoverPlan) {
    plan.command = Starter::of(&replica.vm.launch.command).shown();
    plan.steps.push(match copies_raw_images(replica) {
        true => "copy the recovery point's disks to raw images and verify their checksums".to_owned(),
        false => "create an overlay on each disk of the recovery point".to_owned(),
    });
    let (network_steps, network_warnings) = steps_and_warnings(state, replica);
    plan.steps.extend(network_steps);
    if plan.action == FailoverAction::Test {
        plan.steps
            .push(format!("start the VM as '{} - Test', with its network adapters disconnected", replica.vm.name));
        plan.warnings.push("replication continues during the test".to_owned());
    } else {
        plan.steps.push(format!("stop accepting replication of the VM from {}", replica.primary));
        plan.steps.push("start the VM on the host of its replica".to_owned());
    }
    if replica.vm.launch.command.is_empty() {
        let message = "the VM has no start command, so Landfall only creates its images; start the VM yourself";
        plan.warnings.push(message.to_owned());
    }
    plan.warnings.extend(naming::note(&replica.vm.launch).into_iter().chain(network_warnings));
}

fn describe_going_back(replica: &Replica, plan: &mut FailoverPlan) {
    let (name, Some(number)) = (&replica.vm.name, plan.point) else { return };
    if plan.action == FailoverAction::Test {
        return plan.steps.push(format!("start recovery point {number} as '{name} - Test', without a network"));
    }
    let reverse = Action::Reverse.of(plan.uuid);
    plan.steps.extend([
        format!("stop {name} at this site, and save its current disks as a branch"),
        format!("start the VM from recovery point {number}; it is not replicated until you run {reverse}"),
    ]);
}
