//! Failover, reverse replication and split-brain resolution between two sites. Lost, duplicated and reordered messages
//! must never let both sites run the VM, or leave it without a site.

use landfall_proto::id::Position;
use landfall_proto::model::{
    Command, DepartureState, FailoverId, FailoverState, FailoverStep, HandOff, Loss, Outcome, Return, Side,
};
use proptest::prelude::*;

use crate::state::fixture::{Bench, R1, cap};
use crate::state::vms::operation::reversal_tests::{POINT, id, primary, replica, returns, rival, step, vm_id};

/// A request in flight to the other site.
#[derive(Clone, Copy, Debug)]
enum Ask {
    HandOff { id: FailoverId, order: Position, take: bool, decline: bool },
    Keep { back: Return, parent: Option<FailoverId> },
    Branch { id: FailoverId, parent: Option<FailoverId> },
    Abandon { id: FailoverId, look: bool },
    GiveUp { id: FailoverId },
}

/// A reply in flight.
#[derive(Clone, Copy, Debug)]
enum Reply {
    HandOff(FailoverId, HandOff),
    Kept(FailoverId),
    Over(FailoverId),
}

/// Two sites, each of which knows the other as p, and the messages in flight.
struct Pair {
    sites: [Bench; 2],
    asks: Vec<(usize, Ask)>,
    learnt: Vec<(usize, Reply)>,
    next: u128,
}

impl Pair {
    fn new() -> Self {
        Self { sites: [primary(), replica()], asks: Vec::new(), learnt: Vec::new(), next: 0 }
    }

    fn fresh(&mut self) -> FailoverId {
        self.next += 1;
        id(self.next)
    }

    fn rights(&self) -> usize {
        self.sites.iter().filter(|site| site.state.vm(vm_id()).may_run()).count()
    }

    /// Sends the requests that the committed state of site `at` calls for.
    fn ask(&mut self, at: usize) {
        let (state, to) = (&self.sites[at].state, 1 - at);
        if let Some(departure) = state.vm(vm_id()).departure().filter(|departure| departure.state.released().is_some())
        {
            let take = matches!(departure.state, DepartureState::Released(_));
            let decline = matches!(departure.state, DepartureState::Recalling(_));
            self.asks.push((to, Ask::HandOff { id: departure.id, order: departure.order, take, decline }));
        }
        if let Some(failover) = state.vm(vm_id()).failover() {
            let (id, parent, branch) = (failover.id, failover.parent, failover.order.is_none());
            if failover.state == FailoverState::Reversing {
                let back = Return { id, point: POINT, branch };
                self.asks.push((to, Ask::Keep { back, parent }));
            }
            if branch && !failover.state.is_over() {
                self.asks.push((to, Ask::Branch { id, parent }));
            }
        }
        if let Some(rival) = state.vm(vm_id()).rival() {
            self.asks.push((to, Ask::Abandon { id: rival.id, look: rival.keep != Some(Side::Here) }));
        }
    }

    fn arrive(&mut self, at: usize, ask: Ask) {
        let (to, from) = (1 - at, cap('p'));
        let site = &mut self.sites[at];
        match ask {
            Ask::HandOff { id, order, take, decline } => {
                let epoch = site.state.vm(vm_id()).replica().map(|replica| replica.epoch).unwrap_or_default();
                let answer = match (take, decline) {
                    _ if !site.state.vm(vm_id()).replica().is_some() => return,
                    (true, _) => site.run(step(FailoverStep::Take { epoch, id, order, from, point: POINT })),
                    (_, true) => site.run(step(FailoverStep::Decline { id, order, from })),
                    _ => Ok(Outcome::HandOff(site.state.vm(vm_id()).hand_off(&from, id, order))),
                };
                if let Ok(Outcome::HandOff(answer)) = answer {
                    self.learnt.push((to, Reply::HandOff(id, answer)));
                }
            }
            Ask::Keep { back, parent } => {
                let blockers = site.state.vm(vm_id()).return_blockers(back.id, parent, &from);
                if back.branch && blockers.iter().all(|blocker| blocker.code == "not_yielded") {
                    drop(site.run(rival(back.id.0, parent)));
                    drop(site.run(step(FailoverStep::Resolve { id: back.id, keep: Side::There })));
                }
                if site.run(returns(back.id.0, parent, back.branch)).is_ok() {
                    self.learnt.push((to, Reply::Kept(back.id)));
                }
            }
            Ask::Branch { id, parent } => drop(site.run(rival(id.0, parent))),
            Ask::Abandon { id, look } => {
                if !site.state.vm(vm_id()).replica().is_some() {
                    return;
                }
                if site.state.vm(vm_id()).is_failover_over(id) {
                    self.learnt.push((to, Reply::Over(id)));
                } else if !look {
                    drop(site.run(step(FailoverStep::Abandon { id, decided_there: true })));
                }
            }
            Ask::GiveUp { id } => drop(site.run(step(FailoverStep::Resolve { id, keep: Side::There }))),
        }
    }

    fn learn(&mut self, at: usize, learnt: Reply) {
        let command = match learnt {
            Reply::HandOff(id, HandOff::Taken) => FailoverStep::Departed { id },
            Reply::HandOff(id, HandOff::Declined) => FailoverStep::Reinstate { id },
            Reply::HandOff(_, HandOff::Open) => return,
            Reply::Kept(id) => FailoverStep::Reversed { id },
            Reply::Over(id) => FailoverStep::Merged { id },
        };
        drop(self.sites[at].run(step(command)));
    }

    /// Runs the steps that the hosts of site `at` take automatically.
    fn work(&mut self, at: usize) {
        let site = &mut self.sites[at];
        let state = site.state.clone();
        if let Some(failover) = state.vm(vm_id()).failover() {
            drop(site.run(step(FailoverStep::Withdrawn { id: failover.id })));
        }
        if let Some(rival) = state.vm(vm_id()).rival() {
            drop(site.run(step(FailoverStep::Yielded { id: rival.id })));
        }
        if let Some(back) = state.vm(vm_id()).returning() {
            drop(site.run(step(FailoverStep::Returned { id: back.id })));
        }
        if let Some(primary) = state.vm(vm_id()).primary().filter(|primary| primary.sender.is_none()) {
            let epoch = primary.sender_epoch;
            drop(site.run(Command::AcquireSender { vm: vm_id(), member: R1, epoch, down: false }));
        }
    }

    /// Runs the operator command numbered `verb` at site `at`.
    fn order(&mut self, at: usize, verb: u8) {
        let fresh = self.fresh();
        let site = &mut self.sites[at];
        let state = &site.state;
        let failover = state.vm(vm_id()).failover().map_or(id(0), |failover| failover.id);
        let departure = state.vm(vm_id()).departure().map_or(id(0), |departure| departure.id);
        let other = state.vm(vm_id()).rival().map_or(id(0), |rival| rival.id);
        let epoch = state.vm(vm_id()).replica().map(|replica| replica.epoch).unwrap_or_default();
        let command = match verb {
            0 | 1 => FailoverStep::Depart { id: fresh },
            2 => FailoverStep::Release { id: departure, point: POINT },
            3 => FailoverStep::Recall { id: departure },
            4 => FailoverStep::Unplanned {
                epoch,
                id: fresh,
                point: POINT,
                loss: Loss::default(),
                if_died: Default::default(),
            },
            5 => FailoverStep::Complete { id: failover },
            6 => FailoverStep::Withdraw { id: failover },
            7 | 8 => FailoverStep::Reverse { id: failover },
            9 => FailoverStep::Resolve { id: other, keep: Side::Here },
            10 => FailoverStep::Resolve { id: other, keep: Side::There },
            11 => FailoverStep::Abandon { id: failover, decided_there: false },
            _ => {
                self.asks.push((1 - at, Ask::GiveUp { id: failover }));
                return;
            }
        };
        drop(site.run(step(command)));
    }

    fn act(&mut self, kind: u8, at: usize, keep: bool) {
        let site = at % 2;
        match kind {
            0..=12 => self.order(site, kind),
            13..=15 => self.ask(site),
            16 | 17 => self.work(site),
            18..=22 if !self.asks.is_empty() => {
                let at = at % self.asks.len();
                let (to, ask) = if keep { self.asks[at] } else { self.asks.swap_remove(at) };
                self.arrive(to, ask);
            }
            23..=27 if !self.learnt.is_empty() => {
                let at = at % self.learnt.len();
                let (to, learnt) = if keep { self.learnt[at] } else { self.learnt.swap_remove(at) };
                self.learn(to, learnt);
            }
            28 if !self.asks.is_empty() => drop(self.asks.swap_remove(at % self.asks.len())),
            _ => {}
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, ..ProptestConfig::default() })]

    #[test]
    fn random_reversals_and_split_brains_never_let_both_sites_run_a_vm_or_leave_it_ownerless(
        moves in prop::collection::vec((0u8..29, any::<usize>(), any::<bool>()), 1..300)
    ) {
        let mut pair = Pair::new();
        for (kind, at, keep) in moves {
            pair.act(kind, at, keep);
            prop_assert!(pair.rights() <= 1, "both may run it: {:?} and {:?}",
                pair.sites[0].state.vm(vm_id()).departure(), pair.sites[1].state.vm(vm_id()).failover());
            let has_owner = pair.sites.iter().any(|site| {
                site.state.vm(vm_id()).primary().is_some() || site.state.vm(vm_id()).is_failed_over()
            });
            prop_assert!(has_owner, "both sites only keep a replica");
        }
        // Once messages are delivered, one site may run the VM, or an operator must choose between two branches.
        for _ in 0..8 {
            pair.asks.clear();
            for at in [0, 1] {
                pair.work(at);
                pair.ask(at);
            }
            for (to, ask) in std::mem::take(&mut pair.asks) {
                pair.arrive(to, ask);
            }
            for (to, learnt) in std::mem::take(&mut pair.learnt) {
                pair.learn(to, learnt);
            }
        }
        let branch = pair.sites.iter().any(|site| {
            site.state.vm(vm_id()).failover().is_some_and(|failover| failover.order.is_none())
        });
        prop_assert!(pair.rights() == 1 || branch);
    }
}

#[test]
fn late_notice_of_cancelled_failover_leaves_primary_allowed_to_run_vm() {
    let mut pair = Pair::new();
    pair.order(1, 4);
    pair.ask(1);
    pair.order(1, 6);
    pair.work(1);
    let told = std::mem::take(&mut pair.asks);
    told.into_iter().for_each(|(to, ask)| pair.arrive(to, ask));
    // A second failover starts and is cancelled. The operator then chooses the first branch.
    pair.order(1, 4);
    pair.order(1, 6);
    pair.order(0, 10);
    for _ in 0..2 {
        pair.work(0);
        pair.work(1);
        pair.ask(0);
        let asked = std::mem::take(&mut pair.asks);
        asked.into_iter().for_each(|(to, ask)| pair.arrive(to, ask));
        let learnt = std::mem::take(&mut pair.learnt);
        learnt.into_iter().for_each(|(to, learnt)| pair.learn(to, learnt));
    }
    assert!(pair.sites[0].state.vm(vm_id()).may_run() && pair.sites[0].state.vms.rivals.is_empty());
}

#[test]
fn repeated_failover_and_reversal_swap_site_roles_each_time() {
    let mut pair = Pair::new();
    for round in 0..3 {
        for at in [0, 1] {
            pair.order(at, 0);
            pair.order(at, 2);
            for _ in 0..3 {
                pair.ask(at);
                for (to, ask) in std::mem::take(&mut pair.asks) {
                    pair.arrive(to, ask);
                }
                for (to, learnt) in std::mem::take(&mut pair.learnt) {
                    pair.learn(to, learnt);
                }
            }
            let there = 1 - at;
            assert!(pair.sites[there].state.vm(vm_id()).may_run() && pair.rights() == 1, "round {round}");
            pair.order(there, 7);
            pair.ask(there);
            for (to, ask) in std::mem::take(&mut pair.asks) {
                pair.arrive(to, ask);
            }
            for (to, learnt) in std::mem::take(&mut pair.learnt) {
                pair.learn(to, learnt);
            }
            pair.work(at);
            pair.work(there);
            assert!(pair.sites[there].state.vm(vm_id()).primary().is_some(), "round {round}");
            assert!(pair.sites[at].state.vm(vm_id()).replica().unwrap().acknowledged, "round {round}");
        }
    }
}
