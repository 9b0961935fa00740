//! Gathers the facts for the plan of one VM or of a site. [`crate::decide::plan`] makes the decisions.

use std::time::Duration;

use landfall_api::shapes::failover::FailoverAction;
use landfall_api::shapes::values::WaitSeconds;
use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_proto::message::control::{Point, PointState};
use landfall_proto::message::rewind::{ROWS_MAX, RewindAnswer, RewindRequest, Window};
use landfall_proto::model::{FailoverId, Replica};
use landfall_store::State;
use tokio::time::sleep;

use super::planned;
use super::points::{list_points, source_replica};
use crate::decide::failover::bytes_after;
use crate::decide::failover::peer_vm::PeerVmState;
use crate::decide::plan::other_sites::{OtherSites, PrimarySite, is_asked_about};
use crate::decide::plan::start::{self, Course, START_FIRST_SECONDS, Verification};
use crate::decide::plan::{Facts, PlannedVm, Request, VmFacts, draft, draft_vm};
use crate::node::network::peer_contact::{ask_and_listen, while_unanswered};
use crate::node::network::peers::{self, NoAnswer};
use crate::vms::actions::rewind_points;
use crate::vms::actions::storage_checks::remote_disk_damage;
use crate::vms::actions::verification::verify_on_member;
use crate::vms::census::copy_reports;
use crate::vms::context::AgentContext;
use crate::vms::extension::plan_checks;
use crate::vms::requests::join_bounded;
use crate::vms::status::history::former_replica_with;

/// How often a site that answers is asked about a VM. That outlasts the restart of a VM service, and the time in which
/// the site notices that a host has died.
const ATTEMPTS: usize = 4;
/// The pause between those questions.
const ATTEMPT_PAUSE: Duration = Duration::from_secs(2);
/// How many VMs are verified while the primary site does not answer. More would slow down those that boot first.
const EARLY_VERIFICATIONS: usize = 8;

/// Returns the site from which `request` would take its VMs.
fn primary_site<'a>(request: Request<'a>, state: &'a State) -> Option<&'a Fqdn> {
    match request {
        Request::Site(run, _) => Some(&run.peer),
        Request::Vm(vm, _) | Request::Restore(vm, _) => state.vm(vm).replica().map(|replica| &replica.primary),
    }
}

/// Asks this site's hosts about the VMs of `request`.
pub(crate) async fn ask_hosts<'a>(context: &AgentContext, state: &'a State, request: Request<'_>) -> Facts<'a> {
    let node = &context.node;
    let mut facts = Facts {
        state,
        now: node.outside.clock.wall(),
        day_ms: node.config.testing.day_ms(),
        new_id: request.run().map_or_else(|| FailoverId(node.outside.random.u128()), |run| run.token),
        silent_since: primary_site(request, state).and_then(|site| context.monitor.unreachable_since(site)),
        warnings: Vec::new(),
        vms: Vec::new(),
        other_sites: None,
    };
    let questions = request.vms(state).into_iter().map(|vm| Box::pin(ask_about(context, &facts, request, vm)));
    facts.vms = join_bounded(questions.collect()).await;
    // A point may have arrived meanwhile.
    facts.now = node.outside.clock.wall();
    facts.warnings.extend(node.retention_clock.plan_warning().filter(|_| request.action() != FailoverAction::Planned));
    facts
}

async fn ask_about(context: &AgentContext, facts: &Facts<'_>, request: Request<'_>, vm: VmId) -> (VmId, VmFacts) {
    let mut known = VmFacts::default();
    match request.action() {
        FailoverAction::Test | FailoverAction::Unplanned => {
            known.error = Box::pin(ask_for_points(context, facts, request, vm, &mut known)).await.err();
            let plan = draft_vm(request, facts, vm, &known);
            Box::pin(ask_about_point(context, request, &plan, &mut known)).await;
        }
        FailoverAction::Planned => {
            known.source_host = Box::pin(planned::ask_source_host(context, facts.state, vm)).await
        }
        _ => {}
    }
    (vm, known)
}

async fn ask_for_points(
    context: &AgentContext,
    facts: &Facts<'_>,
    request: Request<'_>,
    vm: VmId,
    known: &mut VmFacts,
) -> Result<(), Refusal> {
    let (state, is_site) = (facts.state, request.run().is_some());
    let goes_back = Course::of(request, state, vm) == Course::GoesBack;
    known.source = match is_site && goes_back {
        true => source_replica(context, state, vm).await,
        false => state.vm(vm).replica().cloned(),
    };
    Box::pin(rewind_points::materialize_requested(context, vm, request.point())).await?;
    match &known.source {
        Some(replica) if start::needs_points(request, facts, replica) => {
            known.points = list_points(context, state, replica, start::cutoff(request, state, vm), is_site).await?;
        }
        None if goes_back && !is_site => {
            let (former, listed) = former_replica_with(context, vm, request.point()).await?;
            (known.source, known.points.listed) = (Some(former), listed);
        }
        _ => {}
    }
    Ok(())
}

/// Adds the facts that depend on the point that `plan` has chosen.
async fn ask_about_point(context: &AgentContext, request: Request<'_>, plan: &PlannedVm, known: &mut VmFacts) {
    let Some((replica, point)) = plan.source.as_ref().zip(plan.point.as_ref()) else { return };
    // A site's plan does not show the bytes that are lost.
    if request.run().is_none() && known.points.listed.iter().any(|other| other.sequence > point.sequence) {
        known.journal_bytes = journal_bytes_after(context, replica, point).await;
    }
    if plan.course == Course::Starts && point.state == PointState::Damaged && !known.points.is_from_copy {
        let reports = copy_reports(context, replica).await.into_iter();
        known.copies = reports.map(|(member, figures)| (member, figures.points)).collect();
    }
    if plan.course == Course::GoesBack && request.action() == FailoverAction::Unplanned && plan.blockers.is_empty() {
        known.dropped_data = Some(rewind_points::dropped_data_warnings(context, plan.vm, point.sequence).await);
    }
}

/// Returns the number of bytes changed after `point`, if the rewind journal covers that whole period.
async fn journal_bytes_after(context: &AgentContext, replica: &Replica, point: &Point) -> Option<u64> {
    context.node.state().vm(replica.vm.id).may_have_journal().then_some(())?;
    let window = Window { from: point.taken_at, to: UnixMillis(u64::MAX), rows: ROWS_MAX };
    match rewind_points::send_to_member(context, replica.host, replica.vm.id, RewindRequest::List(window)).await {
        Ok(RewindAnswer::Listing(listing)) => bytes_after(&listing.journal, point),
        _ => None,
    }
}

/// For an unplanned failover, asks the primary site and each VM's other replica site concurrently. If that takes a
/// while and the command `is_confirmed`, verifies the first points meanwhile, which is only what `point verify` does.
pub(crate) async fn ask_other_sites(
    context: &AgentContext,
    request: Request<'_>,
    facts: &mut Facts<'_>,
    is_confirmed: bool,
) {
    let (state, options, mut plans) = (facts.state, request.options(), draft(request, facts).vms);
    plans.retain(|plan| is_asked_about(request, state, plan));
    // A site's plan warns of a silent site even if it starts no VM.
    let is_needed = request.action() == FailoverAction::Unplanned && (request.run().is_some() || !plans.is_empty());
    let Some(site) = primary_site(request, state).filter(|_| is_needed) else { return };
    let vms: Vec<VmId> = plans.iter().map(|plan| plan.vm).collect();
    plans.retain(|plan| plan.blockers.is_empty() && plan.verification == Verification::Needed);
    plans.truncate(if is_confirmed && options.before.is_none() { EARLY_VERIFICATIONS } else { 0 });
    let verifications: Vec<_> = plans.iter().map(|plan| verify_early(context, request, plan)).collect();
    let ((replica_sites, is_home_heard), (primary, verdicts)) = tokio::join!(
        Box::pin(plan_checks::ask_replica_sites(&context.node, &vms)),
        while_unanswered(
            Box::pin(ask_primary(context, site, &vms, options.force)),
            Box::pin(join_bounded(verifications))
        ),
    );
    for (plan, is_damaged) in plans.iter().zip(verdicts.unwrap_or_default()) {
        let known = facts.vms.iter_mut().find(|(vm, _)| *vm == plan.vm);
        known.into_iter().for_each(|(_, known)| known.is_found_damaged = is_damaged);
    }
    facts.other_sites = Some(OtherSites { site: site.clone(), primary, replica_sites, is_home_heard });
}

/// Starts verifying the point of `plan`, and returns whether it is damaged, if enough of it has been read.
/// A site's run gets the result itself. Errors are ignored, because the failover meets them again.
async fn verify_early(context: &AgentContext, request: Request<'_>, plan: &PlannedVm) -> Option<bool> {
    let (host, point) = plan.to_verify()?;
    let wait = WaitSeconds::try_from(START_FIRST_SECONDS).ok().filter(|_| request.run().is_none());
    let progress = verify_on_member(context, plan.vm, host, point.sequence, wait).await.ok()?;
    let is_known = progress.damage.is_some() || progress.verified_at.is_some() || !progress.touched.0;
    (is_known && wait.is_some()).then_some(progress.damage.is_some())
}

/// Asks `site` which of `vms` still run there.
async fn ask_primary(context: &AgentContext, site: &Fqdn, vms: &[VmId], force: bool) -> PrimarySite {
    let node = &context.node;
    let Some(peer) = node.state().peers.get(site).cloned() else { return PrimarySite::Unpaired };
    let is_silent = |answer: &Result<(), NoAnswer>| matches!(answer, Err(NoAnswer::Unreachable(_))) && !force;
    let refusal = match ask_and_listen(node, site, peers::probe(node, &peer), is_silent).await {
        (Ok(()), _) => None,
        (Err(NoAnswer::Rejected(why)), _) => Some(why),
        (Err(NoAnswer::Unreachable(_)), is_heard) => {
            return PrimarySite::Silent { since: context.monitor.unreachable_since(site), is_heard };
        }
    };
    let questions = vms.iter().map(|vm| async move {
        let mut answer = peers::query_vm_state(node, site, *vm).await;
        for _ in 1..ATTEMPTS {
            if force || !matches!(answer, PeerVmState::Undetermined(_) | PeerVmState::Unreachable) {
                break;
            }
            sleep(ATTEMPT_PAUSE).await;
            answer = peers::query_vm_state(node, site, *vm).await;
        }
        let asks_for_damage = answer == PeerVmState::Off || (answer == PeerVmState::Running && !force);
        let damage = if asks_for_damage { remote_disk_damage(node, site, *vm).await } else { None };
        (*vm, (answer, damage))
    });
    PrimarySite::Answered { refusal, answers: join_bounded(questions.collect()).await.into_iter().collect() }
}
