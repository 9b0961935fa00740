//! Far's one sender, its outage mark and its holds, and what Near knows about descent.

use landfall_proto::extension::CascadeState::{Active, Inactive, Off};
use landfall_proto::extension::ExtensionStep::{ClearMark, Follow, Hold, ReceiveDirectly, Release, WillMark};
use landfall_proto::extension::{Cascade, ExtensionStep, OutageMark};
use landfall_proto::id::{Root, UnixMillis};
use landfall_proto::model::{Amendment, BehindReport, Command, FailoverStep, HistoryStep, PointName, SiteChange};
use landfall_proto::replica_record::{FolderImport, ImportStep};

use crate::state::fixture::{Bench, HOUR, R1, cap, name};
use crate::state::vms::history::holds::REPLACED_POINT_MS;
use crate::state::vms::operation::reversal_tests::{POINT, VM, id, step, vm_id};
use crate::state::vms::third_site::cascade::FAILOVERS_MAX;
use crate::state::vms::third_site::sites_tests::{
    FAR, HOME, NEAR, OTHER, cascade, change, follow, history, mark, outage, replica_site, site,
};

/// Returns Far with the mark of Near's failover 1.
fn marked_far() -> Bench {
    let mut far = replica_site(FAR);
    far.accept(mark(Some(1), &[]));
    far
}

/// Returns the code with which Far refuses the points of `failover` from `sender`, if it does.
fn forwarding_refusal(far: &Bench, sender: char, failover: Option<u128>) -> Option<String> {
    far.state.vm(vm_id()).check_forwarder(&cap(sender), failover.map(id)).err().map(|refusal| refusal.code)
}

/// Returns the code with which Far refuses Home's points, if it does.
fn direct_refusal(far: &Bench) -> Option<String> {
    far.state.vm(vm_id()).refuse_direct().err().map(|refusal| refusal.code)
}

fn removal_by_home() -> Command {
    Command::RemoveReplica { vm: vm_id(), primary: Some(cap(HOME)) }
}

fn point(number: u8) -> PointName {
    PointName { sequence: number.into(), root: Root([number; 32]) }
}

fn forward(near: &Bench, number: u8, base: Option<u8>) -> ExtensionStep {
    let base = base.map(|base| point(base).root);
    ExtensionStep::WillForward { point: point(number), base, breaks: near.row().breaks }
}

/// Returns the forwarded points from which Near knows its newest one to descend.
fn ancestors(near: &Bench) -> Vec<u8> {
    (1..20).filter(|number| near.state.vm(vm_id()).forwarded_ancestor(point(*number).root).is_some()).collect()
}

/// Returns a new installation of the site `at` that has imported the folder of `lost`.
fn imported(lost: &Bench, at: char) -> Bench {
    let record = lost.state.vm(vm_id()).replica_record(UnixMillis(lost.at), 24 * HOUR).unwrap();
    let (storage, next_instance) = (name("default"), id(9));
    let import =
        FolderImport { host: R1, storage, record, newest: 5, is_trusted: false, resumption: None, next_instance };
    let mut new = site(at);
    new.ok(change(SiteChange::Import(vm_id(), ImportStep::Import(Box::new(import)))));
    new
}

#[test]
fn far_accepts_only_near_while_the_chain_is_active_and_only_home_otherwise() {
    let mut far = replica_site(FAR);
    assert_eq!(forwarding_refusal(&far, NEAR, None), None);
    assert_eq!(forwarding_refusal(&far, OTHER, None).as_deref(), Some("not_extended"));
    assert_eq!(
        far.reject(ExtensionStep::Mark { site: cap(OTHER), mark: Some(outage(1)), ended: Vec::new() }),
        "not_extended"
    );
    assert_eq!(direct_refusal(&far).as_deref(), Some("other_sender"));
    assert_eq!(far.reject(ReceiveDirectly(Some(5))), "other_sender");
    for state in [Inactive, Off] {
        far.accept(follow(state));
        assert_eq!(forwarding_refusal(&far, NEAR, None).as_deref(), Some("not_extended"));
        assert_eq!(far.reject(mark(Some(1), &[])), "not_extended");
        assert_eq!(direct_refusal(&far), None);
    }
}

#[test]
fn near_accepts_homes_points_but_nothing_that_far_forwards_or_marks() {
    let mut near = replica_site(NEAR);
    assert_eq!(direct_refusal(&near), None);
    assert_eq!(forwarding_refusal(&near, FAR, None).as_deref(), Some("not_extended"));
    assert_eq!(
        near.reject(ExtensionStep::Mark { site: cap(FAR), mark: Some(outage(1)), ended: Vec::new() }),
        "not_extended"
    );
}

#[test]
fn chain_is_refused_unless_it_has_three_sites_includes_this_one_and_comes_from_the_primary_site() {
    let mut far = replica_site(FAR);
    for sites in [[HOME, NEAR, OTHER], [HOME, FAR, FAR], [HOME, HOME, FAR], [FAR, NEAR, FAR]] {
        let [home, near, third] = sites.map(cap);
        assert_eq!(far.reject(Follow(Cascade { home, near, far: third, state: Active })), "not_extended", "{sites:?}");
    }
    assert_eq!(far.reject(Follow(Cascade { home: cap(OTHER), ..cascade(Active) })), "other_primary");
    far.ok(Command::Deauthorize(name(cap(HOME).as_str())));
    assert_eq!(far.reject(follow(Inactive)), "unauthorized_primary");
}

#[test]
fn chain_of_another_home_that_precedes_the_replica_admits_no_forwarder() {
    let mut far = site(FAR);
    far.accept(Follow(Cascade { home: cap(OTHER), ..cascade(Active) }));
    far.acknowledged(VM, R1, &[]);
    assert_eq!(forwarding_refusal(&far, NEAR, None).as_deref(), Some("not_extended"), "the row is not Home's");
    far.accept(follow(Active));
    assert_eq!(forwarding_refusal(&far, NEAR, None), None);
}

#[test]
fn failed_over_replica_site_refuses_homes_chain() {
    for letter in [NEAR, FAR] {
        let mut site = replica_site(letter);
        site.fail_over(1);
        for state in [Inactive, Off] {
            assert_eq!(site.reject(follow(state)), "failed_over", "{letter}");
        }
    }
}

#[test]
fn near_forwards_during_a_failover_but_not_between_its_cancel_and_the_fork_back() {
    let mut near = replica_site(NEAR);
    let is_forwarding = |near: &Bench| near.state.vm(vm_id()).forwarding_target() == Some(&cap(FAR));
    assert!(is_forwarding(&near) && near.state.vm(vm_id()).wanted_mark().is_none());
    near.fail_over(1);
    near.fork(Some(1), 8);
    assert!(is_forwarding(&near));
    assert_eq!(near.state.vm(vm_id()).wanted_mark(), Some(outage(1)));
    for cancel in [FailoverStep::Withdraw { id: id(1) }, FailoverStep::Withdrawn { id: id(1) }] {
        near.ok(step(cancel));
        assert!(!is_forwarding(&near), "the failover's points would pass for Home's");
    }
    near.fork(None, 12);
    assert!(is_forwarding(&near) && near.state.vm(vm_id()).wanted_mark().is_none());
    near.accept(follow(Inactive));
    assert!(!is_forwarding(&near));
}

#[test]
fn far_accepts_only_the_points_of_the_failover_in_its_mark() {
    assert_eq!(forwarding_refusal(&replica_site(FAR), NEAR, Some(1)).as_deref(), Some("outage_marked"));
    let far = marked_far();
    assert_eq!(forwarding_refusal(&far, NEAR, Some(1)), None);
    for other in [None, Some(2)] {
        assert_eq!(forwarding_refusal(&far, NEAR, other).as_deref(), Some("outage_marked"), "{other:?}");
    }
}

#[test]
fn marked_far_refuses_homes_chain_points_and_removal() {
    let mut far = marked_far();
    for state in [Inactive, Off] {
        let code = far.attempt(follow(state)).err().map(|refusal| refusal.code);
        assert_eq!(code.as_deref(), Some("outage_marked"), "a marked Far follows Home's chain");
    }
    assert_eq!(direct_refusal(&far).as_deref(), Some("outage_marked"));
    assert_eq!(far.refused(removal_by_home()), "outage_marked");
}

#[test]
fn near_clears_or_replaces_only_the_mark_of_a_failover_that_it_has_ended() {
    for new in [None, Some(2)] {
        let mut far = marked_far();
        far.accept(mark(Some(1), &[]));
        assert_eq!(far.reject(mark(new, &[])), "outage_marked");
        assert_eq!(far.reject(mark(new, &[3])), "outage_marked");
        far.accept(mark(new, &[3, 1]));
        assert_eq!(far.row().mark, new.map(outage));
    }
}

#[test]
fn near_remembers_only_the_latest_failovers_with_which_it_has_marked_far() {
    let mut near = replica_site(NEAR);
    let last = FAILOVERS_MAX as u128 + 1;
    (1..=last).chain([last]).for_each(|failover| near.accept(WillMark(id(failover))));
    assert_eq!(near.state.vm(vm_id()).marked_failovers(), Vec::from_iter((2..=last).map(id)));
}

#[test]
fn operator_clears_the_mark_and_holds_the_newest_point_unless_far_is_failed_over() {
    let mut far = marked_far();
    let mut failed_over = far.clone();
    failed_over.fail_over(2);
    assert_eq!(failed_over.reject(ClearMark(Some(5))), "failed_over");
    assert_eq!(failed_over.reject(mark(None, &[1])), "failed_over");

    far.accept(ClearMark(Some(5)));
    assert_eq!((far.row().mark, far.cascade_state(), far.held_points()), (None, Active, vec![5]));
    far.accept(follow(Inactive));
}

#[test]
fn failback_from_far_clears_its_mark_and_lets_home_send_without_a_hold() {
    let mut far = marked_far();
    far.fail_over(2);
    far.fork(Some(2), 8);
    far.fail_back(9);
    assert_eq!((far.row().mark, far.cascade_state()), (None, Inactive));
    assert_eq!(direct_refusal(&far), None);
    assert!(far.held_points().is_empty() && !far.row().may_be_forwarded(None));
}

#[test]
fn failback_from_near_keeps_the_chain_active_and_the_forwarded_ancestor() {
    let mut near = replica_site(NEAR);
    near.fail_over(1);
    near.fork(Some(1), 8);
    near.accept(forward(&near, 9, None));
    near.fail_back(10);
    assert_eq!(near.state.vm(vm_id()).forwarding_target(), Some(&cap(FAR)));
    assert_eq!((near.state.vm(vm_id()).wanted_mark(), ancestors(&near)), (None, vec![9]));
}

#[test]
fn far_holds_the_newest_forwarded_point_for_a_week_when_home_sends_directly() {
    let mut far = replica_site(FAR);
    far.accept(follow(Inactive));
    far.accept(ReceiveDirectly(Some(5)));
    far.at += REPLACED_POINT_MS - 1;
    assert_eq!(far.held_points(), [5]);
    far.ok(removal_by_home());
    assert!(far.state.vm(vm_id()).replica().is_some(), "Home has deleted a held point");
    far.at += 1;
    assert!(far.held_points().is_empty());
    far.ok(removal_by_home());
    assert!(!far.state.vm(vm_id()).replica().is_some() && far.state.vm(vm_id()).extension().is_none());
}

#[test]
fn repeated_hold_of_a_point_starts_its_week_again() {
    let mut far = marked_far();
    for _ in 0..2 {
        far.accept(Hold(1));
        far.at += REPLACED_POINT_MS - 1;
    }
    assert_eq!(far.held_points(), [1]);
}

#[test]
fn chains_of_vms_without_a_replica_cannot_fill_the_table() {
    let mut far = marked_far();
    let limit = crate::limits::REPLICAS + crate::limits::PRIMARIES;
    let unknown = |number: usize| format!("ffffffff-0000-4000-8000-{number:012x}").parse().unwrap();
    let row = far.row().clone();
    (1..limit).for_each(|number| far.state.vms.extensions.put(unknown(number), row.clone()));
    far.ok(change(follow(Inactive).change(unknown(0))));
    assert_eq!((far.state.vms.extensions.len(), far.row()), (2, &row));
}

#[test]
fn fifth_hold_is_refused_until_one_is_released_or_expires() {
    let mut far = marked_far();
    for number in 1..=4 {
        far.accept(Hold(number));
        far.at += 1;
    }
    far.accept(Hold(4));
    assert_eq!(far.reject(Hold(5)), "too_many_holds");
    assert_eq!(far.reject(ClearMark(Some(5))), "too_many_holds");
    far.accept(Release(vec![2, 9]));
    far.accept(Hold(5));
    assert_eq!(far.held_points(), [1, 3, 4, 5]);
    far.at += REPLACED_POINT_MS - 4;
    far.accept(Hold(6));
    assert_eq!(far.held_points(), [3, 4, 5, 6]);
}

#[test]
fn near_remembers_the_point_that_it_forwards_and_the_one_that_far_has() {
    let mut near = replica_site(NEAR);
    near.accept(forward(&near, 1, None));
    near.accept(forward(&near, 2, Some(1)));
    assert_eq!(ancestors(&near), [1, 2]);
    // Point 2 has not arrived.
    near.accept(forward(&near, 3, Some(1)));
    assert_eq!(ancestors(&near), [1, 3]);
    near.accept(forward(&near, 4, Some(3)));
    assert_eq!(ancestors(&near), [3, 4]);
}

#[test]
fn near_forgets_the_forwarded_points_of_a_cancelled_failover() {
    let mut near = replica_site(NEAR);
    let start = POINT.sequence as u8;
    near.accept(forward(&near, start, None));
    near.fail_over(1);
    near.fork(Some(1), 8);
    near.accept(forward(&near, 9, Some(start)));
    assert_eq!(ancestors(&near), [start, 9]);

    let pinned_earlier = forward(&near, 10, Some(9));
    near.ok(step(FailoverStep::Withdraw { id: id(1) }));
    near.ok(step(FailoverStep::Withdrawn { id: id(1) }));
    near.fork(None, 12);
    assert_eq!(ancestors(&near), [start]);
    assert_eq!(near.reject(pinned_earlier), "run_moved_on");
}

#[test]
fn near_forgets_all_forwarded_points_when_home_reports_older_disks() {
    let mut near = replica_site(NEAR);
    near.accept(forward(&near, 8, None));
    near.ok(Command::Site(Box::new(SiteChange::Behind(vm_id(), Some(BehindReport { point: 7, newest: 8 })))));
    assert!(ancestors(&near).is_empty());
}

#[test]
fn import_restores_a_marked_row_as_active_and_any_other_live_row_as_inactive() {
    let mut far = imported(&marked_far(), FAR);
    assert_eq!((far.cascade_state(), far.row().mark), (Active, Some(outage(1))));
    assert_eq!(far.reject(follow(Inactive)), "outage_marked");

    let mut near = replica_site(NEAR);
    near.accept(WillMark(id(1)));
    let near = imported(&near, NEAR);
    assert_eq!((near.cascade_state(), near.state.vm(vm_id()).marked_failovers()), (Inactive, &[id(1)][..]));

    assert_eq!(imported(&marked_far(), OTHER).state.vm(vm_id()).extension(), None);
}

#[test]
fn failed_over_near_resumes_forwarding_after_an_import_but_accepts_no_other_chain() {
    for (at, resumes) in [(NEAR, true), (FAR, false)] {
        let mut site = imported(&replica_site(at), at);
        site.state.cluster.level = landfall_proto::feature::IMPORTED_FORWARDING;
        site.fail_over(1);
        assert_eq!(site.reject(follow(Off)), "failed_over");
        assert_eq!(site.reject(Follow(Cascade { near: cap(FAR), far: cap(NEAR), ..cascade(Active) })), "failed_over");
        assert_eq!(site.attempt(follow(Active)).is_ok(), resumes);
        assert_eq!(site.state.vm(vm_id()).forwarding_target().is_some(), resumes);
    }
}

#[test]
fn far_trusts_a_forwarded_definition_only_if_it_trusts_both_other_sites() {
    let trust = |site: char| {
        let amendment = Amendment { trusted: Some(true), ..Amendment::default() };
        Command::Amend(name(cap(site).as_str()), Box::new(amendment))
    };
    let is_trusted = |far: &Bench| far.state.vm_records().is_definition_trusted(far.replica(VM));
    for (first, second) in [(HOME, NEAR), (NEAR, HOME)] {
        let mut far = replica_site(FAR);
        far.ok(trust(first));
        assert!(!is_trusted(&far), "{first}");
        far.ok(trust(second));
        assert!(is_trusted(&far));
    }
    for (last_forwarded, is_from_home) in [(POINT.sequence, false), (POINT.sequence - 1, true)] {
        let mut far = replica_site(FAR);
        far.ok(trust(HOME));
        far.accept(follow(Inactive));
        far.accept(ReceiveDirectly(Some(last_forwarded)));
        far.fail_over(1);
        assert_eq!(is_trusted(&far), is_from_home);
    }
}

#[test]
fn failover_at_far_inherits_nears_suspicion_of_home() {
    let mut near = replica_site(NEAR);
    near.ok(history(HistoryStep::Recover(Box::new(near.unplanned_step(1)))));
    let suspicious = near.state.vm(vm_id()).wanted_mark();
    assert_eq!(suspicious, Some(OutageMark { is_home_suspect: true, ..outage(1) }));
    for (mark, is_suspect) in [(suspicious, true), (Some(outage(1)), false)] {
        let mut far = replica_site(FAR);
        far.accept(ExtensionStep::Mark { site: cap(NEAR), mark, ended: Vec::new() });
        far.fail_over(2);
        assert_eq!(far.state.vm(vm_id()).is_recovered(), is_suspect);
    }
}
