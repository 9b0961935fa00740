//! Dispatches site-level requests: `MemberRequest` from hosts of this site, and `SiteRequest` from paired sites.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::site::{FilesRequest, FoundFiles, MemberAnswer, MemberRequest, SiteAnswer, SiteRequest};
use landfall_proto::model::{FailoverId, SiteChange};
use landfall_proto::replica_record::ImportRequest;
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_vm::launching::is_disk_of_guest;
use landfall_vm::site::FilesQuestion;

use super::plan::{arrival, planned_move, space_check};
use super::points::{file_removal, removal};
use super::protection::{estimate, pauses};
use super::report::{charts, free_space, leftovers};
use super::run::{drill_connections, hook_scripts, screenshots, vm_probes};
use crate::codes;
use crate::failover::failed_over::takeover;
use crate::node::network::peers;
use crate::node::workers::blocking::blocking;
use crate::vms::actions::rewind_points;
use crate::vms::context::AgentContext;
use crate::vms::extension::answers;
use crate::vms::versions::{self, recording::local_activity};

fn unsupported_error() -> Refusal {
    Refusal::new(Class::Refused, codes::OLDER_VERSION, "this host's version of Landfall does not support the request")
        .remedy("upgrade Landfall on the host")
}

/// Returns an empty success reply, for callers that require a reply value.
fn empty_reply() -> MemberAnswer {
    MemberAnswer::Notes(Vec::new())
}

/// Handles a request from a host of this site. Returns `None` on success if there is no reply value.
pub async fn handle_member(context: &AgentContext, request: MemberRequest) -> Result<Option<MemberAnswer>, Refusal> {
    let (AgentContext { failover, replicas, senders, .. }, inventory) = (context, &context.replicas.inventory);
    let failed_over = &failover.failed_over;
    Ok(Some(match request {
        MemberRequest::Signs(vms) => observe_vms(context, vms),
        MemberRequest::Screenshot { run, vm, offset } => read_screenshot(context, run, vm, offset).await?,
        MemberRequest::Frames(drill, frames) => {
            failed_over.test_networks.deliver_frames(drill, &frames);
            return Ok(None);
        }
        MemberRequest::History(vm) => MemberAnswer::History(charts::local_samples(context, vm)),
        MemberRequest::Guest(vm) => MemberAnswer::Guest(vm_probes::probe_test_vm(context, vm).await?),
        MemberRequest::Files(request) => MemberAnswer::Files(read_guest_files(context, request).await?),
        MemberRequest::Choose(vm) => MemberAnswer::Chosen(replicas.points.pin_newest(vm).await?),
        MemberRequest::OldImages(vm, disks) => {
            MemberAnswer::Notes(failover.failbacks.describe_failback(vm, disks).await?)
        }
        MemberRequest::SeenBy(vm, time) => MemberAnswer::Chosen(replicas.points.newest_arrived_by(vm, time)?),
        MemberRequest::Former(vm) => list_former_points(context, vm).await?,
        MemberRequest::ExportBranch { vm, branch: id, folder } => {
            MemberAnswer::Notes(replicas.export_branch(vm, id, folder.into()).await?)
        }
        MemberRequest::BeginFrom { vm, branch: id, failover: run } => {
            replicas.begin_from_branch(vm, id, run).await.map(|()| empty_reply())?
        }
        MemberRequest::GiveUpInstance(vm, to) => {
            Box::pin(failed_over.abandon_lost_instance(vm, to)).await.map(|()| empty_reply())?
        }
        MemberRequest::Branches(vm) => MemberAnswer::Branches(replicas.points.list_branches(vm).await?),
        MemberRequest::RemovePoints(vm, names) => MemberAnswer::Freed(removal::remove_local(context, vm, names).await?),
        MemberRequest::Space => measure_storage(context).await?,
        MemberRequest::Exports(vm) => MemberAnswer::Exports(context.node.exports.progress(vm)),
        MemberRequest::StopExports(vm) => MemberAnswer::Exports(context.node.exports.stop(vm)),
        MemberRequest::Steps => MemberAnswer::Steps(hook_scripts::list(&context.node).await),
        MemberRequest::Connection(vm, verb) => {
            MemberAnswer::Connection(drill_connections::handle_request(context, vm, verb).await?)
        }
        MemberRequest::Rewind(vm, request) => {
            MemberAnswer::Rewind(Box::pin(rewind_points::handle_member_request(context, vm, request)).await?)
        }
        MemberRequest::Departure(vm, to) => measure_departure(context, vm, to).await?,
        MemberRequest::Verdict(vm, freshness) => {
            MemberAnswer::Verdict(Box::new(failover.admissions.check_local_start(vm, freshness, Duration::ZERO).await))
        }
        MemberRequest::Arrival(load, from) => {
            MemberAnswer::Arrival(failover.disks.space_for_arrival(load, from).await?)
        }
        MemberRequest::TakesRounds(vm, disks) => {
            Box::pin(failover.failbacks.ensure_rounds_possible(vm, disks)).await.map(|()| empty_reply())?
        }
        MemberRequest::IsFree(vm) => pauses::ensure_released(context, vm).await.map(|()| empty_reply())?,
        MemberRequest::DropBitmaps(vm) => pauses::drop_bitmaps(context, vm).await.map(|()| empty_reply())?,
        MemberRequest::Usage(vm) => MemberAnswer::Usage(Box::pin(estimate::local_usage(context, vm)).await?),
        MemberRequest::CheckStorage(vm) => failover.disks.check_storage(vm).await.map(|()| empty_reply())?,
        MemberRequest::LastRun(vm) => super::plan::last_run::local_last_run(&context.node, vm).await?,
        MemberRequest::ImageUsers(vm, files) => failover.disks.image_users(vm, files).await?,
        MemberRequest::EstimateImages(vm) => MemberAnswer::Images(inventory.estimate_images(vm).await?),
        MemberRequest::HasTestFiles(vm, id) => MemberAnswer::HasTestFiles(failed_over.has_test_files(vm, id).await?),
        MemberRequest::Activity(vm, id) => MemberAnswer::Activity(local_activity(context, vm, id).await),
        MemberRequest::Folders { first, last } => Box::pin(find_folders(context, first, last)).await?,
        MemberRequest::Import(request) => Box::pin(import_folder(context, *request)).await?,
        MemberRequest::Listen(peer) => crate::node::network::keep_alives::answer_query(&context.node, &peer).await,
        MemberRequest::Forwarder(vm) => MemberAnswer::Forwarder(senders.forwarder_status(vm).map(Box::new)),
        MemberRequest::QuotaUse(_) => free_space::local_quota_use(context).await?,
        MemberRequest::RemoveFiles(_, vm, site) => Box::pin(file_removal::purge_of_site(context, vm, &site)).await?,
        MemberRequest::Events(_, page) => context.node.history.read_page(page).await?,
        MemberRequest::Leftovers(_) => Box::pin(leftovers::answer(context)).await?,
        _ => return Err(unsupported_error()),
    }))
}

async fn read_screenshot(
    context: &AgentContext,
    run: FailoverId,
    vm: VmId,
    offset: u64,
) -> Result<MemberAnswer, Refusal> {
    Ok(MemberAnswer::Bytes(screenshots::read_chunk(&context.node, run, vm, offset).await?))
}

fn observe_vms(context: &AgentContext, vms: Vec<VmId>) -> MemberAnswer {
    MemberAnswer::Signs(vms.into_iter().map(|vm| vm_probes::observe_vm(context, vm)).collect())
}

async fn find_folders(context: &AgentContext, first: VmId, last: VmId) -> Result<MemberAnswer, Refusal> {
    Ok(MemberAnswer::Folders(context.replicas.inventory.find_folders(first..=last).await?))
}

async fn import_folder(context: &AgentContext, request: ImportRequest) -> Result<MemberAnswer, Refusal> {
    Ok(MemberAnswer::Imported(context.replicas.inventory.import_folder(request).await?))
}

async fn list_former_points(context: &AgentContext, vm: VmId) -> Result<MemberAnswer, Refusal> {
    let (storage, points) = context.replicas.points.former_points(vm).await?;
    Ok(MemberAnswer::Former(storage, points))
}

async fn measure_storage(context: &AgentContext) -> Result<MemberAnswer, Refusal> {
    let replicas = context.replicas.clone();
    Ok(MemberAnswer::Space(blocking(move || Ok(replicas.space.storage_space())).await?))
}

async fn measure_departure(context: &AgentContext, vm: VmId, to: Fqdn) -> Result<MemberAnswer, Refusal> {
    let (load, needs) = context.failover.disks.space_for_departure(vm, to).await?;
    Ok(MemberAnswer::Departure(load, needs))
}

async fn read_guest_files(
    context: &AgentContext,
    FilesRequest { vm, point, path, file_system, folder }: FilesRequest,
) -> Result<FoundFiles, Refusal> {
    let folder = folder.map(PathBuf::from);
    if let Some(folder) = folder.as_ref().filter(|folder| !folder.is_absolute()) {
        return Err(Refusal::invalid("dir", &folder.to_string_lossy(), "specify an absolute path"));
    }
    let _reading = context.replicas.read_guard(vm);
    let replica = context.replicas.find_replica(vm).await?;
    let pinned = context.replicas.store(&replica).await?.lock().await.pin(Some(point))?;
    let guest_disks = pinned.entry().disks.iter().filter(|disk| is_disk_of_guest(disk.target.as_str()));
    let targets = guest_disks.clone().map(|disk| disk.target.to_string()).collect();
    let disks = guest_disks.map(|disk| pinned.disk_file(&disk.target)).collect::<Result<_, _>>()?;
    let machine = pinned.disk_file(&landfall_vm::launching::MACHINE_DISK.parse()?).ok();
    context.node.vms.service()?.files(&FilesQuestion { disks, targets, machine, path, file_system, folder }).await
}

fn vms_received_from<'a>(state: &'a State, from: &'a Fqdn) -> impl Iterator<Item = VmId> + Send + 'a {
    state.vms.replicas.values().filter(move |replica| replica.primary == *from).map(|replica| replica.vm.id)
}

fn not_replicated_error(vm: VmId, with: &Fqdn) -> Refusal {
    Refusal::new(Class::NotFound, codes::NOT_REPLICATED, format!("VM {vm} is not replicated with {with}"))
        .remedy("run `landfall vm list` at both sites to see where the VM replicates")
}

/// Handles a request from the site `from`, as identified by its certificate. `None` is success without a reply value.
pub async fn handle_peer(
    context: &AgentContext,
    from: &Fqdn,
    request: SiteRequest,
) -> Result<Option<SiteAnswer>, Refusal> {
    let (node, state) = (&context.node, context.node.state());
    peers::expired_list_error(node, from).map_or(Ok(()), Err)?;
    let half = |token| state.runs.half(from, token).filter(|(_, run)| run.goal.has_two_halves());
    let change = match request {
        SiteRequest::Arrive { run, check } => {
            return Ok(Some(SiteAnswer::Plan(arrival::plan_arrival(context, from, *run, check.then(Vec::new)).await?)));
        }
        SiteRequest::Rehearse(run, disks) => {
            return Ok(Some(SiteAnswer::Plan(arrival::plan_arrival(context, from, *run, Some(disks)).await?)));
        }
        SiteRequest::FailbackWith { run, dry_run: check, choices } => {
            return Ok(Some(SiteAnswer::Plan(
                planned_move::handle_failback(context, from, &run, choices, check).await?,
            )));
        }
        SiteRequest::Needs(loads) => {
            return Ok(Some(SiteAnswer::Needs(space_check::local_needs(context, from, loads).await?)));
        }
        SiteRequest::Readiness => return Ok(Some(super::report::overview::takeover_obstacles(context, from).await)),
        SiteRequest::Space => return Ok(Some(SiteAnswer::Space(estimate::available_space(node, from)?))),
        SiteRequest::Admit { vm, overcommit, .. } => {
            return context.failover.failbacks.handle_preflight(from, vm, &[], overcommit).await.map(Some);
        }
        SiteRequest::AdmitAfter(vm, earlier) => {
            return context.failover.failbacks.handle_preflight(from, vm, &earlier, false).await.map(Some);
        }
        SiteRequest::Takeover { vm, is_believed: is_known } => {
            return takeover::handle_query(node, from, vm, is_known).await.map(Some);
        }
        SiteRequest::FailedOver { vm, failover: id, age_ms: age } => {
            return Box::pin(versions::handle_failed_over(context, from, vm, id, age)).await.map(Some);
        }
        SiteRequest::Activity(vm) => return Box::pin(versions::handle_activity(context, from, vm)).await.map(Some),
        SiteRequest::LeftOff(_, vms) => return Box::pin(super::left_off::answer(context, from, vms)).await.map(Some),
        SiteRequest::Extension(request) => {
            return Ok(Some(SiteAnswer::Extension(Box::pin(answers::handle_request(context, from, request)).await?)));
        }
        SiteRequest::Half(token) => {
            return Ok(Some(SiteAnswer::Half(
                half(token).map(|(_, run)| super::plan::failback_rounds::half_for_peer(&state, run)),
            )));
        }
        SiteRequest::Rewind(vm, request) => {
            return Ok(Some(SiteAnswer::Rewind(
                rewind_points::handle_primary_request(context, from, vm, request).await?,
            )));
        }
        SiteRequest::Cancel(token) => half(token).map(|(number, _)| SiteChange::Cancel(number, None)),
        SiteRequest::Boot(vm, boot) if state.vm(vm).peer() == Some(from) => Some(SiteChange::Boot(vm, boot)),
        SiteRequest::Boot(vm, _) => return Err(not_replicated_error(vm, from)),
        SiteRequest::Paused(_, vms) => record_paused(context, from, &vms).await.map(|()| None)?,
        SiteRequest::Stuck(vms) => record_stuck(context, from, &vms).await.map(|()| None)?,
        SiteRequest::Obeys(vm) | SiteRequest::CheckStorage(vm) if state.vm(vm).peer() != Some(from) => None,
        SiteRequest::CheckStorage(vm) => {
            return crate::vms::actions::storage_checks::local_disk_damage(context, vm).await.map_or(Ok(None), Err);
        }
        SiteRequest::Obeys(vm) => state.vm(vm).refuse_suspect_choice().map(|()| None)?,
        report => change_from_report(&state, from, report)?,
    };
    let Some(change) = change else { return Ok(None) };
    node.proposer.commit_change(change).await.map(|()| None)
}

/// Returns the change to commit for a `report` from the site `from`, or `None` if, as in an hourly resend, nothing is
/// new.
fn change_from_report(state: &State, from: &Fqdn, report: SiteRequest) -> Result<Option<SiteChange>, Refusal> {
    Ok(match report {
        SiteRequest::Plans(mut plans) => {
            plans.retain(|(vm, plan)| state.vm(*vm).peer() == Some(from) && state.vms.plans.get(vm) != Some(plan));
            (!plans.is_empty()).then(|| SiteChange::Plans(from.clone(), plans))
        }
        SiteRequest::Proofs(mut proofs) => {
            proofs
                .retain(|(vm, proven)| state.vm(*vm).peer() == Some(from) && state.vms.proven.get(vm) != Some(proven));
            (!proofs.is_empty()).then(|| SiteChange::Proofs(from.clone(), proofs))
        }
        // No replica limits these two reports, so pairing alone would let a site commit them without end. An error
        // would hold up the site's other reports.
        SiteRequest::Unprotected(_) | SiteRequest::Unexempt(..) if state.site().permit(from).is_err() => None,
        SiteRequest::Unprotected(names) => {
            let is_new = state.peers.unprotected.get(from).map_or(&[][..], Vec::as_slice) != names;
            is_new.then(|| SiteChange::Unprotected(from.clone(), names))
        }
        SiteRequest::Unexempt(count) => {
            (state.peers.unexempt.get(from) != Some(&count)).then(|| SiteChange::Unexempt(from.clone(), count))
        }
        SiteRequest::HasRules(has_rules) => {
            (state.peers.has_rules.get(from) != Some(&has_rules)).then(|| SiteChange::HasRules(from.clone(), has_rules))
        }
        SiteRequest::Provenances(mut entries) => {
            entries.retain(|reported| state.vm_records().is_new_provenance(from, reported));
            (!entries.is_empty()).then(|| SiteChange::Provenances(from.clone(), entries))
        }
        SiteRequest::GuestNetworks(mut entries) => {
            entries.retain(|(vm, reported)| {
                state.vm_records().speaks_for_guest(from, *vm) && state.vms.guest_networks.get(vm) != Some(reported)
            });
            (!entries.is_empty()).then(|| SiteChange::GuestNetworks(from.clone(), entries))
        }
        SiteRequest::Gone(vms) => {
            let is_new =
                vms_received_from(state, from).any(|vm| state.vm(vm).gone_since().is_some() != vms.contains(&vm));
            is_new.then(|| SiteChange::Gone(from.clone(), vms))
        }
        _ => return Err(unsupported_error()),
    })
}

/// Marks `vms` as unable to replicate, and clears that flag on all other VMs of the site `from`.
async fn record_stuck(context: &AgentContext, from: &Fqdn, vms: &[VmId]) -> Result<(), Refusal> {
    let state = context.node.state();
    for vm in vms_received_from(&state, from).filter(|vm| state.vms.stuck.contains(vm) != vms.contains(vm)) {
        context.node.proposer.commit_change(SiteChange::Stuck(vm, vms.contains(&vm))).await?;
    }
    Ok(())
}

/// Records that the site `from` has paused the replication of `vms`, and of no other VM that it shares with this one.
async fn record_paused(context: &AgentContext, from: &Fqdn, vms: &[VmId]) -> Result<(), Refusal> {
    let (state, vms) = (context.node.state(), BTreeSet::from_iter(vms.iter().copied()));
    let has_changed =
        |vm: &VmId| state.vm(*vm).peer() == Some(from) && state.vm(*vm).is_paused_at_peer() != vms.contains(vm);
    for vm in BTreeSet::from_iter(vms.iter().chain(state.vms.paused_at_peer.keys()).copied().filter(has_changed)) {
        context.node.proposer.commit_change(SiteChange::PausedAtPeer(Form, vm, vms.contains(&vm))).await?;
    }
    Ok(())
}
