//! Asks each VM's other two sites for their claims. At Home, the leader also repeats the VM's cascade in the same
//! request, and bars the VM for the failovers that the answers report. The same request asks all paired sites about the
//! VMs of which this site has no record.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::events::Happening;
use landfall_api::shapes::doctor::Problem;
use landfall_proto::Refusal;
use landfall_proto::extension::{Cascade, ClaimReport, ExtensionAnswer, ExtensionRequest};
use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_proto::model::{FailoverId, VmSpec};
use landfall_proto::planted::{self, Bug};
use landfall_proto::selftest::is_selftest;
use landfall_store::State;
use landfall_store::state::{CascadeRole, Phase};
use tokio::time::Instant;

use super::ask_site;
use crate::decide::vms::claims::{
    BarChange, SiteView, SiteViews, UnrecordedClaim, bar_change, is_conflict, without_ended_mark,
};
use crate::failover::split_brain::divergence::commit_peer_step;
use crate::node::Node;
use crate::node::network::answers::unexpected_response_error;
use crate::node::vm_service::vm_locations;
use crate::node::workers::Wake;
use crate::vms::census::collect_inventory;
use crate::vms::context::AgentContext;
use crate::vms::requests::join_bounded;

/// How often the worker looks for a reason to ask.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a command waits for a site, so that a dead one does not delay a failover.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the worker waits for a site, which may have to commit cascades.
const WORKER_TIMEOUT: Duration = Duration::from_secs(8);
/// The VMs per request. Their cascades and their reports each fit a frame.
pub(super) const BATCH_VMS: usize = 24;

/// Returns the time between two rounds of questions: 20 s, so that a split brain is reported within a minute.
fn round_interval(node: &Node) -> Duration {
    Duration::from_millis(node.config.testing.minute_ms() / 3).max(CHECK_INTERVAL)
}

/// Returns the claims of this site on `vms`. Home claims a VM only while it runs there, as seen at most `max_age` ago.
pub(super) async fn own_claims(node: &Node, vms: &[VmId], max_age: Duration) -> BTreeMap<VmId, FailoverId> {
    let state = node.state();
    let must_run =
        |vm: VmId| state.vm(vm).cascade_role() == Some(CascadeRole::Home) && state.vm(vm).primary().is_some();
    let survey = match vms.iter().any(|vm| must_run(*vm)) {
        true => Some(vm_locations::recent_survey(node, max_age).await),
        false => None,
    };
    let claim = |vm: VmId| match survey.as_ref().filter(|_| must_run(vm)) {
        Some(survey) => {
            (!survey.locate(vm).runs_on.is_empty()).then(|| state.vm(vm).lineage().unwrap_or(FailoverId(0)))
        }
        None => state.vm(vm).committed_claim(),
    };
    vms.iter().filter_map(|vm| Some((*vm, claim(*vm)?))).collect()
}

async fn ask_batch(
    node: &Node,
    site: &Fqdn,
    batch: &[(VmId, Option<Cascade>)],
    deadline: Duration,
) -> Vec<((VmId, Fqdn), SiteView)> {
    let answer = ask_site(node, site, ExtensionRequest::Claims(batch.to_vec()), deadline).await;
    let report = |vm: VmId| -> Result<ClaimReport, Refusal> {
        let reports = match answer.as_ref().map_err(Clone::clone)? {
            ExtensionAnswer::Claims(reports) => reports.as_slice(),
            _ => &[],
        };
        let mut report = reports.iter().find(|report| report.vm == vm).cloned();
        report.iter_mut().for_each(|report| _ = report.claim.take_if(|_| planted::is(Bug::ClaimIgnored)));
        report.ok_or_else(|| unexpected_response_error(site.as_str()))
    };
    batch.iter().map(|(vm, _)| ((*vm, site.clone()), SiteView { report: report(*vm), is_conflict: false })).collect()
}

/// Asks those of the other two sites of `vms` that `is_asked` selects.
async fn ask_sites(
    node: &Node,
    vms: &[VmId],
    is_asked: impl Fn(VmId, &Fqdn) -> bool,
    sends_cascades: bool,
) -> SiteViews {
    let state = node.state();
    let mut questions: BTreeMap<&Fqdn, Vec<(VmId, Option<Cascade>)>> = BTreeMap::new();
    for (vm, cascade) in vms.iter().filter_map(|vm| Some((*vm, &state.vm(*vm).extension()?.cascade))) {
        let sent = (sends_cascades && state.cap() == Some(&cascade.home)).then(|| cascade.clone());
        for site in cascade.sites().into_iter().filter(|site| state.cap() != Some(site) && is_asked(vm, site)) {
            questions.entry(site).or_default().push((vm, sent.clone()));
        }
    }
    ask_each(node, questions, if sends_cascades { WORKER_TIMEOUT } else { COMMAND_TIMEOUT }).await
}

async fn ask_each(
    node: &Node,
    questions: BTreeMap<&Fqdn, Vec<(VmId, Option<Cascade>)>>,
    deadline: Duration,
) -> SiteViews {
    let mut sites = Vec::new();
    for (site, vms) in &questions {
        sites.push(join_bounded(vms.chunks(BATCH_VMS).map(|batch| ask_batch(node, site, batch, deadline)).collect()));
    }
    join_all(sites).await.into_iter().flatten().flatten().collect()
}

/// Asks about `vms` now, but only the sites that `is_asked` selects. Does not look for conflicts.
pub(crate) async fn ask_afresh(node: &Node, vms: &[VmId], is_asked: impl Fn(VmId, &Fqdn) -> bool) -> SiteViews {
    ask_sites(node, vms, is_asked, false).await
}

/// Asks the paired sites about those of this site's `vms` of which it has no record. The answers bar and stop nothing
/// (R17). Skips the sites that are known not to answer.
pub(crate) async fn unrecorded_claims(context: &AgentContext, vms: &[VmId]) -> BTreeMap<VmId, UnrecordedClaim> {
    ask_about_unrecorded(context, vms, &BTreeMap::new()).await
}

async fn ask_about_unrecorded(
    context: &AgentContext,
    vms: &[VmId],
    skipped: &BTreeMap<Fqdn, UnixMillis>,
) -> BTreeMap<VmId, UnrecordedClaim> {
    let state = context.node.state();
    // A failback defines its VM here before the other site lets go of it.
    let is_unrecorded = |vm: &&VmId| {
        state.vm(**vm).phase() == Phase::Unprotected && state.runs.run_of(**vm).is_none() && !is_selftest(**vm)
    };
    let asked: Vec<_> = vms.iter().filter(is_unrecorded).map(|vm| (*vm, None)).collect();
    let sites = state.peers.keys().filter(|site| !context.monitor.is_cut_off(site) && !skipped.contains_key(*site));
    let questions = sites.map(|site| (site, asked.clone())).collect();
    let claim = |((vm, site), view): ((VmId, Fqdn), SiteView)| {
        let report = view.report.ok().filter(|report| report.claim.is_some())?;
        Some((vm, UnrecordedClaim { site, is_failover: report.has_replica }))
    };
    Box::pin(ask_each(&context.node, questions, COMMAND_TIMEOUT)).await.into_iter().filter_map(claim).collect()
}

/// Fails if this site has no record of `vm`, and a paired site claims it.
pub(crate) async fn refuse_claimed(context: &AgentContext, vm: &VmSpec) -> Result<(), Refusal> {
    let claim = unrecorded_claims(context, &[vm.id]).await.remove(&vm.id);
    claim.map_or(Ok(()), |claim| Err(claim.error(&[vm.name.to_string()])))
}

/// Returns a finding for each site that claims VMs which are defined here without a record. Does not ask the
/// `skipped` sites, which `doctor` reports as unreachable.
pub(crate) async fn unrecorded_findings(context: &AgentContext, skipped: &BTreeMap<Fqdn, UnixMillis>) -> Vec<Problem> {
    let vms = collect_inventory(&context.node).await.vms;
    let mut names = BTreeMap::<UnrecordedClaim, Vec<String>>::new();
    for (vm, claim) in ask_about_unrecorded(context, &Vec::from_iter(vms.keys().copied()), skipped).await {
        names.entry(claim).or_default().extend(vms.get(&vm).map(|(_, local)| local.vm.name.to_string()));
    }
    names.iter().map(|(claim, names)| claim.finding(names)).collect()
}

/// Asks about all VMs, compares the claims with this site's, and saves the result for [`recent_views`].
async fn ask_all(context: &AgentContext, sends_cascades: bool) -> Arc<SiteViews> {
    let (node, asked_at) = (&context.node, Instant::now());
    let vms: Vec<VmId> = node.state().vm_records().extensions().map(|(vm, _)| vm).collect();
    let before = own_claims(node, &vms, CHECK_INTERVAL).await;
    let mut views = ask_sites(node, &vms, |_, _| true, sends_cascades).await;
    let is_claimed = |view: &SiteView| view.report.as_ref().is_ok_and(|report| report.claim.is_some());
    let contested = views.iter().filter(|((vm, _), view)| is_claimed(view) && before.contains_key(vm));
    let contested: Vec<VmId> = contested.map(|((vm, _), _)| *vm).collect();
    let after = own_claims(node, &contested, Duration::ZERO).await;
    for ((vm, _), view) in &mut views {
        let (before, after) = (before.get(vm).copied(), after.get(vm).copied());
        view.is_conflict = view.report.as_ref().is_ok_and(|report| is_conflict(before, report, after));
    }
    let views = Arc::new(views);
    context.monitor.lock().site_views = Some((asked_at, Arc::clone(&views)));
    views
}

/// Returns the other sites' answers about every VM that has a third site. Asks them unless this host has done so
/// recently. Empty, and free, if no VM has one.
pub(crate) async fn recent_views(context: &AgentContext) -> Arc<SiteViews> {
    let state = context.node.state();
    let vms: BTreeSet<VmId> = state.vm_records().extensions().map(|(vm, _)| vm).collect();
    if vms.is_empty() {
        return Arc::default();
    }
    let is_leader = context.node.owner.active_term().is_some();
    // The leader's worker keeps its answers current, so its alerts and metrics never wait for a dead site.
    let max_age = round_interval(&context.node) + if is_leader { 2 * WORKER_TIMEOUT } else { Duration::ZERO };
    let saved = context.monitor.lock().site_views.clone().filter(|(at, views)| {
        at.elapsed() < max_age && views.keys().map(|(vm, _)| *vm).collect::<BTreeSet<_>>() == vms
    });
    match saved {
        Some((_, views)) => views,
        None => Box::pin(ask_all(context, false)).await,
    }
}

/// At Home: commits the bars that `views` call for. `before` is the state from before the sites were asked.
pub(crate) async fn update_bars(node: &Node, before: &State, views: &SiteViews) {
    let after = node.state();
    let change = |((_, site), view): (&(VmId, Fqdn), &SiteView)| {
        let report = &without_ended_mark(&after, views, view.report.as_ref().ok()?);
        Some(commit_bar(node, report.vm, site.clone(), bar_change(before, &after, site, report)?))
    };
    join_bounded(views.iter().filter_map(change).collect()).await;
}

async fn commit_bar(node: &Node, vm: VmId, site: Fqdn, change: BarChange) {
    let (committed, event) = match change {
        BarChange::Set(step) => {
            let message =
                format!("{site} reports a failover of VM {vm}, so it cannot start here; run `landfall status`");
            (commit_peer_step(node, vm, step).await, Happening::critical("failover_branch", message))
        }
        BarChange::Lift(step) => {
            let message = format!("the failover of VM {vm} at {site} has ended");
            (node.proposer.commit_change(step.change(vm)).await, Happening::info("failover_merged", message))
        }
    };
    match committed {
        Ok(()) => node.events.record(event.vm(vm).node(&node.name)),
        Err(refusal) => tracing::debug!(%vm, %site, %refusal, "could not record another site's failover"),
    }
}

/// What the worker has last asked about.
#[derive(Default)]
struct LastRound {
    ended_at: Option<Instant>,
    subject: Vec<Subject>,
}

/// A VM's cascade, this site's committed claim, and the failovers for which it is barred.
type Subject = (VmId, Cascade, Option<FailoverId>, [Option<FailoverId>; 2]);

/// Starts the worker that asks at each interval and after each change, while this host is the leader.
pub(crate) fn start(context: &AgentContext) {
    let wake = Wake::after(CHECK_INTERVAL)
        .while_owner()
        .per_tenure()
        .only_if(|state| state.vm_records().extensions().next().is_some());
    context.node.start_worker("claims", wake, context, |context, last| Box::pin(run_round(context, last)));
}

async fn run_round(context: &AgentContext, last: &mut LastRound) {
    let (node, state) = (&context.node, context.node.state());
    let describe = |(vm, cascade): (VmId, &Cascade)| {
        (
            vm,
            cascade.clone(),
            state.vm(vm).committed_claim(),
            [&cascade.near, &cascade.far].map(|site| state.vm(vm).bar_at(site)),
        )
    };
    let subject: Vec<Subject> = state.vm_records().extensions().map(|(vm, row)| describe((vm, &row.cascade))).collect();
    // Only an answer lifts the bar of a site that is not the destination, and the VM may be waiting for that.
    let has_bars = subject.iter().any(|(vm, ..)| !state.vm(*vm).other_bars().is_empty());
    let interval = round_interval(node) / if has_bars { 5 } else { 1 };
    if subject == last.subject && last.ended_at.is_some_and(|at| at.elapsed() < interval) {
        return;
    }
    let views = ask_all(context, true).await;
    update_bars(node, &state, &views).await;
    *last = LastRound { ended_at: Some(Instant::now()), subject };
}
