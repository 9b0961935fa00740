//! Reverse replication and split-brain resolution: the preconditions at each site.

use landfall_proto::id::{Root, UnixMillis, VmId};
use landfall_proto::model::{Command, FailoverId, FailoverStep, Loss, PointName, Return, Rival, Side};

use crate::state::fixture::{Bench, R1, cap, vm};
use crate::state::{State, introduced};

pub(crate) const VM: u128 = 7;
pub(crate) const POINT: PointName = PointName { sequence: 3, root: Root([9; 32]) };

pub(crate) fn id(number: u128) -> FailoverId {
    FailoverId(number)
}

pub(crate) fn vm_id() -> VmId {
    vm(VM).id
}

pub(crate) fn step(step: FailoverStep) -> Command {
    Command::Failover { vm: vm_id(), step: Box::new(step) }
}

fn back(number: u128, branch: bool) -> Return {
    Return { id: id(number), point: POINT, branch }
}

pub(crate) fn returns(number: u128, parent: Option<FailoverId>, branch: bool) -> Command {
    step(FailoverStep::Return { back: back(number, branch), parent, from: cap('p') })
}

pub(crate) fn rival(number: u128, parent: Option<FailoverId>) -> Command {
    let since = UnixMillis(1);
    let rival = Rival { id: id(number), parent, from: cap('p'), point: POINT, since, keep: None, yielded: false };
    step(FailoverStep::Branch(Box::new(rival)))
}

pub(crate) fn primary() -> Bench {
    let (mut bench, _) = Bench::ready();
    bench.enable(VM);
    bench.ok(bench.claims(VM, R1, Default::default(), false));
    bench
}

pub(crate) fn replica() -> Bench {
    let (mut bench, _) = Bench::ready();
    bench.acknowledged(VM, R1, &[]);
    bench
}

#[test]
fn reverse_replication_requires_completed_failover_and_cannot_be_cancelled() {
    let mut r = replica();
    assert_eq!(r.refused(step(FailoverStep::Reverse { id: id(1) })), "no_failover");
    let epoch = r.replica(VM).epoch;
    r.ok(step(FailoverStep::Unplanned {
        epoch,
        id: id(1),
        point: POINT,
        loss: Loss::default(),
        if_died: Default::default(),
    }));
    assert_eq!(r.refused(step(FailoverStep::Reverse { id: id(1) })), "not_completed");
    assert_eq!(r.refused(step(FailoverStep::Reversed { id: id(1) })), "not_reversing");
    r.ok(step(FailoverStep::Complete { id: id(1) }));
    r.ok(step(FailoverStep::Reverse { id: id(1) }));
    r.ok(step(FailoverStep::Reverse { id: id(1) }));
    assert_eq!(r.refused(step(FailoverStep::Withdraw { id: id(1) })), "reversing");
    assert_eq!(r.refused(step(FailoverStep::Abandon { id: id(1), decided_there: false })), "reversing");
    r.ok(step(FailoverStep::Reversed { id: id(1) }));
    r.ok(step(FailoverStep::Reversed { id: id(1) }));
    assert!(r.state.vm(vm_id()).may_run() && r.state.vms.replicas.is_empty() && r.state.vms.failovers.is_empty());
    assert_eq!(r.state.vm(vm_id()).primary().unwrap().to, cap('p'));
    assert_eq!(r.state.vm(vm_id()).lineage(), Some(id(1)));
    assert_eq!(State::from_archive(&r.state.archive().unwrap()).unwrap(), r.state);
}

#[test]
fn former_primary_accepts_reverse_replication_only_after_giving_up_the_right_to_run_the_vm() {
    let mut p = primary();
    let blockers = |p: &Bench, number, parent| -> Vec<String> {
        p.state
            .vm(vm_id())
            .return_blockers(id(number), parent, &cap('p'))
            .into_iter()
            .map(|blocker| blocker.code)
            .collect()
    };
    assert_eq!(blockers(&p, 1, None), ["not_yielded"]);
    assert_eq!(blockers(&p, 1, Some(id(9))), ["other_promotion", "not_yielded"], "all at once");
    assert_eq!(p.refused(returns(1, None, false)), "not_yielded");
    p.ok(step(FailoverStep::Depart { id: id(1) }));
    assert_eq!(blockers(&p, 1, None), ["failing_over"]);
    p.ok(step(FailoverStep::Release { id: id(1), point: POINT }));
    p.ok(step(FailoverStep::Departed { id: id(1) }));
    p.set(&[("replication_enabled", "false")]);
    assert_eq!(blockers(&p, 1, None), ["replication_disabled"]);
    p.set(&[("replication_enabled", "true")]);
    p.ok(returns(1, None, false));
    p.ok(returns(1, None, false));
    let kept = p.replica(VM).clone();
    assert_eq!((kept.host, kept.acknowledged, p.state.vm(vm_id()).may_run()), (R1, false, false));
    // The replica cannot be seeded or moved until the old disks on this host have become a recovery point.
    let other = p.state.cluster.members.keys().find(|member| **member != R1).copied().unwrap();
    assert_eq!(p.refused(Command::Seed { vm: vm_id(), epoch: kept.epoch, to: other }), "returning");
    assert_eq!(p.refused(Command::Handover { vm: vm_id(), epoch: kept.epoch, to: Some(other) }), "returning");
    assert_eq!(State::from_archive(&p.state.archive().unwrap()).unwrap(), p.state);
    p.ok(step(FailoverStep::Returned { id: id(1) }));
    p.ok(step(FailoverStep::Returned { id: id(1) }));
    assert!(p.replica(VM).acknowledged && p.replica(VM).in_sync.contains(&R1));
}

#[test]
fn half_restored_disks_reused_as_a_replica_are_not_startable_until_the_next_recovery_point() {
    let mut p = primary();
    p.state.cluster.level = introduced::TORN_IMPORTS;
    p.ok(step(FailoverStep::Depart { id: id(1) }));
    p.ok(step(FailoverStep::Release { id: id(1), point: POINT }));
    p.ok(step(FailoverStep::Departed { id: id(1) }));
    p.state.vms.half_restored.put(vm_id(), ());
    p.ok(returns(1, None, false));
    p.ok(step(FailoverStep::Returned { id: id(1) }));
    assert!(!p.state.vm(vm_id()).is_startable() && !p.state.vm(vm_id()).is_being_restored());
    p.ok(Command::Acknowledged { vm: vm_id(), epoch: p.replica(VM).epoch });
    assert!(p.state.vm(vm_id()).is_startable());
}

#[test]
fn repeated_replica_creation_takes_the_id_of_the_last_failover_from_the_primary_site() {
    let mut r = replica();
    let placed = |r: &Bench, lineage: Option<FailoverId>| {
        let mut command = r.place_command(VM, 'p', R1);
        if let Command::Place { lineage: told, .. } = &mut command {
            *told = lineage;
        }
        command
    };
    r.ok(placed(&r, Some(id(4))));
    assert_eq!(r.state.vm(vm_id()).lineage(), Some(id(4)));
    r.ok(placed(&r, None));
    assert_eq!(r.state.vm(vm_id()).lineage(), None, "it was enabled anew");
    r.ok(Command::RemoveReplica { vm: vm_id(), primary: None });
    r.ok(placed(&r, Some(id(5))));
    let epoch = r.replica(VM).epoch;
    r.ok(Command::Acknowledged { vm: vm_id(), epoch });
    r.ok(step(FailoverStep::Unplanned {
        epoch,
        id: id(6),
        point: POINT,
        loss: Loss::default(),
        if_died: Default::default(),
    }));
    assert_eq!(r.state.vm(vm_id()).failover().unwrap().parent, Some(id(5)));
}

#[test]
fn failed_over_vm_can_leave_replication_only_after_completion_and_then_rejects_a_new_replica() {
    let mut r = replica();
    let epoch = r.replica(VM).epoch;
    r.ok(step(FailoverStep::Unplanned {
        epoch,
        id: id(1),
        point: POINT,
        loss: Loss::default(),
        if_died: Default::default(),
    }));
    assert_eq!(r.refused(step(FailoverStep::Detach { id: id(1) })), "not_completed");
    r.ok(step(FailoverStep::Complete { id: id(1) }));
    assert_eq!(r.refused(step(FailoverStep::Detach { id: id(2) })), "no_failover");
    r.ok(step(FailoverStep::Detach { id: id(1) }));
    r.ok(step(FailoverStep::Detach { id: id(1) }));
    assert!(r.state.vm(vm_id()).is_detached() && r.state.vms.failovers.is_empty() && r.state.vms.replicas.is_empty());
    assert_eq!(State::from_archive(&r.state.archive().unwrap()).unwrap(), r.state);
    assert_eq!(r.refused(r.place_command(VM, 'p', R1)), "own_vm");
    r.enable(VM);
    assert_eq!((r.state.vm(vm_id()).is_detached(), r.state.vm(vm_id()).lineage()), (false, Some(id(1))));
    // The former primary can disable replication once it has given up the VM.
    let mut p = primary();
    p.ok(rival(1, None));
    assert_eq!(p.refused(Command::Disable(vm_id())), "branched");
    p.ok(step(FailoverStep::Resolve { id: id(1), keep: Side::There }));
    p.ok(step(FailoverStep::Yielded { id: id(1) }));
    p.ok(Command::Disable(vm_id()));
    assert!(p.state.vms.rivals.is_empty());
}

#[test]
fn split_brain_blocks_failover_until_resolved_and_a_stale_split_brain_report_is_rejected() {
    let mut p = primary();
    assert_eq!(p.refused(rival(5, Some(id(4)))), "other_promotion");
    p.ok(rival(5, None));
    p.ok(rival(5, None));
    assert!(p.state.vm(vm_id()).may_run(), "what runs goes on");
    assert_eq!(p.refused(step(FailoverStep::Depart { id: id(6) })), "branched");
    assert_eq!(p.refused(Command::Disable(vm_id())), "branched");
    assert_eq!(p.refused(step(FailoverStep::Yielded { id: id(5) })), "not_resolved");
    assert_eq!(State::from_archive(&p.state.archive().unwrap()).unwrap(), p.state);
    let mut here = p.clone();
    here.ok(step(FailoverStep::Resolve { id: id(5), keep: Side::Here }));
    assert_eq!(here.refused(step(FailoverStep::Resolve { id: id(5), keep: Side::There })), "resolved");
    assert_eq!(here.refused(returns(5, None, true)), "kept_here");
    here.ok(step(FailoverStep::Merged { id: id(5) }));
    assert_eq!(here.refused(rival(5, None)), "other_promotion", "a late word of what is dropped");
    assert_eq!(State::from_archive(&here.state.archive().unwrap()).unwrap(), here.state);
    assert!(here.state.vms.rivals.is_empty() && here.state.vm(vm_id()).primary().unwrap().resync.is_some());
    p.ok(step(FailoverStep::Resolve { id: id(5), keep: Side::There }));
    p.ok(step(FailoverStep::Yielded { id: id(5) }));
    assert!(!p.state.vm(vm_id()).may_run());
    assert_eq!(p.refused(step(FailoverStep::Resolve { id: id(5), keep: Side::Here })), "resolved");
    let refusal = p.state.check(vm_id(), &FailoverStep::Resolve { id: id(5), keep: Side::Here }).unwrap_err();
    assert!(refusal.remedy.unwrap().contains(p.state.vm(vm_id()).rival().unwrap().from.as_str()));
    p.ok(returns(5, None, true));
    assert!(p.state.vm(vm_id()).returning().unwrap().branch);
    assert_eq!(p.refused(rival(5, None)), "not_found", "it is a replica now");
}
