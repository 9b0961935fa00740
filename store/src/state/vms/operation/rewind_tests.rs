use landfall_proto::id::{MemberId, Root, UnixMillis};
use landfall_proto::level::Level;
use landfall_proto::model::{
    Boot, Command, Dating, FailoverStep, Goal, HistoryStep, Loss, PointName, Progress, Rewind, Right, RunOptions,
    RunStep, RunVm, Side, SiteChange, SiteRun, UnknownRight,
};

use crate::limits;
use crate::state::State;
use crate::state::fixture::{Bench, R1, cap, name, vm};
use crate::state::vms::operation::reversal_tests::{POINT, VM, id, returns, rival, step, vm_id};
use crate::state::vms::operation::split_brain::ONLY_FROM_AWAY;
use crate::state::vms::phase::Phase;

fn site(change: SiteChange) -> Command {
    Command::Site(Box::new(change))
}

fn history(step: HistoryStep) -> Command {
    site(SiteChange::History(vm_id(), step))
}

fn obey(step: FailoverStep) -> Command {
    history(HistoryStep::Obey(Box::new(step)))
}

fn replica() -> Bench {
    let (mut bench, _) = Bench::ready();
    bench.state.cluster.level = Level(5);
    bench.acknowledged(VM, R1, &[]);
    bench
}

fn fail_over(bench: &Bench, number: u128) -> FailoverStep {
    let epoch = bench.replica(VM).epoch;
    FailoverStep::Unplanned { epoch, id: id(number), point: POINT, loss: Loss::default(), if_died: Default::default() }
}

fn begin(goal: Goal, token: u128, options: RunOptions) -> Command {
    site(SiteChange::Begin(Box::new(SiteRun {
        token: id(token),
        goal,
        peer: cap('p'),
        arrives: true,
        by: String::new(),
        options,
        begun_at: UnixMillis(0),
        ended_at: None,
        cancelled: false,
        fault: None,
        vms: vec![RunVm { vm: vm_id(), name: vm(VM).name, boot: Boot::default(), progress: Progress::default() }],
        findings: None,
    })))
}

/// Returns a site at which a site run with `options` has started failover 1.
fn failed_over_by_site_run(options: RunOptions) -> Bench {
    let mut bench = replica();
    bench.ok(begin(Goal::Failover, 100, options));
    let progress = Box::new(Progress { step: RunStep::Starting, ..Progress::default() });
    let step = Some(Box::new(fail_over(&bench, 1)));
    bench.ok(site(SiteChange::Advance { run: 1, vm: vm_id(), from: RunStep::Waiting, progress, step }));
    bench.ok(site(SiteChange::End(1)));
    bench
}

fn reverse(bench: &mut Bench, number: u128) {
    let id = id(number);
    for next in [FailoverStep::Complete { id }, FailoverStep::Reverse { id }, FailoverStep::Reversed { id }] {
        bench.ok(step(next));
    }
    bench.ok(bench.claims(VM, R1, Default::default(), false));
}

fn rewind(number: u128) -> Command {
    let (storage, trust_group) = (name("default"), name("T"));
    let rewind = Rewind { id: id(number), point: POINT, loss: Loss::default(), node: R1, storage, trust_group };
    history(HistoryStep::Rewind(Box::new(rewind)))
}

/// Returns one site for each way to start failover 1 with a suspect home site.
fn recovered() -> Vec<Bench> {
    let mut single = replica();
    single.ok(history(HistoryStep::Recover(Box::new(fail_over(&single, 1)))));
    let before = RunOptions { before: Some(UnixMillis(1)), ..RunOptions::default() };
    let mut forgotten = failed_over_by_site_run(before);
    for number in 2..=limits::SITE_RUNS as u64 + 1 {
        forgotten.ok(begin(Goal::Move, u128::from(number) + 100, RunOptions::default()));
        forgotten.ok(site(SiteChange::End(number)));
    }
    assert!(!forgotten.state.runs.contains(&1));
    forgotten.state = State::from_archive(&forgotten.state.archive().unwrap()).unwrap();
    vec![
        single,
        failed_over_by_site_run(before),
        failed_over_by_site_run(RunOptions { force: true, ..RunOptions::default() }),
        forgotten,
    ]
}

#[test]
fn possibly_compromised_site_cannot_stop_or_take_over_recovered_vm() {
    let abandon = FailoverStep::Abandon { id: id(1), decided_there: true };
    let give_up = FailoverStep::Resolve { id: id(2), keep: Side::There };
    for mut bench in recovered() {
        let answer = bench.run(obey(abandon.clone())).map_err(|refusal| refusal.code);
        assert_eq!(answer, Err(ONLY_FROM_AWAY.to_owned()), "the suspect site has stopped the VM");

        reverse(&mut bench, 1);
        let mut recovering = bench.state.clone();
        recovering
            .vms
            .unknown_rights
            .put(vm_id(), UnknownRight { since: UnixMillis(1), lost_instance: false, decided: None });
        let right = Right::Taken { id: id(2), order: recovering.applied, point: POINT };
        assert!(recovering.vm(vm_id()).check_obeyed(&FailoverStep::Learn { right }).is_err());

        bench.ok(rival(2, Some(id(1))));
        assert_eq!(bench.refused(obey(give_up.clone())), ONLY_FROM_AWAY);
        assert_eq!(bench.refused(returns(2, Some(id(1)), true)), "not_yielded");

        // An operator here can still choose that site's branch.
        bench.ok(step(give_up.clone()));
        bench.ok(obey(give_up.clone()));
        bench.ok(step(FailoverStep::Yielded { id: id(2) }));
        bench.ok(returns(2, Some(id(1)), true));
        assert!(!bench.state.vm(vm_id()).is_recovered());
    }
    failed_over_by_site_run(RunOptions::default()).ok(obey(abandon));
}

#[test]
fn split_brain_with_possibly_compromised_site_fences_vm_only_until_operator_resolves_it() {
    let mut bench = recovered().remove(0);
    reverse(&mut bench, 1);
    bench.ok(rival(2, Some(id(1))));
    assert!(bench.state.vm(vm_id()).is_locked());
    assert_eq!(bench.refused(Command::Disable(vm_id())), "branched");
    bench.ok(step(FailoverStep::Resolve { id: id(2), keep: Side::Here }));
    assert!(!bench.state.vm(vm_id()).is_locked());
    bench.ok(Command::Disable(vm_id()));
}

#[test]
fn primary_vm_reverted_to_older_recovery_point_may_still_run_and_keeps_failover_ancestry() {
    let mut bench = failed_over_by_site_run(RunOptions::default());
    reverse(&mut bench, 1);
    bench.ok(history(HistoryStep::Test { id: id(9), point: POINT, node: R1 }));
    assert_eq!(bench.refused(rewind(2)), "test_running");
    bench.ok(step(FailoverStep::EndTest { id: id(9) }));

    bench.ok(rewind(2));
    assert_eq!(
        (bench.state.vm(vm_id()).phase(), bench.state.vm(vm_id()).rewinds_to()),
        (Phase::Returning, Some(POINT))
    );
    assert_eq!(bench.refused(Command::RemoveReplica { vm: vm_id(), primary: Some(cap('p')) }), "failed_over");
    assert_eq!(State::from_archive(&bench.state.archive().unwrap()).unwrap(), bench.state);
    bench.ok(step(FailoverStep::Returned { id: id(2) }));
    assert!(bench.state.vm(vm_id()).may_run() && bench.state.vm(vm_id()).is_recovered());

    // That point was bad, too.
    bench.ok(rewind(3));
    bench.ok(step(FailoverStep::Withdrawn { id: id(2) }));
    assert_eq!(bench.state.vm(vm_id()).failover().map(|failover| failover.id), Some(id(3)));
    assert!(bench.state.vm(vm_id()).may_run());
    reverse(&mut bench, 3);
    assert_eq!((bench.state.vm(vm_id()).lineage(), bench.state.vm(vm_id()).is_recovered()), (Some(id(1)), true));
    assert!(bench.state.vms.rewinds.is_empty());
}

#[test]
fn unanswered_reverse_replication_request_does_not_block_revert_to_older_recovery_point() {
    let mut bench = failed_over_by_site_run(RunOptions::default());
    bench.ok(step(FailoverStep::Complete { id: id(1) }));
    bench.ok(step(FailoverStep::Reverse { id: id(1) }));
    bench.ok(rewind(2));
    assert_eq!(bench.refused(step(FailoverStep::Reversed { id: id(1) })), "not_reversing", "a late answer");
    bench.ok(step(FailoverStep::Withdrawn { id: id(1) }));
    assert!(bench.state.vm(vm_id()).may_run() && bench.state.vm(vm_id()).is_recovered());
    reverse(&mut bench, 2);
    assert_eq!(bench.state.vm(vm_id()).lineage(), Some(id(1)), "the other site knows no other one");
}

#[test]
fn site_failover_reverts_vm_to_older_recovery_point_only_once_and_not_after_cancel() {
    let go_back = |run, number| {
        let Command::Site(change) = rewind(number) else { unreachable!() };
        let SiteChange::History(_, HistoryStep::Rewind(rewind)) = *change else { unreachable!() };
        let progress = Box::new(Progress { step: RunStep::Starting, ..Progress::default() });
        site(SiteChange::GoBack { run, vm: vm_id(), progress, rewind })
    };
    let before = RunOptions { before: Some(UnixMillis(1)), ..RunOptions::default() };
    let mut bench = failed_over_by_site_run(RunOptions::default());
    reverse(&mut bench, 1);
    bench.ok(begin(Goal::Failover, 101, before));
    bench.ok(site(SiteChange::Cancel(2, None)));
    assert_eq!(bench.refused(go_back(2, 2)), "run_moved_on");
    assert_eq!(bench.state.vm(vm_id()).rewinds_to(), None);
    bench.ok(site(SiteChange::End(2)));

    bench.ok(begin(Goal::Failover, 102, before));
    bench.ok(go_back(3, 2));
    assert_eq!(bench.refused(go_back(3, 3)), "run_moved_on");
    bench.ok(step(FailoverStep::Returned { id: id(2) }));
    assert_eq!(bench.state.vm(vm_id()).failover().map(|failover| failover.id), Some(id(2)));
    assert_eq!(bench.state.runs.run_of(vm_id()).unwrap().1.progress.failover, Some(id(2)));
}

#[test]
fn recovery_point_arrival_time_is_recorded_once_and_only_by_replica_host() {
    let mut bench = replica();
    let (epoch, other) = (bench.replica(VM).epoch, PointName { root: Root([1; 32]), ..POINT });
    let dated = |host, point, at, drop| {
        site(SiteChange::Dated(host, vec![Dating { vm: vm_id(), epoch, add: vec![(point, UnixMillis(at))], drop }]))
    };
    bench.ok(dated(MemberId::from_number(77), POINT, 1, vec![]));
    assert_eq!(bench.state.vm(vm_id()).dates(), None);
    bench.ok(dated(R1, POINT, 5, vec![]));
    bench.ok(dated(R1, POINT, 2, vec![]));
    assert_eq!(bench.state.vm(vm_id()).dates().unwrap(), [(POINT, UnixMillis(5))]);
    bench.ok(dated(R1, other, 9, vec![POINT.sequence]));
    assert_eq!(bench.state.vm(vm_id()).dates().unwrap(), [(other, UnixMillis(9))]);
}
