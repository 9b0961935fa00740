//! Handles a paired site's requests to reverse replication and to report or resolve a split brain.
//!
//! An unplanned failover creates a branch: a second version of the VM that diverges from the primary site's old copy.

use landfall_api::events::Happening;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::message::control::ControlAnswer;
use landfall_proto::model::{
    Command, FailoverId, FailoverState, FailoverStep, HandOff, HistoryStep, PointName, Return, Rival, Side,
};
use landfall_proto::{Class, Code, Refusal};
use landfall_store::State;
use landfall_store::state::{departure_in, keep_what_runs_at};

use super::release;
use crate::codes;
use crate::decide::replica_host::folder_origin::has_trace;
use crate::decide::replica_host::placement;
use crate::decide::replica_host::placement::PlacementRequest;
use crate::decide::vms::verb::history_command;
use crate::decide::vms::versions::second_version_error;
use crate::failover::split_brain::divergence::commit_peer_step;
use crate::node::members::member_view;
use crate::vms::census::missing_vms;
use crate::vms::context::AgentContext;
use crate::vms::versions;

async fn commit_step(context: &AgentContext, vm: VmId, step: FailoverStep) -> Result<(), Refusal> {
    commit_peer_step(&context.node, vm, step).await
}

/// A request from the site that now runs a VM for this site to store its replica.
#[derive(Clone, Copy, Debug)]
pub struct ReversalRequest {
    /// The failed-over VM.
    pub vm: VmId,
    /// The failover that created the version to be replicated.
    pub back: Return,
    /// The earlier failover from which that version descends.
    pub parent: Option<FailoverId>,
    /// If true, only reports the blockers and does not reverse replication.
    pub dry_run: bool,
}

/// Handles a request from the site `from`, which runs the VM, to reverse replication. Responds with all blockers; an
/// empty list means that the reversal is done or, in a dry run, possible.
pub async fn handle_reversal(context: &AgentContext, from: &Fqdn, request: ReversalRequest) -> ControlAnswer {
    match try_reverse(context, from, request).await {
        Ok(blockers) => ControlAnswer::Return { blockers },
        Err(refusal) => ControlAnswer::Refused(refusal),
    }
}

async fn try_reverse(context: &AgentContext, from: &Fqdn, request: ReversalRequest) -> Result<Vec<Refusal>, Refusal> {
    let ReversalRequest { vm, back, parent, dry_run } = request;
    update_branch_site(context, from, request).await?;
    let state = context.node.state();
    let has_replica = state.vm(vm).replica().is_some_and(|replica| replica.primary == *from);
    if has_replica && state.vm(vm).lineage() == Some(back.id) {
        return Ok(Vec::new());
    }
    if state.vm(vm).may_be_gone() && missing_vms(&context.node, &[vm]).await == Some(vec![vm]) {
        return reverse_into_empty_replica(context, from, request).await;
    }
    if let Err(split_brain) = state.vm(vm).refuse_takeover() {
        return Ok(vec![split_brain]);
    }
    let mut blockers = state.vm(vm).return_blockers(back.id, parent, from);
    let not_yielded = |blocker: &Refusal| Code::of(blocker) == Some(Code::NotYielded);
    if back.branch && blockers.iter().any(not_yielded) {
        if let Err(suspect) = state.vm(vm).check_obeyed(&FailoverStep::Resolve { id: back.id, keep: Side::There }) {
            return Ok(vec![suspect]);
        }
        // `status` repeats the dry run for every VM, so that only reads the committed verdict.
        blockers.extend(match state.vm(vm).second_version() {
            Some(second) => Some(second_version_error(&state, vm, second)),
            None if dry_run => None,
            None => Box::pin(versions::refuse_second_version(context, vm)).await.err(),
        });
        match release::answer_is_running(context, from, vm).await {
            // The VM runs at the requesting site and the old copy here is off, so keep the requester's version.
            ControlAnswer::Runs(Some(false)) => {
                if !dry_run && blockers.len() == 1 {
                    yield_to_peer(context, from, request).await?;
                } else {
                    blockers.retain(|blocker| !not_yielded(blocker));
                }
            }
            answer => {
                let why = match answer {
                    ControlAnswer::Refused(why) if why.code == codes::PRIMARY_UNKNOWN => why,
                    answer => old_copy_may_run_error(&state, vm, answer == ControlAnswer::Runs(Some(true)), from),
                };
                blockers.iter_mut().filter(|blocker| not_yielded(blocker)).for_each(|blocker| *blocker = why.clone());
            }
        }
    }
    if dry_run || !blockers.is_empty() {
        return Ok(blockers);
    }
    commit_step(context, vm, FailoverStep::Return { back, parent, from: from.clone() }).await?;
    let message = format!(
        "replication of VM {vm} was reversed; {from} runs the VM, and this site stores the replica on the host \
         with the original disks"
    );
    context.node.events.record(Happening::info("failover_reversed", message).vm(vm).node(&context.node.name));
    Ok(Vec::new())
}

/// Records that the site `from` now runs the VM's other version, even if a different site first reported it. This is
/// safe to conclude because only the site that runs a VM asks for a reversal.
async fn update_branch_site(context: &AgentContext, from: &Fqdn, request: ReversalRequest) -> Result<(), Refusal> {
    let (vm, state) = (request.vm, context.node.state());
    let rival = state.vm(vm).rival().filter(|rival| rival.id == request.back.id && state.vm(vm).may_claim_branch(from));
    let Some(rival) = rival else { return Ok(()) };
    commit_step(context, vm, FailoverStep::Branch(Box::new(Rival { from: from.clone(), ..rival.clone() }))).await
}

/// Reverses replication into an empty replica, because no node has the VM's old copy.
async fn reverse_into_empty_replica(
    context: &AgentContext,
    from: &Fqdn,
    reversal: ReversalRequest,
) -> Result<Vec<Refusal>, Refusal> {
    let ReversalRequest { vm, back, parent, dry_run } = reversal;
    let (node, state) = (&context.node, context.node.state());
    let blockers = state.vm(vm).empty_return_blockers(back.id, parent, from);
    if dry_run || !blockers.is_empty() {
        return Ok(blockers);
    }
    let disks = state.vm(vm).spec().into_iter().flat_map(|spec| &spec.disks);
    let request = PlacementRequest {
        storage: state.vm(vm).permit_for(from)?.storage,
        largest_disk: placement::largest_disk(disks.clone()),
        bytes: disks.fold(0, |sum, disk| sum.saturating_add(disk.bytes)),
        // Only the site that runs the VM knows the allocated size of its thin disks.
        allocated: Some(0),
        except: None,
        allow_quarantined: false,
    };
    let seed = member_view::random_seed(&state, vm, "landfall first copy after a failover");
    let (host, passed_over) = placement::choose_node(&member_view::placement_candidates(node, vm), &request, seed);
    let host = host.ok_or_else(|| placement::no_node_error(&passed_over))?;
    node.proposer
        .commit(history_command(vm, HistoryStep::ReturnEmpty { back, parent, from: from.clone(), host }))
        .await?;
    let message = format!(
        "{from} runs VM {vm}, and no host here has its old copy, so its disks will be replicated to this site in \
         full"
    );
    node.events.record(Happening::info("failover_reversed", message).vm(vm).node(&node.name));
    Ok(Vec::new())
}

fn old_copy_may_run_error(state: &State, vm: VmId, is_running: bool, from: &Fqdn) -> Refusal {
    if is_running {
        return Refusal::new(
            Class::Refused,
            codes::PRIMARY_RUNS,
            format!("VM {vm} is also running at its original site (split brain)"),
        )
        .field("vm")
        .remedy(keep_what_runs_at(vm, from));
    }
    let host = state.vm(vm).primary().and_then(|primary| state.cluster.members.get(&primary.sender?));
    let cap = state.cap().map_or_else(|| "the VM's original site".to_owned(), ToString::to_string);
    let Some(node) = host.map(|member| &member.node) else {
        return Refusal::new(
            Class::Refused,
            codes::PRIMARY_UNKNOWN,
            format!("VM {vm} was not found on any reachable host of its original site"),
        )
        .field("vm")
        .remedy(format!("run `landfall vm show {vm}` at {cap} to see the VM's last known state"));
    };
    let message = format!("the host of VM {vm} at its original site does not answer");
    Refusal::new(Class::Refused, codes::PRIMARY_UNKNOWN, message).field("vm").remedy(format!(
        "start {node}; if the host is permanently lost, run `landfall node remove {node}` at {cap}, then repeat \
         this command"
    ))
}

/// Commits that the other site's version is kept. The VM's host then ensures it is off and gives up the right to run
/// it.
async fn yield_to_peer(context: &AgentContext, from: &Fqdn, request: ReversalRequest) -> Result<(), Refusal> {
    let ReversalRequest { vm, back, parent, .. } = request;
    let rival = Rival::new(from, back.id, parent, back.point);
    commit_step(context, vm, FailoverStep::Branch(Box::new(rival))).await?;
    commit_step(context, vm, FailoverStep::Resolve { id: back.id, keep: Side::There }).await
}

/// Records a split brain: the site `from` has started one of this site's VMs in an unplanned failover.
pub async fn handle_branch_notice(
    context: &AgentContext,
    from: &Fqdn,
    vm: VmId,
    id: FailoverId,
    parent: Option<FailoverId>,
    point: PointName,
) -> ControlAnswer {
    let state = context.node.state();
    let is_known_bar = state.vm(vm).is_other_replica_site(from) && !state.vm(vm).is_new_bar(from, id);
    if state.vm(vm).rival().is_some_and(|rival| rival.id == id) || is_known_bar {
        return ControlAnswer::Done;
    }
    let Some(primary) = state.vm(vm).primary() else {
        return ControlAnswer::Refused(Refusal::not_found("vm", &vm.to_string()));
    };
    let name = primary.vm.name.clone();
    match commit_step(context, vm, FailoverStep::Branch(Box::new(Rival::new(from, id, parent, point)))).await {
        Ok(()) => {
            let message = format!(
                "{from} started {name} in an unplanned failover, so each site has its own version (split brain); \
                 run `landfall status` for the next step"
            );
            let event = Happening::critical("failover_branch", message).vm(vm).node(&context.node.name);
            context.node.events.record(event);
            ControlAnswer::Done
        }
        Err(refusal) => ControlAnswer::Refused(refusal),
    }
}

/// Answers whether this site has taken a VM of the site `from`: with the unplanned failover that did, or with `Taken` if
/// that site has handed the VM over.
pub fn handle_branch_query(context: &AgentContext, from: &Fqdn, vm: VmId) -> ControlAnswer {
    let state = context.node.state();
    let record = state.vm(vm);
    let is_here = (state.vm(vm).has_vm_itself() || state.vm(vm).is_detached())
        && record.failover().is_none_or(|failover| !failover.state.is_over());
    let is_replicated_back = record.primary().is_some_and(|primary| primary.to == *from);
    // The VM may have moved on to a site that `from` does not know of.
    let has_moved_on = !is_here && record.peer() != Some(from);
    let old_copy = match has_moved_on {
        true => state
            .vm_records()
            .old_copies()
            .find(|(other, old)| *other == vm && old.site == *from)
            .map(|(_, old)| old.clone()),
        false => state.vm(vm).old_copy_at(from).filter(|_| is_here && !is_replicated_back),
    };
    match old_copy {
        Some(old) if old.back.branch => ControlAnswer::Branch(Some((old.back.id, old.parent, old.back.point))),
        Some(_) => ControlAnswer::HandOff(HandOff::Taken),
        None if is_replicated_back && !record.is_released() => ControlAnswer::HandOff(HandOff::Taken),
        None => ControlAnswer::Branch(None),
    }
}

/// Abandons this site's branch `id` because `from` keeps its own version. With `query_only`, only reports the branch's
/// status. Responds with `Declined` once the branch no longer exists.
pub async fn handle_abandon(
    context: &AgentContext,
    from: &Fqdn,
    vm: VmId,
    id: FailoverId,
    query_only: bool,
) -> ControlAnswer {
    match branch_status(&context.node.state(), from, vm, id, query_only) {
        // `Declined` is final, and local state may predate the branch. Commit a probe to catch up, then check again.
        HandOff::Declined => match context.node.proposer.commit(Command::Probe).await {
            Ok(_) => ControlAnswer::HandOff(branch_status(&context.node.state(), from, vm, id, query_only)),
            Err(refusal) => ControlAnswer::Refused(refusal),
        },
        HandOff::Open if !query_only => {
            let step = FailoverStep::Abandon { id, decided_there: true };
            let committed = commit_step(context, vm, step).await;
            committed.map_or_else(ControlAnswer::Refused, |()| ControlAnswer::HandOff(HandOff::Taken))
        }
        status => ControlAnswer::HandOff(status),
    }
}

/// Returns the status of the branch `id`: `Declined` if it has ended, `Open` if it is active, and `Taken` if it is
/// being abandoned or its VM is no longer replicated from the site `from`.
fn branch_status(state: &State, from: &Fqdn, vm: VmId, id: FailoverId, query_only: bool) -> HandOff {
    if state.vm(vm).replica().is_none_or(|replica| replica.primary != *from) {
        if query_only && !has_trace(state, vm) {
            // This site was reinstalled, and the branch may be on storage that is not mounted yet (R23).
            return HandOff::Open;
        }
        // This site has detached the VM (ended its replication), so the site with the other version continues alone.
        let is_known_branch = state.vm(vm).lineage() == Some(id) || state.vm(vm).knows_old_copy(from, id);
        let still_exists = state.vm(vm).has_vm_itself() || (query_only && is_known_branch);
        return if still_exists { HandOff::Taken } else { HandOff::Declined };
    }
    match state.vm(vm).failover().filter(|_| !state.vm(vm).is_failover_over(id)) {
        // The branch continues under a new ID, which will be announced. The old copy must stay blocked until then.
        None if query_only && (has_moved_in(state, vm) || state.vm(vm).refuse_overwritten().is_err()) => HandOff::Open,
        // With a third site, Home stays barred for a failover that lost there, or that a late notice has displaced.
        None if state.vm(vm).reported_failover().is_some() => HandOff::Open,
        None => HandOff::Declined,
        Some(failover) if failover.state == FailoverState::Abandoning => HandOff::Taken,
        Some(_) => HandOff::Open,
    }
}

/// Returns true if the active failover of `vm` was created by a run that moved the VM into its own disk images.
fn has_moved_in(state: &State, vm: VmId) -> bool {
    let failover = state.vm(vm).failover().filter(|failover| failover.is_active_branch());
    failover.is_some_and(|failover| state.runs.values().any(|run| departure_in(run, vm) == failover.id))
}

/// Gives up this site's version of `vm` in favor of the branch `id` that `from` runs.
pub async fn handle_give_up(context: &AgentContext, from: &Fqdn, vm: VmId, id: FailoverId) -> ControlAnswer {
    let state = context.node.state();
    let is_known_rival = state.vm(vm).rival().is_some_and(|rival| rival.id == id && rival.from == *from);
    if !is_known_rival {
        return ControlAnswer::Refused(Refusal::not_found("branch", &id.to_string()));
    }
    match commit_step(context, vm, FailoverStep::Resolve { id, keep: Side::There }).await {
        Ok(()) => ControlAnswer::Done,
        Err(refusal) => ControlAnswer::Refused(refusal),
    }
}
