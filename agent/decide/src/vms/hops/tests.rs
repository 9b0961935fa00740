//! Tests the verdicts, problems and advice at each of the three sites.

use landfall_api::shapes::doctor::Level;
use landfall_api::shapes::next::Need;
use landfall_api::shapes::samples;
use landfall_api::shapes::vm::{Health, ReplicationState, VmProtection, VmStatus, VmSummary};
use landfall_proto::Class;
use landfall_proto::extension::{ExtensionStep, OutageMark};
use landfall_proto::model::Action;
use landfall_proto::model::{Command, FailoverId, FailoverStep, Rival};

use super::*;
use crate::vms::claims::SiteView;
use crate::vms::next_step::{Observed, next_step};
use crate::vms::reason::Verdict;
use crate::vms::two_sites_tests::{POINT, Sites, VM, commit, founded, name, pair};
use crate::vms::view::{Reports, build_view};

const NOW: UnixMillis = UnixMillis(100_000_000);
const FAILOVER: FailoverId = FailoverId(77);

fn ago(seconds: u64) -> Option<UnixMillis> {
    Some(UnixMillis(NOW.0 - seconds * 1000))
}

fn replica(age_seconds: u64) -> ClaimReport {
    ClaimReport { has_replica: true, captured_at: ago(age_seconds), ..ClaimReport::empty(VM) }
}

/// One site of an active cascade. Its other sites are `home.test`, `away.test` or `third.test`.
struct Site {
    sites: Sites,
    at: usize,
    views: SiteViews,
    captured_at: Option<UnixMillis>,
}

impl Site {
    fn new(at: usize) -> Self {
        let (mut sites, mut third) = (Sites::at_level(landfall_proto::level::Level::OLDEST_LIVE), founded("third"));
        third.cluster.level = landfall_proto::level::Level::OLDEST_LIVE;
        pair(&mut sites.states[at], &third);
        Self { sites, at, views: SiteViews::new(), captured_at: None }
    }

    /// Home, whose Near is `away.test` and whose Far is `third.test`.
    fn home() -> Self {
        let site = Self::new(0).after(ExtensionStep::Extend(name("third.test")));
        let relationship = site.state().vm(VM).primary().unwrap().created_at;
        site.after(ExtensionStep::Activate(relationship))
    }

    /// Far, whose Near is `third.test`, with a point of this age.
    fn far(age_seconds: u64) -> Self {
        let (home, near, far) = (name("home.test"), name("third.test"), name("away.test"));
        let site = Self::new(1).after(ExtensionStep::Follow(Cascade { home, near, far, state: CascadeState::Active }));
        Self { captured_at: ago(age_seconds), ..site }
    }

    fn state(&self) -> &State {
        &self.sites.states[self.at]
    }

    fn after(mut self, step: ExtensionStep) -> Self {
        commit(&mut self.sites.states[self.at], Command::Site(Box::new(step.change(VM)))).unwrap();
        self
    }

    fn hears(mut self, site: &str, report: ClaimReport) -> Self {
        let is_conflict = report.claim.is_some() && self.state().vm(VM).is_failed_over();
        self.views.insert((VM, name(site)), SiteView { report: Ok(report), is_conflict });
        self
    }

    fn misses(mut self, site: &str) -> Self {
        let report = Err(Refusal::new(Class::Unreachable, codes::NO_ANSWER, "no answer"));
        self.views.insert((VM, name(site)), SiteView { report, is_conflict: false });
        self
    }

    fn listed_hops(&self) -> Option<VmHops> {
        let (state, captured_at) = (self.state(), self.captured_at);
        assess(HopFacts { state, vm: VM, views: &self.views, captured_at, forwarder_error: None, now: NOW })
    }

    fn hops(&self) -> VmHops {
        self.listed_hops().unwrap()
    }

    fn codes(&self) -> Vec<String> {
        self.hops().problems.into_iter().map(|problem| problem.code).collect()
    }

    fn advice(&self, seen: Observed) -> String {
        let seen = Observed { hops: Some(self.hops()), ..seen };
        next_step(self.state(), &self.state().vm(VM), &seen).unwrap().sentence
    }

    fn health(&self) -> Health {
        let reports =
            Reports { seen: Observed { hops: Some(self.hops()), ..Observed::default() }, ..Reports::default() };
        let healthy = Verdict { state: ReplicationState::Replicating, health: Health::Normal, details: Vec::new() };
        build_view(self.state(), &self.state().vm(VM), &reports, healthy).verdict.health
    }
}

fn peer_down() -> Observed {
    Observed { peer_silent: true, ..Observed::default() }
}

#[test]
fn healthy_chain_has_no_problem_and_fails_over_at_near() {
    let home = Site::home().hears("away.test", replica(30)).hears("third.test", replica(340));
    let hops = home.hops();
    assert_eq!((hops.near.verdict, hops.far.verdict), (ReplicaVerdict::Current, ReplicaVerdict::Current));
    assert_eq!((hops.lag_seconds, hops.fail_over_at), (Some(310), Some(name("away.test"))));
    assert!(hops.problems.is_empty(), "{:?}", hops.problems);
}

#[test]
fn late_far_is_one_warning_for_all_vms_and_leaves_near_and_the_health_alone() {
    let home = Site::home().hears("away.test", replica(30)).hears("third.test", replica(7200));
    let hops = home.hops();
    assert_eq!((hops.near.verdict, hops.far.verdict), (ReplicaVerdict::Current, ReplicaVerdict::Late));
    assert_eq!(home.health(), Health::Normal);
    let found = findings(home.state(), &[home.hops(), home.hops()]);
    assert_eq!((found.len(), found[0].level, found[0].code.as_str()), (1, Level::Warning, codes::FORWARDING_LATE));
    assert!(found[0].message.contains("2 VMs"), "{found:?}");
}

#[test]
fn initial_replication_and_a_late_first_hop_are_not_blamed_on_forwarding() {
    let initial = ClaimReport { captured_at: None, ..replica(0) };
    assert!(Site::home().hears("away.test", replica(30)).hears("third.test", initial).codes().is_empty());
    assert!(Site::home().hears("away.test", replica(7200)).hears("third.test", replica(7200)).codes().is_empty());
}

#[test]
fn error_of_near_is_a_forwarding_problem_and_one_of_far_is_a_refused_chain() {
    let failing = ClaimReport { fault: Some(Refusal::new(Class::Refused, codes::OVER_QUOTA, "full")), ..replica(30) };
    let at_near = Site::home().hears("away.test", failing.clone()).hears("third.test", replica(30));
    assert_eq!(at_near.hops().forwarding_error.as_deref(), Some("full"));
    assert_eq!(at_near.codes(), [codes::FORWARDING_LATE]);
    let at_far = Site::home().hears("away.test", replica(30)).hears("third.test", failing);
    assert_eq!(at_far.codes(), [codes::THIRD_SITE_REFUSES]);
}

#[test]
fn mark_is_critical_at_home_while_its_failover_is_unknown_or_near_is_silent() {
    let marked = ClaimReport { mark: Some(FAILOVER), ..replica(30) };
    let mut home = Site::home().misses("away.test").hears("third.test", marked);
    assert_eq!(home.codes(), [codes::OUTAGE_MARKED]);
    assert!(home.hops().problems[0].message.contains("has no record of"));
    record_failover(&mut home, "away.test");
    assert!(home.hops().problems[0].message.contains("away.test, which does not answer"));
    assert!(home.hears("away.test", ClaimReport { claim: Some(FAILOVER), ..replica(5) }).codes().is_empty());
}

#[test]
fn far_cannot_call_a_failover_outdated_at_home_or_once_home_has_chosen_it() {
    let claim = ClaimReport { claim: Some(FAILOVER), ..replica(5) };
    let denial = ClaimReport { superseded: vec![FAILOVER], ..replica(30) };
    let home = Site::home().hears("away.test", claim.clone()).hears("third.test", denial);
    assert_eq!(home.hops().near.verdict, ReplicaVerdict::FailedOver);

    let mark = OutageMark { failover: FAILOVER, is_home_suspect: false };
    let far =
        Site::far(30).after(ExtensionStep::Mark { site: name("third.test"), mark: Some(mark), ended: Vec::new() });
    let far = far.after(ExtensionStep::ClearMark(None)).hears("third.test", claim.clone());
    assert_eq!(far.hops().near.verdict, ReplicaVerdict::Superseded);
    let far = far.hears("third.test", ClaimReport { is_chosen: true, ..claim });
    assert_eq!(far.hops().near.verdict, ReplicaVerdict::FailedOver);
}

#[test]
fn far_advises_nothing_about_home_once_near_has_taken_its_replica_over() {
    let mark = OutageMark { failover: FAILOVER, is_home_suspect: false };
    let mut far = Site::far(30)
        .after(ExtensionStep::Mark { site: name("third.test"), mark: Some(mark), ended: Vec::new() })
        .after(ExtensionStep::ClearMark(None))
        .hears("third.test", ClaimReport { claim: Some(FAILOVER), ..replica(5) });
    assert!(far.hops().advice.contains("`landfall site failover home.test`"));

    let replica = far.state().vm(VM).replica().unwrap().clone();
    let take_over = Command::TakeOver {
        vm: Box::new(replica.vm),
        primary: name("third.test"),
        frequency: replica.frequency,
        recovery_points: replica.recovery_points,
        lineage: Some(FAILOVER),
        retains: Default::default(),
    };
    commit(&mut far.sites.states[1], take_over).unwrap();
    assert_eq!(far.listed_hops(), None);
}

fn record_failover(home: &mut Site, site: &str) {
    let rival = Rival::new(&name(site), FAILOVER, None, POINT);
    let step = Box::new(FailoverStep::Branch(Box::new(rival)));
    commit(&mut home.sites.states[0], Command::Failover { vm: VM, step }).unwrap();
}

#[test]
fn failover_at_far_is_critical_at_home_and_advises_a_choice_there() {
    let mut home = Site::home();
    record_failover(&mut home, "third.test");
    assert_eq!(home.health(), Health::Critical);
    assert!(home.hops().problems[0].message.contains("cannot start here"));
    assert!(home.advice(Observed::default()).contains("`landfall site resolve --keep third.test` at home.test"));
}

#[test]
fn lost_near_advises_a_move_to_far_after_which_near_is_stale() {
    let home = Site::home().misses("away.test").hears("third.test", replica(30));
    assert!(home.advice(peer_down()).contains("`landfall site protect --to third.test --move`"));
    let moved = home.after(ExtensionStep::Move(name("third.test"))).hears("away.test", replica(60));
    let hops = moved.hops();
    assert_eq!((hops.near.verdict, hops.fail_over_at), (ReplicaVerdict::Stale, Some(name("third.test"))));
    assert!(hops.problems[0].remedy.contains("--to away.test --move --extend-to third.test"));
}

#[test]
fn far_advises_a_failover_at_near_only_while_near_answers_with_the_newest_data() {
    let with_near = Site::far(300).hears("third.test", replica(30));
    assert_eq!(with_near.hops().summary, "From home.test through third.test");
    assert!(with_near.advice(peer_down()).contains("`landfall site failover home.test` at third.test"));
    let here = Some(name("away.test"));
    assert_eq!(Site::far(300).hears("third.test", replica(9000)).hops().fail_over_at, here);
    let without_near = Site::far(300).misses("third.test");
    assert_eq!(without_near.hops().fail_over_at, here);
    assert_eq!(without_near.hops().problems[0].level, Level::Warning);
}

#[test]
fn far_advises_no_failover_for_the_vm_or_its_site_while_near_claims_it() {
    let far = Site::far(30).hears("third.test", ClaimReport { claim: Some(FAILOVER), ..replica(5) });
    assert_eq!((far.hops().fail_over_at, far.health()), (None, Health::Normal));
    let status = VmStatus { uuid: VM, ..samples::vm_status() };
    let vm = VmSummary { hops: Some(far.hops()), ..VmSummary::new(status, VmProtection::Protected) };
    let step = step_for_peer(far.state(), &[vm], &name("home.test"), true, None).unwrap();
    assert_eq!((step.sentence.as_str(), step.advice), ("the VM is at third.test, so do not fail it over here", None));
    assert_eq!(far.advice(peer_down()), step.sentence);
}

#[test]
fn failover_at_far_needs_a_choice_at_home_and_is_a_split_brain_if_near_claims_too() {
    let mut far = Site::far(30);
    far.sites = far.sites.given(1, Action::Unplanned).unwrap();
    assert!(crate::vms::reversal_status::needs_choice(far.state(), VM, None));
    assert!(!crate::vms::reversal_status::needs_choice(far.state(), VM, Some(&Ok(Vec::new()))));
    let seen = Observed { needs_choice: true, hops: Some(far.hops()), ..Observed::default() };
    let step = next_step(far.state(), &far.state().vm(VM), &seen).unwrap();
    assert_eq!(step.need, Need::Due);
    assert!(step.sentence.contains("`landfall site resolve --keep away.test` at home.test"), "{step:?}");

    let both = far.hears("third.test", ClaimReport { claim: Some(FAILOVER), ..replica(5) });
    assert_eq!((both.codes(), both.health()), (vec![codes::CLAIMED_ELSEWHERE.to_owned()], Health::Critical));
    assert!(both.hops().problems[0].message.contains("split brain"));
    assert!(both.advice(Observed::default()).contains("--keep SITE` at home.test"));
}

#[test]
fn held_points_are_listed_but_are_no_problem() {
    let far = (1..=4).fold(Site::far(30), |far, point| far.after(ExtensionStep::Hold(point)));
    assert!(far.codes().is_empty() && far.hops().holds == [1, 2, 3, 4]);
}
