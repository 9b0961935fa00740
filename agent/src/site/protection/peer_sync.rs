//! Sends each peer the metadata that it needs before a disaster, and detects deleted VMs. Runs on the leader.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_proto::feature;
use landfall_proto::id::{Fqdn, Position, VmId, VmName};
use landfall_proto::level::Form;
use landfall_proto::message::site::SiteRequest;
use landfall_proto::model::{SiteChange, SiteRun, VmPlan};
use landfall_store::State;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::rule;
use crate::node::answers::fits;
use crate::node::workers::Wake;
use crate::node::{Node, question};
use crate::site::{ask_peer, commit, is_new_enough, minutes};
use crate::vms::context::AgentContext;
use crate::vms::status::census::absent;

/// How often to check for changes to send.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a request to a peer, and the pause after a failure.
const DEADLINE: Duration = Duration::from_secs(5);
/// How often all metadata is resent, even if unchanged.
const REFRESH: Duration = Duration::from_secs(3600);

/// This site's VMs without a replica.
#[derive(Default)]
struct Unprotected {
    /// The VMs' names, truncated to fit into one request.
    names: Vec<VmName>,
    /// The number of unprotected VMs that are not exempt from `site protect`.
    unexempt: u32,
}

async fn count_unprotected(node: &Node) -> Unprotected {
    let all = rule::unprotected(node).await;
    let mut names: Vec<VmName> = all.iter().filter_map(|vm| vm.name.parse().ok()).take(SiteRun::VMS_MAX).collect();
    names.truncate(fits(&names));
    Unprotected { names, unexempt: all.iter().filter(|vm| !vm.is_exempt).count() as u32 }
}

/// Commits the list of VMs that no longer exist on any host. Does nothing while a host is unreachable.
async fn record_gone(node: &Node, state: &State) {
    let left: Vec<VmId> = state.primaries.keys().copied().filter(|vm| state.may_be_gone(*vm)).collect();
    let is_open = |vm: &VmId| state.gone_since(*vm).is_none() && !state.vm(*vm).is_in_failover();
    if let Some(site) = state.cap().filter(|_| state.level >= feature::HISTORY && left.iter().any(is_open))
        && let Some(mut gone) = absent(node, &left).await.filter(|gone| gone.iter().any(is_open))
    {
        gone.truncate(fits(&gone));
        drop(commit(node, SiteChange::Gone(Form, site.clone(), gone)).await);
    }
}

/// Splits `items` into requests that each fit into one protocol frame.
fn in_parts<T: Serialize>(mut all: Vec<T>, request: fn(Vec<T>) -> SiteRequest) -> impl Iterator<Item = SiteRequest> {
    std::iter::from_fn(move || (!all.is_empty()).then(|| request(all.drain(..fits(&all).max(1)).collect())))
}

/// Builds the complete set of updates for `peer`, as requests that each fit into one protocol frame.
fn news(state: &State, peer: &Fqdn, unprotected: &Unprotected) -> Vec<SiteRequest> {
    let sent = || state.primaries.values().filter(|primary| primary.to == *peer).map(|primary| primary.vm.id);
    let plans: Vec<(VmId, VmPlan)> = sent().filter_map(|vm| Some((vm, state.site.plans.get(&vm)?.clone()))).collect();
    let received = state.replicas.values().filter(|replica| replica.primary == *peer).map(|replica| replica.vm.id);
    let proofs: Vec<_> = received.filter_map(|vm| Some((vm, *state.site.proven.get(&vm)?))).collect();
    let mut news = Vec::from_iter(sent().next().map(|_| SiteRequest::Unprotected(unprotected.names.clone())));
    if sent().next().is_some() && state.peers.get(peer).is_some_and(|peer| peer.list.level.0 >= feature::HISTORY) {
        let those = |are: &dyn Fn(VmId) -> bool| {
            let mut vms: Vec<VmId> = sent().filter(|vm| are(*vm)).collect();
            vms.truncate(fits(&vms));
            vms
        };
        news.push(SiteRequest::Unexempt(Form, unprotected.unexempt));
        news.push(SiteRequest::Gone(Form, those(&|vm| state.gone_since(vm).is_some())));
        news.push(SiteRequest::Stuck(Form, those(&|vm| state.site.stuck.contains(&vm))));
        let provenances = sent().filter_map(|vm| state.provenance(vm)).collect();
        news.extend(in_parts(provenances, |some| SiteRequest::Provenances(Form, some)));
        let guests = sent().filter_map(|vm| Some((vm, state.site.guest_networks.get(&vm)?.clone()))).collect();
        news.extend(in_parts(guests, |some| SiteRequest::GuestNetworks(Form, some)));
    }
    let receives = state.replicas.values().any(|replica| replica.primary == *peer);
    if receives && state.peers.get(peer).is_some_and(|peer| peer.list.level.0 >= feature::SHARED_RULES) {
        news.push(SiteRequest::HasRules(Form, !state.rules_for(peer).is_empty()));
    }
    news.extend(in_parts(plans, SiteRequest::Plans).chain(in_parts(proofs, SiteRequest::Proofs)));
    news
}

/// The updates that one peer has acknowledged.
#[derive(Default)]
struct Sent {
    requests: Vec<SiteRequest>,
    /// The log position up to which the peer has all updates.
    whole_at: Option<Position>,
    is_under_way: bool,
}

/// The state that the worker keeps between iterations.
#[derive(Default)]
struct Memory {
    sent: BTreeMap<Fqdn, Sent>,
    /// When the last full resend started.
    since: Option<Instant>,
    under_way: JoinSet<(Fqdn, Sent)>,
    unprotected: Unprotected,
    /// When `unprotected` was last computed, and the number of replicated VMs at that time.
    counted: Option<(Instant, usize)>,
    seen: Option<Position>,
}

/// Starts the worker on the leader that sends changes to each peer, and resends everything hourly.
///
/// An unreachable peer does not delay the others, so that during an outage VMs can move to a third site within seconds.
pub(in crate::site) fn start(context: &AgentContext) {
    let wake = Wake::every(CHECK_INTERVAL).while_owner();
    context.node.start_worker("sharing", wake, context, |context, memory| Box::pin(share(context, memory)));
}

async fn share(context: &AgentContext, memory: &mut Memory) {
    let Memory { sent, since, under_way, unprotected, counted, seen } = memory;
    let node = &context.node;
    sent.extend(std::iter::from_fn(|| under_way.try_join_next()?.ok()));
    let state = node.state();
    let is_fresh = counted.is_some_and(|(at, count)| at.elapsed() < minutes(node, 1) && count == state.primaries.len());
    if !is_fresh {
        if !state.primaries.is_empty() {
            *unprotected = count_unprotected(node).await;
        }
        *counted = Some((Instant::now(), state.primaries.len()));
        sent.values_mut().for_each(|sent| sent.whole_at = None);
    }
    if seen.replace(state.applied) != Some(state.applied) || !is_fresh {
        record_gone(node, &state).await;
    }
    let is_all_due = since.take_if(|since| since.elapsed() >= REFRESH).is_some();
    since.get_or_insert_with(Instant::now);
    sent.retain(|peer, sent| sent.is_under_way || (state.peers.contains(peer) && !is_all_due));
    for peer in state.peers.keys().filter(|peer| is_new_enough(node, peer)) {
        let sent = sent.entry(peer.clone()).or_default();
        if sent.is_under_way || sent.whole_at == Some(state.applied) {
            continue;
        }
        let had = std::mem::replace(sent, Sent { is_under_way: true, ..Sent::default() }).requests;
        let news = news(&state, peer, unprotected);
        let (node, peer, position) = (node.clone(), peer.clone(), state.applied);
        under_way.spawn(async move {
            let sent = node
                .supervisor
                .contain("sharing", Box::pin(send(&node, &peer, news, &had, position)))
                .await
                .unwrap_or_default();
            (peer, sent)
        });
    }
}

/// Sends `peer` the `updates` for log position `position` that are not in `delivered`. Sleeps after a failure.
async fn send(node: &Node, peer: &Fqdn, news: Vec<SiteRequest>, had: &[SiteRequest], position: Position) -> Sent {
    let mut sent = Sent::default();
    for request in news {
        if !had.contains(&request)
            && ask_peer(node, peer, &question::site_done(request.clone()), DEADLINE).await.is_err()
        {
            sleep(DEADLINE).await;
            return sent;
        }
        sent.requests.push(request);
    }
    Sent { whole_at: Some(position), ..sent }
}
