//! Finds out what the two versions of a VM have done since an unplanned failover, and whether the version that was left
//! behind is an old copy or may be in production (see `store/src/state/vms/operation/split_brain.rs`).
//!
//! The site that runs the failover reports when it began. The other site compares that time with the run logs of its
//! hosts (`recording`), and both sites commit the verdict.

pub(crate) mod recording;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use landfall_proto::id::{Fqdn, MemberId, UnixMillis, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::site::{MemberAnswer, MemberRequest, SiteAnswer, SiteRequest};
use landfall_proto::model::{
    Divergence, Failover, FailoverId, FailoverTime, Rival, SecondVersion, Side, SiteChange, VersionActivity,
};
use landfall_proto::{Class, Refusal, feature};
use landfall_store::State;
use tokio::time::Instant;

use crate::codes;
use crate::decide::failover::peer_vm::excerpt;
use crate::decide::vms::versions::{
    describe_activity, failover_time, has_run_shorter, judge, second_version_error, sum_activities,
};
use crate::node::network::answers::unexpected_response_error;
use crate::node::workers::Wake;
use crate::node::{Node, members::member_view, network::peers, network::rpc};
use crate::vms::context::AgentContext;

/// How long a host may take to report its run log, for which it queries its VM service.
const HOST_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the other site may take to ask its hosts and commit the verdict.
const PEER_TIMEOUT: Duration = Duration::from_secs(8);
/// How often the other site is asked for its verdict, and how soon a new split brain is judged again.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// How many VMs the worker checks at a time.
const CHECK_CONCURRENCY: usize = 8;

/// What both versions of a VM have done since its failover.
#[derive(Clone, Debug, Default)]
pub(crate) struct Comparison {
    /// One sentence for each version.
    pub(crate) lines: Vec<String>,
    /// The figures of each site that has reported on its version.
    pub(crate) activities: Vec<(Fqdn, VersionActivity)>,
    /// Set if the version that was left behind may be in production.
    pub(crate) second: Option<SecondVersion>,
    /// Whether the site with that version has reported on it.
    pub(crate) is_reported: bool,
    /// Set if the other site could be asked, but did not answer.
    pub(crate) error: Option<Refusal>,
}

/// Starts the worker that keeps the verdicts up to date while this host is the leader.
pub(crate) fn start(context: &AgentContext) {
    let wake = Wake::every(CHECK_INTERVAL / 3).while_owner().only_if(|state| diverging_vms(state).next().is_some());
    context.node.start_worker("second-versions", wake, context, |context, due_at| Box::pin(check_due(context, due_at)));
}

fn diverging_vms(state: &State) -> impl Iterator<Item = (VmId, FailoverId)> {
    let vms = state.failovers();
    vms.filter_map(|vm| Some((vm.id, state.vm(vm.id).diverging_failover()?)))
}

async fn check_due(context: &AgentContext, due_at: &mut BTreeMap<(VmId, FailoverId), Instant>) {
    let state = context.node.state();
    due_at.retain(|(vm, id), at| *at > Instant::now() && state.vm(*vm).diverging_failover() == Some(*id));
    let due: Vec<_> = diverging_vms(&state).filter(|key| !due_at.contains_key(key)).collect();
    let checks = due.into_iter().map(|key| check(context, &state, key)).collect::<Vec<_>>();
    due_at.extend(stream::iter(checks).buffered(CHECK_CONCURRENCY).collect::<Vec<_>>().await);
}

/// Updates the verdict on one VM, and returns when it is due again.
async fn check(context: &AgentContext, state: &State, key: (VmId, FailoverId)) -> ((VmId, FailoverId), Instant) {
    let (node, record) = (&context.node, state.vm(key.0));
    let mut pause = CHECK_INTERVAL;
    if let Some(rival) = record.rival() {
        if state.vm(record.id).second_version().is_none() {
            assess(context, record.id).await;
        }
        Box::pin(compare_run_times(context, record.id, rival)).await;
        // After the first seconds, only the time that the versions run can change the verdict.
        let known_for = node.outside.clock.wall().0.saturating_sub(rival.since.0);
        pause = pause.max(Duration::from_millis((known_for / 2).min(node.config.testing.minute_ms())));
    } else if let Some((failover, home)) = record.failover().zip(record.peer())
        && !context.monitor.is_cut_off(home)
        && let Err(refusal) = report_failover(node, record.id, failover, home).await
    {
        tracing::debug!(vm = %record.id, %refusal, "could not learn yet whether the home site has a second version");
    }
    (key, Instant::now() + pause)
}

/// If this site has a second version of `vm`, commits whether it has run for less time than the one of `rival`.
async fn compare_run_times(context: &AgentContext, vm: VmId, rival: &Rival) -> Option<()> {
    let (node, state) = (&context.node, context.node.state());
    let known = state.vm(vm).second_version().filter(|_| state.level_with(&rival.from) >= feature::RUN_TIMES)?;
    let Ok(SiteAnswer::Activity(there, _)) = ask_site(node, &rival.from, SiteRequest::Activity(vm)).await else {
        return None;
    };
    let (here, testing) = (assess(context, vm).await?.0, &node.config.testing);
    let second = match (known, has_run_shorter(&here, &there, testing.minute_ms())) {
        (SecondVersion::RanThrough | SecondVersion::RanLong, true) => SecondVersion::RanShorter(Form),
        (SecondVersion::RanShorter(_), false) => judge(&here, testing.day_ms())?,
        _ => return None,
    };
    commit(node, vm, Divergence { id: rival.id, failed_over_at: None, second: Some(second) }).await.ok()
}

/// Asks every host of this site what `vm` has done since `failover`.
async fn collect_activity(context: &AgentContext, vm: VmId, failover: FailoverTime) -> VersionActivity {
    let node = &context.node;
    let (state, live) = (node.state(), member_view::liveness(node));
    let question = rpc::member(MemberRequest::Activity(vm, failover));
    let ask = async |host: MemberId| match host {
        _ if host == node.me => Some(recording::local_activity(context, vm, failover).await),
        _ if live.get(&host) != Some(&true) => None,
        _ => match question.try_ask_member(node, host, HOST_TIMEOUT).await? {
            MemberAnswer::Activity(activity) => Some(activity),
            _ => None,
        },
    };
    let hosts = state.cluster.members.values().filter(|member| !member.witness).map(|member| member.id);
    sum_activities(join_all(hosts.map(ask).collect::<Vec<_>>()).await)
}

/// Returns what this site's version of `vm` has done since its failover. If the VM has left this site, also returns the
/// verdict on that version, and commits it if it is new.
async fn assess(context: &AgentContext, vm: VmId) -> Option<(VersionActivity, Option<SecondVersion>)> {
    let (node, state) = (&context.node, context.node.state());
    let now = node.outside.clock.wall();
    let time = failover_time(&state, vm, now)?;
    let activity = collect_activity(context, vm, time).await;
    let record = state.vm(vm);
    if record.is_failed_over() || record.rival().is_some_and(|rival| rival.yielded || rival.keep == Some(Side::There)) {
        return Some((activity, None));
    }
    let second = state.vm(vm).second_version().or(judge(&activity, node.config.testing.day_ms()));
    // A verdict is final, and a run may turn out to precede the failover once the other site has reported its time.
    let is_premature = second == Some(SecondVersion::RanLong)
        && matches!(time, FailoverTime::Before(noticed) if now.0 < noticed.0 + node.config.testing.minute_ms());
    if let Some(rival) = record.rival().filter(|_| second != state.vm(vm).second_version() && !is_premature)
        && let Err(refusal) = commit(node, vm, Divergence { id: rival.id, failed_over_at: None, second }).await
    {
        tracing::debug!(%vm, %refusal, "could not record yet that the VM has a second version");
    }
    Some((activity, second))
}

async fn commit(node: &Node, vm: VmId, report: Divergence) -> Result<(), Refusal> {
    node.proposer.commit_change(SiteChange::Diverged(vm, report)).await
}

/// Fails if this site's version of `vm`, which another site has failed over, may be in production.
pub(crate) async fn refuse_second_version(context: &AgentContext, vm: VmId) -> Result<(), Refusal> {
    match assess(context, vm).await {
        Some((_, Some(second))) => Err(second_version_error(&context.node.state(), vm, second)),
        _ => Ok(()),
    }
}

/// Sends a request of this module to `site`.
async fn ask_site(node: &Node, site: &Fqdn, request: SiteRequest) -> Result<SiteAnswer, Refusal> {
    let state = node.state();
    let peer = state.peers.get(site).ok_or_else(|| Refusal::not_found("peer", site.as_str()))?;
    peers::ask_peer_within(node, peer, &rpc::site(request), PEER_TIMEOUT).await?
}

/// Tells `home` when `failover` began, and commits that site's verdict.
async fn report_failover(node: &Node, vm: VmId, failover: &Failover, home: &Fqdn) -> Result<(), Refusal> {
    // Send the age, because the clocks of the two sites may differ.
    let age = node.outside.clock.wall().0.saturating_sub(failover.started_at.0);
    match ask_site(node, home, SiteRequest::FailedOver { vm, failover: failover.id, age_ms: age }).await? {
        SiteAnswer::SecondVersion(second) => copy_verdict(node, vm, failover.id, second).await,
        _ => Err(unexpected_response_error(home.as_str())),
    }
}

/// Records that the site which `vm` left in the failover `id` has given up its version.
pub(crate) async fn record_given_up(node: &Node, vm: VmId, id: FailoverId) -> Result<(), Refusal> {
    copy_verdict(node, vm, id, None).await
}

async fn copy_verdict(node: &Node, vm: VmId, id: FailoverId, second: Option<SecondVersion>) -> Result<(), Refusal> {
    if node.state().vm(vm).second_version() == second {
        return Ok(());
    }
    commit(node, vm, Divergence { id, failed_over_at: None, second }).await
}

/// Handles the report of the site `from` that its failover `id` of `vm` began `age` milliseconds ago.
pub(crate) async fn handle_failed_over(
    context: &AgentContext,
    from: &Fqdn,
    vm: VmId,
    id: FailoverId,
    age: u64,
) -> Result<SiteAnswer, Refusal> {
    let (node, state) = (&context.node, context.node.state());
    let failed_over_at = Some(UnixMillis(node.outside.clock.wall().0.saturating_sub(age)));
    let rival = state.vm(vm).rival().filter(|rival| rival.id == id && rival.from == *from);
    rival.ok_or_else(|| Refusal::not_found("branch", &id.to_string()))?;
    let is_new = state.vm(vm).diverging_failover().is_some()
        && state.vm(vm).divergence().is_none_or(|known| known.failed_over_at.is_none());
    if is_new {
        commit(node, vm, Divergence { id, failed_over_at, second: None }).await?;
        assess(context, vm).await;
    }
    Ok(SiteAnswer::SecondVersion(node.state().vm(vm).second_version()))
}

/// Answers the site `from` with what this site's version of `vm` has done since the failover between the two.
pub(crate) async fn handle_activity(context: &AgentContext, from: &Fqdn, vm: VmId) -> Result<SiteAnswer, Refusal> {
    let state = context.node.state();
    let record = state.vm(vm);
    let is_split = record.peer() == Some(from) && (record.rival().is_some() || record.is_failed_over());
    let assessed = if is_split { assess(context, vm).await } else { None };
    let (activity, second) = assessed.ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))?;
    Ok(SiteAnswer::Activity(activity, second))
}

/// Makes sure that `other` knows of the failover of `vm`, and asks what its version has done since.
async fn query_other_version(node: &Node, state: &State, vm: VmId, other: &Fqdn) -> Result<SiteAnswer, Refusal> {
    if let Some((old, peer)) = state.vm(vm).old_copy_at(other).zip(state.peers.get(other)) {
        peers::ask_peer(node, peer, &rpc::branch(vm, old.back.id, old.parent, old.back.point)).await??;
    }
    if let Some(failover) = state.vm(vm).failover().filter(|failover| failover.is_active_branch())
        && state.vm(vm).peer() == Some(other)
    {
        report_failover(node, vm, failover, other).await?;
    }
    ask_site(node, other, SiteRequest::Activity(vm)).await
}

/// Compares this site's version of `vm` with the one at `other`. Empty unless an unplanned failover has split them.
pub(crate) async fn compare(context: &AgentContext, vm: VmId, other: &Fqdn) -> Comparison {
    let (node, state) = (&context.node, context.node.state());
    let record = state.vm(vm);
    let has_left = record.rival().is_some_and(|rival| rival.from == *other);
    let mut comparison = Comparison::default();
    if !has_left && state.vm(vm).old_copy_at(other).is_none_or(|old| !old.back.branch) {
        return comparison;
    }
    let here = async { if has_left || record.is_failed_over() { assess(context, vm).await } else { None } };
    let (here, there) = tokio::join!(Box::pin(here), Box::pin(query_other_version(node, &state, vm, other)));
    if let Some(((activity, second), site)) = here.zip(state.cap()) {
        comparison.lines.push(describe_activity(site, &activity));
        comparison.activities.push((site.clone(), activity));
        comparison.second = second;
        comparison.is_reported = has_left;
    }
    match there {
        Ok(SiteAnswer::Activity(activity, second)) => {
            comparison.lines.push(describe_activity(other, &activity));
            comparison.activities.push((other.clone(), activity));
            comparison.second = if has_left { comparison.second } else { second };
            comparison.is_reported |= !has_left;
            if let Some(failover) = record.failover().filter(|_| record.peer() == Some(other)) {
                comparison.error = copy_verdict(node, vm, failover.id, second).await.err();
            }
        }
        Err(why) if why.is_retryable() || why.code == codes::OLDER_VERSION => {
            let reason = if why.is_retryable() { "that site does not answer" } else { why.message.as_str() };
            comparison.lines.push(format!("what the version at {other} has done is unknown, because {reason}"));
            comparison.second = comparison.second.or(state.vm(vm).second_version());
            comparison.error = Some(why).filter(Refusal::is_retryable);
        }
        // The other site has no version of this failover, or has given it up.
        Err(why) if why.class == Class::NotFound => comparison.is_reported |= !has_left,
        Err(why) => {
            let reason = excerpt(&why);
            comparison.lines.push(format!("what the version at {other} has done is unknown: {reason}"));
        }
        Ok(_) => {}
    }
    comparison
}
