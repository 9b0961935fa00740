//! Sends each peer the metadata that it needs before a disaster, and detects deleted VMs. Runs on the leader.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_proto::feature;
use landfall_proto::id::{Fqdn, Position, VmId, VmName};
use landfall_proto::level::Form;
use landfall_proto::message::site::SiteRequest;
use landfall_proto::model::Primary;
use landfall_proto::model::{SiteChange, SiteRun, VmPlan};
use landfall_store::State;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::rule;
use crate::node::network::answers::count_fitting;
use crate::node::workers::Wake;
use crate::node::{Node, network::rpc};
use crate::site::{ask_peer, minutes};
use crate::vms::census::missing_vms;
use crate::vms::context::AgentContext;

/// How often to check for changes to send.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a request to a peer, and the pause after a failure.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// How often all metadata is resent, even if unchanged.
const RESEND_INTERVAL: Duration = Duration::from_secs(3600);

/// This site's VMs without a replica.
#[derive(Default)]
struct Unprotected {
    /// The VMs' names, truncated to fit into one request.
    names: Vec<VmName>,
    /// The number of unprotected VMs that are not exempt from `site protect`.
    non_exempt_count: u32,
}

async fn count_unprotected(node: &Node) -> Unprotected {
    let unprotected = rule::list_unprotected(node).await;
    let mut names: Vec<VmName> =
        unprotected.iter().filter_map(|vm| vm.name.parse().ok()).take(SiteRun::VMS_PER_MESSAGE).collect();
    names.truncate(count_fitting(&names));
    Unprotected { names, non_exempt_count: unprotected.iter().filter(|vm| !vm.is_exempt).count() as u32 }
}

/// Commits the list of VMs that no longer exist on any host. Does nothing while a host is unreachable.
async fn record_deleted_vms(node: &Node, state: &State) {
    let candidates: Vec<VmId> = state.vms.primaries.keys().copied().filter(|vm| state.vm(*vm).may_be_gone()).collect();
    let is_unrecorded = |vm: &VmId| state.vm(*vm).gone_since().is_none() && !state.vm(*vm).is_in_failover();
    if let Some(site) = state.cap().filter(|_| candidates.iter().any(is_unrecorded))
        && let Some(mut gone) = missing_vms(node, &candidates).await.filter(|gone| gone.iter().any(is_unrecorded))
    {
        gone.truncate(count_fitting(&gone));
        drop(node.proposer.commit_change(SiteChange::Gone(site.clone(), gone)).await);
    }
}

/// Splits `items` into requests that each fit into one protocol frame.
fn split_requests<T: Serialize>(
    mut items: Vec<T>,
    request: fn(Vec<T>) -> SiteRequest,
) -> impl Iterator<Item = SiteRequest> {
    std::iter::from_fn(move || {
        (!items.is_empty()).then(|| request(items.drain(..count_fitting(&items).max(1)).collect()))
    })
}

/// Returns true if this site replicates nothing although `peer` may store replicas from it, as after a reinstallation.
/// Only a peer with such replicas reports whether it has mapping rules.
fn has_forgotten_replicas(state: &State, peer: &Fqdn) -> bool {
    state.vms.primaries.is_empty() && state.vms.replicas.is_empty() && state.peers.has_rules.contains(peer)
}

/// Builds the complete set of updates for `peer`, as requests that each fit into one protocol frame.
fn build_updates(state: &State, peer: &Fqdn, unprotected: &Unprotected) -> Vec<SiteRequest> {
    let unprotected = if state.vm_records().is_only_tenant(peer) { &Unprotected::default() } else { unprotected };
    // A third site needs the same metadata as the destination.
    let has_replica = |primary: &&Primary| {
        primary.to == *peer
            || state.vm(primary.vm.id).live_cascade().is_some_and(|cascade| cascade.has_replica_site(peer))
    };
    let sent_vms = || state.vms.primaries.values().filter(has_replica).map(|primary| primary.vm.id);
    let plans: Vec<(VmId, VmPlan)> = sent_vms().filter_map(|vm| Some((vm, state.vm(vm).plan()?.clone()))).collect();
    let received = state.vms.replicas.values().filter(|replica| replica.primary == *peer).map(|replica| replica.vm.id);
    let proofs: Vec<_> = received.filter_map(|vm| Some((vm, *state.vm(vm).proven()?))).collect();
    let needs_names = sent_vms().next().is_some() || has_forgotten_replicas(state, peer);
    let mut updates = Vec::from_iter(needs_names.then(|| SiteRequest::Unprotected(unprotected.names.clone())));
    if sent_vms().next().is_some() {
        let sent_matching = |predicate: &dyn Fn(VmId) -> bool| {
            let mut vms: Vec<VmId> = sent_vms().filter(|vm| predicate(*vm)).collect();
            vms.truncate(count_fitting(&vms));
            vms
        };
        updates.push(SiteRequest::Unexempt(unprotected.non_exempt_count));
        updates.push(SiteRequest::Gone(sent_matching(&|vm| state.vm(vm).gone_since().is_some())));
        updates.push(SiteRequest::Stuck(sent_matching(&|vm| state.vm(vm).is_stuck())));
        let provenances = sent_vms().filter_map(|vm| state.vm(vm).provenance()).collect();
        updates.extend(split_requests(provenances, SiteRequest::Provenances));
        let guests = sent_vms().filter_map(|vm| Some((vm, state.vm(vm).guest_network()?.clone()))).collect();
        updates.extend(split_requests(guests, SiteRequest::GuestNetworks));
    }
    let receives = state.vms.replicas.values().any(|replica| replica.primary == *peer);
    if receives {
        updates.push(SiteRequest::HasRules(!state.peers.rules_for(peer).is_empty()));
    }
    let all = state.vms.primaries.keys().chain(state.vms.replicas.keys()).map(|vm| state.vm(*vm));
    let shared: Vec<_> = all.filter(|vm| vm.peer() == Some(peer)).collect();
    if !shared.is_empty() && state.level_with(peer) >= feature::IDLE_VMS {
        let mut paused: Vec<VmId> = shared.iter().filter(|vm| vm.paused_since().is_some()).map(|vm| vm.id).collect();
        paused.truncate(count_fitting(&paused));
        updates.push(SiteRequest::Paused(Form, paused));
    }
    updates.extend(split_requests(plans, SiteRequest::Plans).chain(split_requests(proofs, SiteRequest::Proofs)));
    updates
}

/// The updates that one peer has acknowledged.
#[derive(Default)]
struct PeerProgress {
    requests: Vec<SiteRequest>,
    /// The log position up to which the peer has all updates.
    synced_to: Option<Position>,
    is_sending: bool,
}

/// The state that the worker keeps between iterations.
#[derive(Default)]
struct SyncState {
    sent: BTreeMap<Fqdn, PeerProgress>,
    /// When the last full resend started.
    resent_at: Option<Instant>,
    tasks: JoinSet<(Fqdn, PeerProgress)>,
    unprotected: Unprotected,
    /// When `unprotected` was last computed, and the number of replicated VMs at that time.
    counted: Option<(Instant, usize)>,
    last_applied: Option<Position>,
}

/// Starts the worker on the leader that sends changes to each peer, and resends everything hourly.
///
/// An unreachable peer does not delay the others, so that during an outage VMs can move to a third site within seconds.
pub(in crate::site) fn start(context: &AgentContext) {
    let wake = Wake::every(CHECK_INTERVAL).while_owner();
    context.node.start_worker("sharing", wake, context, |context, sync| Box::pin(sync_peers(context, sync)));
}

async fn sync_peers(context: &AgentContext, sync: &mut SyncState) {
    let SyncState { sent, resent_at, tasks, unprotected, counted, last_applied } = sync;
    let node = &context.node;
    sent.extend(std::iter::from_fn(|| tasks.try_join_next()?.ok()));
    let state = node.state();
    // The replica site advises failing a deleted VM over until it learns of a namesake.
    let has_deleted_vm = state.vms.primaries.keys().any(|vm| state.vm(*vm).may_be_gone());
    let max_age = if has_deleted_vm { minutes(node, 1) / 12 } else { minutes(node, 1) };
    let is_fresh = counted.is_some_and(|(at, count)| at.elapsed() < max_age && count == state.vms.primaries.len());
    if !is_fresh {
        if !state.vms.primaries.is_empty() || state.peers.keys().any(|peer| has_forgotten_replicas(&state, peer)) {
            *unprotected = count_unprotected(node).await;
        }
        *counted = Some((Instant::now(), state.vms.primaries.len()));
        sent.values_mut().for_each(|sent| sent.synced_to = None);
    }
    if last_applied.replace(state.applied) != Some(state.applied) || !is_fresh {
        record_deleted_vms(node, &state).await;
    }
    let is_resend_due = resent_at.take_if(|resent_at| resent_at.elapsed() >= RESEND_INTERVAL).is_some();
    resent_at.get_or_insert_with(Instant::now);
    sent.retain(|peer, sent| sent.is_sending || (state.peers.contains(peer) && !is_resend_due));
    for peer in state.peers.keys() {
        let sent = sent.entry(peer.clone()).or_default();
        if sent.is_sending || sent.synced_to == Some(state.applied) {
            continue;
        }
        let delivered = std::mem::replace(sent, PeerProgress { is_sending: true, ..PeerProgress::default() }).requests;
        let updates = build_updates(&state, peer, unprotected);
        let (node, peer, position) = (node.clone(), peer.clone(), state.applied);
        tasks.spawn(async move {
            let sent = node
                .supervisor
                .isolate_panic("sharing", Box::pin(send_updates(&node, &peer, updates, &delivered, position)))
                .await
                .unwrap_or_default();
            (peer, sent)
        });
    }
}

/// Sends `peer` those `updates` that are not in `delivered`. `position` is the log position that they reflect. Sleeps
/// after a failure.
async fn send_updates(
    node: &Node,
    peer: &Fqdn,
    updates: Vec<SiteRequest>,
    delivered: &[SiteRequest],
    position: Position,
) -> PeerProgress {
    let mut progress = PeerProgress::default();
    for request in updates {
        if !delivered.contains(&request)
            && ask_peer(node, peer, &rpc::site_done(request.clone()), PEER_TIMEOUT).await.is_err()
        {
            sleep(PEER_TIMEOUT).await;
            return progress;
        }
        progress.requests.push(request);
    }
    PeerProgress { synced_to: Some(position), ..progress }
}
