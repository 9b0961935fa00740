//! Gathers the facts from which `decide::assessment` derives `site status` and every other view of the site.

use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::shapes::run::NodeMemory;
use landfall_api::shapes::site::{SitePeer, SiteStatus};
use landfall_proto::id::{ClusterName, Fqdn, UnixMillis};
use landfall_proto::message::site::{SiteAnswer, SiteRequest};
use landfall_proto::model::{Peer, Replica};
use landfall_proto::selftest::is_selftest;
use landfall_store::State;
use tokio::time::{Instant, timeout, timeout_at};

use super::free_space;
use crate::decide::assessment::SiteFacts;
use crate::decide::operations::notice::silences;
use crate::decide::site;
use crate::decide::site::left_off::is_long_off;
use crate::decide::site::readiness::{PeerObstacles, ReadinessInputs};
use crate::decide::site::{capacity, readiness, run_view};
use crate::node::{members::member_view, network::rpc};
use crate::site::left_off;
use crate::site::protection::rule;
use crate::vms::census::member_name;
use crate::vms::context::AgentContext;
use crate::vms::status::{notes, summaries};

/// Timeout for a replica site's readiness check. Stays below the ten seconds that monitoring tools allow in total.
const PEER_DEADLINE: Duration = Duration::from_secs(6);

/// Gathers the facts that every view of the site shares. Those that have not arrived by `deadline` are unknown.
pub async fn gather(context: &AgentContext, deadline: Option<Instant>) -> SiteFacts {
    let (obstacles, left_off, quotas, mut facts) = tokio::join!(
        fact("replica sites", deadline, Box::pin(ask_replica_sites(context))),
        fact("stopped VMs", deadline, Box::pin(left_off::names(context))),
        fact("use of quotas", deadline, Box::pin(free_space::quota_use(context))),
        Box::pin(gather_here(context, deadline))
    );
    facts.peer_obstacles = known(obstacles, &mut facts.unknown);
    let mut left_off = known(left_off, &mut facts.unknown);
    let mut quotas = known(quotas, &mut facts.unknown);
    for peer in &mut facts.site.peers {
        peer.quota = quotas.remove(&peer.cap);
        let names = left_off.remove(&peer.cap).unwrap_or(Some(Vec::new()));
        peer.left_off = known(names.ok_or("stopped VMs"), &mut facts.unknown);
    }
    facts
}

/// Tells the site `primary` why this site could not take over from it.
pub(in crate::site) async fn takeover_obstacles(context: &AgentContext, primary: &Fqdn) -> SiteAnswer {
    let facts = Box::pin(gather_here(context, None)).await;
    let verdicts = ReadinessInputs { state: &context.node.state(), facts: &facts, problems: &[] }.verdicts();
    let verdict = verdicts.into_iter().find(|verdict| verdict.from == *primary);
    SiteAnswer::Readiness(verdict.map(readiness::shared_obstacles).unwrap_or_default())
}

/// Asks each reachable replica site why it could not take over from this site.
async fn ask_replica_sites(context: &AgentContext) -> PeerObstacles {
    let state = context.node.state();
    let reports_readiness = |peer: &&Peer| state.vms.primaries.values().any(|primary| primary.to == peer.list.cap);
    let question = rpc::site(SiteRequest::Readiness);
    let ask = async |site: Fqdn| match timeout(
        PEER_DEADLINE,
        context.ask_peer_unless_cut_off(&site, &question, PEER_DEADLINE),
    )
    .await
    {
        Ok(Ok(SiteAnswer::Readiness(obstacles))) => (site, Some(obstacles)),
        _ => (site, None),
    };
    let requests: Vec<_> =
        state.peers.values().filter(reports_readiness).map(|peer| ask(peer.list.cap.clone())).collect();
    join_all(requests).await.into_iter().collect()
}

/// Returns the result of `query`, or the name of the fact if that is not known by `deadline`.
pub async fn fact<T>(
    name: &'static str,
    deadline: Option<Instant>,
    query: impl Future<Output = T>,
) -> Result<T, &'static str> {
    match deadline {
        Some(deadline) => timeout_at(deadline, query).await.map_err(|_| name),
        None => Ok(query.await),
    }
}

/// Returns a gathered fact. If there is none, adds its name to `unknown`.
pub fn known<T: Default>(fact: Result<T, &'static str>, unknown: &mut Vec<&'static str>) -> T {
    fact.map_err(|name| unknown.push(name)).unwrap_or_default()
}

/// Gathers the facts that this site's own hosts know.
async fn gather_here(context: &AgentContext, deadline: Option<Instant>) -> SiteFacts {
    // Read who is unreachable first, so that an outage that ends meanwhile still explains the VMs' health.
    let (unreachable, refusing) = {
        let monitor = context.monitor.lock();
        (monitor.unreachable.clone(), monitor.refusing.clone())
    };
    let (unprotected, vms, low_space, notes) = tokio::join!(
        fact("unprotected VMs", deadline, Box::pin(rule::list_unprotected(&context.node))),
        fact("vm list", deadline, Box::pin(summaries::list(context))),
        fact("free space", deadline, Box::pin(free_space::findings(context))),
        fact("hosts' notes", deadline, notes::collect(&context.node, None)),
    );
    let (state, mut unknown) = (context.node.state(), Vec::new());
    // The unpaired home of imported replicas has a name too. It is listed, because it can be failed over.
    let peers = state.vm_records().known_sites().into_iter().filter_map(|cap| {
        let silent_since = context.monitor.unreachable_since(cap).or(unreachable.get(cap).copied());
        Some(peer_status(context, &state, (cap, state.vm_records().peer_name(cap)?), silent_since))
    });
    let site = SiteStatus {
        protection: state.peers.protection.as_ref().map(rule::rule_status),
        unprotected: known(unprotected, &mut unknown),
        peers: peers.collect(),
        silences: silences(&state, context.node.retention_clock.now()),
        ..SiteStatus::default()
    };
    let (vms, unlisted_hops) = known(vms, &mut unknown);
    let (selftests, vms): (Vec<_>, Vec<_>) = vms.into_iter().partition(|vm| is_selftest(vm.status.uuid));
    SiteFacts {
        site,
        unlisted_hops,
        vms,
        selftests,
        notes: known(notes, &mut unknown),
        low_space: known(low_space, &mut unknown),
        peer_obstacles: PeerObstacles::new(),
        refusing,
        unknown,
        now: context.node.outside.clock.wall(),
        day_ms: context.node.config.testing.day_ms(),
    }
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

fn peer_status(
    context: &AgentContext,
    state: &State,
    (cap, name): (&Fqdn, &ClusterName),
    silent_since: Option<UnixMillis>,
) -> SitePeer {
    let now = context.node.outside.clock.wall();
    let mut replicas = capacity::replicas_in_boot_order(state, cap);
    let failed_over = replicas.iter().filter(|replica| state.vm(replica.vm.id).is_failed_over()).count() as u32;
    let received = replicas.len() as u32 - failed_over;
    replicas.retain(|replica| !is_long_off(state.vm(replica.vm.id), now, context.node.config.testing.day_ms()));
    let (memory, without_memory) = memory_needs(context, state, replicas);
    let run_status = |(number, run)| run_view::run_status(state, Some(number), run, silent_since);
    SitePeer {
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
        quota: None,
        left_off: Vec::new(),
        run: state
            .vm_records()
            .active_real_runs()
            .find(|(_, run)| run.peer == *cap)
            .or_else(|| state.vm_records().real_runs_with(cap).next())
            .map(run_status),
        drill: site::last_drill(state, cap).map(run_status),
        drill_overdue_since: site::drill_overdue_since(state, cap, now).map(Into::into),
        next: None,
    }
}
