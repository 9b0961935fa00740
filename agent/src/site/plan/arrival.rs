//! Plans a move or failback at the destination site.

use std::collections::BTreeMap;

use landfall_proto::id::{Fqdn, MemberId, VmId};
use landfall_proto::message::site::{MemberAnswer, MemberRequest, RunPlan};
use landfall_proto::model::{Action, Command, DiskSpec, Goal, RunChoices, RunVm, SiteRun};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::VmRecord;

use super::failover;
use super::planned_move::{PLAN_TIMEOUT, vms_shared_with};
use crate::codes;
use crate::decide::failover::admission;
use crate::decide::failover::hosts::old_images_host;
use crate::decide::plan::site::{Selection, assign_hosts, bare_plan, empty_run};
use crate::failover::admission::Start;
use crate::node::network::answers::count_fitting;
use crate::node::{members::member_view, vm_service::vm_locations};
use crate::site::ask_node;
use crate::site::run::batching;
use crate::vms::census::member_name;
use crate::vms::context::AgentContext;
use crate::vms::peer::release;
use crate::vms::requests::join_bounded;
use crate::vms::versions;

/// Maximum number of blockers in a plan that is sent to the other site.
const BLOCKERS_MAX: usize = 8;

/// Builds this site's record of a run requested by the site `from`, without rows. Keeps only the token, goal, start
/// times, sanitized initiator, and the `force` and `keep` options.
pub(in crate::site) fn local_half(from: &Fqdn, remote: &SiteRun) -> SiteRun {
    let by: String = remote.by.chars().filter(|letter| !letter.is_control()).take(80).collect();
    let options = landfall_proto::model::RunOptions {
        start_at: remote.options.start_at,
        force: remote.options.force,
        keep: remote.options.keep && remote.goal == Goal::Move,
        ..Default::default()
    };
    SiteRun {
        options,
        ..empty_run(remote.token, remote.goal, from.clone(), format!("{by} of {from}"), remote.begun_at)
    }
}

pub(in crate::site) fn truncate_to_frame(mut plan: RunPlan) -> RunPlan {
    plan.blockers.truncate(BLOCKERS_MAX);
    plan.notes.truncate(count_fitting(&plan.notes));
    plan
}

/// Plans the destination's record (half) of a run that moves VMs here from the site `from`.
///
/// If `dry_run_disks` is set, this is a dry run, and it lists the disks of VMs that are not currently replicated.
/// Otherwise the run starts, unless the plan has blockers.
pub(in crate::site) async fn plan_arrival(
    context: &AgentContext,
    from: &Fqdn,
    remote: SiteRun,
    dry_run_disks: Option<Vec<(VmId, Vec<DiskSpec>)>>,
) -> Result<RunPlan, Refusal> {
    let remote_rows: BTreeMap<VmId, &RunVm> = remote.taking_part().map(|row| (row.vm, row)).collect();
    if remote_rows.keys().any(|vm| context.node.state().vm(*vm).peer().is_none()) {
        // A VM's replica may have been placed just now. Committing a no-op (`Probe`) brings this host's state up to
        // date.
        context.node.proposer.commit(Command::Probe).await?;
    }
    let state = context.node.state();
    if let Some(vm) = remote_rows.keys().find(|vm| state.vm(**vm).is_other_replica_site(from)) {
        return Err(state.vm(*vm).choice_needed_error(from));
    }
    let incoming: Vec<VmRecord<'_>> =
        vms_shared_with(&state, from).into_iter().filter(|vm| remote_rows.contains_key(&vm.id)).collect();
    if !remote.goal.has_two_halves() || incoming.is_empty() || incoming.len() != remote.taking_part().count() {
        let here = state.cap().unwrap_or(from);
        let refusal = Refusal::new(
            Class::NotFound,
            codes::NOT_REPLICATED,
            format!("{here} has no record of some of the VMs to be moved"),
        );
        return Err(refusal.remedy("compare `landfall vm list` at both sites, and skip the missing VMs with --except"));
    }
    let row = |vm: &VmRecord<'_>| {
        let mut row = Selection::default().row(&state, vm.spec()?);
        let in_rounds = remote.plans_rounds(remote_rows.get(&vm.id)?) && state.vm(vm.id).inbound_host().is_some();
        row.progress.point = remote_rows.get(&vm.id)?.progress.point.filter(|_| in_rounds);
        // Use the source's boot settings for a newly placed VM, for which this site has none yet.
        let boot = Some(remote_rows.get(&vm.id)?.boot)
            .filter(|boot| boot.check().is_ok() && !state.vm(vm.id).plan().is_some());
        Some(RunVm { boot: boot.unwrap_or(row.boot), ..row })
    };
    let mut vms: Vec<RunVm> = incoming.iter().filter_map(row).collect();
    vms.sort_by_key(|row| row.boot.order);
    let mut plan = bare_plan(SiteRun { vms, ..local_half(from, &remote) });
    // Allow overcommit here: the admission check later rejects a VM that fits on no host.
    assign_hosts(&state, &member_view::capacity_offers(&context.node), &mut plan, true, |vm| state.vm(vm).replica());
    for row in &mut plan.run.vms {
        // A VM that returns home starts on the host that has its original images.
        row.progress.node.take_if(|_| state.vm(row.vm).is_home());
    }
    if state.runs.half(from, remote.token).is_none() {
        plan.blockers
            .extend(incoming.iter().filter_map(|vm| state.vm(vm.id).refuse_takeover().err()).take(BLOCKERS_MAX));
        super::last_run::describe_versions(context, &mut plan.blockers).await;
        let old_copies = incoming.iter().filter(|vm| vm.primary().is_some() && remote.goal == Goal::Failback);
        let checks = old_copies.map(|vm| Box::pin(versions::refuse_second_version(context, vm.id)));
        let second_versions = join_bounded(checks.collect()).await.into_iter().filter_map(Result::err);
        // Leave space for other blockers, which still apply if the operator gives these versions up.
        plan.blockers.extend(second_versions.take(BLOCKERS_MAX / 2));
        plan.blockers.extend(failed_over_error(&state, from, &incoming));
        plan.blockers.extend(state.vm_records().check_selftest_run(&plan.run).err());
        plan.blockers.extend(state.vm_records().refuse_run(from, remote.goal).err());
    }
    if let Some(disks) = dry_run_disks.map(BTreeMap::from_iter) {
        plan.warnings.extend(failover::low_space_warnings(context).await);
        plan.warnings.extend(vm_locations::unreachable_hosts_warning(&context.node).await);
        for result in join_bounded(
            incoming.iter().map(|vm| old_copy_notes(context, &state, from, vm, disks.get(&vm.id))).collect(),
        )
        .await
        {
            result.map_or_else(|why| plan.blockers.push(why), |notes| plan.notes.extend(notes));
        }
        super::failback_rounds::confirm_rounds(context, &state, &mut plan, &disks).await;
        check_admission(context, &state, &remote, &mut plan).await;
    } else if plan.blockers.is_empty() {
        batching::commit_run(&context.node, plan.run.clone(), &RunChoices::default()).await?;
    }
    Ok(truncate_to_frame(plan))
}

/// Returns an error if an incoming VM is already failed over here, which `from` may not know yet after an outage.
fn failed_over_error(state: &State, from: &Fqdn, incoming: &[VmRecord<'_>]) -> Option<Refusal> {
    let vm = incoming.iter().find(|vm| vm.is_failed_over())?.spec()?;
    let here = state.cap().unwrap_or(from);
    let refusal =
        Refusal::new(Class::Refused, codes::BRANCHED, format!("{} is already failed over to {here}", vm.name));
    Some(refusal.remedy(format!("run {}", Action::SiteFailback.bare().at(here))))
}

/// Adds the target hosts' preflight results to `plan`. The checks are repeated before the first VM is stopped.
async fn check_admission(context: &AgentContext, state: &State, remote: &SiteRun, plan: &mut RunPlan) {
    let start = |row: &RunVm| {
        let chosen = row.progress.node.as_ref().and_then(|node| state.cluster.member_named(node));
        let host = chosen.map(|member| member.id).or_else(|| target_host(context, state, &state.vm(row.vm)))?;
        Some(Start { vm: row.vm, host, stays_off: remote.row(row.vm)?.progress.stays_off })
    };
    let starts: Vec<Start> = plan.run.vms.iter().filter_map(start).collect();
    for (start, vm_admission) in starts
        .iter()
        .zip(context.failover.admissions.admit(&starts, context.node.state().runs.choices_of(remote).overcommit).await)
    {
        let Some(row) = plan.run.row(start.vm) else { continue };
        plan.notes.extend(admission::warnings(&vm_admission).into_iter().map(|text| (row.vm, text)));
        let with_vm_name = |why: Refusal| Refusal { message: format!("{}: {}", row.name, why.message), ..why };
        plan.blockers.extend(vm_admission.obstacles.into_iter().map(with_vm_name));
    }
}

/// Returns the host for an incoming VM: the host with its old copy or original images, or else its replica host.
pub(in crate::site) fn target_host(context: &AgentContext, state: &State, vm: &VmRecord<'_>) -> Option<MemberId> {
    let live = member_view::capacity_offers(&context.node).into_keys().collect();
    let replica_host = vm.replica().map(|replica| old_images_host(state, vm.id, &live).unwrap_or(replica.host));
    vm.primary().and_then(|primary| primary.sender).or(replica_host)
}

/// Describes what will happen to the old copy of an incoming VM. Fails if the operator's consent is required.
pub(in crate::site) async fn old_copy_notes(
    context: &AgentContext,
    state: &State,
    from: &Fqdn,
    vm: &VmRecord<'_>,
    disks: Option<&Vec<DiskSpec>>,
) -> Result<Vec<(VmId, String)>, Refusal> {
    if state.vm(vm.id).refuse_takeover().is_err() {
        return Ok(Vec::new());
    }
    let mut notes = Vec::new();
    if vm.primary().is_some()
        && release::answer_is_running(context, from, vm.id).await
            == landfall_proto::message::control::ControlAnswer::Runs(Some(true))
    {
        notes.push("the VM's old copy is running at the destination and will be stopped".to_owned());
    }
    let node = target_host(context, state, vm);
    if let Some((node, spec)) = node.zip(vm.spec()).filter(|_| vm.is_home()) {
        let request = MemberRequest::OldImages(vm.id, disks.unwrap_or(&spec.disks).clone());
        match ask_node(context, node, request, PLAN_TIMEOUT / 2).await {
            Ok(MemberAnswer::Notes(host_notes)) => notes.extend(host_notes),
            Err(why) if why.code == codes::CONSENT_NEEDED => {
                return Err(Refusal { message: format!("{}: {}", spec.name, why.message), ..why });
            }
            _ => notes.push(format!(
                "{} did not confirm that the VM's original disk images can be reused",
                member_name(state, node)
            )),
        }
    }
    if vm.primary().is_some() && node.is_none() {
        notes.push(
            "no host has the VM's old copy any more, so its disks will be copied in full to new images".to_owned(),
        );
    }

    Ok(notes.into_iter().map(|note| (vm.id, note)).collect())
}
