//! The plan of a move or a failback, which both sites make together. The site that the VMs come to begins its half first.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::shapes::failover::FailoverAction;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::level::{Form, Level};
use landfall_proto::message::site::{JobAnswer, JobRequest, RunPlan, SiteAnswer, SiteRequest};
use landfall_proto::model::{DiskSpec, Goal, RunStep, RunVm, SiteChange, SiteRun};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::VmRecord;

use super::starting::{self, Selection};
use super::{ask_node, ask_peer, commit, is_new_enough};
use crate::failover::{ask_to_keep, rehearsal};
use crate::node::answers::{fits, mismatched};
use crate::node::question;
use crate::vms::actions::failover;
use crate::vms::parts::Parts;
use crate::vms::peer::release;
use crate::vms::status::census::{census, name};

/// How long the other site may take for its plan: it asks its nodes, and perhaps this site.
const DEADLINE: Duration = Duration::from_secs(20);

/// The VMs that are replicated with `peer`, in boot order.
fn related<'a>(state: &'a State, peer: &Fqdn) -> Vec<VmRecord<'a>> {
    let all = state.primaries.keys().chain(state.replicas.keys()).map(|vm| state.vm(*vm));
    let mut related: Vec<_> = all.filter(|vm| vm.peer() == Some(peer)).collect();
    related.sort_by_key(|vm| (state.site.boot(vm.id).order, vm.spec().map(|spec| &spec.name)));
    related
}

/// Whether a run with `goal` takes `vm` from this site.
fn leaves(vm: &VmRecord<'_>, goal: Goal) -> bool {
    match goal {
        Goal::Failback => !vm.is_home && (vm.is_failed_over() || (vm.primary.is_some() && vm.lineage.is_some())),
        _ => vm.primary.is_some(),
    }
}

/// Whether VMs of `peer` run here, so that a failback with it begins here.
pub(super) fn has_guests(state: &State, peer: &Fqdn) -> bool {
    related(state, peer).iter().any(|vm| leaves(vm, Goal::Failback))
}

/// Sends a request that the other site answers with a plan.
pub(super) async fn ask_for_plan(parts: &Parts, peer: &Fqdn, asked: SiteRequest) -> Result<RunPlan, Refusal> {
    if !is_new_enough(&parts.node, peer) {
        let remedy = "upgrade it; or move each VM by itself, as `landfall status` leads: `landfall failover complete`, \
                      `reverse`, `planned`, and `reverse` again";
        return Err(
            Refusal::new(Class::Refused, "older_version", format!("{peer} runs an older version")).remedy(remedy)
        );
    }
    match ask_peer(&parts.node, peer, &question::site(asked), DEADLINE).await? {
        SiteAnswer::Plan(plan) => Ok(RunPlan { run: plan.run.bounded(), ..plan }),
        SiteAnswer::Half(_) => Err(mismatched(peer.as_str())),
    }
}

/// Plans `run` at the site that the VMs leave. Without `check` both halves begin, unless something blocks them.
pub(super) async fn leave(
    parts: &Parts,
    mut run: SiteRun,
    selection: &Selection,
    check: bool,
) -> Result<RunPlan, Refusal> {
    let (state, peer) = (parts.node.state(), run.peer.clone());
    let leaving = related(&state, &peer).into_iter().filter(|vm| leaves(vm, run.goal));
    run.vms = leaving.filter_map(|vm| Some(selection.row(&state, vm.spec()?))).collect();
    run.arrives = false;
    if run.taking_part().next().is_none() {
        let message = format!("no VM runs at {} that would move to {peer}", state.cap().unwrap_or(&peer));
        return Err(Refusal::new(Class::NotFound, "nothing_to_move", message)
            .remedy("`landfall site status` shows where they run"));
    }
    state.refuse_run(&peer, run.goal)?;
    let asked: Vec<_> = run.taking_part().map(|row| blockers(parts, &state, row)).collect();
    let (blockers, there) = tokio::join!(join_all(asked), async {
        ask_for_plan(parts, &peer, rehearsal_of(parts, &state, &run).await).await
    });
    let mut plan = RunPlan { run: run.clone(), ..there? };
    // They replicate back to this site afterwards.
    plan.blockers.extend(state.permit(&peer).err().into_iter().chain(blockers.into_iter().flatten()));
    if !check && plan.blockers.is_empty() {
        let arrive = SiteRequest::Arrive { run: Box::new(run.clone()), check: false };
        plan.blockers = ask_for_plan(parts, &peer, arrive).await?.blockers;
    }
    if !check && plan.blockers.is_empty() {
        commit(&parts.node, SiteChange::Begin(Box::new(run.clone()))).await?;
    }
    Ok(plan)
}

/// The question for the other site's plan. That site does not know the disks of a VM that it is not sent.
async fn rehearsal_of(parts: &Parts, state: &State, run: &SiteRun) -> SiteRequest {
    let run = Box::new(run.clone());
    if state.peers.get(&run.peer).is_none_or(|peer| peer.list.level.0 < Level(5)) {
        return SiteRequest::Arrive { run, check: true };
    }
    let local = census(&parts.node).await.local.into_iter();
    let unsent = local.filter(|(vm, _)| run.taking_part().any(|row| row.vm == *vm) && state.vm(*vm).is_failed_over());
    let mut disks: Vec<_> = unsent.map(|(vm, (_, local))| (vm, local.vm.disks)).collect();
    disks.truncate(fits(&disks));
    SiteRequest::Rehearse(Form, run, disks)
}

async fn blockers(parts: &Parts, state: &State, row: &RunVm) -> Vec<Refusal> {
    let found = match state.vm(row.vm).promotion {
        Some(promotion) if promotion.state.is_over() => State::not_final(promotion).into_iter().collect(),
        Some(promotion) => {
            ask_to_keep(&parts.node, state, row.vm, promotion, true).await.unwrap_or_else(|silent| vec![silent])
        }
        None => failover::blockers(parts, row.vm, &FailoverAction::Planned.into()).await,
    };
    // The run stops an old copy that runs.
    let stays = found.into_iter().filter(|blocker| blocker.code != "primary_runs");
    stays.map(|blocker| Refusal { message: format!("{}: {}", row.name, blocker.message), ..blocker }).collect()
}

/// Of another site's run only the goal, the time and the list of VMs count.
fn own_half(from: &Fqdn, theirs: &SiteRun) -> SiteRun {
    let by: String = theirs.by.chars().filter(|letter| !letter.is_control()).take(80).collect();
    let options = landfall_proto::model::RunOptions {
        start_at: theirs.options.start_at,
        force: theirs.options.force,
        ..Default::default()
    };
    let (peer, by, vms) = (from.clone(), format!("{by} of {from}"), Vec::new());
    SiteRun {
        peer,
        by,
        options,
        vms,
        arrives: true,
        ended_at: None,
        cancelled: false,
        fault: None,
        findings: None,
        ..*theirs
    }
}

fn within_a_frame(mut plan: RunPlan) -> RunPlan {
    plan.blockers.truncate(8);
    plan.notes.truncate(fits(&plan.notes));
    plan
}

/// Plans the half of the site that the VMs of `from` come to. A `check` has the disks of those that are not sent now.
/// Without one it begins, unless something blocks it.
pub(super) async fn arrive(
    parts: &Parts,
    from: &Fqdn,
    theirs: SiteRun,
    check: Option<Vec<(VmId, Vec<DiskSpec>)>>,
) -> Result<RunPlan, Refusal> {
    let state = parts.node.state();
    let comes = |vm: &VmRecord<'_>| theirs.taking_part().any(|row| row.vm == vm.id);
    let coming: Vec<VmRecord<'_>> = related(&state, from).into_iter().filter(comes).collect();
    if !theirs.goal.has_two_halves() || coming.is_empty() || coming.len() != theirs.taking_part().count() {
        let here = state.cap().unwrap_or(from);
        let refusal =
            Refusal::new(Class::NotFound, "not_replicated", format!("{here} does not know every VM of this run"));
        return Err(refusal.remedy("compare `landfall vm list` at both sites, and leave such VMs out with --except"));
    }
    let vms = coming.iter().filter_map(|vm| Some(Selection::default().row(&state, vm.spec()?))).collect();
    let mut plan = RunPlan {
        run: SiteRun { vms, ..own_half(from, &theirs) },
        notes: Vec::new(),
        warnings: Vec::new(),
        blockers: Vec::new(),
    };
    starting::give_nodes(parts, &state, &mut plan, theirs.options.force);
    for row in &mut plan.run.vms {
        plan.blockers.extend(
            row.progress.fault.clone().map(|why| Refusal { message: format!("{}: {}", row.name, why.message), ..why }),
        );
        // At home it stays with the node that has its images.
        row.progress.node.take_if(|_| state.homes.contains(&row.vm));
    }
    if state.site.half(from, theirs.token).is_none() {
        plan.blockers.extend(state.refuse_run(from, theirs.goal).err());
    }
    if let Some(disks) = check.map(BTreeMap::from_iter) {
        plan.warnings.extend(starting::short_room(parts).await);
        plan.notes = join_all(coming.iter().map(|vm| notes(parts, &state, from, vm, disks.get(&vm.id)))).await.concat();
    } else if plan.blockers.is_empty() {
        commit(&parts.node, SiteChange::Begin(Box::new(plan.run.clone()))).await?;
    }
    Ok(within_a_frame(plan))
}

/// What happens to the old copy of a VM that comes here, and what changes in its definition.
async fn notes(
    parts: &Parts,
    state: &State,
    from: &Fqdn,
    vm: &VmRecord<'_>,
    disks: Option<&Vec<DiskSpec>>,
) -> Vec<(VmId, String)> {
    let mut notes = Vec::new();
    if vm.primary.is_some()
        && release::runs(parts, from, vm.id).await == landfall_proto::message::control::ControlAnswer::Runs(Some(true))
    {
        notes.push("its old copy runs, and will be stopped".to_owned());
    }
    let node = vm.primary.and_then(|primary| primary.sender).or(vm.replica.map(|replica| replica.holder));
    if let Some((node, spec)) = node.zip(vm.spec()).filter(|_| vm.is_home) {
        let asked = JobRequest::OldImages(Form, vm.id, disks.unwrap_or(&spec.disks).clone());
        match ask_node(parts, node, asked, DEADLINE / 2).await {
            Ok(JobAnswer::Notes(_, said)) => notes.extend(said),
            _ => notes.push(format!("{} does not say whether it can return to its own images", name(state, node))),
        }
    }
    if let Some(replica) = vm.replica {
        notes.extend(rehearsal::here(&parts.node, replica).await);
    }
    notes.into_iter().map(|note| (vm.id, note)).collect()
}

/// The request of a failback that is typed at home: `run` names the VMs, since the other site makes the plan.
pub(super) fn from_home(state: &State, run: &SiteRun, selection: &Selection, check: bool) -> SiteRequest {
    let own = related(state, &run.peer).into_iter().filter(|vm| vm.is_home);
    let vms = own.filter_map(|vm| Some(selection.row(state, vm.spec()?))).collect();
    SiteRequest::Failback { run: Box::new(SiteRun { vms, ..run.clone() }), check }
}

/// `home` wants its VMs back.
pub(super) async fn called_home(parts: &Parts, home: &Fqdn, theirs: &SiteRun, check: bool) -> Result<RunPlan, Refusal> {
    let state = parts.node.state();
    if let Some((_, run)) = state.site.half(home, theirs.token).filter(|(_, run)| run.goal == Goal::Failback) {
        // Its request has reached two nodes.
        return Ok(RunPlan {
            run: run.clone().bounded(),
            notes: Vec::new(),
            warnings: Vec::new(),
            blockers: Vec::new(),
        });
    }
    related(&state, home).iter().try_for_each(|vm| state.refuse_suspect(vm.id, "site failback"))?;
    let left_out = theirs.vms.iter().filter(|row| row.progress.step == RunStep::LeftOut);
    let selection = Selection { only: Vec::new(), except: left_out.map(|row| row.vm).collect() };
    let run = SiteRun { goal: Goal::Failback, ..own_half(home, theirs) };
    leave(parts, run, &selection, check).await.map(within_a_frame)
}
