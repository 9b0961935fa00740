//! Adjusts the plan of a failover, move or failback for damaged or full storage.

use landfall_proto::id::VmId;
use landfall_proto::message::site::RunPlan;
use landfall_proto::model::{RunChoices, RunStep, RunVm, SiteRun};
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use super::failover::{Selection, leave_out};
use super::options::DISCARD_WARNING;
use crate::codes;
use crate::decide::failover::last_images::images_newer_than;
use crate::vms::actions::storage_checks::{host_storage_error, last_images_note, local_disk_damage};
use crate::vms::census::member_name;
use crate::vms::context::AgentContext;
use crate::vms::requests::join_bounded;

/// Excludes VMs with unreadable disks from a move, so that they do not hold up the others. Fails if no VM remains.
pub(in crate::site) async fn leave_out_damaged(context: &AgentContext, run: &mut SiteRun) -> Result<(), Refusal> {
    let rows = run.vms.iter_mut().filter(|row| row.progress.step == RunStep::Waiting);
    let mut last_error = None;
    for (why, row) in
        join_bounded(rows.map(|row| async { (local_disk_damage(context, row.vm).await, row) }).collect()).await
    {
        let Some(why) = why else { continue };
        last_error = Some(Refusal { message: format!("{}: {}", row.name, why.message), ..why.clone() });
        leave_out(row, why);
    }
    last_error.filter(|_| run.taking_part().next().is_none()).map_or(Ok(()), Err)
}

/// Adds notes to a failback `plan` about discarded old copies and full storage. If there is no space for a VM's
/// recovery point, sets `reads_live_disks` in `choices`.
pub(in crate::site) async fn adjust_failback(context: &AgentContext, plan: &mut RunPlan, choices: &mut RunChoices) {
    let (in_rounds, others): (Vec<&RunVm>, Vec<&RunVm>) =
        plan.run.taking_part().partition(|row| plan.run.plans_rounds(row));
    if choices.discard_old_copy {
        plan.warnings.extend(in_rounds.first().map(|_| DISCARD_WARNING.to_owned()));
        let note =
            "the home site keeps this VM's old copy; to delete it, run `landfall failover discard` at the home site";
        plan.notes.extend(others.iter().map(|row| (row.vm, note.to_owned())));
    }
    let ask = async |vm: VmId| host_storage_error(context, vm, codes::DISK_FULL).await.map(|_| vm);
    for vm in join_bounded(in_rounds.iter().map(|row| ask(row.vm)).collect()).await.into_iter().flatten() {
        choices.reads_live_disks = true;
        let note = "there is no disk space for a recovery point, so the VM's live disks are copied. The home site \
             cannot start the VM until the copy has caught up";
        plan.notes.push((vm, note.to_owned()));
    }
}

/// Makes a failover resume each VM from the images that it last ran on at this site, if usable, and on their host.
pub(in crate::site) fn prefer_last_images(state: &State, plan: &mut RunPlan) {
    for RunVm { vm, progress, .. } in plan.run.vms.iter_mut().filter(|_| plan.run.options.before.is_none()) {
        plan.notes.extend(last_images_note(state, *vm).map(|note| (*vm, note)));
        if let Some(images) = progress.point.and_then(|point| images_newer_than(state, *vm, point)) {
            (progress.node, progress.taken_at) = (Some(member_name(state, images.host)), Some(images.at));
        }
    }
}

/// Returns the row of a VM that has moved to this site and should be rolled back, but whose earlier recovery points no
/// host reports. The row fails: without it, the run would report success while the VM keeps running on bad data.
pub(super) fn row_without_points(state: &State, selection: &Selection, vm: VmId) -> Option<RunVm> {
    // A VM in an unfinished failback gets its row from `add_inbound_vms`.
    let mut row = selection.row(state, state.vm(vm).spec().filter(|_| !state.vm(vm).inbound().is_some())?);
    if row.progress.step != RunStep::LeftOut {
        let message = "the VM keeps its present data, because no reachable host here has its earlier recovery points";
        let remedy = "start the hosts that are down and repeat this command, or run `landfall vm restore VM`";
        let why = Refusal::new(Class::NotFound, codes::NO_REPLICA, message).remedy(remedy);
        (row.progress.step, row.progress.fault) = (RunStep::Failed, Some(why));
    }
    Some(row)
}

/// Returns true if the plan has failed the VM of `row` because its recovery points cannot be read.
pub(super) fn lacks_readable_points(row: &RunVm) -> bool {
    row.progress
        .fault
        .as_ref()
        .is_some_and(|fault| [codes::REPLICA_FAULT, codes::NO_REPLICA].contains(&fault.code.as_str()))
}
