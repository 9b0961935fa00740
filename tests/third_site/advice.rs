//! The commands that the sites advise, and the check that they lead back to normal once faults stop.
//!
//! Each piece of advice depends only on what the remaining sites can show. Where an operator must choose a version,
//! every choice is followed.

use crate::fingerprint::{FingerprintSet, fingerprint};
use crate::messages::CHANNELS;
use crate::properties::{Failure, Violation, checked_step};
use crate::rules::Rules;
use crate::world::Site::{Far, Home, Near};
use crate::world::{Channel, History, NONE, Row, Site, Step, World};

/// The most commands that a recovery may need. Advice that goes in a circle exceeds it.
const COMMANDS_MAX: usize = 7;

/// The most rounds of messages after a command. Sites that keep undoing each other's changes exceed it.
const ROUNDS_MAX: usize = 6;

pub struct Operator {
    rules: Rules,
    /// The states from which the advice is known to work.
    recoverable: FingerprintSet,
    steps: Vec<Step>,
}

impl Operator {
    pub fn new(rules: Rules) -> Self {
        Self { rules, recoverable: FingerprintSet::default(), steps: Vec::new() }
    }

    /// Follows the advice from `world`. Messages under way are lost, because the search also visits their deliveries.
    pub fn recover(&mut self, world: &World) -> Result<(), Failure> {
        let mut world = World { backup: None, ..*world };
        world.empty_network();
        // The remedy for a Far that lies begins with `peer remove Far` at both other sites.
        world.is_lost[Far as usize] |= world.history.has_far_lied;
        // The search has judged the history so far. Forgetting it lets many states share one recovery.
        world.history = History { ended: world.history.ended, may_roll_back: true, ..History::default() };
        self.steps.clear();
        self.follow(world, COMMANDS_MAX).map_err(|violation| Failure { violation, steps: self.steps.clone() })
    }

    fn follow(&mut self, start: World, commands_left: usize) -> Result<(), Violation> {
        let unsettled = fingerprint(&start);
        if self.recoverable.contains(&unsettled) {
            return Ok(());
        }
        let world = self.settle(start)?;
        if start.sites.home.is_overwritten && world.claim(Home) != NONE {
            checked_step(&world, Step::Deliver(Channel::FirstHop), self.rules).ok_or(Violation::Stuck)??;
            let is_refusing_rows = world.sites.home.destination == Far && world.replica(Far).mark != NONE;
            if is_refusing_rows {
                return Err(Violation::Stuck);
            }
        }
        let settled = fingerprint(&world);
        if !self.recoverable.contains(&settled) {
            let commands = advice(&world, self.rules);
            if commands.is_empty() {
                self.check_normal(&world)?;
            }
            let taken = self.steps.len();
            for command in commands {
                self.steps.truncate(taken);
                self.steps.push(command);
                let next = checked_step(&world, command, self.rules).ok_or(Violation::Stuck)??;
                self.follow(next, commands_left.checked_sub(1).ok_or(Violation::Stuck)?)?;
            }
            self.recoverable.insert(settled);
        }
        self.recoverable.insert(unsettled);
        Ok(())
    }

    /// Delivers messages until none changes anything.
    fn settle(&mut self, mut world: World) -> Result<World, Violation> {
        for _ in 0..ROUNDS_MAX {
            let taken = self.steps.len();
            for step in [Step::End(Near), Step::End(Far), Step::HandBack(Near), Step::HandBack(Far)] {
                self.try_step(&mut world, step)?;
            }
            for channel in CHANNELS {
                self.try_step(&mut world, Step::Deliver(channel))?;
            }
            if self.steps.len() == taken {
                return Ok(world);
            }
        }
        Err(Violation::Stuck)
    }

    fn try_step(&mut self, world: &mut World, step: Step) -> Result<(), Violation> {
        match checked_step(world, step, self.rules) {
            Some(Ok(next)) if next.sites == world.sites => *world = next,
            Some(result) => {
                self.steps.push(step);
                *world = result?;
            }
            None => {}
        }
        Ok(())
    }

    /// Checks that one version runs and, unless Home is lost, that its next write reaches every remaining site.
    fn check_normal(&mut self, world: &World) -> Result<(), Violation> {
        let running = [Home, Near, Far].iter().filter(|site| world.claim(**site) != NONE).count();
        let has_usable_home = world.exists(Home) && !world.sites.home.is_overwritten;
        if running == 0 && !has_usable_home && failover_site(world).is_none() {
            return Ok(());
        }
        if running != 1 {
            return Err(Violation::Stuck);
        }
        if !world.exists(Home) {
            return Ok(());
        }
        self.steps.push(Step::Write(Home));
        let world = checked_step(world, Step::Write(Home), self.rules).ok_or(Violation::Stuck)??;
        let world = self.settle(world)?;
        let is_current = |site| !world.exists(site) || world.replica(site).newest == world.sites.home.disk;
        if is_current(Near) && is_current(Far) { Ok(()) } else { Err(Violation::Stuck) }
    }
}

/// Returns the site at which to fail over if no version can run.
fn failover_site(world: &World) -> Option<Site> {
    let first = if world.exists(Home) { world.sites.home.destination } else { Near };
    [first, first.other()].into_iter().find(|site| world.exists(*site) && world.replica(*site).newest != NONE)
}

/// Returns the commands of which the operator must enter one.
fn advice(world: &World, rules: Rules) -> Vec<Step> {
    let home = &world.sites.home;
    let failed_over: Vec<Site> = [Near, Far].into_iter().filter(|site| world.claim(*site) != NONE).collect();
    match failed_over[..] {
        [] if !world.exists(Home) || home.is_overwritten => Vec::from_iter(failover_site(world).map(Step::FailOver)),
        [] => Vec::from_iter(advice_without_failover(world)),
        [_] if !world.exists(Home) => Vec::new(),
        _ if !world.exists(Home) => vec![Step::Yield(Near), Step::Yield(Far)],
        [site] if world.may_fail_back(site, rules) => vec![Step::FailBack(site)],
        _ => failed_over.into_iter().chain((!home.is_overwritten).then_some(Home)).map(Step::Keep).collect(),
    }
}

fn advice_without_failover(world: &World) -> Option<Step> {
    let home = &world.sites.home;
    let destination = if world.exists(Near) { Near } else { Far };
    if home.is_barred() {
        Some(Step::Keep(Home))
    } else if home.run == NONE {
        Some(Step::Start)
    } else if world.exists(destination) && (home.destination != destination || home.row == Row::Off) {
        Some(Step::Protect(destination))
    } else if world.exists(Far) && world.replica(Far).mark != NONE {
        Some(Step::ClearMark)
    } else {
        None
    }
}
