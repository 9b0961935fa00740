//! Implements `site status`, which shows protection, memory capacity and runs for each peer.

use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::shapes::run::NodeMemory;
use landfall_api::shapes::site::{SitePeer, SiteStatus};
use landfall_proto::id::{ClusterName, Fqdn};
use landfall_proto::message::site::{SiteAnswer, SiteRequest};
use landfall_proto::model::{Peer, Replica};
use landfall_proto::selftest::is_selftest;
use landfall_store::State;
use tokio::time::timeout;

use super::free_space;
use crate::decide::site;
use crate::decide::site::readiness::PeerObstacles;
use crate::decide::site::{capacity, readiness, run_view};
use crate::decide::vms::hops::amend_site_steps;
use crate::node::{members::member_view, network::rpc};
use crate::site::protection::rule;
use crate::vms::census::member_name;
use crate::vms::context::AgentContext;
use crate::vms::status::{hops, list, notes};

/// Timeout for a replica site's readiness check. Stays below the ten seconds that monitoring tools allow in total.
const PEER_DEADLINE: Duration = Duration::from_secs(6);

/// Returns the site's protection rule, unprotected VMs, peers and suggested next step, without verdicts.
pub async fn status(context: &AgentContext) -> SiteStatus {
    let unprotected = rule::list_unprotected(&context.node).await;
    let state = context.node.state();
    // The unpaired home of imported replicas has a name too. It is listed, because it can be failed over.
    let sites =
        state.vm_records().known_sites().into_iter().filter_map(|cap| Some((cap, state.vm_records().peer_name(cap)?)));
    let peers: Vec<SitePeer> = sites.map(|(cap, name)| peer_status(context, &state, cap, name)).collect();
    let (next, protection) =
        (site::next_site_step(&state, &peers, &unprotected), state.peers.protection.as_ref().map(rule::rule_status));
    SiteStatus { protection, unprotected, peers, next, readiness: Vec::new(), host_loss: None }
}

/// Returns the site's status, and whether each site could take over from the other.
pub async fn status_with_readiness(context: &AgentContext) -> SiteStatus {
    Box::pin(assess_readiness(context, ask_replica_sites(context))).await
}

/// Tells the site `primary` why this site could not take over from it.
pub(in crate::site) async fn takeover_obstacles(context: &AgentContext, primary: &Fqdn) -> SiteAnswer {
    let overview = Box::pin(assess_readiness(context, async { PeerObstacles::new() })).await;
    let verdict = overview.readiness.into_iter().find(|verdict| verdict.from == *primary);
    SiteAnswer::Readiness(verdict.map(readiness::shared_obstacles).unwrap_or_default())
}

/// Asks each reachable replica site why it could not take over from this site.
pub async fn ask_replica_sites(context: &AgentContext) -> PeerObstacles {
    let state = context.node.state();
    let reports_readiness = |peer: &&Peer| state.vms.primaries.values().any(|primary| primary.to == peer.list.cap);
    let question = rpc::site(SiteRequest::Readiness);
    let ask = async |site: Fqdn| {
        if context.monitor.is_cut_off(&site) {
            return (site, None);
        }
        match timeout(PEER_DEADLINE, crate::site::ask_peer(&context.node, &site, &question, PEER_DEADLINE)).await {
            Ok(Ok(SiteAnswer::Readiness(obstacles))) => (site, Some(obstacles)),
            _ => (site, None),
        }
    };
    let requests: Vec<_> =
        state.peers.values().filter(reports_readiness).map(|peer| ask(peer.list.cap.clone())).collect();
    join_all(requests).await.into_iter().collect()
}

async fn assess_readiness(context: &AgentContext, peer_obstacles: impl Future<Output = PeerObstacles>) -> SiteStatus {
    let (peer_obstacles, mut status, mut vms, low_space, notes, third_sites) = tokio::join!(
        peer_obstacles,
        status(context),
        Box::pin(list(context)),
        Box::pin(free_space::findings(context)),
        notes::collect(&context.node, None),
        Box::pin(hops::assess_all(context))
    );
    let state = context.node.state();
    vms.retain(|vm| !is_selftest(vm.uuid));
    site::withhold_disputed_failbacks(&state, &vms, &mut status);
    amend_site_steps(&state, &third_sites, &vms, &mut status);
    let notes: Vec<_> = notes.into_iter().map(|(_, note)| note).collect();
    let inputs = readiness::ReadinessInputs {
        state: &state,
        site: &status,
        vms: &vms,
        low_space: &low_space,
        notes: &notes,
        peer_obstacles: &peer_obstacles,
        now: context.node.outside.clock.wall(),
    };
    let (readiness, host_loss) = (inputs.verdicts(), inputs.host_loss_verdict());
    SiteStatus { readiness, host_loss, ..status }
}

/// Returns the memory that starting `replicas` would need on each host, and the names of the VMs that would not fit.
pub(in crate::site) fn memory_needs<'a>(
    context: &AgentContext,
    state: &State,
    replicas: impl IntoIterator<Item = &'a Replica>,
) -> (Vec<NodeMemory>, Vec<String>) {
    let offers = member_view::capacity_offers(&context.node);
    let assignment = capacity::assign_vms(state, replicas, &offers);
    let per_host =
        assignment.usage.iter().filter(|(_, (bytes, _))| *bytes > 0).filter_map(|(member, (needed_bytes, _))| {
            Some(NodeMemory {
                node: member_name(state, *member),
                needed_bytes: *needed_bytes,
                offered_bytes: (*offers.get(member)?)?.memory,
            })
        });
    (
        per_host.collect(),
        assignment.unassigned.iter().filter_map(|vm| Some(state.vm(*vm).spec()?.name.to_string())).collect(),
    )
}

fn peer_status(context: &AgentContext, state: &State, cap: &Fqdn, name: &ClusterName) -> SitePeer {
    let now = context.node.outside.clock.wall();
    let (silent_since, mut replicas) =
        (context.monitor.unreachable_since(cap), capacity::replicas_in_boot_order(state, cap));
    let failed_over = replicas.iter().filter(|replica| state.vm(replica.vm.id).is_failed_over()).count() as u32;
    let received = replicas.len() as u32 - failed_over;
    let off_since = |replica: &Replica| state.vm(replica.vm.id).plan()?.profile.off_since;
    replicas.retain(|replica| {
        off_since(replica).is_none_or(|since| now.0.saturating_sub(since.0) < context.node.config.testing.day_ms())
    });
    let (memory, without_memory) = memory_needs(context, state, replicas);
    let run_status = |(number, run)| run_view::run_status(state, Some(number), run, silent_since);
    let mut status = SitePeer {
        cluster: name.clone(),
        cap: cap.clone(),
        silent_since: silent_since.map(Into::into),
        sent: state.vms.primaries.values().filter(|primary| primary.to == *cap && !is_selftest(primary.vm.id)).count()
            as u32,
        received,
        failed_over,
        unprotected: state.peers.unprotected.get(cap).into_iter().flatten().map(ToString::to_string).collect(),
        memory,
        without_memory,
        run: state
            .vm_records()
            .active_real_runs()
            .find(|(_, run)| run.peer == *cap)
            .or_else(|| state.vm_records().real_runs_with(cap).next())
            .map(run_status),
        drill: site::last_drill(state, cap).map(run_status),
        drill_overdue_since: site::drill_overdue_since(state, cap, now).map(Into::into),
        next: None,
    };
    status.next = site::next_step_for_peer(state, &status, context.monitor.refusal_of(cap).is_some());
    status
}
