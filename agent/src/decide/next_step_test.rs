//! Every combination of rows that two sites can reach for one VM, and what each site says and suggests in it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use landfall_api::shapes::next::Phase as Shown;
use landfall_api::shapes::vm::{Health, ReplicationState};
use landfall_proto::id::{Fingerprint, Position, Root, VmId};
use landfall_proto::message::control::RunFigures;
use landfall_proto::model::{
    AuthorizationEntry, CaLine, Command, DiskSpec, FailoverStep, Found, Frequency, HandOff, Member, Outcome, Peer,
    PointName, PromotionId, Proposal, Rival, Timing, VmSpec,
};
use landfall_store::state::Survivor;

use super::*;
use crate::decide::failover::learned;
use crate::decide::reason::{Reasons, Verdict};
use crate::decide::verb::{self, Choice};
use crate::decide::view::{self, Reports, view};

const VM: VmId = VmId(uuid::Uuid::from_u128(7));
const POINT: PointName = PointName { sequence: 3, root: Root([9; 32]) };
const VERBS: [Action; 9] = {
    use Action::*;
    [Test, StopTest, Planned, Unplanned, Complete, Cancel, Reverse, KeepHere, KeepThere]
};

fn name<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().unwrap()
}

fn commit(state: &mut State, command: Command) -> Result<Outcome, Refusal> {
    let position = Position::new(state.incarnation, (state.applied.number() & 0xffff) + 1);
    state.apply(position, &Proposal { request: None, at: UnixMillis(1), term: state.term(), command })
}

fn founded(site: &str) -> State {
    let (control, data) = (name("10.0.0.1:7443"), name("10.0.0.1:7444"));
    let (node, fqdn, key) = (name("n1"), name(&format!("n1.{site}.test")), Fingerprint([site.as_bytes()[0]; 32]));
    let founder =
        Member { id: Found::FOUNDER, node, fqdn, key, control, data, witness: false, outside: Default::default() };
    let (cluster, cap, ca) = (name(site), name(&format!("{site}.test")), site.repeat(50).into_bytes());
    let found = Found { cluster, cap, cluster_id: 9, ca, timing: Timing::STANDARD, cap_address: None, founder };
    let changes = [("replication_enabled".to_owned(), Some("true".to_owned()))].into();
    let mut state = State::default();
    let enable = Command::Set { changes, expect: None, by: "root".into() };
    for command in [Command::Found(Box::new(found)), Command::Claim(Found::FOUNDER), enable] {
        commit(&mut state, command).unwrap();
    }
    state
}

/// A site that has cancelled the failover of a VM, which has not stopped yet.
pub(in crate::decide) fn cancelled_failover() -> (State, VmId) {
    let [_, away] = Sites::new().given(1, Action::Unplanned).unwrap().given(1, Action::Cancel).unwrap().states;
    (away, VM)
}

/// Two paired sites, and one VM that the first replicates to the second.
#[derive(Clone)]
struct Sites {
    states: [State; 2],
    ids: u128,
    /// Whether one of them was recovered.
    recovered: bool,
    /// Whether an operator has then said who has the right, perhaps wrongly.
    decided: bool,
}

impl Sites {
    fn new() -> Self {
        let mut states = [founded("home"), founded("away")];
        for at in 0..2 {
            let (found, list) = (states[1 - at].found.clone().unwrap(), states[1 - at].member_list().unwrap());
            let (line, confirmed_at) = (CaLine::of(found.ca.clone()), UnixMillis(1));
            let peer = Box::new(Peer { cluster: found.cluster, ca: found.ca, line, list, confirmed_at });
            let primary = name(found.cap.as_str());
            let entry = AuthorizationEntry { primary, storage: name("default"), trust_group: name("T") };
            commit(&mut states[at], Command::Pair { peer, ticket: None }).unwrap();
            commit(&mut states[at], Command::Authorize(entry)).unwrap();
        }
        let disks = vec![DiskSpec { target: name("vda"), bytes: 1 << 30 }];
        let vm = Box::new(VmSpec { id: VM, name: name("web"), disks, adapters: vec![], launch: Default::default() });
        let (frequency, recovery_points) = (Frequency::HalfMinute, 0);
        let place = Command::Place {
            vm: vm.clone(),
            primary: name("home.test"),
            holder: Found::FOUNDER,
            frequency,
            recovery_points,
            instead_of: None,
            lineage: None,
            allocated: Default::default(),
        };
        let (to, excluded, formats) = (name("away.test"), vec![], Default::default());
        let enable =
            Command::Enable { vm, to, frequency, recovery_points, starts_at: None, limit: None, excluded, formats };
        commit(&mut states[0], enable).unwrap();
        commit(&mut states[1], place).unwrap();
        let epoch = states[1].vm(VM).replica.unwrap().epoch;
        commit(&mut states[1], Command::Acknowledged { vm: VM, epoch }).unwrap();
        Self { states, ids: 0, recovered: false, decided: false }.settled()
    }

    fn step(&mut self, at: usize, step: FailoverStep) -> Result<Outcome, Refusal> {
        commit(&mut self.states[at], Command::Failover { vm: VM, step: Box::new(step) })
    }

    /// Commits at `at` what the agent of the other site asks for; `None` if that is refused.
    fn with(&self, at: usize, step: FailoverStep) -> Option<Self> {
        let mut next = self.clone();
        next.step(at, step).ok().map(|_| next)
    }

    fn step_of(&self, at: usize, action: Action) -> Result<FailoverStep, Refusal> {
        let ((verb, keep), cap) = (action.request().unwrap(), self.states[at].cap().unwrap());
        let right = self.states[1 - at].right_for(VM, cap);
        let choice = Choice { point: Some(POINT), right, ..Choice::new(PromotionId(self.ids + 1), keep, false) };
        verb::step(&self.states[at].vm(VM), verb, &choice)
    }

    /// An operator gives `action` at `at`, and both sites answer.
    fn given(&self, at: usize, action: Action) -> Result<Self, Refusal> {
        let (step, mut next) = (self.step_of(at, action)?, Self { ids: self.ids + 1, ..self.clone() });
        if let FailoverStep::Start { id } = step {
            next.step(1 - at, FailoverStep::Branch(Box::new(self.rival(at))))?;
            next.step(1 - at, FailoverStep::Resolve { id, keep: Side::There })?;
        }
        next.decided |= matches!(step, FailoverStep::Decide { .. });
        if action == Action::Reverse {
            self.blockers(at).into_iter().next().map_or(Ok(()), Err)?;
        }
        let checked = self.states[at].check(VM, &step);
        assert_eq!(checked, next.step(at, step).map(drop), "a dry run answers as the commit does");
        checked.map(|()| next)
    }

    fn rival(&self, at: usize) -> Rival {
        let (promotion, from) = (self.states[at].vm(VM).promotion.unwrap(), self.states[at].cap().unwrap().clone());
        let (id, parent, since) = (promotion.id, promotion.parent, UnixMillis(0));
        Rival { id, parent, from, point: POINT, since, keep: None, yielded: false }
    }

    /// What the other site has against a reversal at `at`. An old copy runs until it has given way.
    fn blockers(&self, at: usize) -> Vec<Refusal> {
        let (Rival { id, parent, from, .. }, there) = (self.rival(at), &self.states[1 - at]);
        if there.vm(VM).replica.is_some() && there.lineage(VM) == Some(id) {
            return Vec::new();
        }
        let is_branch = self.states[at].vm(VM).promotion.unwrap().order.is_none();
        let runs = |one: Refusal| match is_branch && Code::of(&one) == Some(Code::NotYielded) {
            true => Refusal { code: "primary_runs".to_owned(), ..one },
            false => one,
        };
        there.return_blockers(VM, id, parent, &from).into_iter().map(runs).collect()
    }

    /// Each thing that the agents of the site `at` can do next for a primary there.
    fn primary_moves(&self, at: usize) -> Vec<Option<Self>> {
        use FailoverStep::*;
        let (there, vm, from) = (1 - at, self.states[at].vm(VM), self.states[at].cap().unwrap().clone());
        let mut moves = Vec::new();
        if let Some(primary) = vm.primary.filter(|primary| primary.sender.is_none()) {
            let (mut next, epoch) = (self.clone(), primary.sender_epoch);
            let claim = Command::ClaimSender { vm: VM, member: Found::FOUNDER, epoch, down: false };
            moves.push(commit(&mut next.states[at], claim).ok().map(|_| next));
        }
        if let Some(departure) = vm.departure {
            let (id, order, replica) = (departure.id, departure.order, self.states[there].vm(VM).replica);
            moves.push(match (departure.state, replica) {
                // The last change set is refused while the replica is failed over.
                (DepartureState::Preparing, _) if self.states[there].vm(VM).is_failed_over() => None,
                (DepartureState::Preparing, _) => self.with(at, Release { id, point: POINT }),
                (DepartureState::Released(_), Some(replica)) => {
                    self.with(there, Take { epoch: replica.epoch, id, order, from: from.clone(), point: POINT })
                }
                (DepartureState::Recalling(_), _) => self.with(there, Decline { id, order, from: from.clone() }),
                _ => None,
            });
            let answer = self.states[there].hand_off(VM, &from, id, order);
            let is_known = vm.is_released() && !self.states[there].is_right_unknown(VM) && answer != HandOff::Open;
            moves.push(learned(id, departure.state, answer).filter(|_| is_known).and_then(|step| self.with(at, step)));
        }
        if let Some(&Rival { id, keep, .. }) = vm.rival {
            moves.push(match keep {
                Some(Side::There) => self.with(at, Yielded { id }),
                Some(Side::Here) => self.with(there, Abandon { id, decided_there: true }),
                None => None,
            });
            moves.push(self.states[there].is_over(VM, id).then(|| self.with(at, Merged { id })).flatten());
        }
        moves
    }

    /// The same for a replica there, and for a right that is unknown.
    fn replica_moves(&self, at: usize) -> Vec<Option<Self>> {
        use FailoverStep::*;
        let (there, vm, from) = (1 - at, self.states[at].vm(VM), self.states[at].cap().unwrap().clone());
        let mut moves = vec![vm.returning.and_then(|back| self.with(at, Returned { id: back.id }))];
        if let Some(promotion) = vm.promotion {
            let (id, parent, branch) = (promotion.id, promotion.parent, promotion.order.is_none());
            if promotion.state.is_over() {
                moves.push(self.with(at, Withdrawn { id }));
            } else if branch {
                moves.push(self.with(there, Branch(Box::new(self.rival(at)))));
            }
            if promotion.state == PromotionState::Reversing {
                let back = landfall_proto::model::Return { id, point: POINT, branch };
                let kept = self.with(there, Return { back, parent, from: from.clone() });
                moves.push(kept.as_ref().and_then(|kept| kept.with(at, Reversed { id })));
                moves.push(kept);
            }
        }
        if let Some(mark) = vm.unknown_right {
            let (before, contested) = (Position::new(self.states[at].incarnation, 0), mark.decided == Some(Side::Here));
            let mut next = self.clone();
            if let Ok(Outcome::Right(right)) = next.step(there, Account { before, from, contested }) {
                moves.push(next.with(at, Learn { right }));
            }
        }
        moves
    }

    /// What the agents of both sites can make of it without an operator.
    fn moves(&self) -> Vec<Self> {
        let all = (0..2).flat_map(|at| [self.primary_moves(at), self.replica_moves(at)]).flatten().flatten();
        let key = self.key();
        all.filter(|next| next.key() != key).collect()
    }

    fn settled(mut self) -> Self {
        for _ in 0..50 {
            let Some(next) = self.moves().pop() else { return self };
            self = next;
        }
        panic!("the agents never come to rest: {}", self.key())
    }

    fn recover(&self, at: usize) -> Self {
        let mut next = Self { recovered: true, ..self.clone() };
        let survivor = Survivor { member: Found::FOUNDER, points: [VM].into(), at: UnixMillis(1) };
        let index = (next.states[at].applied.number() & 0xffff) + 1;
        next.states[at].begin_next_incarnation(index, &survivor).unwrap();
        commit(&mut next.states[at], Command::Claim(Found::FOUNDER)).unwrap();
        next
    }

    /// The rows of both sites, with ids numbered by their first appearance.
    fn key(&self) -> String {
        let mut ids = Vec::new();
        let mut number = |id: PromotionId| {
            ids.push(id);
            ids.iter().position(|known| *known == id)
        };
        let rows = [0, 1].map(|at| {
            let (vm, there) = (self.states[at].vm(VM), &self.states[1 - at]);
            let offer = |id, order| there.hand_off(VM, self.states[at].cap().unwrap(), id, order);
            format!(
                "{:?}",
                (
                    (vm.is_sent(), vm.primary.is_some(), vm.is_startable(), vm.test.is_some(), vm.returning.is_some()),
                    vm.lineage.map(&mut number),
                    vm.departure.map(|one| (number(one.id), one.state, offer(one.id, one.order))),
                    vm.rival.map(|one| (number(one.id), one.keep, one.yielded)),
                    vm.promotion.map(|one| (number(one.id), one.state, one.order.is_some())),
                    vm.unknown_right.map(|one| one.decided),
                )
            )
        });
        format!("{rows:?} {} {}", self.recovered, self.decided)
    }

    fn seen(&self, at: usize) -> Observed {
        let asks = WayBack::matters(&self.states[at].vm(VM));
        Observed { way_back: if asks { WayBack::of(self.blockers(at)) } else { WayBack::Silent }, ..Default::default() }
    }

    fn next(&self, at: usize, seen: &Observed) -> Option<NextStep> {
        next_step(&self.states[at], &self.states[at].vm(VM), seen)
    }

    fn after(&self, at: usize, action: Action) -> Self {
        self.given(at, action).unwrap().settled()
    }

    fn sentence(&self, at: usize) -> String {
        self.next(at, &self.seen(at)).unwrap().sentence
    }
}

/// All that any verbs at any moment, and one `cluster recover`, lead to.
fn reachable() -> Vec<Sites> {
    let (mut open, mut known, mut all) = (VecDeque::from([Sites::new()]), BTreeSet::new(), Vec::new());
    while let Some(sites) = open.pop_front() {
        if !known.insert(sites.key()) {
            continue;
        }
        open.extend(sites.moves());
        for at in 0..2 {
            // `resolve` needs two branches, or a right that is unknown.
            let vm = sites.states[at].vm(VM);
            let is_branch = vm.promotion.is_some_and(|promotion| promotion.order.is_none());
            let can_resolve = is_branch || vm.rival.is_some() || vm.unknown_right.is_some();
            let verbs = VERBS.into_iter().filter(|verb| can_resolve || verb.request().unwrap().1.is_none());
            // Tests beside a recovery would double the time, and meet no other code.
            let verbs = verbs.filter(|verb| !sites.recovered || *verb != Action::Test);
            open.extend(verbs.filter_map(|verb| sites.given(at, verb).ok()));
            open.extend(
                (!sites.recovered && sites.states.iter().all(|state| state.vm(VM).test.is_none()))
                    .then(|| sites.recover(at)),
            );
        }
        all.push(sites);
    }
    all
}

/// What nodes may report, if the other site says `way_back` or nothing.
fn observations(way_back: &WayBack) -> Vec<Observed> {
    let quiet = Observed { way_back: way_back.clone(), ..Observed::default() };
    let steps = [Step::Preparing, Step::Running, Step::Stopping, Step::Sending];
    let mut all = steps.map(|step| Observed { step: Some(step), ..quiet.clone() }).to_vec();
    all.push(Observed { is_copying: true, ..quiet.clone() });
    all.push(Observed { may_be_down: true, ..quiet.clone() });
    all.push(Observed { may_be_down: true, peer_silent: true, ..Observed::default() });
    all.push(Observed { may_be_down: true, old_disks: Some(UnixMillis(1)), ..quiet.clone() });
    all.push(quiet);
    all
}

#[test]
fn in_every_reachable_combination_of_rows_each_suggested_action_is_accepted() {
    let all = reachable();
    each_phase_has_its_step_its_state_and_its_reasons(&all);
    let (mut suggested, mut wrong) = (Vec::new(), dead_ends(&all));
    for (sites, at) in all.iter().flat_map(|sites| [(sites, 0), (sites, 1)]) {
        // Of the other site it can know only what has arrived, and one that was recovered says nothing.
        let is_at_rest = !sites.states[1 - at].is_right_unknown(VM) && sites.moves().is_empty();
        let mut tried = Vec::new();
        for seen in observations(&sites.seen(at).way_back) {
            let Some(next) = sites.next(at, &seen) else { continue };
            let main = next.action.map(|action| (if next.site == Side::Here { at } else { 1 - at }, action));
            for (site, action) in next.alternatives.iter().map(|action| (at, *action)).chain(main) {
                let asks_both = is_at_rest && !seen.may_be_down;
                let answer = match (asks_both, site == at) {
                    _ if tried.contains(&(site, action, asks_both)) => continue,
                    (true, _) => sites.given(site, action).map(drop),
                    (false, true) => sites.step_of(site, action).and_then(|step| sites.states[site].check(VM, &step)),
                    (false, false) => Ok(()),
                };
                tried.push((site, action, asks_both));
                if let Err(refusal) = answer {
                    let example = || format!("by site {at}: {} in {}", next.sentence, sites.key());
                    wrong.entry(format!("{action:?} at site {site}: {}", refusal.code)).or_insert_with(example);
                }
                suggested.push(action);
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert!(all.len() > 10_000 && VERBS.iter().all(|verb| suggested.contains(verb)), "{}", all.len());
}

/// Where the steps that are due do not lead to a protected VM.
fn dead_ends(all: &[Sites]) -> BTreeMap<String, String> {
    let mut ends = BTreeMap::new();
    for (first, start) in all.iter().filter(|sites| !sites.decided).flat_map(|sites| [(0, sites), (1, sites)]) {
        let (mut sites, mut way) = (start.clone().settled(), Vec::new());
        while let Some((at, action)) = [first, 1 - first].into_iter().find_map(|at| {
            let next = sites.next(at, &sites.seen(at)).filter(|next| next.need == Need::Due && next.site == Side::Here);
            Some((at, next?.action?))
        }) {
            way.push((at, action));
            let Some(next) = sites.given(at, action).ok().filter(|_| way.len() < 8) else { break };
            sites = next.settled();
        }
        let phases = sites.states.each_ref().map(|state| state.vm(VM).phase());
        let is_protected = phases.contains(&Phase::Sending) && phases.contains(&Phase::Receiving);
        // Some answers do not settle a recovery, and then an operator must.
        let is_open = phases.contains(&Phase::RightUnknown);
        if !is_protected && !is_open {
            ends.insert(format!("{phases:?}"), format!("{way:?} from {} end in {}", start.key(), sites.key()));
        }
    }
    ends
}

fn well() -> Verdict {
    Reasons::of(VM).verdict(ReplicationState::Replicating)
}

/// Scripts depend on all but the first column.
fn each_phase_has_its_step_its_state_and_its_reasons(all: &[Sites]) {
    let mut table = BTreeMap::<String, BTreeSet<String>>::new();
    for state in all.iter().flat_map(|sites| &sites.states) {
        let vm = state.vm(VM);
        let shown = view(state, &vm, &Reports::default(), well());
        let codes: Vec<&str> = shown.verdict.details.iter().map(|detail| detail.code.as_str()).collect();
        let row = format!("{:?} {:?} {:?} {codes:?}", shown.phase, shown.verdict.state, shown.verdict.health);
        table.entry(row).or_default().insert(view::step(&vm, None).to_owned());
        for detail in &shown.verdict.details {
            assert_eq!(detail.remedy.as_ref(), shown.next.as_ref().map(|next| &next.sentence));
        }
    }
    let rows: Vec<String> = table.iter().map(|(row, steps)| format!("{row} {steps:?}").replace('"', "")).collect();
    let expected = [
        "Branched Error Critical [branched] {branched, departed, recalling, released, stopping}",
        "Cancelling FailedOverWaitingCompletion Warning [failed_over] {abandoning, stopping}",
        "FailedOver FailedOver Warning [failed_over] {completed}",
        "FailedOver FailedOverWaitingCompletion Warning [failed_over] {preparing}",
        "Leaving PreparedForFailover Warning [failed_over] {recalling, released, stopping}",
        "Left Error Critical [branched] {departed, recalling, released, stopping, yielded}",
        "Left PreparedForFailover Warning [failed_over] {departed}",
        "Receiving Replicating Normal [] {none, preparing}",
        "Returning Resynchronizing Normal [] {returning}",
        "Reversing FailedOver Warning [failed_over] {reversing}",
        "RightUnknown Error Critical [right_given_up] {unknown}",
        "RightUnknown Error Critical [right_unknown] {unknown}",
        "Sending Replicating Normal [] {none, preparing}",
    ];
    assert_eq!(rows, expected);
}

#[test]
fn both_sites_name_the_way_home_in_one_order() {
    let (home, away) = (0, 1);
    let branched = Sites::new().after(away, Action::Unplanned);
    assert!(branched.sentence(away).ends_with("(away.test): `landfall failover complete web`"));
    let completed = branched.after(away, Action::Complete);
    assert!(completed.sentence(away).ends_with("`landfall failover resolve web --keep here --wait`"));
    assert!(completed.sentence(home).contains("`landfall failover resolve web --keep there --wait`"));
    let alone = completed.next(away, &Observed::default()).unwrap();
    assert_eq!((alone.need, alone.action), (Need::Waiting, None), "home is still down");
    let resolved = completed.after(home, Action::KeepThere);
    assert!(resolved.sentence(away).ends_with("`landfall failover reverse web --wait`"));
    assert!(resolved.sentence(home).contains("(away.test), where `landfall failover status web`"));
    let reversed = resolved.after(away, Action::Reverse);
    assert!(reversed.sentence(away).ends_with("home to home.test: `landfall failover planned web --wait`"));
    let back = reversed.after(away, Action::Planned);
    assert!(
        [home, away]
            .iter()
            .all(|at| back.sentence(*at).ends_with("(home.test): `landfall failover reverse web --wait`"))
    );
    assert_eq!(back.after(home, Action::Reverse).sentence(home), Sites::new().sentence(home));
}

#[test]
fn a_missing_permission_for_the_way_home_is_named_at_both_sites() {
    let mut left = Sites::new().after(0, Action::Planned);
    commit(&mut left.states[0], Command::Deauthorize(name("away.test"))).unwrap();
    for at in 0..2 {
        assert!(left.sentence(at).contains("`landfall authorization add away.test"), "{}", left.sentence(at));
        assert_eq!(left.next(at, &left.seen(at)).unwrap().action, None);
    }
}

#[test]
fn a_planned_failover_says_what_it_waits_for() {
    let leaving = Sites::new().given(0, Action::Planned).unwrap();
    let at = |step| leaving.next(0, &Observed { step: Some(step), ..Observed::default() }).unwrap().sentence;
    assert_eq!(at(Step::Stopping), "the guest is shutting down");
    assert_eq!(at(Step::Sending), "its last changes are being sent to away.test");
}

#[test]
fn old_disks_are_never_called_protected_nor_offered_for_a_failover() {
    let reversing = Sites::new().after(0, Action::Planned).given(1, Action::Reverse).unwrap();
    let unsent = reversing.moves().into_iter().find(|sites| sites.states[1].vm(VM).primary.is_some()).unwrap();
    assert_eq!(unsent.next(1, &Observed { may_be_down: true, ..Observed::default() }).unwrap().need, Need::Waiting);
    let home = &reversing.settled().states[0];
    for silent_since in [None, Some(UnixMillis(9))] {
        let mut late = Reasons::of(VM);
        late.warning("point_late", "it is old", "landfall vm show web");
        let seen = Observed { old_disks: Some(UnixMillis(1)), ..Observed::default() };
        let reports = Reports { seen, silent_since, lost: Some((9_000, None)), ..Reports::default() };
        let shown = view(home, &home.vm(VM), &reports, late.verdict(ReplicationState::Replicating));
        assert_eq!((shown.phase, shown.verdict.state), (Shown::Returning, ReplicationState::Resynchronizing));
        assert!(!format!("{shown:?}").to_lowercase().contains("unplanned"), "{shown:?}");
    }
}

#[test]
fn a_failed_over_vm_that_does_not_run_or_whose_node_is_silent_is_critical() {
    let away = &Sites::new().after(1, Action::Unplanned).states[1];
    let shown =
        |run, replication| view(away, &away.vm(VM), &Reports { run, ..Reports::default() }, replication).verdict;
    let run = |step: Step, fault| Some(RunFigures { step: step.word().to_owned(), fault, ..RunFigures::default() });
    assert_eq!(shown(run(Step::Running, None), well()).health, Health::Warning);
    let stopped = shown(run(Step::Stopped, None), well()).details.remove(0);
    assert_eq!((stopped.code.as_str(), stopped.severity), ("failed_over_stopped", Health::Critical));
    assert!(stopped.remedy.unwrap().contains("log"));
    let fault = Refusal::new(landfall_proto::Class::Failed, "start_failed", "qemu is missing").remedy("install it");
    let failed = shown(run(Step::Starting, Some(fault)), well()).details.remove(0);
    assert!(failed.message.contains("qemu is missing") && failed.remedy.as_deref() == Some("install it"));
    let damaged = view(away, &away.vm(VM), &Reports { runs_damaged: true, ..Reports::default() }, well()).verdict;
    assert_eq!((damaged.health, damaged.details[0].code.as_str()), (Health::Critical, "point_damaged"));
    for code in ["holder_silent", "replica_fault"] {
        let mut reasons = Reasons::of(VM);
        reasons.critical(code, "why", "landfall node list");
        let verdict = shown(None, reasons.verdict(ReplicationState::Error));
        assert_eq!((verdict.health, verdict.details[0].code.as_str()), (Health::Critical, code));
    }
}
