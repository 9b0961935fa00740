//! For the model of runs: two sites with two VMs, and each step that their hosts and leaders can take.
//!
//! The states and the decisions are the real ones. This file simulates what `failover` and `site::run` do with them.

use landfall_proto::level::Level;
use landfall_proto::message::control::HandOffRequest;
use landfall_proto::model::{
    Boot, Command, DepartureState, FailoverId, Found, HandOff, HistoryStep, Loss, Rival, Side, SiteChange,
};
use landfall_store::state::{Phase, Start as Starts};

use super::*;
use crate::failover::{handover_request, is_release_blocked, step_after_response};
use crate::vms::two_sites_tests::{POINT, Sites, VM};

pub const MINUTE: u64 = 60_000;
/// In boot order.
pub const VMS: [VmId; 2] = [VM, VmId(uuid::Uuid::from_u128(8))];

/// One VM on the node of one site.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Guest {
    pub runs: bool,
    /// Whether it starts again once nothing bars that.
    pub is_wanted: bool,
    /// The failover that was brought up here, or the departure whose last change set has arrived.
    done_for: Option<FailoverId>,
    /// Whether the other site has a point of it.
    is_sent: bool,
}

/// The currently active faults.
#[derive(Clone, Copy, Debug, Default)]
pub struct Troubles {
    pub is_cut: bool,
    pub is_dead: [bool; 2],
    /// The last VM's guest does not shut down.
    pub is_stubborn: bool,
    /// The last VM is declined when it is handed over.
    pub is_declined: bool,
    /// The last VM cannot be started after a failover.
    pub is_broken: bool,
}

/// A leader's in-memory state.
#[derive(Clone, Debug, Default)]
pub struct Owner {
    /// The run, what it has learned of the other half, and when it last got an answer.
    view: Option<(u64, PeerRun, u64)>,
    /// Orders that are decided and not committed yet.
    orders: Vec<(u64, RunAction)>,
    /// The VMs whose action was refused or had no effect, and is retried once time has passed.
    paused: Vec<Option<VmId>>,
}

#[derive(Clone)]
pub struct World {
    pub sites: Sites,
    pub guests: [[Guest; 2]; 2],
    pub owners: [Owner; 2],
    pub troubles: Troubles,
    pub now: u64,
    /// The event log, for failure messages.
    pub story: Vec<String>,
    ids: u128,
}

impl World {
    /// Both VMs are protected at home. The last one is off unless `both_run`.
    pub fn new(both_run: bool) -> Self {
        let mut sites = Sites::new().and(VMS[1], "app");
        sites.states.iter_mut().for_each(|state| state.cluster.level = Level::OWN);
        let at_home = [true, both_run].map(|runs| Guest { runs, is_wanted: runs, done_for: None, is_sent: true });
        let (owners, troubles) = Default::default();
        let guests = [at_home, Default::default()];
        let mut world = Self { sites, guests, owners, troubles, now: MINUTE, story: Vec::new(), ids: 1 << 64 };
        for at in 0..2 {
            world.change(at, SiteChange::Boot(VM, Boot { order: 1, port: None })).unwrap();
        }
        world
    }

    pub fn state(&self, at: usize) -> &State {
        &self.sites.states[at]
    }

    pub fn is_linked(&self) -> bool {
        !self.troubles.is_cut && self.troubles.is_dead == [false; 2]
    }

    pub fn fresh(&mut self) -> FailoverId {
        self.ids += 1 << 32;
        FailoverId(self.ids)
    }

    fn commit(&mut self, at: usize, command: Command) -> Result<(), Refusal> {
        let state = &mut self.sites.states[at];
        let position = landfall_proto::id::Position::new(0, state.applied.number() + 1);
        let proposal =
            landfall_proto::model::Proposal { request: None, at: UnixMillis(self.now), term: state.term(), command };
        state.apply(position, &proposal).map(drop)
    }

    pub fn change(&mut self, at: usize, change: SiteChange) -> Result<(), Refusal> {
        self.commit(at, Command::Site(Box::new(change)))
    }

    fn step(&mut self, at: usize, vm: VmId, step: FailoverStep) -> Result<(), Refusal> {
        self.commit(at, Command::Failover { vm, step: Box::new(step) })
    }

    /// The site loses its power.
    pub fn kill(&mut self, at: usize) {
        self.troubles.is_dead[at] = true;
        self.guests[at].iter_mut().for_each(|guest| guest.runs = false);
        self.owners[at] = Owner::default();
    }

    pub fn pass(&mut self, millis: u64) {
        self.now += millis;
        self.owners.iter_mut().for_each(|owner| owner.paused.clear());
    }

    fn rows(&self, vm: VmId) -> String {
        let mut sites = self.sites.clone();
        sites.vm = vm;
        sites.key()
    }

    /// The node of the VM `number` takes its next step. Returns whether anything has changed.
    pub fn node_acts(&mut self, at: usize, number: usize) -> bool {
        let (vm, guest, before) = (VMS[number], self.guests[at][number], self.sites.states.clone());
        if before[at].vm(vm).moves_in_as().is_some() {
            self.move_in(at, number);
            return guest != self.guests[at][number] || self.state(at).vm(vm).moves_in_as().is_none();
        }
        let steps = match before[at].vm(vm).primary() {
            Some(_) => self.of_primary(at, number),
            None => self.of_replica(at, number),
        };
        let is_linked = self.is_linked();
        let steps = steps.into_iter().filter(|(to, _)| *to == at || is_linked);
        let has_changed = steps.into_iter().any(|(to, step)| {
            let rows = self.rows(vm);
            self.step(to, vm, step).is_ok() && self.rows(vm) != rows
        });
        has_changed
            || guest != self.guests[at][number]
            || before[at].vm(vm).is_sent() != self.state(at).vm(vm).is_sent()
    }

    /// Shuts the guest down, or else commits the point of its images.
    fn move_in(&mut self, at: usize, number: usize) {
        let guest = &mut self.guests[at][number];
        if guest.runs {
            (guest.runs, guest.done_for) = (self.troubles.is_stubborn && number == 1, None);
        } else {
            self.change(at, SiteChange::History(VMS[number], HistoryStep::MoveIn(POINT))).unwrap();
        }
    }

    /// Whether the other site takes change sets of `vm`.
    fn flows(&self, at: usize, vm: VmId) -> bool {
        let there = self.state(1 - at);
        let is_taken = there.vm(vm).phase() == Phase::Receiving && !there.runs.awaits_start(vm);
        self.is_linked() && is_taken && self.state(at).vm(vm).is_sent() && self.state(at).vm(vm).rival().is_none()
    }

    /// Changes the guest of a primary, or else returns the steps to try, each with its site.
    fn of_primary(&mut self, at: usize, number: usize) -> Vec<(usize, FailoverStep)> {
        use FailoverStep::*;
        let (id, [here, there]) = (VMS[number], [at, 1 - at].map(|at| self.state(at).clone()));
        let (vm, from, flows) = (here.vm(id), here.cap().unwrap().clone(), self.flows(at, id));
        if let Some(primary) = vm.primary().filter(|primary| primary.sender.is_none()) {
            let claim =
                Command::AcquireSender { vm: id, member: Found::FOUNDER, epoch: primary.sender_epoch, down: false };
            self.commit(at, claim).unwrap();
            return Vec::new();
        }
        let (is_linked, troubles, guest) = (self.is_linked(), self.troubles, &mut self.guests[at][number]);
        guest.is_sent |= flows;
        guest.runs |= guest.is_wanted && !here.vm(id).is_locked();
        let mut steps = Vec::new();
        if let Some(departure) = vm.departure() {
            let (order, answer) = (departure.order, there.vm(id).hand_off(&from, departure.id, departure.order));
            let (id, replica, is_preparing) = (departure.id, there.vm(id).replica(), !vm.is_released());
            match departure.state {
                _ if guest.runs => guest.runs = troubles.is_stubborn && number == 1,
                _ if is_preparing && guest.done_for != Some(id) => guest.done_for = flows.then_some(id),
                _ if is_preparing => {
                    steps.extend((!is_release_blocked(&here, vm.id)).then_some((at, Release { id, point: POINT })))
                }
                _ if answer != HandOff::Open => {
                    steps.extend(
                        step_after_response(id, departure.state, answer).filter(|_| is_linked).map(|step| (at, step)),
                    );
                }
                DepartureState::Released(point)
                    if handover_request(&vm, departure) == Some(HandOffRequest::Take)
                        && !(troubles.is_declined && number == 1) =>
                {
                    steps
                        .extend(replica.map(|replica| (1 - at, Take { epoch: replica.epoch, id, order, from, point })));
                }
                _ => steps.push((1 - at, Decline { id, order, from })),
            }
        }
        match vm.rival() {
            Some(&Rival { id, keep: Some(Side::There), yielded: false, .. }) => {
                (guest.runs, guest.is_wanted) = (false, false);
                steps.push((at, Yielded { id }));
            }
            Some(rival) if is_linked && there.vm(id).is_failover_over(rival.id) => {
                steps.push((at, Merged { id: rival.id }))
            }
            Some(&Rival { id, keep: Some(Side::Here), .. }) => {
                steps.push((1 - at, Abandon { id, decided_there: true }))
            }
            _ => {}
        }
        steps
    }

    fn rival(&self, at: usize, vm: VmId) -> FailoverStep {
        let mut sites = self.sites.clone();
        sites.vm = vm;
        FailoverStep::Branch(Box::new(sites.rival(at)))
    }

    /// The same for a replica.
    fn of_replica(&mut self, at: usize, number: usize) -> Vec<(usize, FailoverStep)> {
        use FailoverStep::*;
        let (here, is_kept) = (self.state(at).clone(), self.state(1 - at).vm(VMS[number]).replica().is_some());
        let (vm, from) = (here.vm(VMS[number]), here.cap().unwrap().clone());
        let Some(failover) = vm.failover().filter(|failover| !failover.state.is_over()) else {
            self.guests[at][number] = Guest::default();
            let returned = vm.returning().map(|back| Returned { id: back.id });
            return returned
                .or(vm.failover().map(|over| Withdrawn { id: over.id }))
                .map(|step| (at, step))
                .into_iter()
                .collect();
        };
        let (id, branch, start) = (failover.id, failover.order.is_none(), here.vm(vm.id).start());
        let mut steps = Vec::from_iter(branch.then(|| (1 - at, self.rival(at, vm.id))));
        let (is_linked, is_broken) = (self.is_linked(), self.troubles.is_broken && number == 1);
        let guest = &mut self.guests[at][number];
        if guest.done_for != Some(id) && start != Starts::Later && !is_broken {
            (guest.done_for, guest.is_wanted) = (Some(id), start == Starts::Now);
        } else if guest.done_for == Some(id) && failover.state == FailoverState::Reversing {
            let back = landfall_proto::model::Return { id, point: POINT, branch };
            steps.push((1 - at, Return { back, parent: failover.parent, from }));
            let is_under = self.sites.states[1 - at].vm(vm.id).lineage() == Some(id);
            steps.extend((is_linked && is_kept && is_under).then_some((at, Reversed { id })));
        }
        guest.runs = guest.is_wanted;
        steps
    }

    fn signs(&self, at: usize, number: usize) -> Signs {
        let (vm, guest) = (self.state(at).vm(VMS[number]), self.guests[at][number]);
        let trouble = |code: &str| Some(run_error(code, "it fails", "mend it"));
        let (step, fault) = match (vm.departure(), vm.failover()) {
            _ if guest.runs && (vm.departure().is_some() || self.state(at).vm(vm.id).moves_in_as().is_some()) => {
                (Step::Stopping, trouble("still_running").filter(|_| self.troubles.is_stubborn))
            }
            (Some(departure), _) if guest.done_for == Some(departure.id) => (Step::Held, None),
            (Some(_), _) => (Step::Sending, None),
            (_, Some(one)) if guest.done_for != Some(one.id) => {
                (Step::Starting, trouble("start_failed").filter(|_| self.troubles.is_broken && number == 1))
            }
            (_, Some(_)) => (if guest.runs { Step::Running } else { Step::Stopped }, None),
            _ => (Step::None, None),
        };
        let unsent = trouble("not_sent").filter(|_| vm.is_sent() && vm.rival().is_none() && !self.flows(at, vm.id));
        Signs {
            step: step.word().to_owned(),
            running: Some(guest.runs),
            is_sent: guest.is_sent && self.flows(at, vm.id),
            fault: fault.or(unsent),
            written_percent: Some(100),
            guest: GuestSigns::Answers("guest agent".to_owned()),
            ..Signs::default()
        }
    }

    /// The leader fetches the other site's half of the run. Returns true if it has changed.
    pub fn owner_asks(&mut self, at: usize) -> bool {
        let Some((number, run)) = self.state(at).runs.active().next() else { return false };
        let known = self.owners[at].view.clone().filter(|(of, ..)| *of == number);
        let heard = known.as_ref().filter(|_| !self.is_linked()).map_or(self.now, |(.., heard)| *heard);
        let other = match self.state(1 - at).runs.half(self.state(at).cap().unwrap(), run.token) {
            _ if !self.is_linked() => PeerRun::Silent(self.now - heard),
            Some((_, half)) => PeerRun::Half(Box::new(half.clone())),
            None => PeerRun::Missing,
        };
        let is_new = known.is_none_or(|(_, known, _)| known != other);
        self.owners[at].view = Some((number, other, heard));
        is_new
    }

    fn decide<T>(&self, at: usize, number: u64, ask: impl FnOnce(&RunContext<'_>) -> T) -> Option<T> {
        let (state, signs) = (self.state(at), (0..2).map(|number| (VMS[number], self.signs(at, number))).collect());
        let run = state.runs.get(&number).filter(|run| run.ended_at.is_none())?;
        let view = self.owners[at].view.as_ref().filter(|(of, ..)| *of == number && run.goal.has_two_halves());
        let (other, live) = (view.map_or(&PeerRun::Silent(0), |(_, other, _)| other), [Found::FOUNDER].into());
        Some(ask(&RunContext {
            state,
            run,
            signs: &signs,
            peer_run: other,
            live: &live,
            now: UnixMillis(self.now),
            minute_ms: MINUTE,
        }))
    }

    /// The leader decides for each VM that has no pending action. Returns true if there are new actions.
    pub fn owner_decides(&mut self, at: usize) -> bool {
        let Some((number, _)) = self.state(at).runs.active().next() else { return false };
        let mut orders = self.decide(at, number, |situation| situation.due_actions()).unwrap();
        let owner = &mut self.owners[at];
        orders.retain(|new| {
            !owner.paused.contains(&new.vm()) && owner.orders.iter().all(|(_, old)| old.vm() != new.vm())
        });
        owner.orders.extend(orders.iter().map(|order| (number, order.clone())));
        !orders.is_empty()
    }

    /// The leader executes one pending action, however outdated it is.
    pub fn owner_commits(&mut self, at: usize, choice: usize) -> bool {
        let orders = &mut self.owners[at].orders;
        let Some(place) = choice.checked_rem(orders.len()) else { return false };
        let (number, order) = orders.remove(place);
        let (vm, before) = (order.vm(), self.state(at).clone());
        if let Err(refusal) = self.carry_out(at, number, order) {
            let row = vm.and_then(|vm| before.runs.get(&number)?.row(vm));
            if let Some(order) =
                row.and_then(|row| self.decide(at, number, |situation| situation.handle_refusal(row, &refusal))?)
            {
                drop(self.carry_out(at, number, order));
            }
            self.owners[at].paused.push(vm);
        }
        true
    }

    fn carry_out(&mut self, at: usize, number: u64, order: RunAction) -> Result<(), Refusal> {
        let state = self.state(at).clone();
        let Some(run) = state.runs.get(&number).filter(|run| run.ended_at.is_none()) else { return Ok(()) };
        let row = order.vm().map(|vm| run.row(vm).unwrap());
        let told = match &order {
            RunAction::Advance(vm, progress, _) => format!("{:?} of {}", progress.step, vm.0.as_u128()),
            RunAction::Cancel(why) => format!("Cancel {:?}", why.as_ref().map(|why| &why.code)),
            order => format!("{order:?}"),
        };
        self.story.push(format!("{at}: {told}"));
        let (progress, step) = match order {
            RunAction::Release => return self.change(at, SiteChange::Release(number)),
            RunAction::Cancel(why) => return self.change(at, SiteChange::Cancel(number, why)),
            RunAction::End => return self.change(at, SiteChange::End(number)),
            RunAction::Advance(_, progress, step) => (*progress, step),
            RunAction::Start(vm) => {
                let epoch = state.vm(vm).replica().ok_or_else(|| crate::vms::verb::no_replica_error(vm))?.epoch;
                let (id, if_died) = (self.fresh(), Default::default());
                let unplanned = FailoverStep::Unplanned { epoch, id, point: POINT, loss: Loss::default(), if_died };
                (row.unwrap().progress.at(RunStep::Starting, UnixMillis(self.now)), Some(unplanned))
            }
            RunAction::Reverse(vm) => {
                let failover = state.vm(vm).failover();
                if let Some(id) = failover.filter(|one| one.order.is_none()).map(|one| one.id) {
                    let silent = Refusal::new(Class::Unreachable, "peer_unreachable", "it does not answer");
                    self.is_linked().then_some(()).ok_or(silent)?;
                    self.step(1 - at, vm, self.rival(at, vm))?;
                    self.step(1 - at, vm, FailoverStep::Resolve { id, keep: Side::There })?;
                }
                (row.unwrap().progress.clone(), failover.map(|failover| FailoverStep::Reverse { id: failover.id }))
            }
            RunAction::HandOver(..)
            | RunAction::Restart(..)
            | RunAction::Verify(_)
            | RunAction::Reroute(_)
            | RunAction::Steps(_) => {
                panic!("two sites of one host, and neither drill nor steps")
            }
        };
        let (vm, from) = row.map(|row| (row.vm, row.progress.step)).unwrap();
        self.change(
            at,
            SiteChange::Advance { run: number, vm, from, progress: Box::new(progress), step: step.map(Box::new) },
        )
    }
}
