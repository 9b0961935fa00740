//! Implements `doctor`: collects, within a time limit, the facts that `decide::operations::doctor` evaluates.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join;
use landfall_api::shapes::doctor::{DoctorReport, Level, Problem, RouteInUse};
use landfall_api::shapes::site::SiteStatus;
use landfall_api::shapes::values::WaitSeconds;
use landfall_api::shapes::vm::{Health, HealthDetail, VmStatus};
use landfall_proto::Refusal;
use landfall_proto::alpn::Alpn;
use landfall_proto::id::{Fqdn, MemberId, NodeName, UnixMillis, VmId};
use landfall_proto::message::reading::Note;
use landfall_proto::selftest::is_selftest;
use landfall_store::State;
use landfall_vm::config::VmServiceKind;
use tokio::time::{Instant, timeout_at};

use super::connectivity::{HostProbe, probe_all_hosts};
use super::{authorization, cap_address, clusters, storage};
use crate::cluster::membership::rollback;
use crate::cluster::owner::flapping;
use crate::codes;
use crate::decide::failover::network::plan_for_replica;
use crate::decide::operations::doctor::{ClusterFact, Facts, LinkFact, NodeFact, StorageFact, findings};
use crate::decide::operations::rotation_findings::RotationFact;
use crate::decide::operations::{stale_tests, unreachable_peer};
use crate::decide::replica_host::placement::Candidate;
use crate::decide::replica_host::unusual_change;
use crate::decide::site;
use crate::decide::site::readiness::{PeerObstacles, ReadinessInputs};
use crate::decide::vms::hops::{self, Assessment};
use crate::gossip::facts::Facts as NodeFacts;

use crate::latest::Latest;
use crate::node::members::levels::member_versions;
use crate::node::{Node, members::member_view};
use crate::site::plan::space_check;
use crate::site::protection::estimate;
use crate::site::report::{free_space, overview};
use crate::site::run::hook_scripts;
use crate::vms::context::AgentContext;
use crate::vms::extension::claims;
use crate::vms::status;
use crate::vms::status::notes;

/// The default time limit, enough for two failed handshakes in a row plus a margin.
pub const DEFAULT_TIMEOUT_SECONDS: u64 = 10;

/// How long new settings normally take to reach every VM service, and to show in gossip.
const SETTINGS_GRACE_MS: u64 = 10_000;

/// Runs all checks. Checks that take longer than `wait` are abandoned.
pub async fn run_checks(context: &AgentContext, wait: Option<WaitSeconds>) -> Result<DoctorReport, Refusal> {
    let deadline = Instant::now() + wait.map_or(Duration::from_secs(DEFAULT_TIMEOUT_SECONDS), WaitSeconds::duration);
    let node = &context.node;
    let state = node.state();
    let mut facts = local_facts(node, &state)?;
    // Read peer reachability before listing VMs, so that an outage that ends meanwhile still explains their health.
    let alerts = super::alerts::findings(context);
    let cap_probes = cap_address::probe_addresses(node, &state, deadline);
    let (estimates, hooks, low_space, run_space, claimed, site, notes, probes, mut vms, cap, leftovers, asked) = tokio::join!(
        timeout_at(deadline, Box::pin(estimate::advice(context))),
        timeout_at(deadline, Box::pin(hook_scripts::findings(context))),
        timeout_at(deadline, Box::pin(free_space::findings(context))),
        timeout_at(deadline, Box::pin(space_check::findings(context))),
        timeout_at(deadline, Box::pin(claims::unrecorded_findings(context))),
        timeout_at(deadline, overview::status(context)),
        timeout_at(deadline, notes::findings(node)),
        probe_all_hosts(node, &state, deadline),
        timeout_at(deadline, status::list(context)),
        cap_probes,
        timeout_at(deadline, storage::leftover_replicas(context)),
        join(
            Box::pin(takeover_reports(context, deadline)),
            timeout_at(deadline, Box::pin(status::hops::assess_all(context)))
        )
    );
    let low_space = low_space.unwrap_or_default();
    let (branches, vm_notes) = notes.into_iter().flatten().partition(|note| note.code == codes::BRANCH_KEPT);
    facts.vm_service_findings = [vm_notes, alerts, low_space.clone(), hooks.unwrap_or_default()].concat();
    facts.vm_service_findings.extend([run_space, claimed].into_iter().flatten().flatten());
    facts.vm_service_findings.extend(stale_tests::findings(&state, facts.now, node.config.testing.day_ms()));
    facts.vm_service_findings.extend(unusual_change::findings(&state, node.retention_clock.now()));
    let (storage_advice, storage_problems): (Vec<_>, Vec<_>) =
        storage::limits::findings(node, &state).into_iter().partition(|finding| finding.level == Level::Ok);
    facts.vm_service_findings.extend(storage_problems);
    let site_advice = add_site_findings(node, &state, site.as_ref().ok(), &mut facts);
    let mut advice = [site_advice, estimates.unwrap_or_default(), branches, storage_advice].concat();
    advice.extend(vms.iter_mut().flat_map(|vms| take_selftests(&state, vms)));
    match leftovers {
        Ok(Ok(leftovers)) => facts.leftovers = leftovers,
        Ok(Err(_)) | Err(_) => facts.timed_out.push("storage list".to_owned()),
    }
    if let Some(fact) = &mut facts.cap_address {
        fact.connect_results = cap;
    }
    let mut routes = add_probe_results(context, &state, probes, &mut facts);
    match &vms {
        Ok(vms) => facts.vms = vms.iter().map(health_problems).collect(),
        Err(_) => facts.timed_out.push("vm list".to_owned()),
    }
    let (asked, third_sites) = asked;
    add_third_site_findings(&state, third_sites.ok(), vms.as_deref().unwrap_or_default(), &mut facts);
    if let (Ok(site), Ok(vms)) = (&site, &vms) {
        let ((peer_obstacles, notes), now) = (&asked, facts.now);
        let inputs = ReadinessInputs { state: &state, site, vms, low_space: &low_space, notes, peer_obstacles, now };
        let obstacles = inputs.findings(&findings(&facts));
        facts.vm_service_findings.extend(obstacles);
    }
    let mut all_findings = findings(&facts);
    hops::soften_third_site_findings(&state, &mut all_findings);
    routes.sort();
    Ok(DoctorReport {
        node: node.name.clone(),
        at: facts.now.into(),
        level: all_findings.first().map_or(Level::Ok, |worst| worst.level),
        checks: facts.check_count(),
        summary: crate::decide::operations::causes::root_causes(&state, &all_findings),
        causes: crate::decide::operations::causes::root_causes(&state, &all_findings),
        findings: all_findings,
        routes,
        advice,
    })
}

/// Returns what the replica sites and the VM services report for the takeover verdict, if they answer by `deadline`.
async fn takeover_reports(context: &AgentContext, deadline: Instant) -> (PeerObstacles, Vec<Note>) {
    let (obstacles, notes) = tokio::join!(
        timeout_at(deadline, Box::pin(overview::ask_replica_sites(context))),
        timeout_at(deadline, notes::collect(&context.node, None))
    );
    (obstacles.unwrap_or_default(), notes.unwrap_or_default().into_iter().map(|(_, note)| note).collect())
}

/// Adds the findings about third sites to `facts`. `assessments` is `None` if they have timed out.
fn add_third_site_findings(state: &State, assessments: Option<Vec<Assessment>>, vms: &[VmStatus], facts: &mut Facts) {
    let Some(assessments) = assessments else { return facts.timed_out.push("third sites".to_owned()) };
    hops::amend_remedies(state, &assessments, vms, &mut facts.vm_service_findings);
    facts.vm_service_findings.extend(hops::findings(state, &assessments));
}

/// Removes the VMs of self-tests from `vms`, so that they cause no findings. Returns advice about them instead.
fn take_selftests(state: &State, vms: &mut Vec<VmStatus>) -> Vec<Problem> {
    let selftests = vms.extract_if(.., |vm| is_selftest(vm.uuid));
    selftests.filter_map(|vm| site::selftest::leftover_advice(state, vm.uuid, &vm.name)).collect()
}

/// Returns the name of `vm`, and its warnings and errors.
pub(super) fn health_problems(vm: &VmStatus) -> (String, Vec<HealthDetail>) {
    let is_problem = |detail: &&HealthDetail| matches!(detail.severity, Health::Warning | Health::Critical);
    (vm.name.clone(), vm.health_details.iter().filter(is_problem).cloned().collect())
}

/// Adds the results of the host probes to `facts`. Returns the routes that the probes found in use.
fn add_probe_results(
    context: &AgentContext,
    state: &State,
    probes: Vec<(String, Fqdn, Option<HostProbe>)>,
    facts: &mut Facts,
) -> Vec<RouteInUse> {
    let mut routes = Vec::new();
    for (label, cap, probe) in probes {
        match probe {
            Some(mut probe) => {
                let one_way = one_way_finding(context, state, &cap, &mut probe.links);
                facts
                    .vm_service_findings
                    .extend(one_way.filter(|finding| !facts.vm_service_findings.contains(finding)));
                facts.links.extend(probe.links);
                routes.extend(probe.routes);
                facts
                    .vm_service_findings
                    .extend(probe.round_trip.and_then(|(link, time)| unreachable_peer::slow_link_finding(link, time)));
                facts.clocks.extend(probe.clock);
                facts.certificates.extend(probe.certificate);
            }
            None => facts.timed_out.push(label),
        }
    }
    routes
}

/// Adds site-wide findings to `facts` and returns advice. Being unable to fail back is a finding if `site protect` is
/// enabled, and advice otherwise.
fn add_site_findings(node: &Node, state: &State, status: Option<&SiteStatus>, facts: &mut Facts) -> Vec<Problem> {
    let mut advice = failback_findings(state);
    if state.peers.protection.is_some() {
        facts.vm_service_findings.append(&mut advice);
    }
    if let Some(status) = status {
        let runs_commands =
            node.config.vm_service.as_ref().is_some_and(|service| service.kind == VmServiceKind::Directory);
        facts.vm_service_findings.extend(site::findings(state, status, facts.now));
        advice.extend(site::advice(state, status, runs_commands));
    }
    advice
}

/// Returns a finding for each replica site that is not authorized to fail VMs back to this site.
fn failback_findings(state: &State) -> Vec<Problem> {
    let primaries = state.vms.primaries.values().filter(|primary| !is_selftest(primary.vm.id));
    let sites: BTreeSet<&Fqdn> = primaries.map(|primary| &primary.to).collect();
    let missing = sites.into_iter().filter(|cap| state.peers.contains(cap)).filter_map(|cap| {
        let refusal = state.site().permit(cap).err()?;
        Some(Problem::warning(
            codes::NO_WAY_HOME,
            cap.to_string(),
            format!("VMs that fail over to {cap} would be unable to fail back: {}", refusal.message),
            refusal.remedy.unwrap_or_default(),
        ))
    });
    missing.collect()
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
fn local_facts(node: &Node, state: &State) -> Result<Facts, Refusal> {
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
    Ok(Facts {
        now,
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
        ..Facts::default()
    })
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
