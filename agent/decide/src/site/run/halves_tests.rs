//! Model-checks both sites' halves of a run. Link failures, site failures and cancellations are injected at every step,
//! in a seeded order of events.
//!
//! No VM runs at both sites unless an operator chose that, every run ends, and each advised command is accepted.

use landfall_api::shapes::site::SiteAction;

use super::world_tests::{MINUTE, Owner, VMS, World};
use super::*;

/// A fault or operator action that is injected into a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disruption {
    Cut,
    Death(usize),
    Cancel(usize),
    /// Another host becomes the leader.
    NewOwner(usize),
    /// The other site dies, and an operator fails over at once.
    Failover(usize),
    Stubborn,
    Declined,
    Broken,
}

const DISRUPTIONS: [Disruption; 12] = {
    use Disruption::*;
    [
        Cut,
        Death(0),
        Death(1),
        Cancel(0),
        Cancel(1),
        NewOwner(0),
        NewOwner(1),
        Failover(0),
        Failover(1),
        Stubborn,
        Declined,
        Broken,
    ]
};

/// The scenario with which a history starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scenario {
    Move,
    /// The site that the VMs leave never commits its half.
    HalfMove,
    Failover,
    FailbackOfMove,
    FailbackOfFailover,
    /// The VMs have moved away, and were failed over to their home.
    FailbackAtHome,
}

/// Longer than all timeouts of a run together.
const SETTLE_TIME: u64 = 45 * MINUTE;

/// A violated invariant: its kind and the details.
type Violation = (String, String);

#[derive(Clone)]
struct History {
    world: World,
    seed: u64,
    both_run: bool,
    has_failed_over: bool,
}

impl History {
    fn draw(&mut self, below: usize) -> usize {
        self.seed = self.seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.seed >> 33) as usize % below
    }

    fn require(&self, holds: bool, kind: &str) -> Result<(), Violation> {
        if holds {
            return Ok(());
        }
        let phases = VMS.map(|vm| [0, 1].map(|at| self.world.state(at).vm(vm).phase()));
        Err((kind.to_owned(), format!("{phases:?} after {}", self.world.story.join(", "))))
    }

    fn accepted(&self, what: &str, answer: Result<(), Refusal>) -> Result<(), Violation> {
        answer.or_else(|refusal| self.require(false, &format!("{what} is advised, and refused: {}", refusal.code)))
    }

    /// Executes one enabled event. Returns false if there is none.
    fn step(&mut self) -> Result<bool, Violation> {
        let (first, choice) = (self.draw(10), self.draw(2));
        let world = &mut self.world;
        let has_moved = (first..first + 10).any(|event| match (event % 2, event % 10 / 2) {
            (at, _) if world.troubles.is_dead[at] => false,
            (at, 2) => world.owner_asks(at),
            (at, 3) => world.owner_decides(at),
            (at, 4) => world.owner_commits(at, choice),
            (at, number) => world.node_acts(at, number),
        });
        for (number, vm) in VMS.into_iter().enumerate() {
            let runs = self.world.guests.map(|site| site[number].runs);
            let is_branch = |at| self.world.state(at).vm(vm).failover().is_some_and(|one| one.order.is_none());
            self.require(runs != [true; 2] || (self.has_failed_over && (0..2).any(is_branch)), "a VM runs twice")?;
            let may_run = number == 0 || self.both_run || self.has_failed_over;
            self.require(may_run || runs == [false; 2], "a VM that was off has started")?;
        }
        Ok(has_moved)
    }

    fn has_run(&self, at: usize) -> bool {
        !self.world.troubles.is_dead[at] && self.world.state(at).runs.active().next().is_some()
    }

    /// Advances time by `millis`, or until no run is active.
    fn run_for(&mut self, millis: u64) -> Result<(), Violation> {
        let (until, mut pause) = (self.world.now + millis, MINUTE / 8);
        loop {
            for count in 0.. {
                self.require(count < 1000, "the agents never come to rest")?;
                if !self.step()? {
                    break;
                }
            }
            if self.world.now >= until || !(0..2).any(|at| self.has_run(at)) {
                return Ok(());
            }
            self.world.pass(pause.min(until - self.world.now));
            pause = (2 * pause).min(3 * MINUTE);
        }
    }

    fn open(scenario: Scenario, both_run: bool) -> Self {
        let mut history = Self { world: World::new(both_run), seed: 1, both_run, has_failed_over: false };
        match scenario {
            Scenario::Move | Scenario::FailbackOfMove => history.world.begin(0, Goal::Move).unwrap(),
            Scenario::FailbackAtHome => {
                history.world.begin(0, Goal::Move).unwrap();
                history.run_for(SETTLE_TIME).unwrap();
                history.inject(Disruption::Failover(0)).unwrap();
            }
            Scenario::HalfMove => drop(history.world.begin_arriving(0, Goal::Move).unwrap()),
            Scenario::Failover | Scenario::FailbackOfFailover => history.inject(Disruption::Failover(1)).unwrap(),
        }
        if matches!(scenario, Scenario::FailbackOfMove | Scenario::FailbackOfFailover | Scenario::FailbackAtHome) {
            history.run_for(SETTLE_TIME).unwrap();
            history.heal().unwrap();
            history.world.story.clear();
            history.world.begin(0, Goal::Failback).unwrap();
        }
        history
    }

    fn inject(&mut self, disruption: Disruption) -> Result<(), Violation> {
        let world = &mut self.world;
        world.story.push(format!("{disruption:?}!"));
        match disruption {
            Disruption::Cut => world.troubles.is_cut = true,
            Disruption::Death(at) => world.kill(at),
            Disruption::Cancel(at) | Disruption::Failover(at) if world.troubles.is_dead[at] => {}
            Disruption::Cancel(at) => drop(world.cancel(at)),
            Disruption::NewOwner(at) => world.owners[at] = Owner::default(),
            Disruption::Failover(at) => {
                if !world.troubles.is_cut {
                    world.kill(1 - at);
                }
                self.has_failed_over |= world.fail_over(at).is_ok();
            }
            Disruption::Stubborn => world.troubles.is_stubborn = true,
            Disruption::Declined => world.troubles.is_declined = true,
            Disruption::Broken => world.troubles.is_broken = true,
        }
        self.check_refusals()
    }

    /// Checks that a command refused because of an active run advises `site cancel` only if that would succeed.
    fn check_refusals(&self) -> Result<(), Violation> {
        for at in (0..2).filter(|at| self.has_run(*at)) {
            let refusal = self
                .world
                .state(at)
                .vm_records()
                .refuse_run(self.world.state(1 - at).cap().unwrap(), Goal::Drill)
                .unwrap_err();
            let answer = self.world.clone().cancel(at);
            // The other site may have released the VMs a moment ago.
            let is_known_here = self
                .world
                .state(at)
                .runs
                .active()
                .any(|(_, run)| self.world.state(at).vm_records().refuse_released(run).is_err());
            if refusal.remedy.is_some_and(|remedy| remedy.contains("site cancel")) && is_known_here {
                self.accepted("`site cancel`", answer)?;
            }
        }
        Ok(())
    }

    /// Checks the state under persistent faults. A run may still wait only if that is harmless and it can be canceled.
    fn check_persistent_faults(&mut self) -> Result<(), Violation> {
        for at in (0..2).filter(|at| !self.world.troubles.is_dead[*at]) {
            let mut other = self.clone();
            if self.world.due_for_site(at) == Some(SiteAction::Failover) {
                let answer = other.world.fail_over(at);
                other.accepted("`site failover`", answer)?;
                other.has_failed_over = true;
            } else if let Some((_, run)) = self.world.state(at).runs.active().next() {
                let holds = !run.arrives && run.taking_part().any(|row| row.progress.step >= RunStep::Stopping);
                self.require(!holds, "a run keeps VMs off for ever")?;
                let answer = other.world.cancel(at);
                other.accepted("`site cancel` of a run that waits", answer)?;
            }
            other.run_for(SETTLE_TIME)?;
            other.require(!other.has_run(at), "a run never ends while the troubles last")?;
        }
        Ok(())
    }

    fn heal(&mut self) -> Result<(), Violation> {
        self.world.story.push("healed".to_owned());
        let was_dead = std::mem::take(&mut self.world.troubles).is_dead;
        // A host starts its VMs before its site has an owner again. The first step may only claim the sender's role.
        for at in (0..2).filter(|at| was_dead[*at]) {
            for number in [0, 1, 0, 1] {
                self.world.node_acts(at, number);
            }
        }
        self.run_for(SETTLE_TIME)?;
        self.require(!(0..2).any(|at| self.has_run(at)), "a run never ends")
    }

    /// Follows `site status`, and else `failover status`, until every VM is protected.
    fn follow_advice(&mut self) -> Result<(), Violation> {
        for _ in 0..12 {
            let first = self.draw(2);
            let answer = match [first, 1 - first]
                .into_iter()
                .find(|at| self.world.due_for_site(*at) == Some(SiteAction::Failback))
            {
                Some(at) => Some(("`site failback`", self.world.begin(at, Goal::Failback))),
                None => {
                    (0..4).find_map(|one| self.world.follow_vm(one % 2, VMS[one / 2])).map(|is| ("a VM's step", is))
                }
            };
            let Some((what, answer)) = answer else { break };
            self.accepted(what, answer)?;
            self.heal()?;
        }
        self.require(VMS.into_iter().all(|vm| self.world.is_protected(vm)), "the advice does not protect every VM")?;
        let runs = |number: usize| self.world.guests.iter().any(|site| site[number].runs);
        self.require(self.has_failed_over || (runs(0) && runs(1) == self.both_run), "a VM runs nowhere")
    }

    /// Injects `disruption` now, and in half of the histories a second fault some steps later.
    fn run_with(mut self, disruption: Disruption) -> Result<(), Violation> {
        self.inject(disruption)?;
        if self.draw(2) == 0 {
            for _ in 0..self.draw(25) {
                if !self.step()? {
                    self.world.pass(MINUTE / 2);
                }
            }
            let second = DISRUPTIONS[self.draw(DISRUPTIONS.len())];
            self.inject(second)?;
        }
        let lasts = [MINUTE / 4, 3 * MINUTE, SETTLE_TIME][self.draw(3)];
        self.run_for(lasts)?;
        if lasts == SETTLE_TIME {
            self.check_persistent_faults()?;
        }
        self.heal()?;
        self.follow_advice()
    }
}

/// Injects each fault at each step of the run, and asserts that no invariant is violated.
fn explore(scenario: Scenario) {
    let rounds = if std::env::var_os("LANDFALL_LONG").is_some() { 40 } else { 1 };
    let (mut wrong, mut count) = (BTreeMap::<String, String>::new(), 0);
    for round in 0..rounds {
        let mut calm = History {
            seed: round,
            ..History::open(scenario, (round % 2 == 0) != (scenario == Scenario::FailbackOfMove))
        };
        while (0..2).any(|at| calm.has_run(at)) {
            for disruption in DISRUPTIONS {
                count += 1;
                if let Err((kind, details)) = (History { seed: count, ..calm.clone() }).run_with(disruption) {
                    let known = wrong.entry(kind).or_insert_with(|| details.clone());
                    *known = std::cmp::min_by_key(known.clone(), details, String::len);
                }
            }
            if !calm.step().unwrap() {
                calm.world.pass(MINUTE / 2);
            }
        }
        let ended = |at: usize| calm.world.state(at).runs.values().last().is_none_or(|run| !run.has_failed());
        assert_eq!(ended(0) && ended(1), scenario != Scenario::HalfMove, "{:?}", calm.world.story);
    }
    assert!(wrong.is_empty() && count >= 50, "in {count} histories: {wrong:#?}");
}

#[test]
fn planned_site_failover_tolerates_every_injected_fault_at_every_step() {
    explore(Scenario::Move);
    explore(Scenario::HalfMove);
}

#[test]
fn site_failover_survives_every_fault_at_every_step() {
    explore(Scenario::Failover);
}

#[test]
fn site_failback_survives_every_fault_at_every_step() {
    explore(Scenario::FailbackOfMove);
    explore(Scenario::FailbackOfFailover);
    explore(Scenario::FailbackAtHome);
}
