//! For tests of decisions: two paired sites with one VM, and what their agents and operators can do to it.

use landfall_api::shapes::failover::FailoverAction;
use landfall_proto::id::{Fingerprint, Position, Root, UnixMillis, VmId};
use landfall_proto::level::Level;
use landfall_proto::model::Action;
use landfall_proto::model::{
    AuthorizationEntry, CaLine, Command, DepartureState, DiskSpec, FailoverId, FailoverState, FailoverStep, Found,
    Frequency, HandOff, Launch, Member, Outcome, Peer, PointName, Proposal, Rival, Side, Timing, VmSpec,
};
use landfall_proto::{Code, Refusal};
use landfall_store::State;
use landfall_store::state::Survivor;

use crate::failover::step_after_response;
use crate::vms::verb::{self, FailoverParams};

pub const VM: VmId = VmId(uuid::Uuid::from_u128(7));
pub const POINT: PointName = PointName { sequence: 3, root: Root([9; 32]) };

pub fn name<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().unwrap()
}

pub fn commit(state: &mut State, command: Command) -> Result<Outcome, Refusal> {
    let position = Position::new(state.cluster.incarnation, (state.applied.number() & 0xffff) + 1);
    state.apply(position, &Proposal { request: None, at: UnixMillis(1), term: state.term(), command })
}

pub fn founded(site: &str) -> State {
    let (control, data) = (name("10.0.0.1:7443"), name("10.0.0.1:7444"));
    let (node, fqdn, key) = (name("n1"), name(&format!("n1.{site}.test")), Fingerprint([site.as_bytes()[0]; 32]));
    let founder =
        Member { id: Found::FOUNDER, node, fqdn, key, control, data, witness: false, outside: Default::default() };
    let (cluster, cap, ca) = (name(site), name(&format!("{site}.test")), site.repeat(50).into_bytes());
    let found = Found { cluster, cap, cluster_id: 9, ca, timing: Timing::STANDARD, cap_address: None, founder };
    let changes = [("replication_enabled".to_owned(), Some("true".to_owned()))].into();
    let mut state = State::default();
    let enable = Command::Set { changes, expect: None, by: "root".into() };
    for command in [Command::Found(Box::new(found)), Command::Lead(Found::FOUNDER), enable] {
        commit(&mut state, command).unwrap();
    }
    state
}

/// Pairs `state` with the site `other`, and authorizes that site.
pub fn pair(state: &mut State, other: &State) {
    let (found, list) = (other.cluster.found.clone().unwrap(), other.cluster.member_list().unwrap());
    let (line, confirmed_at) = (CaLine::of(found.ca.clone()), UnixMillis(1));
    let peer = Box::new(Peer { cluster: found.cluster, ca: found.ca, line, list, confirmed_at });
    let primary = name(found.cap.as_str());
    let entry = AuthorizationEntry { primary, storage: name("default"), trust_group: name("T") };
    commit(state, Command::Pair { peer, ticket: None }).unwrap();
    commit(state, Command::Authorize(entry)).unwrap();
}

/// Two paired sites, and one VM that the first replicates to the second.
#[derive(Clone)]
pub struct Sites {
    pub states: [State; 2],
    /// The VM that the methods are about.
    pub vm: VmId,
    ids: u128,
    /// Whether one of them was recovered.
    pub recovered: bool,
    /// Whether an operator has then said who has the right, perhaps wrongly.
    pub decided: bool,
}

impl Sites {
    pub fn new() -> Self {
        Self::at_level(Level::FIRST)
    }

    pub fn at_level(level: Level) -> Self {
        let mut states = [founded("home"), founded("away")];
        states.iter_mut().for_each(|state| state.cluster.level = state.cluster.level.max(level));
        for at in 0..2 {
            let other = states[1 - at].clone();
            pair(&mut states[at], &other);
        }
        Self { states, vm: VM, ids: 0, recovered: false, decided: false }.and(VM, "web")
    }

    /// With one more VM that the first site replicates.
    pub fn and(mut self, id: VmId, called: &str) -> Self {
        let states = &mut self.states;
        let launch = Launch { command: vec!["guest".to_owned()], images: vec![] };
        let disks = vec![DiskSpec { target: name("vda"), bytes: 1 << 30 }];
        let vm = Box::new(VmSpec { id, name: name(called), disks, adapters: vec![], launch });
        let (frequency, recovery_points) = (Frequency::HalfMinute, 0);
        let place = Command::Place {
            vm: vm.clone(),
            primary: name("home.test"),
            host: Found::FOUNDER,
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
        let epoch = states[1].vm(id).replica().unwrap().epoch;
        commit(&mut states[1], Command::Acknowledged { vm: id, epoch }).unwrap();
        Self { vm: id, ..self }.settled()
    }

    fn step(&mut self, at: usize, step: FailoverStep) -> Result<Outcome, Refusal> {
        commit(&mut self.states[at], Command::Failover { vm: self.vm, step: Box::new(step) })
    }

    /// Commits at `at` what the agent of the other site asks for; `None` if that is refused.
    fn with(&self, at: usize, step: FailoverStep) -> Option<Self> {
        let mut next = self.clone();
        next.step(at, step).ok().map(|_| next)
    }

    pub fn step_of(&self, at: usize, action: Action) -> Result<FailoverStep, Refusal> {
        let (verb, keep) = match action {
            Action::KeepHere => (FailoverAction::Resolve, Some(Side::Here)),
            Action::KeepThere => (FailoverAction::Resolve, Some(Side::There)),
            Action::Test => (FailoverAction::Test, None),
            Action::StopTest => (FailoverAction::StopTest, None),
            Action::Planned => (FailoverAction::Planned, None),
            Action::Unplanned => (FailoverAction::Unplanned, None),
            Action::Complete => (FailoverAction::Complete, None),
            Action::Cancel => (FailoverAction::Cancel, None),
            Action::Reverse => (FailoverAction::Reverse, None),
            other => panic!("{other:?} is not a step of a failover"),
        };
        let cap = self.states[at].cap().unwrap();
        let right = self.states[1 - at].vm(self.vm).right_for(cap);
        let choice =
            FailoverParams { point: Some(POINT), right, ..FailoverParams::new(FailoverId(self.ids + 1), keep, false) };
        let vm = self.states[at].vm(self.vm);
        verb::failover_step(&vm, vm.replica(), verb, &choice)
    }

    /// Runs the operator command `action` at the site `at`, with both sites reachable.
    pub fn given(&self, at: usize, action: Action) -> Result<Self, Refusal> {
        let (step, mut next) = (self.step_of(at, action)?, Self { ids: self.ids + 1, ..self.clone() });
        if let FailoverStep::Start { id } = step {
            next.step(1 - at, FailoverStep::Branch(Box::new(self.rival(at))))?;
            next.step(1 - at, FailoverStep::Resolve { id, keep: Side::There })?;
        }
        next.decided |= matches!(step, FailoverStep::Decide { .. });
        if action == Action::Reverse {
            self.blockers(at).into_iter().next().map_or(Ok(()), Err)?;
        }
        let checked = self.states[at].check(self.vm, &step);
        assert_eq!(checked, next.step(at, step).map(drop), "a dry run answers as the commit does");
        checked.map(|()| next)
    }

    pub fn rival(&self, at: usize) -> Rival {
        let failover = self.states[at].vm(self.vm).failover().unwrap();
        Rival::new(self.states[at].cap().unwrap(), failover.id, failover.parent, POINT)
    }

    /// Returns the other site's objections to a reversal at `at`. An old copy runs until it has yielded.
    pub fn blockers(&self, at: usize) -> Vec<Refusal> {
        let (Rival { id, parent, from, .. }, there) = (self.rival(at), &self.states[1 - at]);
        if there.vm(self.vm).replica().is_some() && there.vm(self.vm).lineage() == Some(id) {
            return Vec::new();
        }
        let is_branch = self.states[at].vm(self.vm).failover().unwrap().order.is_none();
        let runs = |one: Refusal| match is_branch && Code::of(&one) == Some(Code::NotYielded) {
            true => Refusal { code: "primary_runs".to_owned(), ..one },
            false => one,
        };
        there.vm(self.vm).return_blockers(id, parent, &from).into_iter().map(runs).collect()
    }

    /// Each thing that the agents of the site `at` can do next for a primary there.
    fn primary_moves(&self, at: usize) -> Vec<Option<Self>> {
        use FailoverStep::*;
        let (there, vm, from) = (1 - at, self.states[at].vm(self.vm), self.states[at].cap().unwrap().clone());
        let mut moves = Vec::new();
        if let Some(primary) = vm.primary().filter(|primary| primary.sender.is_none()) {
            let (mut next, epoch) = (self.clone(), primary.sender_epoch);
            let claim = Command::AcquireSender { vm: self.vm, member: Found::FOUNDER, epoch, down: false };
            moves.push(commit(&mut next.states[at], claim).ok().map(|_| next));
        }
        if let Some(departure) = vm.departure() {
            let (id, order, replica) = (departure.id, departure.order, self.states[there].vm(self.vm).replica());
            moves.push(match (departure.state, replica) {
                // The last change set is refused while the replica is failed over.
                (DepartureState::Preparing, _) if self.states[there].vm(self.vm).is_failed_over() => None,
                (DepartureState::Preparing, _) => self.with(at, Release { id, point: POINT }),
                (DepartureState::Released(_), Some(replica)) => {
                    self.with(there, Take { epoch: replica.epoch, id, order, from: from.clone(), point: POINT })
                }
                (DepartureState::Recalling(_), _) => self.with(there, Decline { id, order, from: from.clone() }),
                _ => None,
            });
            let answer = self.states[there].vm(self.vm).hand_off(&from, id, order);
            let is_known =
                vm.is_released() && !self.states[there].vm(self.vm).is_right_unknown() && answer != HandOff::Open;
            moves.push(
                step_after_response(id, departure.state, answer)
                    .filter(|_| is_known)
                    .and_then(|step| self.with(at, step)),
            );
        }
        if let Some(&Rival { id, keep, .. }) = vm.rival() {
            moves.push(match keep {
                Some(Side::There) => self.with(at, Yielded { id }),
                Some(Side::Here) => self.with(there, Abandon { id, decided_there: true }),
                None => None,
            });
            moves.push(
                self.states[there].vm(self.vm).is_failover_over(id).then(|| self.with(at, Merged { id })).flatten(),
            );
        }
        moves
    }

    /// The same for a replica there, and for a right that is unknown.
    fn replica_moves(&self, at: usize) -> Vec<Option<Self>> {
        use FailoverStep::*;
        let (there, vm, from) = (1 - at, self.states[at].vm(self.vm), self.states[at].cap().unwrap().clone());
        let mut moves = vec![vm.returning().and_then(|back| self.with(at, Returned { id: back.id }))];
        if let Some(failover) = vm.failover() {
            let (id, parent, branch) = (failover.id, failover.parent, failover.order.is_none());
            if failover.state.is_over() {
                moves.push(self.with(at, Withdrawn { id }));
            } else if branch {
                moves.push(self.with(there, Branch(Box::new(self.rival(at)))));
            }
            if failover.state == FailoverState::Reversing {
                let back = landfall_proto::model::Return { id, point: POINT, branch };
                let kept = self.with(there, Return { back, parent, from: from.clone() });
                moves.push(kept.as_ref().and_then(|kept| kept.with(at, Reversed { id })));
                moves.push(kept);
            }
        }
        if let Some(mark) = vm.unknown_right() {
            let (before, contested) =
                (Position::new(self.states[at].cluster.incarnation, 0), mark.decided == Some(Side::Here));
            let mut next = self.clone();
            if let Ok(Outcome::Right(right)) = next.step(there, Account { before, from, contested }) {
                moves.push(next.with(at, Learn { right }));
            }
        }
        moves
    }

    /// Returns the states that the agents can reach in one step without an operator.
    pub fn moves(&self) -> Vec<Self> {
        let all = (0..2).flat_map(|at| [self.primary_moves(at), self.replica_moves(at)]).flatten().flatten();
        let key = self.key();
        all.filter(|next| next.key() != key).collect()
    }

    pub fn settled(mut self) -> Self {
        for _ in 0..50 {
            let Some(next) = self.moves().pop() else { return self };
            self = next;
        }
        panic!("the agents never come to rest: {}", self.key())
    }

    pub fn recover(&self, at: usize) -> Self {
        let mut next = Self { recovered: true, ..self.clone() };
        let survivor = Survivor { member: Found::FOUNDER, points: [self.vm].into(), at: UnixMillis(1) };
        let index = (next.states[at].applied.number() & 0xffff) + 1;
        next.states[at].begin_next_incarnation(index, &survivor).unwrap();
        commit(&mut next.states[at], Command::Lead(Found::FOUNDER)).unwrap();
        next
    }

    /// The rows of both sites, with ids numbered by their first appearance.
    pub fn key(&self) -> String {
        let mut ids = Vec::new();
        let mut number = |id: FailoverId| {
            ids.push(id);
            ids.iter().position(|known| *known == id)
        };
        let rows = [0, 1].map(|at| {
            let (vm, there) = (self.states[at].vm(self.vm), &self.states[1 - at]);
            let offer = |id, order| there.vm(self.vm).hand_off(self.states[at].cap().unwrap(), id, order);
            format!(
                "{:?}",
                (
                    (
                        vm.is_sent(),
                        vm.primary().is_some(),
                        vm.is_startable(),
                        vm.test().is_some(),
                        vm.returning().is_some()
                    ),
                    vm.lineage().map(&mut number),
                    vm.departure().map(|one| (number(one.id), one.state, offer(one.id, one.order))),
                    vm.rival().map(|one| (number(one.id), one.keep, one.yielded)),
                    vm.failover().map(|one| (number(one.id), one.state, one.order.is_some())),
                    vm.unknown_right().map(|one| one.decided),
                )
            )
        });
        format!("{rows:?} {} {}", self.recovered, self.decided)
    }

    pub fn after(&self, at: usize, action: Action) -> Self {
        self.given(at, action).unwrap().settled()
    }
}
