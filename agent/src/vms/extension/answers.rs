//! Answers the other two sites of a VM that has a third site. Each request is accepted only from the site whose role in
//! the VM's cascade allows it.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::extension::{
    Cascade, CascadeState, ClaimReport, ExtensionAnswer, ExtensionRequest, ExtensionStep, FailoverReport,
};
use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_proto::message::control::SenderFigures;
use landfall_proto::message::point::{Point, PointState};
use landfall_proto::message::site::{MemberAnswer, MemberRequest};
use landfall_proto::model::{Failover, FailoverId, Replica, SeenDisk, SiteChange};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use tokio::time::timeout;

use super::claims::{BATCH_VMS, own_claims};
use crate::codes;
use crate::node::Node;
use crate::node::network::{peers, rpc};
use crate::node::quorum::confirm;
use crate::node::vm_service::vm_locations;
use crate::vms::context::AgentContext;
use crate::vms::peer::release::replica_report;
use crate::vms::requests::join_bounded;

/// How long a replica host may take to add its figures to a report. The claims must not wait for it.
const FIGURES_TIMEOUT: Duration = Duration::from_millis(700);
/// The maximum age of the survey that shows whether a VM runs at Home.
const SURVEY_MAX_AGE: Duration = Duration::from_millis(500);
/// How old a hold must be before a repeated request renews it.
const HOLD_RENEWAL_MS: u64 = 3_600_000;
/// The maximum length of an error's message and of its remedy in a report, so that a batch fits a frame.
const FAULT_TEXT_MAX: usize = 500;

/// Handles a request from the site `from`, as identified by its certificate.
pub(crate) async fn handle_request(
    context: &AgentContext,
    from: &Fqdn,
    request: ExtensionRequest,
) -> Result<ExtensionAnswer, Refusal> {
    let (node, state) = (&context.node, context.node.state());
    let chain_of = |vm: VmId, site: fn(&Cascade) -> &Fqdn| {
        let cascade = state.vm(vm).extension().map(|row| &row.cascade).filter(|cascade| site(cascade) == from);
        cascade.ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))
    };
    match request {
        ExtensionRequest::Claims(vms) => return answer_claims(context, from, vms).await.map(ExtensionAnswer::Claims),
        ExtensionRequest::CheckPairing(other) => return check_pairing(&state, from, &other),
        ExtensionRequest::ReachesHome(vm) => {
            let home = &chain_of(vm, |cascade| &cascade.far)?.home;
            return Ok(ExtensionAnswer::ReachesHome(reaches(node, home).await));
        }
        ExtensionRequest::Fence { vm, failover: id, position: order } => {
            chain_of(vm, |cascade| &cascade.home)?;
            node.proposer.commit_change(ExtensionStep::Fence(id, order).change(vm)).await?;
        }
        ExtensionRequest::End { vm, failover: id, position: order } => {
            chain_of(vm, |cascade| &cascade.home)?;
            node.proposer.commit_change(ExtensionStep::End(id, order).change(vm)).await?;
            let message = format!("an operator at {from} chose another version of VM {vm}, so its failover here ends");
            node.events.record(Happening::warning("failover", message).vm(vm).node(&node.name));
        }
        ExtensionRequest::Mark { vm, mark, ended } => {
            // The state must be current, because a mark that seems unchanged is not committed.
            confirm::catch_up(node).await?;
            let (state, step) = (node.state(), ExtensionStep::Mark { site: from.clone(), mark, ended });
            state.check_extension_step(vm, &step, node.outside.clock.wall())?;
            if state.vm(vm).extension().is_some_and(|row| row.mark != mark) {
                node.proposer.commit_change(step.change(vm)).await?;
            }
        }
        ExtensionRequest::Describe { vm, failover, point, disks, replaces } => {
            state.vm(vm).check_forwarder(from, failover)?;
            prepare_for_point(context, from, vm, (point, disks), replaces).await?;
        }
    }
    Ok(ExtensionAnswer::Done)
}

fn check_pairing(state: &State, home: &Fqdn, other: &Fqdn) -> Result<ExtensionAnswer, Refusal> {
    state.site().permit(home)?;
    if !state.peers.contains(other) {
        let here = state.cap().unwrap_or(home);
        let message = format!("a third site needs all three sites to be paired, but {here} is not paired with {other}");
        let remedy = format!("run `landfall peer invite` at {here}, then `landfall peer accept CODE` at {other}");
        return Err(Refusal::new(Class::Refused, codes::UNKNOWN_PEER, message).field("extend_to").remedy(remedy));
    }
    Ok(ExtensionAnswer::Paired { keeps_days: state.resolved_settings().keep_days > 0 })
}

/// Returns true if a host of `site` answers this one.
pub(super) async fn reaches(node: &Node, site: &Fqdn) -> bool {
    match node.state().peers.get(site) {
        Some(peer) => peers::probe(node, peer).await.is_ok(),
        None => false,
    }
}

/// Records the `disks` of the next forwarded `point` of `vm`, and holds the point that it `replaces`.
async fn prepare_for_point(
    context: &AgentContext,
    from: &Fqdn,
    vm: VmId,
    (point, disks): (u64, Vec<SeenDisk>),
    replaces: Option<u64>,
) -> Result<(), Refusal> {
    let node = &context.node;
    let (state, now) = (node.state(), node.retention_clock.now());
    let is_recent = |since: &UnixMillis| now.0.saturating_sub(since.0) < HOLD_RENEWAL_MS;
    let is_held =
        |point: &u64| state.vm(vm).replaced_holds(now).iter().any(|(held, at)| held == point && is_recent(at));
    if let Some((replaced, replica)) = replaces.filter(|point| !is_held(point)).zip(state.vm(vm).replica()) {
        // Only the removal of its point frees a hold, so one on a point that does not exist would block a slot.
        if newest_point(context, &state, replica).await?.is_none_or(|newest| newest.sequence != replaced) {
            return Err(Refusal::invalid(
                "replaces",
                &replaced.to_string(),
                "name the replica's newest recovery point",
            ));
        }
        let step = ExtensionStep::Hold(replaced);
        state.check_extension_step(vm, &step, now)?;
        node.proposer.commit_change(step.change(vm)).await?;
        let message = format!(
            "{from} is sending data of VM {vm} that may not continue recovery point {replaced}, so that point is held \
             for a week"
        );
        node.events.record(Happening::warning("point_held", message).vm(vm).node(&node.name));
    }
    if state.vm(vm).are_new_disks(point, &disks) {
        node.proposer.commit_change(SiteChange::Disks { vm, since: point, disks }).await?;
    }
    Ok(())
}

async fn answer_claims(
    context: &AgentContext,
    from: &Fqdn,
    vms: Vec<(VmId, Option<Cascade>)>,
) -> Result<Vec<ClaimReport>, Refusal> {
    if vms.len() > BATCH_VMS {
        return Err(Refusal::invalid("vms", &vms.len().to_string(), &format!("name at most {BATCH_VMS} VMs")));
    }
    let node = &context.node;
    // A site without quorum still reports its claims, but Home changes no bar for them.
    let is_current = timeout(FIGURES_TIMEOUT, confirm::is_current(node)).await == Ok(true);
    let following = vms.iter().map(|(vm, cascade)| follow(node, from, *vm, cascade.as_ref().filter(|_| is_current)));
    let refusals = join_bounded(following.collect()).await;
    let state = node.state();
    let is_involved = |vm: &VmId| state.vm(*vm).extension().is_some_and(|row| row.cascade.sites().contains(&from));
    let involved: Vec<VmId> = vms.iter().map(|(vm, _)| *vm).filter(is_involved).collect();
    let mut reports = own_reports(context, &involved).await;
    let uninvolved = vms.iter().map(|(vm, _)| *vm).filter(|vm| !is_involved(vm));
    reports.extend(join_bounded(uninvolved.map(|vm| unextended_report(node, &state, from, vm)).collect()).await);
    let complete = |((vm, _), refused): (&(VmId, _), Result<(), Refusal>)| {
        let known = reports.iter().position(|report| report.vm == *vm).map(|position| reports.swap_remove(position));
        let report = known.unwrap_or_else(|| ClaimReport::empty(*vm));
        let fault = refused.err().or(report.fault.clone()).map(shorten);
        ClaimReport { is_current: is_current && is_sure(&state, &report), fault, ..report }
    };
    Ok(vms.iter().zip(refusals).map(complete).collect())
}

/// Returns true if `report` may lift a bar. A site with no trace of the VM may have been reinstalled, and its failover
/// may be on storage that is not imported yet (R23).
fn is_sure(state: &State, report: &ClaimReport) -> bool {
    report.failover.is_some() || crate::decide::replica_host::folder_origin::has_trace(state, report.vm)
}

/// Returns the report on a VM without a third site. It is empty unless the VM has come from the site `from`, or is
/// replicated to it.
async fn unextended_report(node: &Node, state: &State, from: &Fqdn, vm: VmId) -> ClaimReport {
    let record = state.vm(vm);
    let has_replica = record.replica().is_some_and(|replica| replica.primary == *from);
    let failover = record.failover().filter(|_| has_replica);
    let is_related =
        state.vm(vm).old_copy_at(from).is_some() || record.primary().is_some_and(|primary| primary.to == *from);
    // The record of an adopted VM outlasts the VM, so only a running one is claimed.
    let is_running = failover.is_none()
        && is_related
        && !vm_locations::recent_survey(node, SURVEY_MAX_AGE).await.locate(vm).runs_on.is_empty();
    let running = state.vm(vm).committed_claim().filter(|_| is_running);
    ClaimReport {
        claim: failover.filter(|failover| !failover.state.is_over()).map(|failover| failover.id).or(running),
        failover: failover.map(|&Failover { id, parent, point, .. }| FailoverReport { id, parent, point }),
        is_ending: failover.is_some_and(|failover| failover.state.is_over()),
        has_replica,
        ..ClaimReport::empty(vm)
    }
}

/// Commits the `cascade` that the site `from` has sent, if it is that site's to send and it is news.
async fn follow(node: &Node, from: &Fqdn, vm: VmId, cascade: Option<&Cascade>) -> Result<(), Refusal> {
    let state = node.state();
    let known = state.vm(vm).extension().map(|row| &row.cascade);
    let Some(cascade) = cascade.filter(|cascade| cascade.home == *from && known != Some(cascade)) else {
        return Ok(());
    };
    if known.is_none() && cascade.state == CascadeState::Off && !state.vm(vm).replica().is_some() {
        return Ok(());
    }
    let step = ExtensionStep::Follow(cascade.clone());
    // The cascade is repeated often, and a refused one must not add to the log each time.
    state.check_extension_step(vm, &step, node.outside.clock.wall())?;
    node.proposer.commit_change(step.change(vm)).await
}

fn shorten(why: Refusal) -> Refusal {
    let cut = |text: String| text[..text.floor_char_boundary(FAULT_TEXT_MAX)].to_owned();
    Refusal { message: cut(why.message), remedy: why.remedy.map(cut), ..why }
}

/// Returns what this site says about each of `vms`. `is_current` is not set.
pub(crate) async fn own_reports(context: &AgentContext, vms: &[VmId]) -> Vec<ClaimReport> {
    let state = &context.node.state();
    let figures = vms.iter().map(|vm| async move {
        tokio::join!(capture_time(context, state, *vm), forwarder_status(context, state, *vm))
    });
    let figures = join_bounded(figures.collect()).await;
    let claims = own_claims(&context.node, vms, SURVEY_MAX_AGE).await;
    let state = &context.node.state();
    let report = |(vm, (captured_at, forwarder)): (&VmId, (_, Option<SenderFigures>))| ClaimReport {
        claim: claims.get(vm).copied(),
        failover: state.vm(*vm).reported_failover(),
        is_ending: state.vm(*vm).failover().is_some_and(|failover| failover.state.is_over()),
        has_replica: state.vms.replicas.contains(vm) && !state.vms.ended.contains(vm),
        captured_at,
        mark: state.vm(*vm).extension().and_then(|row| row.mark).map(|mark| mark.failover),
        is_chosen: state.vm(*vm).is_chosen(),
        superseded: [state.vm(*vm).superseded_failovers(), ended_marks(state, *vm)].concat(),
        fault: forwarder.and_then(|forwarder| forwarder.fault),
        ..ClaimReport::empty(*vm)
    };
    vms.iter().zip(figures).map(report).collect()
}

/// At Near: returns the failovers of `vm` with which Far may be marked, once this site is a mere replica site again.
fn ended_marks(state: &State, vm: VmId) -> Vec<FailoverId> {
    let has_ended =
        state.vm(vm).replica().is_some() && !state.vm(vm).has_vm_itself() && state.vm(vm).reported_failover().is_none();
    if has_ended { state.vm(vm).marked_failovers().to_vec() } else { Vec::new() }
}

/// Returns when the newest point of this site's replica of `vm` was captured.
async fn capture_time(context: &AgentContext, state: &State, vm: VmId) -> Option<UnixMillis> {
    let newest = timeout(FIGURES_TIMEOUT, newest_point(context, state, state.vm(vm).replica()?)).await.ok()?.ok()?;
    newest.map(|point| point.taken_at)
}

/// Asks the host of `replica` for its newest point.
pub(crate) async fn newest_point(
    context: &AgentContext,
    state: &State,
    replica: &Replica,
) -> Result<Option<Point>, Refusal> {
    let points = replica_report(context, state, replica).await?.points;
    Ok(points.into_iter().rfind(|point| point.state != PointState::Unreachable))
}

/// Returns the status of the forwarder of `vm`, if this site has one and its host answers.
pub(crate) async fn forwarder_status(context: &AgentContext, state: &State, vm: VmId) -> Option<SenderFigures> {
    let host = state.vm(vm).forwarding_target().and(state.vm(vm).replica())?.host;
    if host == context.node.me {
        return context.senders.forwarder_status(vm);
    }
    let question = rpc::member(MemberRequest::Forwarder(vm));
    match question.try_ask_member(&context.node, host, FIGURES_TIMEOUT).await? {
        MemberAnswer::Forwarder(status) => status.map(|status| *status),
        _ => None,
    }
}
