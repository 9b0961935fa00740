//! Implements `site status` and `doctor`. Both assess the same facts, to which `doctor` adds the results of its probes.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_api::shapes::doctor::{DoctorReport, Level, Problem, RouteInUse};
use landfall_api::shapes::site::SiteStatus;
use landfall_api::shapes::values::WaitSeconds;
use landfall_proto::Refusal;
use landfall_proto::alpn::Alpn;
use landfall_proto::id::{Fqdn, MemberId, NodeName, UnixMillis, VmId};
use landfall_proto::selftest::is_selftest;
use landfall_store::State;
use landfall_vm::config::VmServiceKind;
use tokio::time::{Instant, timeout_at};

use super::connectivity::{HostProbe, probe_all_hosts};
use super::{authorization, cap_address, clusters, storage};
use crate::cluster::membership::rollback;
use crate::cluster::owner::flapping;
use crate::decide::assessment::{Assessment, assess};
use crate::decide::failover::network::plan_for_replica;
use crate::decide::operations::doctor::{ClusterFact, HostFacts, LinkFact, NodeFact, StorageFact};
use crate::decide::operations::rotation_findings::RotationFact;
use crate::decide::operations::{stale_tests, unreachable_peer};
use crate::decide::replica_host::placement::Candidate;
use crate::decide::replica_host::unusual_change;
use crate::decide::site;
use crate::gossip::facts::Facts as NodeFacts;
use crate::latest::Latest;
use crate::node::members::levels::member_versions;
use crate::node::{Node, members::member_view};
use crate::site::plan::space_check;
use crate::site::protection::estimate;
use crate::site::report::leftovers;
use crate::site::report::overview::{self, fact, known};
use crate::site::run::hook_scripts;
use crate::vms::context::AgentContext;
use crate::vms::extension::claims;
use crate::vms::status::notes;

/// The default time limit, enough for two failed handshakes in a row plus a margin.
pub const DEFAULT_TIMEOUT_SECONDS: u64 = 10;

/// How long new settings normally take to reach every VM service, and to show in gossip.
const SETTINGS_GRACE_MS: u64 = 10_000;

/// Returns the site's status, and whether each site could take over from the other.
pub async fn site_status(context: &AgentContext) -> Result<SiteStatus, Refusal> {
    let hosts = local_facts(context, &context.node.state())?;
    let facts = overview::gather(context, None).await;
    Ok(assess(&context.node.state(), &facts, &hosts).site)
}

/// Runs all checks. Checks that take longer than `wait` are abandoned.
pub async fn run_checks(context: &AgentContext, wait: Option<WaitSeconds>) -> Result<DoctorReport, Refusal> {
    Box::pin(check(context, wait, true)).await
}

/// Runs the checks that can raise an alert. Leftover files cannot, and finding them makes every host scan its storage.
pub(super) async fn run_alert_checks(context: &AgentContext) -> Result<DoctorReport, Refusal> {
    Box::pin(check(context, None, false)).await
}

async fn check(
    context: &AgentContext,
    wait: Option<WaitSeconds>,
    lists_leftovers: bool,
) -> Result<DoctorReport, Refusal> {
    let default_wait = Duration::from_secs(DEFAULT_TIMEOUT_SECONDS);
    let wait = wait.map_or(default_wait, WaitSeconds::duration);
    let deadline = Instant::now() + wait;
    let (node, limit) = (&context.node, Some(deadline));
    let state = node.state();
    // Each probe of an unreachable site waits for a handshake, which is only worth it if the caller allows extra time.
    let skipped = if wait > default_wait { BTreeMap::new() } else { context.monitor.all_unreachable() };
    let mut hosts = local_facts(context, &state)?;
    let leftovers = async { if lists_leftovers { Box::pin(leftovers::list(context)).await } else { Ok(Vec::new()) } };
    let (mut facts, estimates, hooks, run_space, claimed, unstartable, probes, cap, leftovers) = tokio::join!(
        overview::gather(context, limit),
        timeout_at(deadline, Box::pin(estimate::advice(context))),
        fact("hook scripts", limit, Box::pin(hook_scripts::findings(context))),
        fact("space for failovers", limit, Box::pin(space_check::findings(context))),
        fact("other sites' VMs", limit, Box::pin(claims::unrecorded_findings(context, &skipped))),
        notes::replica_site_findings(context, &state, wait / 2),
        probe_all_hosts(node, &state, &skipped, deadline),
        cap_address::probe_addresses(node, &state, deadline),
        timeout_at(deadline, leftovers),
    );
    hosts.problems.extend(
        [hooks, run_space, claimed].into_iter().flat_map(|found| known(found, &mut facts.unknown)).chain(unstartable),
    );
    hosts.leftovers = known(leftovers.ok().and_then(Result::ok).ok_or("storage list"), &mut facts.unknown);
    if let Some(fact) = &mut hosts.cap_address {
        fact.connect_results = cap;
    }
    watch_unanswering_sites(context, &state, &probes);
    let mut routes = add_probe_results(context, &state, probes, &mut hosts);
    routes.sort();
    let Assessment { site, problems, causes, summary, mut advice } = assess(&state, &facts, &hosts);
    let runs_commands = node.config.vm_service.as_ref().is_some_and(|service| service.kind == VmServiceKind::Directory);
    advice.extend(site::advice(&state, &site, runs_commands).into_iter().chain(estimates.unwrap_or_default()));
    Ok(DoctorReport {
        node: node.name.clone(),
        at: hosts.now.into(),
        level: problems.first().map_or(Level::Ok, |worst| worst.level),
        checks: hosts.check_count().saturating_add(facts.vms.len() as u32),
        summary,
        headlines: site.headlines.into_iter().filter(|headline| headline.peer.is_none()).collect(),
        causes,
        findings: problems,
        routes,
        advice,
    })
}

/// Has the monitor watch the paired sites of which no host has answered, so that later checks need not wait for them.
fn watch_unanswering_sites(context: &AgentContext, state: &State, probes: &[(String, Fqdn, Option<HostProbe>)]) {
    let mut monitor = context.monitor.lock();
    for site in state.peers.keys() {
        let mut hosts = probes.iter().filter(|(_, cap, _)| cap == site).filter_map(|(.., probe)| probe.as_ref());
        if !hosts.any(|probe| probe.clock.is_some()) && !monitor.unreachable.contains_key(site) {
            monitor.unused_down.entry(site.clone()).or_default();
        }
    }
}

/// Adds the results of the host probes to `facts`. Returns the routes that the probes found in use.
fn add_probe_results(
    context: &AgentContext,
    state: &State,
    probes: Vec<(String, Fqdn, Option<HostProbe>)>,
    facts: &mut HostFacts,
) -> Vec<RouteInUse> {
    let mut routes = Vec::new();
    for (label, cap, probe) in probes {
        match probe {
            Some(mut probe) => {
                let one_way = one_way_finding(context, state, &cap, &mut probe.links);
                facts.problems.extend(one_way.filter(|finding| !facts.problems.contains(finding)));
                facts.links.extend(probe.links);
                routes.extend(probe.routes);
                facts
                    .problems
                    .extend(probe.round_trip.and_then(|(link, time)| unreachable_peer::slow_link_finding(link, time)));
                facts.clocks.extend(probe.clock);
                facts.certificates.extend(probe.certificate);
            }
            None => facts.timed_out.push(label),
        }
    }
    routes
}

/// Replaces failed connections towards a site behind NAT with one finding, if no replication needs that direction.
/// `links` are the probe results between this host and one host of `peer`.
fn one_way_finding(context: &AgentContext, state: &State, peer: &Fqdn, links: &mut Vec<LinkFact>) -> Option<Problem> {
    let (own_site, me) = (state.cap()?, context.node.name.as_str());
    let sends = state.vms.primaries.values().any(|primary| primary.to == *peer);
    let receives = state.vms.replicas.values().any(|replica| replica.primary == *peer);
    let dial_back_failed = links.iter().any(|link| link.to == me && link.port == "control" && link.outcome.is_err());
    if receives && !sends && context.monitor.lock().one_way.contains(peer) {
        links.retain(|link| link.from != me || link.outcome.is_ok());
        Some(unreachable_peer::one_way_finding(peer, own_site))
    } else if sends && !receives && dial_back_failed {
        links.retain(|link| link.to != me || link.outcome.is_ok());
        Some(unreachable_peer::one_way_finding(own_site, peer))
    } else {
        None
    }
}

/// Collects the facts that are available locally, from the committed state and gossip.
fn local_facts(context: &AgentContext, state: &State) -> Result<HostFacts, Refusal> {
    let node = &context.node;
    let status = clusters::status(node)?;
    let live = member_view::liveness(node);
    let is_live = |member: &MemberId| live.get(member).copied().unwrap_or_default();
    let is_host_live = |name: &NodeName| state.cluster.member_named(name).is_some_and(|member| is_live(&member.id));
    let voters = node.consensus.status().voters;
    let candidates = member_view::placement_candidates(node, VmId(uuid::Uuid::nil()));
    let own_expiry = certificate_expiry(node);
    let facts_of = |member: MemberId| node.view.latest().get(&member).and_then(|gossip| gossip.facts.clone());
    let now = node.outside.clock.wall();
    let are_settings_new = state.settings.history.iter().any(|change| is_recent_change(change.at, now));
    let notices = state.vms.disable_notices.iter().filter(|((vm, _), _)| !is_selftest(*vm));
    Ok(HostFacts {
        now,
        problems: local_problems(context, state),
        cluster: ClusterFact {
            cap: status.cap.to_string(),
            has_leader: status.owner.is_some(),
            quorate: status.quorate,
            voters: voters.len(),
            live_voters: voters.iter().filter(|voter| is_live(voter)).count(),
        },
        nodes: candidates
            .into_iter()
            .map(|candidate| {
                let facts = facts_of(candidate.member);
                let fact = node_fact(state, candidate, is_live, facts.as_ref());
                NodeFact { settings_behind: fact.settings_behind && !are_settings_new, ..fact }
            })
            .collect(),
        rotation: status.ca.rotation.as_ref().map(|rotation| RotationFact {
            begun_at: rotation.begun_at.0,
            ends_by: rotation.ends_by.to_string(),
            nodes: rotation.waits_for_nodes.iter().map(|name| (name.to_string(), is_host_live(name))).collect(),
            peers: rotation.waits_for_peers.iter().map(ToString::to_string).collect(),
        }),
        cap_address: cap_address::doctor_fact(node, state, status.owner.as_ref()),
        duplicate_keys: state
            .cluster
            .members
            .values()
            .filter_map(|member| Some((member.node.to_string(), facts_of(member.id)?)))
            .flat_map(|(node, facts)| facts.twins.into_iter().map(move |twin| (node.clone(), twin)))
            .collect(),
        rolled_back: rollback::rolled_back_nodes(node),
        versions: (node.state().cluster.level, member_versions(node)),
        quarantined: flapping::quarantined_nodes(node),
        pending_notices: notices.map(|((_, cap), row)| (row.name.to_string(), cap.clone())).collect(),
        unknown_storage: authorization::unknown_storage(node, state),
        certificates: own_expiry.map(|until| (node.name.to_string(), until)).into_iter().collect(),
        peers: state.peers.iter().map(|(cap, peer)| (cap.clone(), peer.confirmed_at)).collect(),
        unmapped_adapters: state
            .vms
            .replicas
            .values()
            .flat_map(|replica| {
                plan_for_replica(state, replica).into_iter().map(|plan| (replica.vm.name.to_string(), plan))
            })
            .flat_map(|(vm, plan)| {
                let adapter = plan.adapter.name.clone();
                plan.unmapped_families().map(|family| (vm.clone(), adapter.clone(), family)).collect::<Vec<_>>()
            })
            .collect(),
        ..HostFacts::default()
    })
}

fn local_problems(context: &AgentContext, state: &State) -> Vec<Problem> {
    let node = &context.node;
    let mut problems = super::alerts::findings(context);
    problems.extend(stale_tests::findings(state, node.outside.clock.wall(), node.config.testing.day_ms()));
    problems.extend(unusual_change::findings(state, node.retention_clock.now()));
    problems.extend(storage::limits::findings(node, state));
    problems
}

/// Returns the expiry time of this host's certificate.
pub(super) fn certificate_expiry(node: &Node) -> Option<UnixMillis> {
    let identity = node.calls.endpoint(Alpn::Control).identity();
    identity.certificate().and_then(|certificate| node.trust.view().expires_at(certificate))
}

fn node_fact(
    state: &State,
    candidate: Candidate,
    live: impl Fn(&MemberId) -> bool,
    facts: Option<&NodeFacts>,
) -> NodeFact {
    let has_old_settings = facts.is_some_and(|facts| facts.settings_revision < state.revision());
    let member = candidate.member;
    let level =
        if facts.is_some_and(|facts| facts.vm_service.state == "degraded") { Level::Warning } else { Level::Critical };
    let service = candidate.vm_service_fault.filter(|_| !candidate.witness).map(|why| (level, why));
    let locations = candidate.locations.into_iter().map(|location| StorageFact {
        replica_bytes: state
            .vms
            .replicas
            .values()
            .filter(|replica| replica.storage == location.name)
            .filter(|replica| replica.receiver() == member || replica.in_sync.contains(&member))
            .map(crate::decide::replica_host::placement::allocated_bytes)
            .fold(0, u64::saturating_add),
        name: location.name,
        free: location.free_bytes,
        promised: location.promised_bytes,
        fault: location.fault,
    });
    NodeFact {
        node: candidate.node,
        live: live(&member),
        vm_service: service,
        settings_behind: has_old_settings && !candidate.witness,
        locations: locations.collect(),
    }
}

/// Returns true if a change of settings is too recent to expect that every VM service has applied it.
fn is_recent_change(changed_at: UnixMillis, now: UnixMillis) -> bool {
    now.0.abs_diff(changed_at.0) < SETTINGS_GRACE_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_change_counts_as_recent_after_one_second_but_not_after_a_minute() {
        let changed_at = UnixMillis(100_000);
        assert!(is_recent_change(changed_at, UnixMillis(101_000)));
        assert!(is_recent_change(changed_at, UnixMillis(99_000)), "the leader's clock may be ahead");
        assert!(!is_recent_change(changed_at, UnixMillis(160_000)));
    }
}
