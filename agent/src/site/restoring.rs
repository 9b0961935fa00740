//! `vm restore`: its plan, and beginning it. No request of a peer leads here.

use landfall_api::shapes::Utc;
use landfall_api::shapes::rewind::{PointChoice, VmRestore};
use landfall_api::shapes::run::{RunSelector, RunStatus};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::message::control::PointState;
use landfall_proto::message::rewind::{RewindAnswer, RewindRequest, Which};
use landfall_proto::message::site::RunPlan;
use landfall_proto::model::{Goal, Primary, Progress, PromotionId, RunOptions, SiteRun};
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use super::commands::{commit_plan, planned, status};
use super::starting::Selection;
use crate::decide::keep::dating::name_of;
use crate::decide::vms::verb::HISTORY_SINCE;
use crate::node::answers::mismatched;
use crate::node::levels::known_everywhere;
use crate::node::rewind;
use crate::vms::actions::failover::confirm_name;
use crate::vms::actions::rewinding;
use crate::vms::parts::Parts;
use crate::vms::status::census::{name, resolve};

/// Plans a restore and begins it. If the same one is under way, that is the answer.
pub async fn begin(parts: &Parts, vm: &VmSelector, request: VmRestore, by: String) -> Result<RunStatus, Refusal> {
    let node = &parts.node;
    known_everywhere(node, "`vm restore`", HISTORY_SINCE)?;
    let which = PointChoice { before: request.before, point: request.point }.which()?;
    let (vm, state, now) = (resolve(node, vm).await?, node.state(), node.outside.clock.wall());
    let (primary, before) = (rewinding::sent(&state, vm, "vm restore")?, request.before.map(|time| time.0));
    if let Some(time) = before.filter(|time| *time > now) {
        return Err(Refusal::invalid("before", &Utc(time).to_string(), "give a time that has passed"));
    }
    if let Some((number, run, row)) = state.site.restore_of(vm) {
        let point = row.progress.point.map_or(0, |point| point.sequence);
        if which == Which::Number(point) || (before.is_some() && run.options.before == before) {
            return status(parts, RunSelector(Some(number)));
        }
        let message = format!("{} is being restored to point {point}, as run {number}", row.name);
        let remedy = format!("`landfall vm restore {vm} --point {point}` watches that; repeat this once it has ended");
        return Err(Refusal::new(Class::Refused, "other_options", message).remedy(remedy));
    }
    state.refuse_restore(vm)?;
    confirm_name(primary.vm.name.as_str(), request.name.as_deref(), request.yes || request.dry_run)?;
    let mut row = Selection::default().row(&state, &primary.vm);
    let notes;
    (row.progress, notes) = Box::pin(prepare(parts, &state, primary, which)).await?;
    let run = SiteRun {
        token: PromotionId(node.outside.random.u128()),
        goal: Goal::Restore,
        peer: primary.to.clone(),
        arrives: true,
        by,
        options: RunOptions { before, ..RunOptions::default() },
        begun_at: now,
        ended_at: None,
        cancelled: false,
        fault: None,
        vms: vec![row],
        findings: None,
    };
    let notes = notes.into_iter().map(|note| (vm, note)).collect();
    let plan = RunPlan { run, notes, warnings: Vec::new(), blockers: Vec::new() };
    if request.dry_run { Ok(planned(parts, &state, plan)) } else { commit_plan(parts, plan).await }
}

/// The point and the node of a restore, and what that node says of the VM's disks.
async fn prepare(
    parts: &Parts,
    state: &State,
    primary: &Primary,
    which: Which,
) -> Result<(Progress, Vec<String>), Refusal> {
    let (vm, sender) = (primary.vm.id, primary.sender.unwrap_or(parts.node.me));
    rewinding::check_label(parts, primary, true).await?;
    let (point, disks) = rewind::made(which, |asked| rewind::ask(&parts.node, primary, asked)).await?;
    if point.state == PointState::Damaged {
        return Err(Refusal::new(Class::Refused, "damaged", format!("point {} is damaged", point.sequence))
            .remedy(format!("choose another one: `landfall point list {vm}`")));
    }
    let RewindAnswer::Notes(notes) = rewinding::ask(parts, sender, vm, RewindRequest::Plan(disks)).await? else {
        return Err(mismatched("its node"));
    };
    let (node, taken_at) = (Some(name(state, sender)), Some(point.taken_at));
    Ok((Progress { node, point: Some(name_of(&point)), taken_at, ..Progress::default() }, notes))
}
