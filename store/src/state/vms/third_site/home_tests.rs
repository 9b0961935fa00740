//! Home's cascade, and its bars for the failovers at either replica site.

use landfall_proto::extension::CascadeState::{Active, Inactive, Off};
use landfall_proto::extension::ExtensionStep::{Extend, Move, Over};
use landfall_proto::extension::{ExtensionStep, FailoverReport};
use landfall_proto::level::{Level, Since};
use landfall_proto::model::{Command, FailoverStep, Frequency, Goal, Protection, Right, RunStep, Side, SiteChange};

use crate::codes;
use crate::state::State;
use crate::state::fixture::{Bench, cap};
use crate::state::vms::operation::reversal_tests::{POINT, id, step, vm_id};
use crate::state::vms::third_site::sites_tests::{
    FAR, NEAR, OTHER, bar, bar_for, cascade, change, home, report, unextended_home,
};

fn protection(to: char) -> Command {
    change(SiteChange::Protect(Some(Protection { to: cap(to), frequency: Frequency::HalfMinute, recovery_points: 0 })))
}

fn extend_all(far: char) -> Command {
    change(SiteChange::ExtendAll(Some(cap(far))))
}

fn has_ended(home: &Bench, run: u64) -> bool {
    home.state.runs.get(&run).unwrap().ended_at.is_some()
}

#[test]
fn chain_is_inactive_until_near_has_a_point_of_the_present_replication() {
    let mut home = unextended_home();
    home.accept(Extend(cap(FAR)));
    assert_eq!(home.row().cascade, cascade(Inactive), "the chain is active before Near has a new point");
    let first = home.activation();
    home.accept(first.clone());
    home.accept(Extend(cap(FAR)));
    assert_eq!(home.cascade_state(), Active, "repeating the command changes nothing");

    home.at += 1;
    home.accept(Move(cap(FAR)));
    home.accept(home.activation());
    assert_eq!(home.cascade_state(), Inactive, "Far would have two senders");

    home.at += 1;
    home.accept(Move(cap(NEAR)));
    home.accept(first);
    assert_eq!(home.cascade_state(), Inactive, "the chain is active before Near has a new point");
    home.accept(home.activation());
    assert_eq!(home.cascade_state(), Active);
}

#[test]
fn extending_to_the_destination_an_unpaired_site_or_an_older_site_is_refused() {
    let mut home = unextended_home();
    assert_eq!(home.attempt(Extend(cap(NEAR))).unwrap_err().field.as_deref(), Some("extend_to"));
    assert_eq!(home.reject(Extend(cap('z'))), "not_found");
    for older in [NEAR, FAR] {
        let mut home = home.clone();
        home.state.peers.by_name.edit(&cap(older)).unwrap().list.level = Since(Level(8));
        let refusal = home.attempt(Extend(cap(FAR))).unwrap_err();
        assert_eq!(refusal.code, codes::OLDER_VERSION);
        assert!(refusal.message.contains(cap(older).as_str()), "{refusal}");
    }
}

#[test]
fn another_third_site_is_refused_until_the_present_one_is_off_or_unpaired() {
    let mut home = home();
    assert_eq!(home.reject(Extend(cap(OTHER))), "already_extended");
    for remedy in [change(ExtensionStep::Off.change(vm_id())), Command::Unpair(cap(FAR))] {
        let mut home = home.clone();
        home.ok(remedy);
        home.accept(Extend(cap(OTHER)));
        assert_eq!((&home.row().cascade.far, home.cascade_state()), (&cap(OTHER), Inactive));
    }
}

#[test]
fn turning_the_chain_off_ends_the_replica_at_far_but_keeps_the_row_for_its_failover() {
    let mut home = home();
    home.accept(ExtensionStep::Off);
    home.accept(home.activation());
    assert_eq!((home.cascade_state(), home.state.vm(vm_id()).live_cascade()), (Off, None));
    assert_eq!(home.notified_sites(), [FAR]);

    let mut again = home.clone();
    again.accept(Extend(cap(FAR)));
    assert!(again.notified_sites().is_empty(), "the old notice would end the new replica");

    home.ok(bar(FAR, 1));
    assert!(home.is_barred());
    assert_eq!(home.destination(), cap(NEAR));
}

#[test]
fn turning_off_a_vm_that_the_rule_has_not_extended_yet_leaves_a_row_that_excludes_it() {
    let mut home = unextended_home();
    home.accept(ExtensionStep::Off);
    assert_eq!(home.state.vm(vm_id()).extension(), None);
    home.ok(protection(NEAR));
    home.ok(extend_all(FAR));
    home.accept(ExtensionStep::Off);
    assert_eq!(home.row().cascade, cascade(Off));
}

#[test]
fn third_site_of_the_rule_survives_a_snapshot_and_ends_with_the_rule_or_the_pairing() {
    let mut home = unextended_home();
    home.ok(protection(NEAR));
    assert_eq!(home.refused(extend_all('z')), "not_found");
    home.ok(extend_all(FAR));
    let restored = State::from_archive(&home.state.archive().unwrap()).unwrap();
    assert_eq!(restored.peers.rule_extension(), Some(&cap(FAR)));
    for end in [change(SiteChange::Protect(None)), protection(FAR), Command::Unpair(cap(FAR))] {
        let mut home = home.clone();
        home.ok(end.clone());
        home.ok(protection(NEAR));
        assert_eq!(home.state.peers.rule_extension(), None, "{end:?}");
    }
}

#[test]
fn failover_at_far_blocks_starts_but_neither_redirects_nor_resyncs_the_first_hop() {
    let mut home = home();
    let (primary, row) = (home.state.vm(vm_id()).primary().cloned(), home.row().clone());
    home.ok(bar(FAR, 1));
    assert_eq!(home.state.vm(vm_id()).primary().cloned(), primary, "Far has redirected Home");
    assert!(home.is_barred() && home.cascade_state() == Active);
    assert!(!home.state.vm(vm_id()).is_leaving_or_branched(), "the sender would stop");

    home.accept(Over(cap(FAR), id(1)));
    assert!(!home.is_barred());
    assert_eq!((home.state.vm(vm_id()).primary().cloned(), home.row()), (primary, &row));
}

#[test]
fn far_cannot_claim_the_failover_that_near_has_reported() {
    let mut home = home();
    home.ok(bar(NEAR, 1));
    let mut claim = home.state.vm(vm_id()).rival().unwrap().clone();
    claim.from = cap(FAR);
    home.ok(step(FailoverStep::Branch(Box::new(claim))));
    assert_eq!((home.destination(), &home.state.vm(vm_id()).rival().unwrap().from), (cap(NEAR), &cap(NEAR)));
    assert!(home.state.vm(vm_id()).other_bars().is_empty());
}

#[test]
fn home_is_barred_until_the_failovers_at_both_replica_sites_are_over() {
    let ends = [step(FailoverStep::Merged { id: id(1) }), change(Over(cap(FAR), id(2)).change(vm_id()))];
    for first in 0..2 {
        let mut home = home();
        home.ok(bar(NEAR, 1));
        home.ok(bar(FAR, 2));
        assert_eq!([NEAR, FAR].map(|site| home.state.vm(vm_id()).bar_at(&cap(site))), [Some(id(1)), Some(id(2))]);
        home.ok(ends[first].clone());
        assert!(home.is_barred(), "{first}");
        home.ok(ends[1 - first].clone());
        assert!(!home.is_barred(), "{first}");
    }
}

#[test]
fn bar_is_lifted_only_by_its_own_site_and_for_its_latest_failover() {
    let mut home = home();
    home.ok(bar(FAR, 1));
    home.ok(bar(FAR, 2));
    assert_eq!(home.state.vm(vm_id()).other_bars().len(), 1);
    home.accept(Over(cap(FAR), id(1)));
    home.accept(Over(cap(NEAR), id(2)));
    assert_eq!(home.state.vm(vm_id()).bar_at(&cap(FAR)), Some(id(2)));
}

#[test]
fn choice_made_at_far_is_not_obeyed_at_home() {
    let mut home = home();
    home.ok(bar(FAR, 1));
    let choice = FailoverStep::Resolve { id: id(1), keep: Side::There };
    assert_eq!(home.refused(step(choice)), "no_rival");
    assert!(home.state.vm(vm_id()).may_run());
}

#[test]
fn home_barred_by_far_refuses_a_planned_failover_a_move_and_the_end_of_either_hop() {
    let mut home = home();
    home.ok(bar(FAR, 1));
    assert_eq!(home.refused(step(FailoverStep::Depart { id: id(2) })), "choice_needed");
    assert_eq!(home.reject(Move(cap(FAR))), "choice_needed");
    assert_eq!(home.reject(ExtensionStep::Off), "choice_needed");
    assert_eq!(home.refused(Command::Disable(vm_id())), "choice_needed");
}

#[test]
fn failover_at_far_from_another_lineage_bars_home_but_lets_it_disable_replication() {
    let mut home = home();
    let unrelated = FailoverReport { parent: Some(id(9)), ..report(1) };
    home.ok(bar_for(FAR, unrelated));
    assert!(home.is_barred());
    assert_eq!(home.reject(ExtensionStep::Overrule(Some((cap(FAR), unrelated)))), "other_promotion");
    home.ok(Command::Disable(vm_id()));
    assert!(!home.is_barred());
}

#[test]
fn failover_at_far_ends_a_failback_from_near_and_blocks_a_reversal() {
    let mut home = home();
    home.ok(bar(NEAR, 1));
    let run = home.begin(Goal::Failback, NEAR, true);
    home.ok(bar(FAR, 2));
    assert!(has_ended(&home, run));
    assert_eq!(home.state.runs.get(&run).unwrap().fault.as_ref().unwrap().code, "choice_needed");
    let blockers = home.state.vm(vm_id()).return_blockers(id(1), None, &cap(NEAR));
    assert!(blockers.iter().any(|blocker| blocker.code == "choice_needed"), "{blockers:?}");
}

#[test]
fn failover_at_far_ends_neither_a_site_failover_nor_a_failback_that_leaves_the_vm_out() {
    let mut site_failover = home();
    let run = site_failover.begin(Goal::Failover, NEAR, true);
    site_failover.ok(bar(FAR, 2));
    assert!(!has_ended(&site_failover, run), "Far has stopped the recovery of all VMs");

    let mut failback = home();
    let run = failback.begin(Goal::Failback, NEAR, true);
    failback.advance(run, RunStep::LeftOut);
    failback.ok(bar(FAR, 2));
    assert!(!has_ended(&failback, run), "Far has stopped the failback of other VMs");
}

#[test]
fn recovered_far_is_told_that_home_has_kept_the_right_even_after_a_handover_to_near() {
    let mut home = home();
    home.ok(step(FailoverStep::Depart { id: id(1) }));
    home.ok(step(FailoverStep::Release { id: id(1), point: POINT }));
    let right = |site| home.state.vm(vm_id()).right_for(&cap(site));
    assert_eq!(right(FAR), Right::Kept { at: home.state.applied });
    assert!(matches!(right(NEAR), Right::Released { .. }));
    assert_eq!(right(OTHER), Right::Unknown);
}

#[test]
fn changes_of_destination_end_no_replica_in_the_chain_and_disabling_ends_all() {
    let mut home = home();
    assert!(home.state.vm(vm_id()).has_idle_replica(&cap(FAR)));
    for to in [FAR, NEAR, FAR, OTHER] {
        home.accept(Move(cap(to)));
        assert_eq!((home.destination(), home.notified_sites()), (cap(to), Vec::new()));
    }
    for site in [NEAR, FAR] {
        assert!(
            home.state.vm(vm_id()).has_idle_replica(&cap(site)) && !home.state.vm(vm_id()).may_have_branch(&cap(site))
        );
    }
    home.ok(Command::Disable(vm_id()));
    assert_eq!(home.notified_sites(), [NEAR, FAR, OTHER]);
    assert_eq!(home.state.vm(vm_id()).extension(), None);
}

#[test]
fn move_without_a_third_site_ends_the_old_replica_unless_the_vm_returns_to_it() {
    let mut home = unextended_home();
    home.accept(Move(cap(FAR)));
    assert_eq!((home.notified_sites(), home.state.vm(vm_id()).extension()), (vec![NEAR], None));
    home.accept(Move(cap(NEAR)));
    assert_eq!(home.notified_sites(), [FAR]);
}
