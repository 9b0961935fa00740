use landfall_proto::id::{Root, UnixMillis};
use landfall_proto::level::{Form, Level};
use landfall_proto::model::{
    Boot, Command, FailoverId, FailoverStep, Goal, PointName, Progress, RunOptions, RunStep, RunVm, SiteChange, SiteRun,
};

use crate::state::fixture::{Bench, cap, vm};

const POINT: PointName = PointName { sequence: 3, root: Root([9; 32]) };

fn site(change: SiteChange) -> Command {
    Command::Site(Box::new(change))
}

fn begin(goal: Goal, token: u128) -> Command {
    let vms = vec![RunVm { vm: vm(1).id, name: vm(1).name, boot: Boot::default(), progress: Progress::default() }];
    let (token, peer, by, options, begun_at) =
        (FailoverId(token), cap('p'), String::new(), RunOptions::default(), UnixMillis(0));
    let run = SiteRun {
        token,
        goal,
        peer,
        arrives: true,
        by,
        options,
        begun_at,
        ended_at: None,
        cancelled: false,
        fault: None,
        vms,
        findings: None,
    };
    site(SiteChange::Begin(Box::new(run)))
}

fn start(run: u64, step: FailoverStep) -> Command {
    let progress = Box::new(Progress { step: RunStep::Starting, ..Progress::default() });
    site(SiteChange::Advance { run, vm: vm(1).id, from: RunStep::Waiting, progress, step: Some(Box::new(step)) })
}

#[test]
fn site_failover_ends_a_running_dr_drill_and_starts_no_vm_once_cancelled() {
    let (mut bench, [host, ..]) = Bench::ready();
    bench.state.cluster.level = Level(4);
    let epoch = bench.acknowledged(1, host, &[]);
    bench.ok(begin(Goal::Drill, 1));
    bench.ok(start(1, FailoverStep::Test { epoch, id: FailoverId(8), point: POINT }));
    assert_eq!(bench.refused(start(1, FailoverStep::Test { epoch, id: FailoverId(9), point: POINT })), "run_moved_on");
    assert_eq!(bench.refused(begin(Goal::Drill, 2)), "site_run");

    bench.ok(begin(Goal::Failover, 3));
    assert!(bench.state.vms.tests.is_empty() && bench.state.runs.awaits_start(vm(1).id));
    bench.ok(site(SiteChange::Cancel(2, None)));
    let step = FailoverStep::Unplanned {
        epoch,
        id: FailoverId(9),
        point: POINT,
        loss: Default::default(),
        if_died: Default::default(),
    };
    assert_eq!(bench.refused(start(2, step)), "run_moved_on");
    assert!(bench.state.vms.failovers.is_empty() && !bench.state.runs.awaits_start(vm(1).id));
}

#[test]
fn long_term_recovery_points_survive_a_raft_snapshot_and_block_replica_removal_by_the_primary() {
    let (mut bench, [host, ..]) = Bench::ready();
    bench.state.cluster.level = Level(4);
    let (vm, epoch) = (vm(1).id, bench.acknowledged(1, host, &[]));
    bench.ok(site(SiteChange::Arrived { vm, epoch, point: POINT, keep: true, drop: Vec::new() }));
    bench.ok(begin(Goal::Drill, 1));
    bench.ok(Command::RemoveReplica { vm, primary: Some(cap('p')) });
    assert!(bench.state.vm(vm).replica().is_some() && bench.state.vm(vm).kept_point(3).is_some());
    assert_eq!(crate::State::from_archive(&bench.state.archive().unwrap()).unwrap(), bench.state);
    bench.ok(Command::RemoveReplica { vm, primary: None });
    assert!(bench.state.vm(vm).kept_point(3).is_none() && bench.state.vms.ended.is_empty());
}

#[test]
fn expired_retention_removes_a_replica_only_after_its_replication_has_ended() {
    let (mut bench, [host, ..]) = Bench::ready();
    bench.ok(Command::Raise(Level(10)));
    let (vm, epoch) = (vm(1).id, bench.acknowledged(1, host, &[]));
    bench.ok(site(SiteChange::Arrived { vm, epoch, point: POINT, keep: true, drop: Vec::new() }));
    bench.ok(site(SiteChange::RetentionExpired(Form, vm)));
    bench.ok(Command::RemoveReplica { vm, primary: Some(cap('p')) });
    assert!(bench.state.vm(vm).replica().is_some());
    bench.ok(site(SiteChange::RetentionExpired(Form, vm)));
    assert!(bench.state.vm(vm).replica().is_none() && bench.state.vm(vm).kept_point(3).is_none());
}
