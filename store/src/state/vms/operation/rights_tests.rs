//! `cluster recover`: the state of the new incarnation, and that at most one site may run a VM even if the latest
//! commits were lost.

use landfall_proto::id::{Fqdn, MemberId, Position, Root, VmId};
use landfall_proto::model::{
    Command, DepartureState, FailoverId, FailoverState, FailoverStep, HandOff, Loss, Outcome, PointName, Right, Side,
    TicketKind,
};
use proptest::prelude::*;

use crate::state::State;
use crate::state::fixture::{Bench, R1, cap, vm};

const VM: u128 = 7;
const POINT: PointName = PointName { sequence: 3, root: Root([9; 32]) };

fn id(number: u128) -> FailoverId {
    FailoverId(number)
}

fn vm_id() -> VmId {
    vm(VM).id
}

fn step(step: FailoverStep) -> Command {
    Command::Failover { vm: vm_id(), step: Box::new(step) }
}

fn learn(right: Right) -> Command {
    step(FailoverStep::Learn { right })
}

fn decide(keep: Side, right: Right, bench: &Bench) -> Command {
    let begin = bench.state.vm(vm_id()).replica().map(|replica| (replica.epoch, POINT));
    step(FailoverStep::Decide { keep, right, begin })
}

/// Returns the answer of `bench` to a run-right query from the recovered site `from`.
fn query_right(bench: &mut Bench, from: char, before: Position, contested: bool) -> Right {
    match bench.ok(step(FailoverStep::Account { before, from: cap(from), contested })) {
        Outcome::Right(right) => right,
        other => panic!("{other:?}"),
    }
}

fn incarnation_start(bench: &Bench) -> Position {
    Position::new(bench.state.cluster.incarnation, 0)
}

fn failover(bench: &Bench) -> Option<(FailoverId, bool, FailoverState)> {
    let failover = bench.state.vm(vm_id()).failover()?;
    Some((failover.id, failover.order.is_some(), failover.state))
}

/// A replica at r2, with a copy at r3.
fn replica_side() -> (Bench, [MemberId; 3]) {
    let (mut bench, members) = Bench::ready();
    bench.acknowledged(VM, members[1], &[members[2]]);
    (bench, members)
}

/// A VM that r1 sends.
fn primary_side() -> Bench {
    let (mut bench, _) = Bench::ready();
    bench.enable(VM);
    bench.ok(bench.claims(VM, R1, Default::default(), false));
    bench
}

fn take(bench: &mut Bench, number: u128, order: u64) {
    let epoch = bench.replica(VM).epoch;
    let order = Position::new(0, order);
    let taking = FailoverStep::Take { epoch, id: id(number), order, from: cap('p'), point: POINT };
    assert_eq!(bench.ok(step(taking)), Outcome::HandOff(HandOff::Taken));
}

#[test]
fn recovery_from_quorum_loss_keeps_one_member_and_advances_all_terms_and_fencing_tokens() {
    let (mut bench, [_, r2, r3]) = replica_side();
    bench.place(8, R1);
    bench.acknowledged(9, R1, &[]);
    bench.enable(10);
    bench.ok(bench.claims(10, r2, Default::default(), false));
    bench.enable(11);
    bench.ok(bench.claims(11, r3, Default::default(), false));
    bench.ticket(1, TicketKind::Join { witness: false, replaces: None });
    bench.ok(Command::Drain { member: r2, on: true });
    bench.set(&[("apply_vm_limit", "5")]);
    let before = bench.state.clone();
    let own = before.vm(vm(9).id).replica().unwrap().clone();

    bench.recover(before.clone(), r2, &[vm_id()]);
    let state = &bench.state;
    assert_eq!(state.cluster.members.keys().copied().collect::<Vec<_>>(), [r2]);
    assert_eq!(
        (state.cluster.incarnation, state.cluster.tickets.is_empty(), state.cluster.drained.is_empty()),
        (1, true, true)
    );
    assert!(state.cluster.member_list().unwrap().position > before.cluster.member_list().unwrap().position);
    assert!(state.revision() > before.revision() && state.settings.values == before.settings.values);
    assert!(state.term() > before.term());
    for (number, has) in [(VM, true), (8, false), (9, false)] {
        let replica = bench.replica(number);
        assert_eq!((replica.host, replica.acknowledged, replica.in_sync.contains(&r2)), (r2, has, has), "{number}");
        assert!(replica.epoch > own.epoch && replica.epoch.0.incarnation() == 1);
    }
    let sender = |number| state.vm(vm(number).id).primary().unwrap();
    assert_eq!((sender(10).sender, sender(11).sender), (Some(r2), None));
    assert!(sender(10).sender_epoch > before.vm(vm(10).id).primary().unwrap().sender_epoch);
    assert_eq!(State::from_archive(&state.archive().unwrap()).unwrap(), *state);
    // The new incarnation never reuses a member id.
    let joined = bench.join("r1", 77);
    assert!(joined > r3 && joined.0.incarnation() == 1);
}

#[test]
fn witness_or_non_member_cannot_recover_the_cluster_from_quorum_loss() {
    let (mut bench, _) = Bench::ready();
    let witness = bench.witness("rw", 9);
    for (member, code) in [(witness, "witness"), (MemberId::from_number(40_000), "not_a_member")] {
        let survivor = crate::state::Survivor { member, points: Default::default(), at: Default::default() };
        let mut state = bench.state.clone();
        assert_eq!(state.begin_next_incarnation(99, &survivor).unwrap_err().code, code);
        assert_eq!(state, bench.state);
    }
}

#[test]
fn site_recovered_from_quorum_loss_rejects_failover_until_it_knows_which_site_may_run_the_vm() {
    let (mut r, [_, r2, _]) = replica_side();
    let state = r.state.clone();
    r.recover(state, r2, &[vm_id()]);
    let epoch = r.replica(VM).epoch;
    let order = Position::new(0, 50);
    let (from, point) = (cap('p'), POINT);
    for refused in [
        FailoverStep::Unplanned { epoch, id: id(1), point, loss: Loss::default(), if_died: Default::default() },
        FailoverStep::Start { id: id(1) },
        FailoverStep::Take { epoch, id: id(1), order, from: from.clone(), point },
        FailoverStep::Decline { id: id(1), order, from },
    ] {
        assert_eq!(r.refused(step(refused)), "right_unknown");
    }
    // A site that does not know the right cannot settle it for the other site.
    assert_eq!(query_right(&mut r, 'p', Position::new(1, 0), false), Right::Unknown);
    for unhelpful in [Right::Unknown, Right::Released { id: id(1), order, point }] {
        r.ok(learn(unhelpful));
        assert!(r.state.vm(vm_id()).is_right_unknown() && !r.state.vm(vm_id()).is_settled_by(&unhelpful));
    }
    r.ok(learn(Right::Kept { at: Position::new(0, 49) }));
    assert!(!r.state.vm(vm_id()).is_right_unknown());
    take(&mut r, 1, 50);

    let mut p = primary_side();
    let state = p.state.clone();
    p.recover(state, R1, &[]);
    assert!(!p.state.vm(vm_id()).may_run());
    assert_eq!(p.refused(step(FailoverStep::Depart { id: id(1) })), "right_unknown");
    assert_eq!(p.refused(Command::Disable(vm_id())), "right_unknown");
    p.ok(learn(Right::NotTaken));
    assert!(p.state.vm(vm_id()).may_run());
}

#[test]
fn planned_failover_sent_before_the_primary_sites_quorum_recovery_is_declined_afterwards() {
    let (mut r, _) = replica_side();
    let epoch = r.replica(VM).epoch;
    assert_eq!(query_right(&mut r, 'p', Position::new(1, 0), false), Right::NotTaken);
    let offered = |order| FailoverStep::Take { epoch, id: id(1), order, from: cap('p'), point: POINT };
    assert_eq!(r.ok(step(offered(Position::new(0, 999)))), Outcome::HandOff(HandOff::Declined));
    assert_eq!(r.ok(step(offered(Position::new(1, 3)))), Outcome::HandOff(HandOff::Taken));
}

#[test]
fn declined_planned_failover_stays_declined_after_quorum_recovery_loses_that_raft_entry() {
    let (mut p, (mut r, [_, r2, _])) = (primary_side(), replica_side());
    p.ok(step(FailoverStep::Depart { id: id(1) }));
    p.ok(step(FailoverStep::Release { id: id(1), point: POINT }));
    let order = p.state.vm(vm_id()).departure().unwrap().order;
    let released = p.state.clone();
    p.recover(released, R1, &[]);
    let before = r.state.clone();
    assert_eq!(query_right(&mut r, 'p', incarnation_start(&p), false), Right::NotTaken);
    p.ok(learn(Right::NotTaken));
    assert!(p.state.vm(vm_id()).may_run());
    r.recover(before, r2, &[vm_id()]);
    let to = p.state.vm(vm_id()).primary().unwrap().to.clone();
    r.ok(learn(p.state.vm(vm_id()).right_for(&to)));
    let late = FailoverStep::Take { epoch: r.replica(VM).epoch, id: id(1), order, from: cap('p'), point: POINT };
    assert_eq!(r.ok(step(late)), Outcome::HandOff(HandOff::Declined));
    assert!(!r.state.vm(vm_id()).may_run());
}

#[test]
fn primary_site_that_lost_the_raft_entry_of_a_planned_failover_learns_the_vm_has_moved() {
    let (mut p, (mut r, _)) = (primary_side(), replica_side());
    let before = p.state.clone();
    p.ok(step(FailoverStep::Depart { id: id(1) }));
    p.ok(step(FailoverStep::Release { id: id(1), point: POINT }));
    let order = p.state.vm(vm_id()).departure().unwrap().order;
    take(&mut r, 1, order.index());
    p.recover(before, R1, &[]);
    let right = query_right(&mut r, 'p', incarnation_start(&p), false);
    assert_eq!(right, Right::Taken { id: id(1), order, point: POINT });
    p.ok(learn(right));
    let departure = p.state.vm(vm_id()).departure().unwrap();
    assert_eq!((departure.id, departure.state), (id(1), DepartureState::Departed(POINT)));
    assert!(!p.state.vm(vm_id()).may_run() && r.state.vm(vm_id()).may_run());
}

#[test]
fn operator_resolves_a_planned_failover_left_undecided_by_recovery_from_quorum_loss() {
    let released = Right::Released { id: id(1), order: Position::new(0, 50), point: POINT };
    let recovered = || {
        let (mut r, [_, r2, _]) = replica_side();
        let state = r.state.clone();
        r.recover(state, r2, &[vm_id()]);
        r
    };
    let mut r = recovered();
    r.ok(decide(Side::Here, released, &r));
    assert_eq!(failover(&r), Some((id(1), true, FailoverState::Running)));
    assert!(r.state.vm(vm_id()).may_run());
    assert_eq!(r.refused(decide(Side::There, released, &r)), "right_known");

    let mut r = recovered();
    assert_eq!(r.refused(decide(Side::Here, Right::Unknown, &r)), "nothing_here");
    r.ok(decide(Side::There, released, &r));
    assert_eq!(r.state.vm(vm_id()).hand_off(&cap('p'), id(1), Position::new(0, 50)), HandOff::Declined);

    // After a decision made without the other site, that site can still hand the VM over.
    let mut r = recovered();
    r.ok(decide(Side::There, Right::Unknown, &r));
    take(&mut r, 1, 50);
}

#[test]
fn vm_on_lost_host_starts_elsewhere_only_after_operator_decision() {
    let lost = || {
        let (mut r, [_, _, r3]) = replica_side();
        take(&mut r, 1, 50);
        let state = r.state.clone();
        r.recover(state, r3, &[vm_id()]);
        assert_eq!(r.state.vm(vm_id()).failover().unwrap().host, r3);
        r
    };
    let gone = Right::Released { id: id(1), order: Position::new(0, 50), point: POINT };
    let mut r = lost();
    assert!(!r.state.vm(vm_id()).is_settled_by(&gone), "the lost host may run it still");
    r.ok(decide(Side::Here, gone, &r));
    r.ok(step(FailoverStep::Start { id: id(1) }));

    let mut r = lost();
    r.ok(decide(Side::There, gone, &r));
    assert_eq!(failover(&r), Some((id(1), false, FailoverState::Abandoning)));
    r.ok(step(FailoverStep::Withdrawn { id: id(1) }));
    assert_eq!(r.state.vm(vm_id()).hand_off(&cap('p'), id(1), Position::new(0, 50)), HandOff::Declined);
}

#[test]
fn operator_choice_of_where_a_vm_runs_becomes_a_split_brain_if_the_other_site_contradicts_it() {
    let (mut p, (mut r, _)) = (primary_side(), replica_side());
    let before = p.state.clone();
    take(&mut r, 1, 50);
    p.recover(before, R1, &[]);
    p.ok(decide(Side::Here, Right::Unknown, &p));
    assert!(p.state.vm(vm_id()).may_run(), "by the operator's word");
    let contested = query_right(&mut r, 'p', incarnation_start(&p), true);
    assert_eq!(contested, Right::Branch { id: id(1), parent: None, point: POINT });
    assert!(!r.state.vm(vm_id()).may_run());
    p.ok(learn(contested));
    assert_eq!(p.state.vm(vm_id()).rival().unwrap().id, id(1));
    assert!(!p.state.vm(vm_id()).unknown_right().is_some());

    // The opposite decision: this site gives up the VM before the other site answers.
    let (mut p, before) = (primary_side(), primary_side().state);
    p.recover(before, R1, &[]);
    p.ok(decide(Side::There, Right::Unknown, &p));
    p.ok(learn(Right::NotTaken));
    assert!(!p.state.vm(vm_id()).may_run(), "an operator has said no");
}

/// Two sites, their earlier states, and the messages in flight between them.
struct Sites {
    p: Bench,
    r: Bench,
    host: MemberId,
    past: [Vec<State>; 2],
    requests: Vec<(FailoverId, Position, PointName, DepartureState)>,
    answers: Vec<(FailoverId, HandOff)>,
    /// Answers about rights, to P and to R.
    rights: [Vec<Right>; 2],
    departures: u128,
}

impl Sites {
    fn new() -> Self {
        let (r, [_, host, _]) = replica_side();
        let (requests, answers, rights) = (Vec::new(), Vec::new(), Default::default());
        Self { p: primary_side(), r, host, past: Default::default(), requests, answers, rights, departures: 0 }
    }

    fn ask(&mut self) {
        let Some(departure) = self.p.state.vm(vm_id()).departure() else { return };
        let Some(point) = departure.state.released() else { return };
        self.requests.push((departure.id, departure.order, point, departure.state));
    }

    fn arrive(&mut self, (id, order, point, state): (FailoverId, Position, PointName, DepartureState)) {
        let (from, epoch): (Fqdn, _) = (cap('p'), self.r.replica(VM).epoch);
        let command = match state {
            DepartureState::Released(_) => FailoverStep::Take { epoch, id, order, from, point },
            DepartureState::Recalling(_) => FailoverStep::Decline { id, order, from },
            // A leader answers only if it knows the run right.
            _ if self.r.state.vm(vm_id()).is_right_unknown() => return,
            _ => return self.answers.push((id, self.r.state.vm(vm_id()).hand_off(&from, id, order))),
        };
        if let Ok(Outcome::HandOff(answer)) = self.r.run(step(command)) {
            self.answers.push((id, answer));
        }
    }

    fn receive_answer(&mut self, (id, answer): (FailoverId, HandOff)) {
        match answer {
            HandOff::Taken => drop(self.p.run(step(FailoverStep::Departed { id }))),
            HandOff::Declined => drop(self.p.run(step(FailoverStep::Reinstate { id }))),
            HandOff::Open => {}
        }
    }

    /// Asks about the right wherever it is unknown.
    fn inquire(&mut self) {
        if self.p.state.vm(vm_id()).unknown_right().is_some() {
            self.rights[0].push(query_right(&mut self.r, 'p', incarnation_start(&self.p), false));
        }
        if self.r.state.vm(vm_id()).unknown_right().is_some() {
            // Query with the name under which P knows the replica site.
            let to = self.p.state.vm(vm_id()).primary().unwrap().to.clone();
            self.rights[1].push(self.p.state.vm(vm_id()).right_for(&to));
        }
    }

    /// Recovers a site from an earlier state, chosen by `back`. Answers in flight to it are lost.
    fn recover(&mut self, which: usize, back: usize) {
        let past = &mut self.past[which];
        let Some(state) = past.len().checked_sub(1 + back % 6).and_then(|at| past.get(at).cloned()) else { return };
        past.clear();
        self.rights[which].clear();
        if which == 0 {
            self.answers.clear();
            self.p.recover(state, R1, &[]);
        } else {
            self.r.recover(state, self.host, &[vm_id()]);
        }
    }

    fn act(&mut self, kind: u8, at: usize, keep: bool) {
        let current = self.p.state.vm(vm_id()).departure().map_or(id(0), |departure| departure.id);
        let failed_over = self.r.state.vm(vm_id()).failover().map_or(id(0), |failover| failover.id);
        match kind {
            0 | 1 => {
                self.departures += 1;
                drop(self.p.run(step(FailoverStep::Depart { id: id(self.departures) })));
            }
            2 | 3 => drop(self.p.run(step(FailoverStep::Release { id: current, point: POINT }))),
            4 => drop(self.p.run(step(FailoverStep::Recall { id: current }))),
            5..=7 => self.ask(),
            8..=11 if !self.requests.is_empty() => {
                let at = at % self.requests.len();
                let request = if keep { self.requests[at] } else { self.requests.swap_remove(at) };
                self.arrive(request);
            }
            12..=14 if !self.answers.is_empty() => {
                let at = at % self.answers.len();
                let answer = self.answers.swap_remove(at);
                self.receive_answer(answer);
            }
            15 => drop(self.r.run(step(FailoverStep::Withdraw { id: failed_over }))),
            16 => drop(self.r.run(step(FailoverStep::Withdrawn { id: failed_over }))),
            17 => drop(self.r.run(step(FailoverStep::Complete { id: failed_over }))),
            18 | 19 => self.inquire(),
            20..=22 if !self.rights[0].is_empty() => {
                let right = self.rights[0].swap_remove(at % self.rights[0].len());
                self.p.ok(learn(right));
            }
            23..=25 if !self.rights[1].is_empty() => {
                let right = self.rights[1].swap_remove(at % self.rights[1].len());
                self.r.ok(learn(right));
            }
            26 => self.recover(0, at),
            27 => self.recover(1, at),
            _ => {}
        }
        self.past[0].push(self.p.state.clone());
        self.past[1].push(self.r.state.clone());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, ..ProptestConfig::default() })]

    /// Messages are lost, duplicated and reordered. Either site may lose its latest commits and be recovered at any
    /// time.
    #[test]
    fn at_most_one_site_may_run_a_vm_despite_the_loss_of_committed_raft_entries(
        moves in prop::collection::vec((0u8..28, any::<usize>(), any::<bool>()), 1..200)
    ) {
        let mut sites = Sites::new();
        for (kind, at, keep) in moves {
            sites.act(kind, at, keep);
            let (here, there) = (sites.p.state.vm(vm_id()).may_run(), sites.r.state.vm(vm_id()).may_run());
            prop_assert!(!(here && there), "both may run it: {:?} and {:?}",
                sites.p.state.vm(vm_id()).departure(), sites.r.state.vm(vm_id()).failover());
        }
        // Once messages are delivered, P learns the right. R may need an operator to resolve an open handover.
        for _ in 0..4 {
            sites.requests.clear();
            sites.ask();
            if let Some(request) = sites.requests.pop() {
                sites.arrive(request);
            }
            if let Some(answer) = sites.answers.pop() {
                sites.receive_answer(answer);
            }
            sites.rights = Default::default();
            sites.inquire();
            let [to_p, to_r] = std::mem::take(&mut sites.rights);
            to_p.into_iter().for_each(|right| drop(sites.p.ok(learn(right))));
            to_r.into_iter().for_each(|right| drop(sites.r.ok(learn(right))));
        }
        prop_assert!(
            !sites.p.state.vm(vm_id()).is_right_unknown() || sites.r.state.vm(vm_id()).is_right_unknown(),
            "a site that knows tells the other one"
        );
    }
}
