//! What the answers of a VM's other two sites mean for alerts, for Home's bars, and for plans.

use landfall_proto::extension::FailoverReport;
use landfall_proto::id::Position;
use landfall_proto::level::{Level, Since};
use landfall_proto::model::{CaLine, Command, Peer};

use super::*;
use crate::vms::two_sites_tests::{POINT, Sites, VM, commit, name};

const HOME: &str = "home.test";
const NEAR: &str = "away.test";
const FAR: &str = "far.test";

fn apply(state: &mut State, step: ExtensionStep) {
    commit(state, Command::Site(Box::new(step.change(VM)))).unwrap();
}

/// Returns the state of `home.test`, whose VM replicates to `away.test` and is extended to `far.test`.
pub(crate) fn extended_home() -> State {
    let [mut home, _] = Sites::new().states;
    commit(&mut home, Command::Raise(Level(9))).unwrap();
    let mut near = home.peers.get(&name(NEAR)).unwrap().clone();
    (near.list.position, near.list.level) = (Position::new(0, 1000), Since(Level(9)));
    let ca = vec![b'f'; 200];
    let mut far = Peer { cluster: name("far"), line: CaLine::of(ca.clone()), ca, ..near.clone() };
    far.list.cap = name(FAR);
    for peer in [near, far] {
        commit(&mut home, Command::Pair { peer: Box::new(peer), ticket: None }).unwrap();
    }
    apply(&mut home, ExtensionStep::Extend(name(FAR)));
    home
}

/// Returns the report of a site that has only a replica.
fn idle() -> ClaimReport {
    ClaimReport { is_current: true, has_replica: true, ..ClaimReport::empty(VM) }
}

fn failed_over(number: u128) -> ClaimReport {
    let id = FailoverId(number);
    ClaimReport { claim: Some(id), failover: Some(FailoverReport { id, parent: None, point: POINT }), ..idle() }
}

fn view(report: ClaimReport) -> SiteView {
    SiteView { report: Ok(report), is_conflict: false }
}

fn silent() -> SiteView {
    SiteView { report: Err(Refusal::new(Class::Unreachable, "unreachable", "no answer")), is_conflict: false }
}

/// Returns the change for the `report` of `site`, if nothing was committed during the question.
fn change(home: &State, site: &str, report: &ClaimReport) -> Option<BarChange> {
    bar_change(home, home, &name(site), report)
}

/// Returns `home` after it has committed the change for the `report` of `site`.
fn after(home: &State, site: &str, report: &ClaimReport) -> State {
    let mut next = home.clone();
    match change(home, site, report).unwrap() {
        BarChange::Set(step) => drop(commit(&mut next, Command::Failover { vm: VM, step: Box::new(step) }).unwrap()),
        BarChange::Lift(step) => apply(&mut next, step),
    }
    next
}

fn bar(home: &State, site: &str) -> Option<u128> {
    home.vm(VM).bar_at(&name(site)).map(|id| id.0)
}

/// Checks a failover at Far from a point that was captured at 10 s.
fn failover_check(near: &SiteView, is_home_heard: bool, force: bool) -> PlanCheck {
    let (home, other, captured_at) = (name(HOME), name(NEAR), Some(UnixMillis(10_000)));
    check_failover(FailoverFacts {
        home: &home,
        other: (&other, near),
        superseded: &[],
        captured_at,
        is_home_heard,
        force,
    })
}

fn code(check: &PlanCheck) -> Option<&str> {
    check.blocker.as_ref().map(|blocker| blocker.code.as_str())
}

#[test]
fn claim_is_a_split_brain_only_if_this_site_had_one_and_the_same_claim_around_the_question() {
    let (first, second) = (Some(FailoverId(1)), Some(FailoverId(2)));
    assert!(is_conflict(first, &failed_over(3), first));
    for (before, after) in [(None, None), (first, None), (None, first), (first, second)] {
        assert!(!is_conflict(before, &failed_over(3), after), "{before:?}, {after:?}");
    }
    assert!(!is_conflict(first, &ClaimReport { claim: None, ..failed_over(3) }, first), "that VM has stopped");
}

#[test]
fn outage_mark_bars_home_until_it_is_cleared_or_its_failover_is_known_to_be_over() {
    let marked = ClaimReport { mark: Some(FailoverId(1)), ..idle() };
    let mut home = after(&extended_home(), FAR, &marked);
    assert!(home.vm(VM).is_locked() && home.vm(VM).rival().is_none(), "a mark only blocks starts");
    assert_eq!(change(&home, FAR, &marked), None);
    assert!(!after(&home, FAR, &idle()).vm(VM).is_locked());
    assert_eq!(bar(&after(&home, FAR, &ClaimReport { mark: marked.mark, ..failed_over(2) }), FAR), Some(2));

    let returned = after(&home, NEAR, &failed_over(1));
    assert_eq!((bar(&returned, FAR), change(&returned, FAR, &marked)), (None, None), "Near's own bar takes its place");

    let ended = SiteViews::from([((VM, name(NEAR)), view(ClaimReport { superseded: vec![FailoverId(1)], ..idle() }))]);
    assert!(!after(&home, FAR, &without_ended_mark(&home, &ended, &marked)).vm(VM).is_locked());
    let forgotten = SiteViews::from([((VM, name(NEAR)), view(idle()))]);
    assert_eq!(without_ended_mark(&home, &forgotten, &marked), marked, "Near may have lost its record");

    apply(&mut home, ExtensionStep::Overrule(None));
    assert_eq!((home.vm(VM).is_locked(), change(&home, FAR, &marked)), (false, None));
}

#[test]
fn failover_at_either_replica_site_bars_home_once() {
    for site in [NEAR, FAR] {
        let home = extended_home();
        assert_eq!(change(&home, site, &idle()), None);
        let home = after(&home, site, &failed_over(1));
        assert_eq!(bar(&home, site), Some(1));
        assert_eq!(change(&home, site, &failed_over(1)), None);
    }
}

#[test]
fn failover_that_has_yielded_bars_home_although_it_is_not_claimed() {
    let home = after(&extended_home(), NEAR, &ClaimReport { claim: None, ..failed_over(1) });
    assert_eq!(bar(&home, NEAR), Some(1));
}

#[test]
fn reports_replace_and_lift_the_bar_of_far_but_not_that_of_the_destination() {
    let home = after(&after(&extended_home(), NEAR, &failed_over(1)), FAR, &failed_over(2));
    assert_eq!(bar(&after(&home, FAR, &failed_over(3)), FAR), Some(3));
    assert_eq!(bar(&after(&home, FAR, &idle()), FAR), None);
    assert_eq!([failed_over(3), idle()].map(|report| change(&home, NEAR, &report)), [None, None]);
}

#[test]
fn failover_that_is_being_cancelled_neither_sets_nor_lifts_a_bar() {
    let ending = |number| ClaimReport { claim: None, is_ending: true, ..failed_over(number) };
    let home = extended_home();
    assert_eq!(change(&home, FAR, &ending(1)), None);
    let home = after(&home, FAR, &failed_over(1));
    assert_eq!([1, 2].map(|number| change(&home, FAR, &ending(number))), [None, None]);
}

#[test]
fn report_of_a_host_that_may_be_out_of_date_changes_no_bar() {
    let home = extended_home();
    assert_eq!(change(&home, FAR, &ClaimReport { is_current: false, ..failed_over(1) }), None);
    let home = after(&home, FAR, &failed_over(1));
    assert_eq!(change(&home, FAR, &ClaimReport { is_current: false, ..idle() }), None);
}

#[test]
fn report_is_ignored_if_the_bar_or_the_destination_has_changed_during_the_question() {
    let (home, far) = (extended_home(), name(FAR));
    let barred = after(&home, FAR, &failed_over(1));
    assert_eq!(bar_change(&home, &barred, &far, &idle()), None);
    assert_eq!(bar_change(&barred, &home, &far, &failed_over(1)), None);
    let mut moved = home.clone();
    apply(&mut moved, ExtensionStep::Move(name(FAR)));
    assert_eq!(bar_change(&home, &moved, &far, &failed_over(1)), None);
}

#[test]
fn report_changes_no_bar_of_a_vm_without_a_third_site() {
    let [home, _] = Sites::new().states;
    assert_eq!(change(&home, NEAR, &failed_over(1)), None);
}

#[test]
fn failover_is_refused_without_force_if_the_other_replica_site_claims_the_vm_or_reaches_home() {
    assert_eq!(failover_check(&view(idle()), false, false), PlanCheck::default());
    let cases = [(failed_over(1), false, codes::CLAIMED_ELSEWHERE), (idle(), true, codes::PRIMARY_HEARD)];
    for (report, is_home_heard, expected) in cases {
        let near = view(report);
        let check = failover_check(&near, is_home_heard, false);
        assert_eq!((code(&check), check.warnings.len()), (Some(expected), 0));
        let forced = failover_check(&near, is_home_heard, true);
        assert_eq!(forced.blocker, None);
        assert!(forced.warnings[0].contains(NEAR) && forced.warnings[0].ends_with("(split brain)"), "{forced:?}");
    }
}

#[test]
fn silent_site_only_adds_a_warning_to_a_failover_or_transfer() {
    for check in [failover_check(&silent(), false, false), check_transfer(&name(HOME), &name(NEAR), &silent())] {
        assert_eq!(check.blocker, None);
        assert!(check.warnings[0].starts_with("away.test does not answer"), "{check:?}");
    }
}

#[test]
fn failover_warns_if_the_other_replica_site_has_a_newer_point_and_does_not_run_the_vm() {
    let warnings = |captured_at, report| {
        let near = view(ClaimReport { captured_at: Some(UnixMillis(captured_at)), ..report });
        failover_check(&near, false, false).warnings
    };
    let advice = "away.test has a recovery point that is 3s newer; to lose less data, run `landfall site failover \
                  home.test` there instead";
    assert_eq!(warnings(12_001, idle()), [advice]);
    for (captured_at, report) in [(10_000, idle()), (9_000, idle()), (12_001, failed_over(1))] {
        assert!(warnings(captured_at, report).is_empty(), "{captured_at}");
    }
}

#[test]
fn transfer_is_refused_if_the_third_site_claims_the_vm() {
    let check = |report| check_transfer(&name(HOME), &name(FAR), &view(report));
    assert_eq!(check(idle()), PlanCheck::default());
    let blocker = check(failed_over(1)).blocker.unwrap();
    assert_eq!(blocker.code, codes::CLAIMED_ELSEWHERE);
    assert!(blocker.remedy.unwrap().contains("`landfall site resolve --keep SITE` at home.test"));
}

#[test]
fn new_destination_must_answer_and_have_neither_a_claim_nor_an_outage_mark() {
    let home = extended_home();
    let marked = ClaimReport { mark: Some(FailoverId(1)), ..idle() };
    let cases = [
        (view(idle()), None),
        (silent(), Some("unreachable")),
        (view(failed_over(1)), Some(codes::CLAIMED_ELSEWHERE)),
        (view(marked), Some(codes::OUTAGE_MARKED)),
    ];
    for (far, expected) in cases {
        assert_eq!(code(&check_new_destination(&home, VM, &name(FAR), &far)), expected);
    }
    let [unextended, _] = Sites::new().states;
    assert_eq!(check_new_destination(&unextended, VM, &name(FAR), &silent()), PlanCheck::default());
}
