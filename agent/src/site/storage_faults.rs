//! What damaged or full storage means for the plan of a failover, a move or a failback.

use std::time::Duration;

use landfall_api::shapes::Utc;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::internal::RunChoices;
use landfall_proto::level::Form;
use landfall_proto::message::site::{MemberRequest, RunPlan, SiteRequest};
use landfall_proto::model::{RunStep, RunVm, SiteRun};
use landfall_proto::{Refusal, feature};
use landfall_store::State;
use landfall_store::internal::{LastImages, images_to_resume, last_images};

use super::choices::DISCARD_WARNING;
use super::large::in_turns;
use super::starting::leave_out;
use super::{ask_node, ask_peer};
use crate::codes;
use crate::node::{Node, question, sight};
use crate::vms::context::AgentContext;
use crate::vms::status::census::name;

/// How long a host may take to read the headers of a VM's images.
const DEADLINE: Duration = Duration::from_secs(3);

/// The fault with this `code` that the host of `vm` reports.
async fn ask_host(context: &AgentContext, vm: VmId, code: &str) -> Option<Refusal> {
    let host =
        context.node.state().sending(vm)?.sender.filter(|host| sight::live(&context.node).get(host) == Some(&true))?;
    ask_node(context, host, MemberRequest::CheckStorage(Form, vm), DEADLINE).await.err().filter(|why| why.code == code)
}

/// The unreadable disk of `vm`, which is a primary of this site.
pub(crate) async fn damage(context: &AgentContext, vm: VmId) -> Option<Refusal> {
    ask_host(context, vm, codes::DISK_DAMAGED).await
}

/// The same for a primary of another `site`.
pub(crate) async fn damage_at(node: &Node, site: &Fqdn, vm: VmId) -> Option<Refusal> {
    node.state().peers.get(site).filter(|peer| peer.list.level.0 >= feature::RECOVERY)?;
    let asked = question::site_done(SiteRequest::CheckStorage(Form, vm));
    ask_peer(node, site, &asked, 2 * DEADLINE).await.err().filter(|why| why.code == codes::DISK_DAMAGED)
}

/// Leaves the VMs with unreadable disks out of a move, so that the others do not wait for them. Refused if none remains.
pub(super) async fn leave_out_damaged(context: &AgentContext, run: &mut SiteRun) -> Result<(), Refusal> {
    let rows = run.vms.iter_mut().filter(|row| row.progress.step == RunStep::Waiting);
    let mut last = None;
    for (why, row) in in_turns(rows.map(|row| async { (damage(context, row.vm).await, row) }).collect()).await {
        let Some(why) = why else { continue };
        last = Some(Refusal { message: format!("{}: {}", row.name, why.message), ..why.clone() });
        leave_out(row, why);
    }
    last.filter(|_| run.taking_part().next().is_none()).map_or(Ok(()), Err)
}

/// Tells the `plan` of a failback what it does without: the old copies, or recovery points at a full site.
pub(super) async fn warn_of_failback(context: &AgentContext, plan: &mut RunPlan, choices: &mut RunChoices) {
    if context.node.state().level_with(&plan.run.peer) < feature::RECOVERY {
        return;
    }
    let (in_rounds, others): (Vec<&RunVm>, Vec<&RunVm>) =
        plan.run.taking_part().partition(|row| plan.run.plans_rounds(row));
    if choices.discard_old_copy {
        plan.warnings.extend(in_rounds.first().map(|_| DISCARD_WARNING.to_owned()));
        let note = "home keeps its old copy, which only `landfall failover discard` at home deletes";
        plan.notes.extend(others.iter().map(|row| (row.vm, note.to_owned())));
    }
    let ask = async |vm: VmId| ask_host(context, vm, codes::DISK_FULL).await.map(|_| vm);
    for vm in in_turns(in_rounds.iter().map(|row| ask(row.vm)).collect()).await.into_iter().flatten() {
        choices.reads_live_disks = true;
        let note =
            "no recovery point fits, so its own disks are read. Home cannot start it until the copy has caught up";
        plan.notes.push((vm, note.to_owned()));
    }
}

/// What the plan of a failover says if `vm` has left images here that are newer than its points.
pub(crate) fn last_images_note(state: &State, vm: VmId) -> Option<String> {
    let LastImages { branch, host, at, .. } = last_images(state, vm)?;
    let images = format!("its images of {}, which are branch {branch} on {}", Utc(at), name(state, host));
    Some(match state.replicas.get(&vm)?.holder == host {
        true => format!("unless you choose a point or a newer one has arrived, it starts from {images}"),
        false => format!(
            "it starts without {images}; `landfall point export {vm} DIR --branch {branch}` writes them to files"
        ),
    })
}

/// Has the VMs of a failover start from those images, and so on their host.
pub(super) fn prefer_last_images(state: &State, plan: &mut RunPlan) {
    for RunVm { vm, progress, .. } in plan.run.vms.iter_mut().filter(|_| plan.run.options.before.is_none()) {
        plan.notes.extend(last_images_note(state, *vm).map(|note| (*vm, note)));
        if let Some(images) = progress.point.and_then(|point| images_to_resume(state, *vm, point.sequence)) {
            (progress.node, progress.taken_at) = (Some(name(state, images.host)), Some(images.at));
        }
    }
}
