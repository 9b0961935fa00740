//! Home's choice of one version among three.

use landfall_proto::extension::ExtensionStep::Overrule;
use landfall_proto::extension::{CascadeState, ExtensionStep};
use landfall_proto::model::{Command, FailoverStep, Goal, HomeContent, SecondVersion, Side, SiteChange};

use crate::state::fixture::{Bench, R1, cap};
use crate::state::vms::operation::reversal_tests::{POINT, id, step, vm_id};
use crate::state::vms::third_site::sites_tests::{FAR, NEAR, WRITTEN, bar, change, home, keep, unextended_home};

const KEEP_HOME: ExtensionStep = Overrule(None);

/// Returns Home with bars for failover 1 at Near and failover 2 at Far.
fn barred_twice() -> Bench {
    let mut home = home();
    home.ok(bar(NEAR, 1));
    home.ok(bar(FAR, 2));
    home
}

/// Returns Home after the planned failover 1 to Near and the unplanned failover 2 at Far.
fn departed() -> Bench {
    let mut home = home();
    home.ok(step(FailoverStep::Depart { id: id(1) }));
    home.ok(step(FailoverStep::Release { id: id(1), point: POINT }));
    home.ok(bar(FAR, 2));
    home
}

/// Returns Home after a failback of failover 1 from Near was interrupted with `content` on the disks.
fn interrupted(content: HomeContent) -> Bench {
    let mut home = home();
    home.ok(bar(NEAR, 1));
    let run = home.receive_round(content);
    assert_eq!(home.reject(keep(FAR, 2)), "site_run", "the disks are being written");
    home.ok(change(SiteChange::End(run)));
    home
}

#[test]
fn choice_is_refused_for_a_vm_without_a_third_site() {
    assert_eq!(unextended_home().reject(KEEP_HOME), "not_extended");
}

#[test]
fn choosing_home_deletes_both_bars_and_resyncs_near() {
    let mut home = barred_twice();
    home.accept(KEEP_HOME);
    assert!(!home.is_barred() && home.state.vm(vm_id()).may_run());
    assert_eq!(home.state.vm(vm_id()).primary().unwrap().resync, Some(home.state.applied));
    assert_eq!((home.destination(), home.cascade_state()), (cap(NEAR), CascadeState::Active));
}

#[test]
fn overruled_failover_bars_home_again_when_its_site_returns() {
    for (choice, loser, failover) in [(KEEP_HOME, FAR, 2), (KEEP_HOME, NEAR, 1), (keep(FAR, 2), NEAR, 1)] {
        let mut home = barred_twice();
        home.accept(choice);
        assert_eq!(home.state.vm(vm_id()).bar_at(&cap(loser)), None);
        let answer = home.run(bar(loser, failover));
        let recorded = home.state.vm(vm_id()).bar_at(&cap(loser));
        assert_eq!(recorded, Some(id(failover)), "an overruled failover counts as over: {answer:?}");
        assert!(home.is_barred());
    }
}

#[test]
fn homes_chosen_copy_is_a_second_version_when_the_overruled_destination_returns() {
    let mut home = barred_twice();
    assert_eq!(home.state.vm(vm_id()).second_version(), None);
    home.accept(KEEP_HOME);
    home.ok(bar(NEAR, 1));
    assert_eq!(home.state.vm(vm_id()).second_version(), Some(SecondVersion::Chosen));
}

#[test]
fn choosing_far_redirects_home_and_deactivates_the_chain_without_lifting_the_bar() {
    let mut home = barred_twice();
    home.accept(keep(FAR, 2));
    assert_eq!((home.destination(), home.cascade_state()), (cap(FAR), CascadeState::Inactive));
    let record = home.state.vm(vm_id());
    let rival = record.rival().unwrap();
    assert_eq!((rival.id, &rival.from, rival.keep), (id(2), &cap(FAR), Some(Side::There)));
    assert_eq!(record.primary().unwrap().sender, Some(R1), "that host must stop the VM, and receive the failback");
    assert!(home.is_barred() && home.state.vm(vm_id()).other_bars().is_empty());
    assert!(home.notified_sites().is_empty(), "Near keeps its replica");
}

#[test]
fn choosing_near_deletes_the_bar_of_far_and_keeps_the_chain_active() {
    let mut home = barred_twice();
    home.accept(keep(NEAR, 1));
    assert_eq!(home.state.vm(vm_id()).rival().map(|rival| (rival.id, rival.keep)), Some((id(1), Some(Side::There))));
    assert!(home.state.vm(vm_id()).other_bars().is_empty());
    assert_eq!((home.destination(), home.cascade_state()), (cap(NEAR), CascadeState::Active));
}

#[test]
fn chosen_failover_bars_home_even_if_it_was_once_reported_as_over() {
    let mut home = home();
    home.ok(bar(NEAR, 1));
    home.ok(step(FailoverStep::Merged { id: id(1) }));
    assert_eq!(home.refused(bar(NEAR, 1)), "other_promotion");
    home.accept(keep(NEAR, 1));
    assert_eq!(home.state.vm(vm_id()).bar_at(&cap(NEAR)), Some(id(1)));
    assert!(home.is_barred());
}

#[test]
fn planned_failover_that_has_lost_bars_home_again_when_near_reports_it() {
    for choice in [KEEP_HOME, keep(FAR, 2)] {
        let mut home = departed();
        home.accept(choice);
        assert!(home.state.vm(vm_id()).departure().is_none());
        home.ok(bar(NEAR, 1));
        assert_eq!(home.state.vm(vm_id()).bar_at(&cap(NEAR)), Some(id(1)));
    }
}

#[test]
fn planned_failover_that_wins_keeps_the_right_to_run() {
    let mut home = departed();
    home.accept(keep(NEAR, 1));
    assert!(home.state.vm(vm_id()).is_released() && home.state.vm(vm_id()).rival().is_none());
    assert!(home.state.vm(vm_id()).other_bars().is_empty());
}

#[test]
fn home_cannot_win_once_a_failback_has_overwritten_its_disks() {
    for content in [WRITTEN, HomeContent::Torn] {
        let mut home = interrupted(content);
        assert_eq!(home.reject(KEEP_HOME), "old_copy_overwritten");
        home.accept(keep(FAR, 2));
        assert_eq!(home.reject(KEEP_HOME), "old_copy_overwritten");
    }
    interrupted(HomeContent::Old).accept(KEEP_HOME);
}

#[test]
fn home_can_win_after_it_has_started_the_vm_from_the_last_round() {
    let mut home = interrupted(WRITTEN);
    let takeover = home.begin(Goal::Failover, NEAR, true);
    home.ok(change(SiteChange::End(takeover)));
    home.ok(bar(NEAR, 1));
    home.accept(KEEP_HOME);
    assert!(home.state.vm(vm_id()).rival().is_none());
}

#[test]
fn failback_from_far_after_an_interrupted_one_from_near_reads_the_disks_again() {
    let inbound = |home: &Bench| *home.state.vm(vm_id()).inbound().unwrap();
    for content in [WRITTEN, HomeContent::Torn] {
        let mut home = interrupted(content);
        let first = inbound(&home);

        let mut from_near = home.clone();
        from_near.accept(keep(NEAR, 1));
        from_near.begin(Goal::Failback, NEAR, true);
        assert_eq!((inbound(&from_near).id, inbound(&from_near).content), (first.id, content));

        home.accept(keep(FAR, 2));
        let run = home.begin(Goal::Failback, FAR, true);
        let second = inbound(&home);
        assert_ne!(second.id, first.id, "the host would take Near's point numbers for Far's");
        assert_eq!((second.content.round(), second.content.is_whole()), (None, content.is_whole()));

        home.ok(change(SiteChange::End(run)));
        assert_eq!(home.reject(KEEP_HOME), "old_copy_overwritten");
        let mut without_far = home.clone();
        without_far.ok(Command::Unpair(cap(FAR)));
        assert_eq!(without_far.state.vm(vm_id()).refuse_overwritten_copy().is_ok(), content.is_whole());

        home.begin(Goal::Failback, FAR, true);
        assert_eq!(inbound(&home).id, second.id, "a repeated failback from Far resumes");
    }
}
