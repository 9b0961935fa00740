//! Implements `doctor`: collects, within a time limit, the facts that `decide::operations::doctor` evaluates.

use std::collections::BTreeSet;
use std::time::Duration;

use landfall_api::shapes::doctor::{DoctorReport, Finding, Level};
use landfall_api::shapes::site::SiteStatus;
use landfall_api::shapes::vm::Health;
use landfall_api::shapes::wait::WaitSeconds;
use landfall_proto::Refusal;
use landfall_proto::alpn::Alpn;
use landfall_proto::id::{Fqdn, MemberId, NodeName, UnixMillis, VmId};
use landfall_store::State;
use landfall_vm::config::VmServiceKind;
use tokio::time::{Instant, timeout_at};

use super::lines::try_all;
use super::{authorizing, cap_address, clusters, storage};
use crate::cluster::membership::rollback;
use crate::cluster::owner::flapping;
use crate::codes;
use crate::decide::failover::network::planned;
use crate::decide::operations::doctor::{ClusterFact, Facts, LineFact, NodeFact, RoomFact, findings};
use crate::decide::operations::rotation_findings::RotationFact;
use crate::decide::operations::{forgotten, silence};
use crate::decide::replica_host::placement::Candidate;
use crate::decide::site;
use crate::gossip::facts::Facts as NodeFacts;
use crate::gossip::programs;
use crate::node::{Node, member_view};
use crate::site::plan::space_check;
use crate::site::protection::estimate;
use crate::site::report::{free_space, overview};
use crate::site::run::hook_scripts;
use crate::vms::context::AgentContext;
use crate::vms::status;
use crate::vms::status::notes;

/// The default time limit, enough for two failed handshakes in a row plus a margin.
pub const DEFAULT_SECONDS: u64 = 10;

/// How long new settings normally take to reach every VM service, and to show in gossip.
const SETTINGS_GRACE_MS: u64 = 10_000;

/// Runs all checks. Checks that take longer than `wait` are abandoned.
pub async fn examine(context: &AgentContext, wait: Option<WaitSeconds>) -> Result<DoctorReport, Refusal> {
    let end = Instant::now() + wait.map_or(Duration::from_secs(DEFAULT_SECONDS), WaitSeconds::duration);
    let node = &context.node;
    let state = node.state();
    let mut facts = committed(node, &state)?;
    // Read peer reachability before listing VMs, so that an outage that ends meanwhile still explains their health.
    let watched = super::alerts::findings(context);
    let dialled = cap_address::dial(node, &state, end);
    let (estimated, of_steps, short, unfit, site, noted, others, listed, dialled, left) = tokio::join!(
        timeout_at(end, Box::pin(estimate::advice(context))),
        timeout_at(end, Box::pin(hook_scripts::findings(context))),
        timeout_at(end, Box::pin(free_space::findings(context))),
        timeout_at(end, Box::pin(space_check::findings(context))),
        timeout_at(end, overview::status(context)),
        timeout_at(end, notes::findings(node)),
        try_all(node, &state, end),
        timeout_at(end, status::list(context)),
        dialled,
        timeout_at(end, storage::ended(context))
    );
    facts.noted =
        [noted.unwrap_or_default(), watched, short.unwrap_or_default(), of_steps.unwrap_or_default()].concat();
    facts.noted.extend(unfit.unwrap_or_default());
    facts.noted.extend(forgotten::findings(&state, facts.now, node.config.testing.day_ms()));
    let advice = [of_site(node, &state, site.ok().as_ref(), &mut facts), estimated.unwrap_or_default()].concat();
    match left {
        Ok(Ok(left)) => facts.left = left,
        Ok(Err(_)) | Err(_) => facts.unfinished.push("storage list".to_owned()),
    }
    if let Some(fact) = &mut facts.cap_address {
        fact.dialled = dialled;
    }
    let mut routes = Vec::new();
    for (label, cap, tried) in others {
        match tried {
            Some(mut tried) => {
                let one_way = one_way(context, &state, &cap, &mut tried.lines);
                facts.noted.extend(one_way.filter(|finding| !facts.noted.contains(finding)));
                facts.lines.extend(tried.lines);
                routes.extend(tried.routes);
                facts.noted.extend(tried.round_trip.and_then(|(line, time)| silence::slow_line(line, time)));
                facts.clocks.extend(tried.clock);
                facts.certificates.extend(tried.certificate);
            }
            None => facts.unfinished.push(label),
        }
    }
    match listed {
        Ok(listed) => {
            let worrying = |severity| matches!(severity, Health::Warning | Health::Critical);
            facts.vms = listed
                .into_iter()
                .map(|vm| (vm.name, vm.health_details.into_iter().filter(|reason| worrying(reason.severity)).collect()))
                .collect();
        }
        Err(_) => facts.unfinished.push("vm list".to_owned()),
    }
    let found = findings(&facts);
    routes.sort();
    Ok(DoctorReport {
        node: node.name.clone(),
        at: facts.now.into(),
        level: found.first().map_or(Level::Ok, |worst| worst.level),
        checks: facts.checks(),
        causes: crate::decide::operations::causes::causes(&state, &found),
        findings: found,
        routes,
        advice,
    })
}

/// Adds site-wide findings to `facts` and returns advice. Being unable to fail back is a finding if `site protect` is
/// enabled, and advice otherwise.
fn of_site(node: &Node, state: &State, status: Option<&SiteStatus>, facts: &mut Facts) -> Vec<Finding> {
    let mut advice = ways_home(state);
    if state.site.protection.is_some() {
        facts.noted.append(&mut advice);
    }
    if let Some(status) = status {
        let runs_commands =
            node.config.vm_service.as_ref().is_some_and(|service| service.kind == VmServiceKind::Directory);
        facts.noted.extend(site::findings(state, status, facts.now));
        advice.extend(site::advice(state, status, runs_commands));
    }
    advice
}

/// Returns a finding for each replica site that is not authorized to fail VMs back to this site.
fn ways_home(state: &State) -> Vec<Finding> {
    let sites: BTreeSet<&Fqdn> = state.primaries.values().map(|primary| &primary.to).collect();
    let missing = sites.into_iter().filter(|cap| state.peers.contains(cap)).filter_map(|cap| {
        let refusal = state.permit(cap).err()?;
        Some(Finding {
            level: Level::Warning,
            code: codes::NO_WAY_HOME.to_owned(),
            about: cap.to_string(),
            message: format!("VMs that fail over to {cap} would be unable to fail back: {}", refusal.message),
            remedy: refusal.remedy.unwrap_or_default(),
        })
    });
    missing.collect()
}

/// Replaces failed connections towards a site behind NAT with one finding, if no replication needs that direction.
/// `links` are the probe results between this host and one host of `peer`.
fn one_way(context: &AgentContext, state: &State, peer: &Fqdn, lines: &mut Vec<LineFact>) -> Option<Finding> {
    let (own, me) = (state.cap()?, context.node.name.as_str());
    let sends = state.primaries.values().any(|primary| primary.to == *peer);
    let keeps = state.replicas.values().any(|replica| replica.primary == *peer);
    let is_not_called_back = lines.iter().any(|line| line.to == me && line.port == "control" && line.outcome.is_err());
    if keeps && !sends && context.watch.lock().one_way.contains(peer) {
        lines.retain(|line| line.from != me || line.outcome.is_ok());
        Some(silence::one_way(peer, own))
    } else if sends && !keeps && is_not_called_back {
        lines.retain(|line| line.to != me || line.outcome.is_ok());
        Some(silence::one_way(own, peer))
    } else {
        None
    }
}

/// Collects the facts that are available locally, from the committed state and gossip.
fn committed(node: &Node, state: &State) -> Result<Facts, Refusal> {
    let status = clusters::status(node)?;
    let live = member_view::live(node);
    let is_live = |member: &MemberId| live.get(member).copied().unwrap_or_default();
    let voters = node.consensus.status().voters;
    let candidates = member_view::candidates(node, VmId(uuid::Uuid::nil()));
    let own = certificate_expiry(node);
    let facts_of = |member: MemberId| node.view.borrow().get(&member).and_then(|seen| seen.facts.clone());
    let now = node.outside.clock.wall();
    let are_settings_new = state.settings.history.iter().any(|change| now.0.abs_diff(change.at.0) < SETTINGS_GRACE_MS);
    Ok(Facts {
        now,
        cluster: ClusterFact {
            cap: status.cap.to_string(),
            owned: status.owner.is_some(),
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
            nodes: rotation
                .waits_for_nodes
                .iter()
                .map(|name| (name.to_string(), answers(state, name, is_live)))
                .collect(),
            peers: rotation.waits_for_peers.iter().map(ToString::to_string).collect(),
        }),
        cap_address: cap_address::fact(node, state, status.owner.as_ref()),
        twins: state
            .members
            .values()
            .filter_map(|member| Some((member.node.to_string(), facts_of(member.id)?)))
            .flat_map(|(node, facts)| facts.twins.into_iter().map(move |twin| (node.clone(), twin)))
            .collect(),
        rolled_back: rollback::known(node),
        programs: (node.state().level, programs(&node.state(), &node.view.borrow())),
        quarantined: flapping::known(node),
        farewells: state.farewells.iter().map(|((_, cap), row)| (row.name.to_string(), cap.clone())).collect(),
        unknown_storage: authorizing::unknown_storage(node, state),
        certificates: own.map(|until| (node.name.to_string(), until)).into_iter().collect(),
        peers: state.peers.iter().map(|(cap, peer)| (cap.clone(), peer.confirmed_at)).collect(),
        left_static: state
            .replicas
            .values()
            .flat_map(|replica| planned(state, replica).into_iter().map(|plan| (replica.vm.name.to_string(), plan)))
            .flat_map(|(vm, plan)| {
                let adapter = plan.adapter.name.clone();
                plan.left_static().map(|family| (vm.clone(), adapter.clone(), family)).collect::<Vec<_>>()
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

fn answers(state: &State, name: &NodeName, live: impl Fn(&MemberId) -> bool) -> bool {
    state.member_named(name).is_some_and(|member| live(&member.id))
}

fn node_fact(
    state: &State,
    candidate: Candidate,
    live: impl Fn(&MemberId) -> bool,
    facts: Option<&NodeFacts>,
) -> NodeFact {
    let behind = facts.is_some_and(|facts| facts.settings_revision < state.revision());
    let member = candidate.member;
    let level =
        if facts.is_some_and(|facts| facts.vm_service.state == "degraded") { Level::Warning } else { Level::Critical };
    let service = candidate.vm_service_fault.filter(|_| !candidate.witness).map(|why| (level, why));
    let rooms = candidate.rooms.into_iter().map(|room| RoomFact {
        held: state
            .replicas
            .values()
            .filter(|replica| replica.storage == room.name)
            .filter(|replica| replica.receiver() == member || replica.in_sync.contains(&member))
            .map(crate::decide::replica_host::placement::held_bytes)
            .fold(0, u64::saturating_add),
        name: room.name,
        free: room.free_bytes,
        promised: room.promised_bytes,
        fault: room.fault,
    });
    NodeFact {
        node: candidate.node,
        live: live(&member),
        vm_service: service,
        settings_behind: behind && !candidate.witness,
        rooms: rooms.collect(),
    }
}
