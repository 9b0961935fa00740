//! What Near and Far report about a failover, and who can end it.

use landfall_proto::extension::CascadeState;
use landfall_proto::extension::ExtensionStep::{End, Fence, Yield};
use landfall_proto::model::{FailbackStep, FailoverId, FailoverState, FailoverStep, Goal, HistoryStep};

use crate::state::fixture::{Bench, cap};
use crate::state::vms::operation::reversal_tests::{POINT, VM, id, step, vm_id};
use crate::state::vms::third_site::sites_tests::{
    FAR, HOME, NEAR, failback_step, follow, history, order, replica_site, report,
};

/// Returns the site `letter` with the unplanned failover 1.
fn failed_over(letter: char) -> Bench {
    let mut site = replica_site(letter);
    site.fail_over(1);
    site
}

fn claim(site: &Bench) -> Option<FailoverId> {
    site.state.vm(vm_id()).committed_claim()
}

fn reported(site: &Bench) -> Option<FailoverId> {
    site.state.vm(vm_id()).reported_failover().map(|report| report.id)
}

/// Returns the site `letter` after its failover 1 has lost to the other replica site, and its VM has stopped.
fn yielded(letter: char) -> Bench {
    let mut site = failed_over(letter);
    site.accept(Yield(id(1)));
    site.ok(step(FailoverStep::Withdrawn { id: id(1) }));
    site
}

#[test]
fn cancelled_failover_is_no_longer_claimed_but_is_reported_until_its_vm_has_stopped() {
    let mut site = replica_site(FAR);
    assert_eq!((claim(&site), reported(&site)), (None, None));
    site.fail_over(1);
    assert_eq!((claim(&site), site.state.vm(vm_id()).reported_failover()), (Some(id(1)), Some(report(1))));
    site.ok(step(FailoverStep::Withdraw { id: id(1) }));
    assert_eq!((claim(&site), reported(&site)), (None, Some(id(1))));
    site.ok(step(FailoverStep::Withdrawn { id: id(1) }));
    assert_eq!(reported(&site), None);
}

#[test]
fn failover_that_has_yielded_is_reported_until_home_ends_it() {
    for letter in [NEAR, FAR] {
        let mut site = yielded(letter);
        assert_eq!((claim(&site), reported(&site)), (None, Some(id(1))));
        site.accept(follow(CascadeState::Off));
        site.accept(End(id(2), order(5)));
        assert_eq!(reported(&site), Some(id(1)), "Home could start the VM beside the winner");
        site.accept(End(id(1), order(5)));
        assert_eq!(reported(&site), None);
    }
}

#[test]
fn new_failover_replaces_the_report_of_one_that_has_yielded() {
    let mut site = yielded(NEAR);
    site.fail_over(2);
    assert_eq!(reported(&site), Some(id(2)));
    site.ok(step(FailoverStep::Withdraw { id: id(2) }));
    site.ok(step(FailoverStep::Withdrawn { id: id(2) }));
    assert_eq!(reported(&site), None);
}

#[test]
fn yielding_is_refused_for_another_failover_and_during_a_reversal() {
    let mut site = failed_over(NEAR);
    assert_eq!(site.reject(Yield(id(2))), "no_failover");
    site.ok(step(FailoverStep::Complete { id: id(1) }));
    site.ok(step(FailoverStep::Reverse { id: id(1) }));
    assert_eq!(site.reject(Yield(id(1))), "reversing");
}

#[test]
fn planned_failover_is_reported_and_can_lose_by_a_choice_here_or_at_home() {
    let mut near = replica_site(NEAR);
    let epoch = near.replica(VM).epoch;
    near.ok(step(FailoverStep::Take { epoch, id: id(1), order: order(4), from: cap(HOME), point: POINT }));
    assert_eq!((claim(&near), reported(&near)), (Some(id(1)), Some(id(1))));
    for choice in [Yield(id(1)), End(id(1), order(5))] {
        let mut near = near.clone();
        near.accept(choice);
        assert_eq!(near.state.vm(vm_id()).failover().unwrap().state, FailoverState::Abandoning);
    }
    near.ok(step(FailoverStep::Abandon { id: id(1), decided_there: true }));
    assert_eq!(claim(&near), None);
}

#[test]
fn failover_whose_failback_has_overwritten_homes_disks_cannot_be_cancelled_but_can_lose() {
    let mut near = failed_over(NEAR);
    near.fork(Some(1), 8);
    let run = near.begin(Goal::Failback, HOME, false);
    near.ok(failback_step(FailbackStep::Overwrite(id(9))));
    assert_eq!(near.refused(step(FailoverStep::Withdraw { id: id(1) })), "old_copy_overwritten");
    for choice in [Yield(id(1)), End(id(1), order(5))] {
        let mut near = near.clone();
        near.accept(choice);
        assert_eq!(claim(&near), None);
        assert!(near.state.runs.get(&run).unwrap().cancelled, "the failback would hand over the losing version");
    }
}

#[test]
fn request_to_end_an_earlier_failover_does_not_end_the_present_one() {
    let mut site = yielded(FAR);
    site.fail_over(2);
    site.accept(End(id(1), order(5)));
    assert_eq!(claim(&site), Some(id(2)));
}

#[test]
fn fenced_winner_refuses_the_requests_of_earlier_choices_but_follows_a_later_one() {
    let mut site = failed_over(FAR);
    site.accept(Fence(id(1), order(10)));
    site.accept(Fence(id(1), order(7)));
    for earlier in [7, 10] {
        assert_eq!(site.reject(End(id(1), order(earlier))), "resolved");
    }
    site.accept(End(id(1), order(11)));
    assert_eq!(claim(&site), None);
}

#[test]
fn fence_protects_only_its_own_failover() {
    let mut site = failed_over(FAR);
    site.accept(Fence(id(1), order(10)));
    site.ok(step(FailoverStep::Withdraw { id: id(1) }));
    site.ok(step(FailoverStep::Withdrawn { id: id(1) }));
    site.fail_over(2);
    site.accept(End(id(2), order(10)));
    assert_eq!(claim(&site), None);
}

#[test]
fn failover_that_is_unknown_or_already_ending_cannot_win() {
    let mut site = failed_over(FAR);
    assert_eq!(site.reject(Fence(id(2), order(10))), "run_moved_on");
    site.accept(End(id(1), order(5)));
    assert_eq!(site.reject(Fence(id(1), order(10))), "run_moved_on");
    assert_eq!(yielded(FAR).reject(Fence(id(1), order(10))), "run_moved_on");
}

#[test]
fn suspect_home_cannot_end_a_failover_but_an_operator_here_can() {
    let mut site = replica_site(NEAR);
    site.ok(history(HistoryStep::Recover(Box::new(site.unplanned_step(1)))));
    assert_eq!(site.reject(End(id(1), order(5))), crate::codes::ONLY_FROM_AWAY);
    site.accept(Yield(id(1)));
    assert_eq!(claim(&site), None);
}

#[test]
fn adopted_vm_is_still_claimed_and_reported_and_home_cannot_end_it() {
    let mut site = failed_over(FAR);
    site.ok(history(HistoryStep::Adopt));
    assert_eq!((claim(&site), reported(&site), site.cascade_state()), (Some(id(1)), Some(id(1)), CascadeState::Off));
    assert_eq!(site.reject(End(id(1), order(5))), "own_vm");
    assert_eq!(site.reject(follow(CascadeState::Active)), "own_vm");
}
