//! Adjusts the plan of a move or failback for damaged or full storage.

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::message::site::RunPlan;
use landfall_proto::model::{Action, RunChoices, RunStep, RunVm, SiteRun};

use super::options::DISCARD_WARNING;
use crate::codes;
use crate::decide::plan::site::leave_out;
use crate::vms::actions::storage_checks::{host_storage_error, local_disk_damage};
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
        let discard = Action::Discard.bare();
        let note = format!("the home site keeps this VM's old copy; to delete it, run {discard} at the home site");
        plan.notes.extend(others.iter().map(|row| (row.vm, note.clone())));
    }
    let ask = async |vm: VmId| host_storage_error(context, vm, codes::DISK_FULL).await.map(|_| vm);
    for vm in join_bounded(in_rounds.iter().map(|row| ask(row.vm)).collect()).await.into_iter().flatten() {
        choices.reads_live_disks = true;
        let note = "there is no disk space for a recovery point, so the VM's live disks are copied. The home site \
             cannot start the VM until the copy has caught up";
        plan.notes.push((vm, note.to_owned()));
    }
}
