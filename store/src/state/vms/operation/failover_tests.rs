//! Failover: its preconditions, the changes that it blocks, and that at most one site may run a VM.

use landfall_proto::id::{Epoch, Fqdn, MemberId, Position, Root, VmId};
use landfall_proto::model::{
    Command, DepartureState, FailoverId, FailoverState, FailoverStep, HandOff, Loss, Outcome, PointName,
};
use proptest::prelude::*;

use crate::state::State;
use crate::state::fixture::{Bench, R1, cap, vm};

const VM: u128 = 7;
const POINT: PointName = PointName { sequence: 3, root: Root([9; 32]) };

fn id(number: u128) -> FailoverId {
    FailoverId(number)
}

fn step(step: FailoverStep) -> Command {
    Command::Failover { vm: vm(VM).id, step: Box::new(step) }
}

fn fail_over(epoch: Epoch, number: u128) -> Command {
    step(FailoverStep::Unplanned {
        epoch,
        id: id(number),
        point: POINT,
        loss: Loss::default(),
        if_died: Default::default(),
    })
}

fn replicated() -> (Bench, [MemberId; 3], Epoch) {
    let (mut bench, members) = Bench::ready();
    let epoch = bench.acknowledged(VM, members[1], &[members[2]]);
    (bench, members, epoch)
}

#[test]
fn failover_requires_complete_replica_that_is_not_moving_or_seeding() {
    let (mut bench, [_, r2, r3]) = Bench::ready();
    assert_eq!(bench.refused(fail_over(Epoch::default(), 1)), "not_found");
    let epoch = bench.place(VM, r2);
    assert_eq!(bench.refused(fail_over(epoch, 1)), "no_point");
    bench.ok(Command::Acknowledged { vm: vm(VM).id, epoch });
    assert_eq!(bench.refused(fail_over(Epoch::default(), 1)), "stale_epoch");
    bench.ok(Command::Handover { vm: vm(VM).id, epoch, to: Some(r3) });
    assert_eq!(bench.refused(fail_over(epoch, 1)), "moving");
    bench.ok(Command::Handover { vm: vm(VM).id, epoch, to: None });
    let Outcome::Epoch(epoch) = bench.ok(Command::Seed { vm: vm(VM).id, epoch, to: r3 }) else { panic!() };
    assert_eq!(bench.refused(fail_over(epoch, 1)), "seeding");
    bench.ok(Command::Seeded { vm: vm(VM).id, epoch });
    bench.ok(fail_over(epoch, 1));
    bench.ok(fail_over(epoch, 1));
    assert_eq!(bench.refused(fail_over(epoch, 2)), "failed_over");
}

#[test]
fn failed_over_replica_cannot_be_moved_changed_or_removed() {
    let (mut bench, [_, r2, r3], epoch) = replicated();
    bench.ok(fail_over(epoch, 1));
    let id = vm(VM).id;
    for command in [
        Command::Assign { vm: id, epoch, to: r3 },
        Command::Seed { vm: id, epoch, to: R1 },
        Command::Handover { vm: id, epoch, to: Some(r3) },
        Command::Remove(r2),
        Command::RemoveReplica { vm: id, primary: None },
        Command::Respecify { vm: Box::new(vm(VM)), primary: cap('p') },
        bench.place_command(VM, 'p', r3),
    ] {
        assert_eq!(bench.refused(command.clone()), "failed_over", "{command:?}");
    }
    assert_eq!(bench.replica(VM).host, r2);
}

#[test]
fn failover_on_permanently_lost_host_can_be_abandoned_in_any_state() {
    let steps = |id| {
        let (complete, withdraw) = (FailoverStep::Complete { id }, FailoverStep::Withdraw { id });
        let abandon = FailoverStep::Abandon { id, decided_there: true };
        let reverse = FailoverStep::Reverse { id };
        [vec![], vec![withdraw], vec![complete.clone()], vec![complete, reverse], vec![abandon]]
    };
    for before in steps(id(1)) {
        let (mut bench, [_, r2, r3], epoch) = replicated();
        bench.ok(fail_over(epoch, 1));
        before.into_iter().for_each(|one| drop(bench.ok(step(one))));
        bench.ok(step(FailoverStep::GiveUp { id: id(2) }));
        let refusal = bench.run(Command::Remove(r2)).unwrap_err();
        assert!(refusal.code == "failed_over" && refusal.remedy.unwrap().contains("failover status"));
        bench.ok(step(FailoverStep::GiveUp { id: id(1) }));
        bench.ok(step(FailoverStep::GiveUp { id: id(1) }));
        // The other host that has the points becomes the replica host.
        bench.ok(Command::Remove(r2));
        assert_eq!((bench.replica(VM).host, bench.replica(VM).acknowledged), (r3, true));
    }
}

#[test]
fn failover_can_be_cancelled_until_completed() {
    let (mut bench, _, epoch) = replicated();
    bench.ok(fail_over(epoch, 1));
    assert_eq!(bench.refused(step(FailoverStep::Withdrawn { id: id(1) })), "not_withdrawing");
    bench.ok(step(FailoverStep::Start { id: id(1) }));
    bench.ok(step(FailoverStep::Withdraw { id: id(1) }));
    assert_eq!(bench.refused(step(FailoverStep::Start { id: id(1) })), "withdrawn");
    assert_eq!(bench.refused(step(FailoverStep::Complete { id: id(1) })), "withdrawn");
    bench.ok(step(FailoverStep::Withdrawn { id: id(1) }));
    bench.ok(step(FailoverStep::Withdrawn { id: id(1) }));
    assert!(bench.state.vms.failovers.is_empty());
    bench.ok(fail_over(epoch, 2));
    bench.ok(step(FailoverStep::Complete { id: id(2) }));
    assert_eq!(bench.refused(step(FailoverStep::Withdraw { id: id(2) })), "completed");
    assert_eq!(bench.state.vm(vm(VM).id).failover().unwrap().state, FailoverState::Completed);
}

#[test]
fn test_failover_blocks_second_test_and_replica_move() {
    let (mut bench, [_, _, r3], epoch) = replicated();
    let test = |number| step(FailoverStep::Test { epoch, id: id(number), point: POINT });
    bench.ok(test(1));
    bench.ok(test(1));
    assert_eq!(bench.refused(test(2)), "test_running");
    assert_eq!(bench.refused(Command::Handover { vm: vm(VM).id, epoch, to: Some(r3) }), "test_running");
    // The replica of a dead host can still be reassigned.
    let Outcome::Epoch(epoch) = bench.ok(Command::Assign { vm: vm(VM).id, epoch, to: r3 }) else { panic!() };
    bench.ok(step(FailoverStep::EndTest { id: id(2) }));
    assert_eq!(bench.state.vms.tests.len(), 1);
    bench.ok(step(FailoverStep::EndTest { id: id(1) }));
    assert!(bench.state.vms.tests.is_empty());
    assert!(bench.state.vm(vm(VM).id).replica().unwrap().tested_at.is_some(), "when it was tested last stays known");
    bench.ok(fail_over(epoch, 3));
    assert_eq!(bench.refused(step(FailoverStep::Test { epoch, id: id(4), point: POINT })), "failed_over");
}

#[test]
fn failover_state_survives_snapshot() {
    let (mut bench, _, epoch) = replicated();
    bench.ok(step(FailoverStep::Test { epoch, id: id(1), point: POINT }));
    let from = cap('p');
    let order = Position::new(0, 4);
    bench.ok(step(FailoverStep::Take { epoch, id: id(2), order, from, point: POINT }));
    bench.enable(100);
    bench.ok(bench.claims(100, R1, Default::default(), false));
    bench.ok(Command::Failover { vm: vm(100).id, step: Box::new(FailoverStep::Depart { id: id(3) }) });
    assert_eq!(State::from_archive(&bench.state.archive().unwrap()).unwrap(), bench.state);
}

#[test]
fn replication_cannot_be_disabled_during_planned_failover() {
    let mut sites = Sites::new();
    sites.p.ok(step(FailoverStep::Depart { id: id(1) }));
    assert_eq!(sites.p.refused(Command::Disable(vm(VM).id)), "failing_over");
    assert_eq!(sites.p.refused(step(FailoverStep::Depart { id: id(2) })), "failing_over");
    sites.p.ok(step(FailoverStep::Recall { id: id(1) }));
    assert!(sites.p.state.vms.departures.is_empty() && sites.p.state.vm(vm(VM).id).may_run());
}

#[test]
fn replication_can_be_disabled_mid_failover_once_vms_host_is_removed() {
    let (mut p, [_, p2, _]) = Bench::ready();
    p.enable(VM);
    p.ok(p.claims(VM, p2, Default::default(), false));
    p.ok(step(FailoverStep::Depart { id: id(1) }));
    p.ok(step(FailoverStep::Release { id: id(1), point: POINT }));
    assert_eq!(p.refused(Command::Disable(vm(VM).id)), "failing_over");
    p.ok(Command::Remove(p2));
    p.ok(Command::Disable(vm(VM).id));
    assert!(p.state.vms.departures.is_empty() && !p.state.vm(vm(VM).id).may_run());
}

/// A handover request in flight from the primary site to the replica site.
#[derive(Clone, Copy, Debug)]
struct HandOffMessage {
    id: FailoverId,
    order: Position,
    point: PointName,
    take: bool,
    decline: bool,
}

/// Two sites and the messages in flight between them.
struct Sites {
    p: Bench,
    r: Bench,
    epoch: Epoch,
    requests: Vec<HandOffMessage>,
    answers: Vec<(FailoverId, HandOff)>,
    departures: u128,
}

impl Sites {
    fn new() -> Self {
        let (mut p, _) = Bench::ready();
        p.enable(VM);
        p.ok(p.claims(VM, R1, Default::default(), false));
        let (r, _, epoch) = replicated();
        Self { p, r, epoch, requests: Vec::new(), answers: Vec::new(), departures: 0 }
    }

    fn vm() -> VmId {
        vm(VM).id
    }

    /// Sends the request that the primary site's committed state calls for.
    fn ask(&mut self) {
        let Some(departure) = self.p.state.vm(Self::vm()).departure() else { return };
        let Some(point) = departure.state.released() else { return };
        let take = matches!(departure.state, DepartureState::Released(_));
        let decline = matches!(departure.state, DepartureState::Recalling(_));
        self.requests.push(HandOffMessage { id: departure.id, order: departure.order, point, take, decline });
    }

    /// Delivers a request to the replica site, which commits its answer.
    fn arrive(&mut self, request: HandOffMessage) {
        let HandOffMessage { id, order, point, take, decline } = request;
        let from: Fqdn = cap('p');
        let command = match (take, decline) {
            (true, _) => step(FailoverStep::Take { epoch: self.epoch, id, order, from, point }),
            (_, true) => step(FailoverStep::Decline { id, order, from }),
            _ => {
                let answer = self.r.state.vm(Self::vm()).hand_off(&from, id, order);
                return self.answers.push((id, answer));
            }
        };
        if let Ok(Outcome::HandOff(answer)) = self.r.run(command) {
            self.answers.push((id, answer));
        }
    }

    fn learn(&mut self, (id, answer): (FailoverId, HandOff)) {
        match answer {
            HandOff::Taken => drop(self.p.run(step(FailoverStep::Departed { id }))),
            HandOff::Declined => drop(self.p.run(step(FailoverStep::Reinstate { id }))),
            HandOff::Open => {}
        }
    }

    fn current(&self) -> FailoverId {
        self.p.state.vm(Self::vm()).departure().map_or(id(0), |departure| departure.id)
    }

    fn failed_over(&self) -> FailoverId {
        self.r.state.vm(Self::vm()).failover().map_or(id(0), |failover| failover.id)
    }

    fn act(&mut self, kind: u8, at: usize, keep: bool) {
        match kind {
            0 | 1 => {
                self.departures += 1;
                drop(self.p.run(step(FailoverStep::Depart { id: id(self.departures) })));
            }
            2 | 3 => drop(self.p.run(step(FailoverStep::Release { id: self.current(), point: POINT }))),
            4 => drop(self.p.run(step(FailoverStep::Recall { id: self.current() }))),
            5..=7 => self.ask(),
            8..=11 if !self.requests.is_empty() => {
                let at = at % self.requests.len();
                // A request that is kept in the queue is delivered again later.
                let request = if keep { self.requests[at] } else { self.requests.swap_remove(at) };
                self.arrive(request);
            }
            12..=14 if !self.answers.is_empty() => {
                let at = at % self.answers.len();
                let answer = if keep { self.answers[at] } else { self.answers.swap_remove(at) };
                self.learn(answer);
            }
            15 => drop(self.r.run(step(FailoverStep::Withdraw { id: self.failed_over() }))),
            16 => drop(self.r.run(step(FailoverStep::Withdrawn { id: self.failed_over() }))),
            17 => drop(self.r.run(step(FailoverStep::Complete { id: self.failed_over() }))),
            18 => drop(self.r.run(fail_over(self.epoch, 1 << 100))),
            19 if !self.requests.is_empty() => drop(self.requests.swap_remove(at % self.requests.len())),
            20 => drop(self.r.run(step(FailoverStep::GiveUp { id: self.failed_over() }))),
            _ => {}
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, ..ProptestConfig::default() })]

    /// Messages are lost, duplicated and reordered, and an operator may cancel at any time.
    #[test]
    fn at_most_one_site_may_run_vm_despite_lost_or_reordered_messages(
        moves in prop::collection::vec((0u8..21, any::<usize>(), any::<bool>()), 1..200)
    ) {
        let mut sites = Sites::new();
        for (kind, at, keep) in moves {
            sites.act(kind, at, keep);
            let (here, there) = (sites.p.state.vm(Sites::vm()).may_run(), sites.r.state.vm(Sites::vm()).may_run());
            prop_assert!(!(here && there), "both may run it: {:?} and {:?}",
                sites.p.state.vm(Sites::vm()).departure(), sites.r.state.vm(Sites::vm()).failover());
        }
        // Once messages are delivered, exactly one site may run the VM, unless an unplanned failover made a branch.
        for _ in 0..4 {
            sites.requests.clear();
            sites.ask();
            if let Some(request) = sites.requests.pop() {
                sites.arrive(request);
            }
            if let Some(answer) = sites.answers.pop() {
                sites.learn(answer);
            }
        }
        let (here, there) = (sites.p.state.vm(Sites::vm()).may_run(), sites.r.state.vm(Sites::vm()).may_run());
        let branch = sites.r.state.vm(Sites::vm()).failover().is_some_and(|standing| standing.order.is_none());
        prop_assert!(here != there || branch);
    }
}

#[test]
fn cancel_racing_with_a_planned_failover_leaves_the_vm_runnable_at_exactly_one_site() {
    for taken_first in [true, false] {
        let mut sites = Sites::new();
        sites.p.ok(step(FailoverStep::Depart { id: id(1) }));
        sites.p.ok(step(FailoverStep::Release { id: id(1), point: POINT }));
        sites.ask();
        sites.p.ok(step(FailoverStep::Recall { id: id(1) }));
        sites.ask();
        let (take, decline) = (sites.requests[0], sites.requests[1]);
        for request in if taken_first { [take, decline] } else { [decline, take] } {
            sites.arrive(request);
        }
        let expected = if taken_first { HandOff::Taken } else { HandOff::Declined };
        assert_eq!(sites.answers, [(id(1), expected), (id(1), expected)]);
        sites.learn((id(1), expected));
        assert_eq!(sites.p.state.vm(Sites::vm()).may_run(), !taken_first);
        assert_eq!(sites.r.state.vm(Sites::vm()).may_run(), taken_first);
        if taken_first {
            assert_eq!(sites.p.refused(step(FailoverStep::Recall { id: id(1) })), "departed");
        }
    }
}
