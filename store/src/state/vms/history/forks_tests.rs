//! Forks of the point history and restarts of a failed-over VM.

use landfall_proto::Refusal;
use landfall_proto::id::MemberId;
use landfall_proto::level::Level;
use landfall_proto::model::{
    Command, FailoverStep, Frequency, HistoryStep, Loss, PointName, Right, Side, SiteChange, StayChange, StayStep,
};

use crate::state::fixture::Bench;
use crate::state::vms::operation::reversal_tests::{POINT, VM, id, step, vm_id};
use crate::state::vms::values::InstanceEnd;

fn point(sequence: u64) -> PointName {
    PointName { sequence, ..POINT }
}

fn stay(step: StayStep) -> Command {
    Command::Site(Box::new(SiteChange::History(vm_id(), HistoryStep::Stay(step))))
}

/// The VM runs from point 4 on the first host, and the second has a copy.
fn failed_over() -> (Bench, [MemberId; 3]) {
    let (mut site, hosts) = Bench::ready();
    site.state.cluster.level = Level(6);
    let epoch = site.acknowledged(VM, hosts[0], &[hosts[1]]);
    let (loss, if_died) = (Loss::default(), Default::default());
    site.ok(step(FailoverStep::Unplanned { epoch, id: id(1), point: point(4), loss, if_died }));
    (site, hosts)
}

fn fork(site: &Bench, run: Option<u128>, from: u64, number: u64) -> Command {
    stay(StayStep::Fork { epoch: site.replica(VM).epoch, run: run.map(id), from: point(from), number })
}

fn restart(site: &Bench, to: MemberId) -> Command {
    stay(StayStep::Restart { epoch: site.replica(VM).epoch, id: id(2), to })
}

#[test]
fn failover_forks_recovery_point_history_once_and_cancelling_reverts_the_fork() {
    let (mut site, _) = failed_over();
    assert!(!site.state.vm(vm_id()).makes_own_points());
    assert_eq!(site.refused(fork(&site, Some(9), 4, 8)), "run_moved_on");
    assert_eq!(site.refused(fork(&site, None, 6, 8)), "run_moved_on");
    site.ok(fork(&site, Some(1), 4, 8));
    assert_eq!(site.refused(fork(&site, Some(1), 4, 10)), "run_moved_on");
    assert!(site.state.vm(vm_id()).makes_own_points());

    site.ok(step(FailoverStep::Withdraw { id: id(1) }));
    assert!(!site.state.vm(vm_id()).makes_own_points() && !site.state.vm(vm_id()).must_fork_back());
    site.ok(step(FailoverStep::Withdrawn { id: id(1) }));
    assert!(site.state.vm(vm_id()).must_fork_back());
    site.ok(fork(&site, None, 6, 12));
    let cancelled = Vec::from_iter((1..15).filter(|point| site.state.vm(vm_id()).cancelled_at(*point).is_some()));
    assert_eq!(cancelled, [8, 9, 10, 11]);
    assert_eq!(site.state.vm(vm_id()).first_own_point(), None);
}

#[test]
fn restarting_failed_over_vm_after_host_loss_marks_lost_host_stale_and_keeps_failover_id() {
    let (mut site, [lost, second, _]) = failed_over();
    site.ok(fork(&site, Some(1), 4, 8));
    let epoch = site.replica(VM).epoch;
    site.ok(restart(&site, second));
    assert!(site.replica(VM).epoch > epoch && !site.replica(VM).in_sync.contains(&lost));
    let failover = site.state.vm(vm_id()).failover().unwrap();
    assert_eq!((failover.id, failover.point, failover.host), (id(1), point(4), second));

    assert_eq!(site.state.vm(vm_id()).runs_from(), None, "its new host knows the newest point");
    site.ok(stay(StayStep::RestartFrom(id(2), point(11))));
    site.ok(stay(StayStep::RestartFrom(id(2), point(12))));
    assert_eq!(site.state.vm(vm_id()).runs_from(), Some(point(11)));
    site.ok(fork(&site, Some(2), 11, 13));
    assert_eq!(site.state.vm(vm_id()).first_own_point(), Some(8));
}

#[test]
fn failed_over_vm_without_newer_recovery_points_restarts_from_the_one_it_failed_over_to() {
    let (mut site, [_, second, _]) = failed_over();
    site.ok(restart(&site, second));
    assert_eq!(site.state.vm(vm_id()).runs_from(), Some(point(4)));
}

#[test]
fn planned_move_of_failed_over_vm_keeps_replica_on_previous_host_in_sync() {
    let (mut site, [first, second, _]) = failed_over();
    let plan = stay(StayStep::PlanRestart { id: id(2), to: second });
    assert_eq!(site.refused(plan.clone()), "site_run");
    site.ok(fork(&site, Some(1), 4, 8));
    site.ok(plan);
    site.ok(restart(&site, second));
    assert!(site.replica(VM).in_sync.contains(&first) && site.state.vm(vm_id()).planned_restart().is_none());
    site.ok(stay(StayStep::PlanRestart { id: id(3), to: first }));
    assert!(site.state.vm(vm_id()).planned_restart().is_some(), "a host that cannot start it gives it back");
}

#[test]
fn failed_over_vm_restarts_on_out_of_sync_replica_only_after_host_loss() {
    let (mut site, [_, _, third]) = failed_over();
    site.ok(fork(&site, Some(1), 4, 8));
    assert_eq!(site.refused(stay(StayStep::PlanRestart { id: id(2), to: third })), "not_in_sync");
    site.ok(restart(&site, third));
    assert!(site.replica(VM).in_sync.iter().eq([&third]));
}

/// Like [`failed_over`], after the fork and an upgrade to level 7.
fn upgraded() -> (Bench, [MemberId; 3]) {
    let (mut site, hosts) = failed_over();
    site.ok(fork(&site, Some(1), 4, 8));
    site.state.cluster.level = Level(7);
    (site, hosts)
}

fn change(site: &Bench, change: StayChange) -> Command {
    stay(StayStep::Change(site.state.vm(vm_id()).running().unwrap().id, change))
}

#[test]
fn failed_over_vm_options_survive_host_loss_and_are_reset_when_failover_is_cancelled() {
    let (mut site, [_, second, _]) = upgraded();
    let before = site.replica(VM).clone();
    site.ok(Command::Adjust {
        vm: vm_id(),
        frequency: Some(Frequency::QuarterHour),
        recovery_points: Some(9),
        limit: None,
    });
    site.ok(Command::Pause(vm_id()));
    site.ok(change(&site, StayChange::StayOff(true)));
    assert!(!site.state.vm(vm_id()).may_run(), "the record grants no right");

    let late = change(&site, StayChange::StayOff(false));
    site.ok(restart(&site, second));
    assert_eq!(site.refused(late), "run_moved_on");
    let sending = site.state.vm(vm_id()).sending().unwrap();
    assert!(
        sending.frequency == Frequency::QuarterHour && sending.paused.is_some() && site.state.vm(vm_id()).stays_off()
    );
    assert_eq!(site.replica(VM).recovery_points, 9);

    site.ok(step(FailoverStep::Withdraw { id: id(1) }));
    site.ok(step(FailoverStep::Withdrawn { id: id(1) }));
    assert!(site.state.vm(vm_id()).sending().is_none() && !site.state.vm(vm_id()).stays_off());
    assert_eq!(site.replica(VM).frequency, before.frequency);
    assert_eq!(site.replica(VM).recovery_points, before.recovery_points);
}

#[test]
fn quorum_loss_recovery_keeps_forked_recovery_point_history_of_failed_over_vm() {
    let (mut site, [host, _, _]) = upgraded();
    site.recover(site.state.clone(), host, &[]);
    assert!(site.state.vm(vm_id()).has_forked(), "a restart would take the point from before the outage");
}

#[test]
fn timed_replication_pause_expires_during_failover_that_is_later_cancelled() {
    let (mut site, hosts) = Bench::ready();
    site.state.cluster.level = Level(7);
    let epoch = site.acknowledged(VM, hosts[0], &[]);
    site.ok(Command::Site(Box::new(SiteChange::PauseFor(vm_id(), 0))));
    let (loss, if_died) = (Loss::default(), Default::default());
    site.ok(step(FailoverStep::Unplanned { epoch, id: id(1), point: point(4), loss, if_died }));
    site.ok(Command::Site(Box::new(SiteChange::EndPause(vm_id()))));
    site.ok(step(FailoverStep::Withdraw { id: id(1) }));
    site.ok(step(FailoverStep::Withdrawn { id: id(1) }));
    assert_eq!(site.state.vm(vm_id()).paused_since(), None);
}

#[test]
fn vm_handover_to_another_host_is_rejected_after_planned_move_is_cancelled() {
    let (mut site, [_, second, _]) = upgraded();
    site.ok(stay(StayStep::PlanRestart { id: id(2), to: second }));
    site.ok(stay(StayStep::RecallRestart(id(2))));
    assert_eq!(site.refused(change(&site, StayChange::HandOver(id(2)))), "run_moved_on");
}

#[test]
fn vm_handover_to_another_host_can_be_rolled_back_only_once_and_only_after_it_happened() {
    let (mut site, [first, second, _]) = upgraded();
    let give_back = |site: &Bench| change(site, StayChange::GiveBack(Box::new(Refusal::not_found("firmware", "OVMF"))));
    assert_eq!(site.refused(give_back(&site)), "run_moved_on");
    site.ok(stay(StayStep::PlanRestart { id: id(2), to: second }));
    site.ok(change(&site, StayChange::HandOver(id(2))));
    assert!(!site.state.vm(vm_id()).stays_off(), "it was off, but nobody has stopped it");
    site.ok(give_back(&site));
    assert!(site.replica(VM).host == first && site.replica(VM).in_sync.contains(&second));
    assert_eq!(site.refused(give_back(&site)), "run_moved_on");
}

#[test]
fn vm_instance_on_lost_host_is_remembered_across_cluster_recovery_until_host_confirms_stop() {
    let (mut site, [lost, second, _]) = upgraded();
    let host = site.state.cluster.members.get(&lost).unwrap().node.clone();
    site.ok(restart(&site, second));
    site.recover(site.state.clone(), second, &[vm_id()]);
    site.ok(stay(StayStep::Vacated(id(9), host.clone())));
    assert_eq!(site.state.vm(vm_id()).ended_instance(&host).unwrap().end, InstanceEnd::Lost);
    site.ok(stay(StayStep::Vacated(id(1), host.clone())));
    assert_eq!(site.state.vm(vm_id()).ended_instance(&host), None);
}

#[test]
fn cluster_recovery_marks_vm_instance_on_dropped_host_as_lost_only_after_operator_decides() {
    let (mut site, [left_behind, second, _]) = upgraded();
    let host = site.state.cluster.members.get(&left_behind).unwrap().node.clone();
    site.recover(site.state.clone(), second, &[vm_id()]);
    assert_eq!(site.state.vm(vm_id()).ended_instance(&host), None);
    site.ok(step(FailoverStep::Decide { keep: Side::Here, right: Right::Unknown, begin: None }));
    assert_eq!(site.state.vm(vm_id()).ended_instance(&host).unwrap().end, InstanceEnd::Lost);
}
