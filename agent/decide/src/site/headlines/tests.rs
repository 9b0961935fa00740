//! The headlines of two sites, and the conditions of their VM `web`.

use landfall_api::shapes::samples;
use landfall_api::shapes::third_site::{HopRole, ReplicaSiteStatus, ReplicaVerdict};
use landfall_api::shapes::vm::{Health, ReplicationState, VmState, VmStatus};
use landfall_proto::Code;
use landfall_proto::model::Command;

use super::*;
use crate::site::next_step::{Standing, next_step_for_peer};
use crate::vms::condition::condition;
use crate::vms::next_step::{Observed, next_step};
use crate::vms::protection::protection;
use crate::vms::reversal_status::ReversalStatus;
use crate::vms::two_sites_tests::{Sites, VM, commit, name};

const HOME: usize = 0;
const AWAY: usize = 1;

/// What one site knows.
struct Site {
    state: State,
    status: SiteStatus,
    vm: VmStatus,
    power: Option<VmState>,
    hops: Option<VmHops>,
    problems: Vec<Problem>,
}

impl Site {
    fn new(sites: &Sites, at: usize, phase: Phase) -> Self {
        let (state, other) = (sites.states[at].clone(), ["away", "home"][at]);
        let mut status = samples::site_status();
        let peer = &mut status.peers[0];
        (peer.cluster, peer.cap) = (name(other), name(&format!("{other}.test")));
        (peer.received, peer.failed_over) = ((phase == Phase::Receiving).into(), (phase == Phase::FailedOver).into());
        peer.next = next_step_for_peer(&state, peer, Standing::Trusted);
        let vm = VmStatus {
            uuid: VM,
            name: "web".to_owned(),
            health: Health::Normal,
            health_details: Vec::new(),
            connection_point: Some(peer.cap.clone()),
            proven_at: None,
            phase: Some(phase),
            next: next_step(&state, &state.vm(VM), &Observed { reversal: ReversalStatus::Open, ..Observed::default() }),
            ..samples::vm_status()
        };
        let power = matches!(phase, Phase::Sending | Phase::FailedOver).then_some(VmState::Running);
        Self { state, status, vm, power, hops: None, problems: Vec::new() }
    }

    fn ready() -> Self {
        let mut site = Self::new(&Sites::new(), HOME, Phase::Sending);
        let (from, to) = (name("home.test"), name("away.test"));
        site.status.readiness =
            vec![Readiness { from, to, verdict: Verdict::Ready, sentence: "Ready".into(), reasons: vec![] }];
        site
    }

    fn summary(&self) -> VmSummary {
        let mut summary = VmSummary::new(self.vm.clone(), protection(&self.state, &self.vm));
        (summary.vm_state, summary.hops) = (self.power, self.hops.clone());
        summary.condition = condition(&self.state, &summary, &[]);
        summary
    }

    fn first(&self) -> Headline {
        headlines(&self.state, &self.status, &[self.summary()], &self.problems).remove(0)
    }

    fn add_detail(&mut self, code: &str) {
        self.vm.health_details.push(Problem { code: code.to_owned(), ..samples::vm_status().health_details.remove(0) });
    }
}

#[test]
fn booting_and_running_are_claimed_only_with_evidence() {
    let mut site = Site::ready();
    site.power = Some(VmState::Stopped);
    assert_eq!(
        site.first().text,
        "The replicas at away are current, but no drill has booted web. Not running at this site: web. Start a VM \
         from its page."
    );
    (site.power, site.vm.proven_at) = (None, Some(samples::at()));
    assert_eq!(site.first().text, "The replicas at away are current, and have booted in a drill. No action is needed.");
    assert_eq!(site.summary().condition.here, Presence::Unobserved);
}

#[test]
fn critical_problem_outranks_a_good_verdict() {
    let mut site = Site::ready();
    site.problems = vec![Problem::critical(codes::UNREACHABLE_DATA, "n1 -> n2", "no answer", "")];
    assert_eq!((site.first().peer, site.first().title.as_str()), (None, "Critical problem with n1 -> n2"));
    site.problems.push(Problem::critical(codes::NODE_DOWN, "n2", "", ""));
    assert_eq!(site.first().title, "Host n2 is down");
    let start = Action::SiteStart.bare();
    site.problems = vec![Problem {
        vms: vec![VM],
        ..Problem::critical("left_off", "web", "", "").with_peer(&site.status.peers[0].cap).fixed_by(start.clone())
    }];
    let Headline { tone, title, next, .. } = site.first();
    assert_eq!((tone, title.as_str(), next), (Tone::Critical, "1 VM left off at both sites", Some(start)));
}

#[test]
fn failed_failback_is_critical_and_can_be_repeated() {
    let mut site = Site::new(&Sites::new().after(AWAY, Action::Unplanned), AWAY, Phase::FailedOver);
    assert_eq!(site.first().title, "home is reachable, and 1 VM can fail back to it");
    let mut run = samples::run_status();
    (run.goal, run.state, run.to) = (Goal::Failback, RunState::Failed, name("home.test"));
    site.status.peers[0].run = Some(run);
    let Headline { tone, title, next, shows_run, .. } = site.first();
    assert_eq!((tone, title.as_str(), shows_run), (Tone::Critical, "The failback to home has failed", true));
    assert_eq!(next.unwrap().action, Action::SiteFailback);
}

#[test]
fn split_brain_shows_the_version_at_the_other_site() {
    let mut site = Site::new(&Sites::new().after(AWAY, Action::Unplanned), HOME, Phase::Branched);
    assert_eq!(site.first().title, "1 VM of this site failed over to away");
    site.add_detail(codes::RUNS_TWICE);
    assert_eq!(site.first().title, "Split brain: both sites have a version of 1 VM");
    assert_eq!(site.summary().condition.there, Presence::Version);
    assert_eq!(site.first().presence, "Has its own version of 1 VM");
}

#[test]
fn vm_that_is_back_at_its_home_site_is_offered_a_reversal_and_no_failback() {
    let moved = Sites::new().after(HOME, Action::Planned).after(AWAY, Action::Reverse);
    assert_eq!(
        Site::new(&moved, AWAY, Phase::Sending).first().title,
        "The VMs are protected, but not at their home site"
    );
    let back = moved.after(AWAY, Action::Planned);
    for (at, phase, place) in [(HOME, Phase::FailedOver, None), (AWAY, Phase::Left, Some(name::<Fqdn>("home.test")))] {
        let headline = Site::new(&back, at, phase).first();
        assert_eq!(headline.title, "1 VM back at home, without a replica");
        assert_eq!(headline.next.map(|next| (next.action, next.site)), Some((Action::Reverse, place)));
        assert!(headline.actions.iter().all(|advice| advice.action != Action::SiteFailback));
    }
}

#[test]
fn resume_is_offered_only_at_the_site_that_has_paused() {
    let mut site = Site::ready();
    site.vm.state = ReplicationState::Suspended;
    site.add_detail(Code::PausedAtReplica.word());
    let there = site.summary().condition;
    assert_eq!(
        (there.badge.label.as_str(), there.actions.contains(&Action::Resume)),
        ("Replication paused at away", false)
    );
    assert_eq!(there.alerts[0].actions[0].to_string(), format!("`landfall vm resume {VM}` at away.test"));
    commit(&mut site.state, Command::Pause(VM)).unwrap();
    let here = site.summary().condition;
    assert!(here.actions.contains(&Action::Resume) && !here.can_pause);
}

#[test]
fn running_test_is_shown_beside_the_state() {
    let site = Site::new(&Sites::new().after(AWAY, Action::Test), AWAY, Phase::Receiving);
    assert_eq!(site.summary().condition.tags, ["Test running"]);
}

fn hops(role: HopRole, near: &str, far: &str) -> VmHops {
    let current = |site: &str| ReplicaSiteStatus {
        answers: true,
        verdict: ReplicaVerdict::Current,
        ..ReplicaSiteStatus::new(name(site))
    };
    VmHops::new(VM, role, name("home.test"), current(near), current(far))
}

#[test]
fn third_site_has_its_own_headline_and_takes_part_in_a_choice() {
    let mut site = Site::ready();
    let third = SitePeer { cluster: name("third"), cap: name("third.test"), ..site.status.peers[0].clone() };
    site.status.peers.push(third);
    let mut hops =
        VmHops { forwarding_error: Some("no space".to_owned()), ..hops(HopRole::Home, "away.test", "third.test") };
    hops.far.verdict = ReplicaVerdict::Late;
    site.hops = Some(hops.clone());
    assert_eq!(site.first().title, "Replicas at third: behind");
    let badges = site.summary().condition.hops.unwrap();
    assert_eq!([badges.first.label, badges.second.label], ["Replicating", "Forwarding failed"]);
    (hops.near.claims, hops.far.claims) = (true, true);
    site.hops = Some(hops);
    site.add_detail(codes::CLAIMED_ELSEWHERE);
    assert_eq!(site.first().title, "Split brain: several sites have a version of 1 VM");
    assert_eq!(site.summary().condition.versions.len(), 3);
}

#[test]
fn outage_offers_the_failover_at_the_site_that_the_hops_advise() {
    let mut site = Site::new(&Sites::new(), AWAY, Phase::Receiving);
    site.hops =
        Some(VmHops { fail_over_at: Some(name("third.test")), ..hops(HopRole::Far, "third.test", "away.test") });
    site.status.peers[0].silent_since = Some(samples::at());
    for (action, place) in [(SiteAction::Status, " at third.test"), (SiteAction::Failover, "")] {
        site.status.peers[0].next = Some(SiteStep { need: Need::Due, action, sentence: String::new(), advice: None });
        assert_eq!(site.first().next.unwrap().to_string(), format!("`landfall site failover home.test`{place}"));
    }
}

#[test]
fn tallies_count_what_was_observed_and_omit_test_copies() {
    let mut site = Site::ready();
    let (headline, running) = (site.first(), site.summary());
    assert_eq!((headline.presence.as_str(), headline.sent, headline.received), ("Stores 1 replica", 1, 0));
    (site.power, site.vm.recoverable_rpo_seconds, site.vm.loss_if_died) = (Some(VmState::Stopped), None, None);
    site.vm.proven_at = Some(samples::at());
    let vms = [
        VmSummary { protection: VmProtection::NotApplicable, ..running.clone() },
        VmSummary { protection: VmProtection::Protected, ..running },
        VmSummary { protection: VmProtection::Pending, ..site.summary() },
    ];
    let shown = tallies(&site.state, &site.status, &vms);
    assert_eq!(shown.presence, "Runs 1 VM, has 1 VM shut off");
    let protection = "1 protected, 1 not yet protected, 1 at the other site without a replica";
    assert_eq!([shown.vms.value, shown.vms.detail], ["3", protection]);
    assert_eq!([shown.rpo.value, shown.rpo.detail], ["14s", "1 VM without a known recovery point"]);
    assert_eq!(shown.proof.detail, "1 of 2 VMs have booted in a drill");
    let unproven = tallies(&site.state, &site.status, &vms[..2]).proof;
    assert_eq!([unproven.value, unproven.detail], ["No boot proven", "Drills and their results are at away"]);
}
