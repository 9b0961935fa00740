//! Assesses a site. Every view of its state shows the result: `status`, `doctor`, `check`, alerts, metrics and the page.
//!
//! The views share these rules, but not the gathering: only `doctor` adds the results of active probes to the facts.
//! A fact that could not be gathered is a problem of its own, so that nothing unknown counts as healthy.

mod causes;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use landfall_api::shapes::doctor::{Level, Problem};
use landfall_api::shapes::next::Need;
use landfall_api::shapes::site::{SiteAction, SitePeer, SiteStatus, SiteStep};
use landfall_api::shapes::third_site::VmHops;
use landfall_api::shapes::vm::{VmStatus, VmSummary};
use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, NodeName, UnixMillis, VmId};
use landfall_proto::message::reading::Note;
use landfall_store::State;
use landfall_vm::service::BOOT_FILES;

use crate::codes;
use crate::operations::doctor::{self, HostFacts};
use crate::operations::unreachable_peer::{refusing_peer_finding, unreachable_peer_finding};
use crate::site;
use crate::site::headlines::{headlines, tallies};
use crate::site::next_step::{Standing, next_site_step, next_step_for_peer};
use crate::site::readiness::{PeerObstacles, ReadinessInputs};
use crate::vms::hops;

/// The codes of the notes about what a resync costs. They are advice, with one line for each code.
pub const RESYNC_NOTES: [&str; 3] = [codes::LONG_RAW_RESYNC, codes::LONG_NETWORK_RESYNC, codes::WRITE_MAP_FAILED];

/// What a site knows about its VMs and its paired sites without probing them.
#[derive(Clone, Debug)]
pub struct SiteFacts {
    /// The counts and runs of each paired site, without steps or verdicts.
    pub site: SiteStatus,
    /// Every VM except those of self-tests.
    pub vms: Vec<VmSummary>,
    /// The VMs of self-tests, which stop and move on purpose.
    pub selftests: Vec<VmSummary>,
    /// The hops of the VMs that are missing from `vms`: adopted ones that no host lists.
    pub unlisted_hops: Vec<VmHops>,
    /// What each host has noted about itself and its VMs.
    pub notes: Vec<(NodeName, Note)>,
    /// The storage locations with less free space than their reserve.
    pub low_space: Vec<Problem>,
    /// The obstacles that the replica sites report.
    pub peer_obstacles: PeerObstacles,
    /// The sites that are up but refuse this one, each with its error.
    pub refusing: BTreeMap<Fqdn, Refusal>,
    /// The facts that were not gathered in time.
    pub unknown: Vec<&'static str>,
    /// The current time.
    pub now: UnixMillis,
    /// The length of a day, which tests shorten.
    pub day_ms: u64,
}

/// The state of a site, for display.
#[derive(Clone, Debug)]
pub struct Assessment {
    /// The next steps, the verdicts and the headlines.
    pub site: SiteStatus,
    /// All problems, most severe first.
    pub problems: Vec<Problem>,
    /// The problems that no other one explains, in the order in which to fix them.
    pub causes: Vec<Problem>,
    /// The causes, with those that differ only in their VM joined into one.
    pub summary: Vec<Problem>,
    /// What would be missing after a failover, but is no problem now.
    pub advice: Vec<Problem>,
}

/// Applies all rules to the facts about a site and its hosts.
pub fn assess(state: &State, facts: &SiteFacts, hosts: &HostFacts) -> Assessment {
    let mut site = facts.site.clone();
    site.peers.iter_mut().for_each(|peer| peer.next = facts.step_for(state, peer));
    site.next = next_site_step(state, &site.peers, &site.unprotected);

    let notes = facts.notes.iter().filter(|(_, note)| note.code != BOOT_FILES);
    let notes = notes.map(|(host, note)| note_problem(state, host, note));
    let (resyncs, notes): (Vec<_>, Vec<_>) = notes.partition(|note| RESYNC_NOTES.contains(&note.code.as_str()));
    let found = notes.into_iter().chain(doctor::findings(state, hosts));
    let (mut advice, mut problems): (Vec<_>, Vec<_>) =
        found.partition(|found| found.level == Level::Ok || found.code == codes::BRANCH_KEPT);
    advice.extend(RESYNC_NOTES.into_iter().filter_map(|code| causes::join_advice(&site, &resyncs, code)));
    advice.extend(
        facts.selftests.iter().filter_map(|vm| site::selftest::leftover_advice(state, vm.status.uuid, &vm.status.name)),
    );
    // Being unable to fail back is a problem only for a site that has asked to be protected.
    let way_home = if state.peers.protection.is_some() { &mut problems } else { &mut advice };
    way_home.extend(site::failback_findings(state));
    problems.extend(facts.vms.iter().flat_map(|vm| vm_problems(&vm.status)));
    problems.extend(site.peers.iter().filter_map(|peer| facts.outage(state, peer)));
    problems.extend(facts.refusing.iter().map(|(cap, why)| refusing_peer_finding(cap, why)));
    problems.extend(site::findings(state, &site, facts.now));
    let listed_hops = facts.vms.iter().filter_map(|vm| vm.hops.as_ref());
    problems.extend(hops::findings(state, listed_hops.chain(&facts.unlisted_hops)));
    problems.extend(facts.low_space.iter().cloned());
    problems.extend(facts.unknown.iter().map(|what| doctor::timeout_finding(what)));

    let readiness = ReadinessInputs { state, facts, problems: &problems };
    (site.readiness, site.host_loss) = (readiness.verdicts(), readiness.host_loss_verdict());
    let obstacles = readiness.findings(&site.readiness);
    problems.extend(obstacles);
    problems.sort_by(|a, b| (Reverse(a.level), a).cmp(&(Reverse(b.level), b)));
    let causes = causes::explain(state, &mut problems);
    let summary = causes::summarize(&site, &causes);
    site.headlines = headlines(state, &site, &facts.vms, &summary);
    site.tallies = tallies(state, &site, &facts.vms);
    Assessment { site, problems, causes, summary, advice }
}

impl SiteFacts {
    fn standing_with(&self, state: &State, peer: &Fqdn) -> Standing {
        let mut shared = self.vms.iter().map(|vm| &vm.status).filter(|vm| state.vm(vm.uuid).peer() == Some(peer));
        if self.refusing.contains_key(peer) {
            Standing::Refused
        } else if shared.any(|vm| vm.has_problem(codes::ONLY_FROM_AWAY)) {
            Standing::Suspected
        } else {
            Standing::Trusted
        }
    }

    /// Returns the next step for the site `peer`.
    fn step_for(&self, state: &State, peer: &SitePeer) -> Option<SiteStep> {
        // A failback is refused while a failed-over VM has two versions.
        let is_disputed = self.vms.iter().map(|vm| &vm.status).any(|vm| {
            let record = state.vm(vm.uuid);
            vm.has_problem(codes::BRANCHED) && record.is_failed_over() && record.peer() == Some(&peer.cap)
        });
        let usual = next_step_for_peer(state, peer, self.standing_with(state, &peer.cap))
            .filter(|step| !(is_disputed && step.action == SiteAction::Failback && step.need == Need::Due));
        if state.vm_records().active_real_runs().any(|(_, run)| run.peer == peer.cap) {
            return usual;
        }
        let others = usual.as_ref().filter(|usual| usual.need != Need::Optional).map(|usual| usual.sentence.as_str());
        hops::step_for_peer(state, &self.vms, &peer.cap, peer.silent_since.is_some(), others).or(usual)
    }

    /// Returns the problem that `peer` is unreachable, if it is. Its action is that of the site's next step.
    fn outage(&self, state: &State, peer: &SitePeer) -> Option<Problem> {
        let mut outage = unreachable_peer_finding(state, &peer.cap, peer.silent_since?.0);
        if let Some(step) = hops::step_for_peer(state, &self.vms, &peer.cap, true, Some(&outage.remedy)) {
            outage.remedy = step.sentence;
        }
        let step = peer.next.as_ref().filter(|step| step.action == SiteAction::Failover);
        Some(outage.fixed_by(step.and_then(|step| step.advice.clone())))
    }
}

/// Returns the warnings and errors of `vm`, each with its subject and a remedy.
fn vm_problems(vm: &VmStatus) -> impl Iterator<Item = Problem> {
    vm.health_details.iter().filter(|problem| problem.level != Level::Ok).map(|problem| {
        // The reader of a problem has already run `doctor`.
        let command = match problem.command.as_str() {
            "landfall doctor" => "landfall event tail --no-follow",
            command => command,
        };
        Problem {
            about: vm.name.clone(),
            vms: vec![vm.uuid],
            peer: vm.connection_point.clone(),
            remedy: problem.known_remedy().map_or_else(|| format!("try first: {command}"), str::to_owned),
            ..problem.clone()
        }
    })
}

fn note_problem(state: &State, host: &NodeName, Note { vm, code, message, remedy }: &Note) -> Problem {
    let level = if code == codes::WORKER_PANICKED { Level::Critical } else { Level::Warning };
    match *vm {
        Note::HOST => Problem::new(level, code, host, message, remedy),
        vm => about_vm(state, vm, Problem::new(level, code, vm, format!("on {host}: {message}"), remedy)),
    }
}

/// Makes `vm` the subject of `problem`.
pub fn about_vm(state: &State, vm: VmId, problem: Problem) -> Problem {
    let record = state.vm(vm);
    let about = record.spec().map_or_else(|| vm.to_string(), |spec| spec.name.to_string());
    Problem { about, vms: vec![vm], peer: record.peer().cloned(), ..problem }
}
