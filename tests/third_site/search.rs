//! The breadth-first search over all orders of steps.

use std::collections::VecDeque;
use std::collections::hash_map::Entry;

use crate::advice::Operator;
use crate::fingerprint::{FingerprintMap, fingerprint};
use crate::messages::CHANNELS;
use crate::properties::{Failure, checked_step};
use crate::rules::Rules;
use crate::world::Site::{Far, Home, Near};
use crate::world::{Lie, Step, World};

/// Which faults a search includes, besides silence and lost messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Faults {
    None,
    /// Late and repeated messages, and late answers about claims.
    Delays,
    /// Sites that are restored from backups, and `cluster recover`.
    Backups,
    Lies,
    /// Sites that never return.
    Losses,
    All,
}

pub struct Search<'a> {
    pub rules: Rules,
    /// The steps from the steady state to the start of the search.
    pub prefix: &'a [Step],
    /// How many commands and faults may follow. Deliveries and starts at Home are free.
    pub budget: u8,
    pub faults: Faults,
    /// Whether to follow the advice from every state.
    pub checks_advice: bool,
}

/// For each visit of a state but the first: the number of the previous visit, and the step from there.
type Visits = Vec<Option<(u32, Step)>>;

impl Search<'_> {
    /// Returns the number of distinct states, or the violation with the fewest steps.
    pub fn run(&self) -> Result<usize, Failure> {
        let start = self.start()?;
        let steps = self.steps();
        let mut operator = Operator::new(self.rules);
        let mut budgets: FingerprintMap<u8> = FingerprintMap::default();
        let mut visits = vec![None];
        let mut queue = VecDeque::from([(start, self.budget)]);
        budgets.insert(fingerprint(&start), self.budget);
        let mut index = 0;
        while let Some((world, budget)) = queue.pop_front() {
            if self.checks_advice
                && let Err(failure) = operator.recover(&world)
            {
                return Err(self.trace(&visits, index, failure));
            }
            // Until then, a lost site is like a silent one. So the search may place all losses at the end.
            let has_lost = !(world.exists(Home) && world.exists(Near) && world.exists(Far));
            for &(step, cost) in &steps {
                if cost > budget {
                    break;
                }
                if has_lost && !matches!(step, Step::Lose(_)) {
                    continue;
                }
                let next = match checked_step(&world, step, self.rules) {
                    None => continue,
                    Some(Ok(next)) if next == world => continue,
                    Some(Ok(next)) => next,
                    Some(Err(violation)) => {
                        return Err(self.trace(&visits, index, Failure { violation, steps: vec![step] }));
                    }
                };
                let budget = budget - cost;
                // A state is visited again only if more steps can follow it than before.
                match budgets.entry(fingerprint(&next)) {
                    Entry::Occupied(known) if *known.get() >= budget => continue,
                    entry => _ = entry.insert_entry(budget),
                }
                visits.push(Some((index, step)));
                queue.push_back((next, budget));
            }
            index += 1;
        }
        Ok(budgets.len())
    }

    fn start(&self) -> Result<World, Failure> {
        let mut world = World::steady();
        for (index, &step) in self.prefix.iter().enumerate() {
            let next = checked_step(&world, step, self.rules).expect("each step of the prefix is possible");
            world = next.map_err(|violation| Failure { violation, steps: self.prefix[..=index].to_vec() })?;
        }
        Ok(world)
    }

    /// Returns all steps with their costs, the free ones first.
    fn steps(&self) -> Vec<(Step, u8)> {
        let at_replicas =
            |steps: &[fn(_) -> Step]| steps.iter().flat_map(|step| [Near, Far].map(step)).collect::<Vec<_>>();
        let mut free = Vec::from(CHANNELS.map(Step::Deliver));
        free.extend(at_replicas(&[Step::End, Step::HandBack]));
        free.push(Step::Start);
        let mut paid = vec![Step::Write(Home), Step::Stop, Step::PlannedFailover, Step::Keep(Home)];
        paid.extend(at_replicas(&[Step::Write, Step::FailOver, Step::Cancel, Step::Yield, Step::Keep]));
        paid.extend(at_replicas(&[Step::FailBack, Step::Protect]));
        paid.extend([Step::ClearMark, Step::ExtendOff, Step::TakeOver]);
        let includes = |faults| self.faults == faults || self.faults == Faults::All;
        if includes(Faults::Delays) {
            free.extend([Step::DeliverLate, Step::Answer, Step::Alert]);
            paid.extend(CHANNELS.map(Step::Delay));
            paid.extend([Step::Ask(Home, Near), Step::Ask(Near, Home), Step::Ask(Far, Near)]);
        }
        if includes(Faults::Backups) {
            paid.extend([Step::BackUp, Step::Recover]);
            paid.extend([Home, Near, Far].map(Step::Restore));
        }
        if includes(Faults::Lies) {
            paid.extend([Lie::Failover, Lie::Over, Lie::Choice].map(Step::Lie));
        }
        if includes(Faults::Losses) {
            paid.extend([Home, Near, Far].map(Step::Lose));
        }
        free.into_iter().map(|step| (step, 0)).chain(paid.into_iter().map(|step| (step, 1))).collect()
    }

    /// Puts the steps that lead to the visit `index` before those of `failure`.
    fn trace(&self, visits: &Visits, mut index: u32, mut failure: Failure) -> Failure {
        while let Some((previous, step)) = visits[index as usize] {
            failure.steps.insert(0, step);
            index = previous;
        }
        failure.steps.splice(0..0, self.prefix.iter().copied());
        failure
    }
}
