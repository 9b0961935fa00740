use landfall_proto::id::{Fqdn, UnixMillis};
use landfall_proto::level::Level;
use landfall_proto::model::{
    Boot, Command, FailoverStep, HistoryStep, Loss, OldCopy, Peer, Provenance, Return, Rival, Side, SiteChange,
};

use crate::state::fixture::{Bench, R1, cap, entry, peer};
use crate::state::vms::operation::reversal_tests::{POINT, VM, id, step, vm_id};

fn site(change: SiteChange) -> Command {
    Command::Site(Box::new(change))
}

fn history(step: HistoryStep) -> Command {
    site(SiteChange::History(vm_id(), step))
}

/// Paired with p and s.
fn bench() -> Bench {
    let (mut bench, _) = Bench::ready();
    bench.state.cluster.level = Level(5);
    bench.ok(Command::Pair { peer: Box::new(peer('s', 5)), ticket: None });
    bench
}

fn fail_over(bench: &mut Bench, number: u128) {
    let epoch = bench.replica(VM).epoch;
    let if_died = Default::default();
    bench.ok(step(FailoverStep::Unplanned { epoch, id: id(number), point: POINT, loss: Loss::default(), if_died }));
}

/// Returns a site that runs p's VM under failover 1.
fn away() -> Bench {
    let mut bench = bench();
    bench.acknowledged(VM, R1, &[]);
    fail_over(&mut bench, 1);
    bench
}

fn old_sites(bench: &Bench) -> Vec<Fqdn> {
    bench.state.vm_records().old_copies().map(|(_, old)| old.site.clone()).collect()
}

#[test]
fn failed_over_vm_remembers_its_original_site_after_any_sequence_of_replication_commands() {
    let steps = [
        history(HistoryStep::Redirect(cap('s'))),
        step(FailoverStep::Complete { id: id(1) }),
        step(FailoverStep::Reversed { id: id(1) }),
        history(HistoryStep::Adopt),
        Command::Unpair(cap('s')),
        Command::Disable(vm_id()),
    ];
    for order in 0..steps.len().pow(4) {
        let (mut bench, mut is_adopted) = (away(), false);
        for at in (0..4).map(|place| order / steps.len().pow(place) % steps.len()) {
            is_adopted |= bench.run(steps[at].clone()).is_ok() && at == 3;
            let (state, is_replicated) = (&bench.state, bench.state.vm(vm_id()).peer().is_some());
            assert!(!is_replicated || state.vm(vm_id()).home() == (!is_adopted).then_some(&cap('p')), "{order}");
            let old = state.vm(vm_id()).old_copy_at(&cap('p')).map(|old| old.back.id);
            assert!(old == Some(id(1)) || !state.vm(vm_id()).is_vm_local(), "{order}");
        }
    }
}

#[test]
fn third_site_replica_is_kept_when_replication_returns_to_the_original_site_until_disabled() {
    let mut bench = away();
    bench.ok(history(HistoryStep::Redirect(cap('s'))));
    bench.ok(step(FailoverStep::Reversed { id: id(1) }));
    assert_eq!((bench.state.vm(vm_id()).peer(), old_sites(&bench)), (Some(&cap('s')), vec![cap('p')]));
    bench.ok(history(HistoryStep::Rehome(cap('p'))));
    assert_eq!((bench.state.vm(vm_id()).peer(), old_sites(&bench)), (Some(&cap('p')), vec![]));
    assert!(bench.state.vms.disable_notices.is_empty(), "it is the only replica until home has one");
    bench.ok(Command::Disable(vm_id()));
    assert!(bench.state.vms.disable_notices.contains(&(vm_id(), cap('s'))));
}

#[test]
fn vm_failed_over_twice_remembers_which_earlier_sites_still_have_its_stale_disks() {
    let mut bench = bench();
    bench.acknowledged(VM, R1, &[]);
    let old = OldCopy { site: cap('s'), back: Return { id: id(1), point: POINT, branch: true }, parent: None };
    let said = vec![Provenance { vm: vm_id(), home: Some(cap('s')), old_copies: vec![old] }];
    assert!(!bench.state.vm_records().is_new_provenance(&cap('s'), &said[0]));
    bench.ok(site(SiteChange::Provenances(cap('p'), said)));
    assert_eq!(bench.state.vm(vm_id()).home(), None);
    assert_eq!(old_sites(&bench), [cap('s')], "the site of the replica notifies the old copy too");
    fail_over(&mut bench, 2);
    assert_eq!((bench.state.vm(vm_id()).home(), old_sites(&bench)), (Some(&cap('s')), vec![cap('s')]));
    bench.ok(history(HistoryStep::Rehome(cap('s'))));
    bench.ok(step(FailoverStep::Reversed { id: id(2) }));
    assert_eq!((bench.state.vm(vm_id()).lineage(), old_sites(&bench)), (Some(id(1)), vec![cap('p')]));
}

#[test]
fn third_site_can_report_a_failover_of_a_vm_only_if_in_the_trust_group_of_its_replica_site() {
    let mut bench = bench();
    bench.enable(VM);
    let rival = Rival {
        id: id(1),
        parent: None,
        from: cap('s'),
        point: POINT,
        since: UnixMillis(1),
        keep: None,
        yielded: false,
    };
    let branch = step(FailoverStep::Branch(Box::new(rival)));
    assert_eq!(bench.refused(branch.clone()), "other_promotion");
    let mut other_group = bench.clone();
    other_group.ok(Command::Authorize(entry(cap('s').as_str(), "T2")));
    assert_eq!(other_group.refused(branch.clone()), "other_promotion");
    bench.ok(Command::Authorize(entry(cap('s').as_str(), "T1")));
    bench.ok(branch);
    assert!(bench.state.vm(vm_id()).is_locked() && bench.state.vm(vm_id()).peer() == Some(&cap('s')));
}

#[test]
fn known_location_of_a_stale_vm_copy_is_kept_when_the_primary_site_omits_it() {
    let mut bench = bench();
    bench.state.cluster.level = Level(6);
    bench.acknowledged(VM, R1, &[]);
    let old = OldCopy { site: cap('s'), back: Return { id: id(1), point: POINT, branch: true }, parent: None };
    let said = |old_copies| Provenance { vm: vm_id(), home: None, old_copies };
    bench.ok(site(SiteChange::Provenances(cap('p'), vec![said(vec![old])])));
    assert!(!bench.state.vm_records().is_new_provenance(&cap('p'), &said(Vec::new())));
    bench.ok(site(SiteChange::Provenances(cap('p'), vec![said(Vec::new())])));
    assert_eq!(old_sites(&bench), [cap('s')]);
}

#[test]
fn third_site_can_take_over_one_side_of_a_split_brain_only_if_unresolved_and_in_trust_group() {
    let mut bench = bench();
    bench.state.cluster.level = Level(6);
    bench.enable(VM);
    bench.ok(crate::state::vms::operation::reversal_tests::rival(1, None));
    let claim = Rival { from: cap('s'), ..bench.state.vm(vm_id()).rival().unwrap().clone() };
    let sites_after_claim = |mut bench: Bench| {
        bench.ok(step(FailoverStep::Branch(Box::new(claim.clone()))));
        assert!(bench.state.vm(vm_id()).is_locked());
        let vm = bench.state.vm(vm_id());
        [vm.peer().unwrap().clone(), vm.rival().unwrap().from.clone()]
    };
    assert_eq!(sites_after_claim(bench.clone()), [cap('p'), cap('p')]);
    bench.ok(Command::Authorize(entry(cap('s').as_str(), "T1")));
    assert_eq!(sites_after_claim(bench.clone()), [cap('s'), cap('s')]);
    bench.ok(step(FailoverStep::Branch(Box::new(Rival { since: UnixMillis(0), ..claim.clone() }))));
    assert_eq!(bench.state.vm(vm_id()).peer(), Some(&cap('p')), "a late notice claims nothing");
    bench.ok(step(FailoverStep::Resolve { id: id(1), keep: Side::Here }));
    assert_eq!(sites_after_claim(bench), [cap('p'), cap('p')]);
}

#[test]
fn original_site_paired_again_with_a_different_ca_is_detected_as_reinstalled() {
    let mut bench = away();
    bench.ok(Command::Unpair(cap('p')));
    let mut same = bench.clone();
    same.ok(Command::Pair { peer: Box::new(peer('p', 6)), ticket: None });
    let other = Peer { list: peer('p', 1).list, ..peer('x', 1) };
    bench.ok(Command::Pair { peer: Box::new(other), ticket: None });
    assert_eq!([&same, &bench].map(|one| one.state.vm(vm_id()).is_home_founded_again()), [false, true]);
}

#[test]
fn boot_order_survives_disabling_and_enabling_replication() {
    let (mut bench, boot) = (bench(), Boot { order: 1, port: Some(22) });
    bench.enable(VM);
    bench.ok(site(SiteChange::Boot(vm_id(), boot)));
    bench.ok(Command::Disable(vm_id()));
    bench.enable(VM);
    assert_eq!(bench.state.vm(vm_id()).boot(), boot);
}
