//! The safety properties. They judge each step by its effect and by the true history, not by the sites' records.

use std::fmt;

use crate::rules::Rules;
use crate::world::Site::{Far, Home, Near};
use crate::world::{Channel, Lie, Message, NONE, Row, Step, World};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Violation {
    /// Two sites run the VM, and one of them does not ask for the other's claims (R25).
    UnreportedSplitBrain,
    /// A split-brain alert, although the other site answered while the asking site had no claim.
    FalseAlert,
    /// Far would accept change sets from both Home and Near (R25).
    TwoSenders,
    /// A write left Far's newest point, and is in no hold or branch there (R25). `--extend-to off` discards the replica
    /// by name, but not the only saved copy of a failover.
    SilentLoss,
    /// Far's newest point lost the writes of a failover at Near that nobody has ended or decided against. A hold is not
    /// enough: it expires, and a failover at Far would start from the wrong version.
    FailoverDisplaced,
    /// Far went back to an older state of Home's version, without a late message, a restore or a takeover.
    NeedlessRollback,
    /// Home's row stopped the forwarding of a failover that has marked Far.
    ForwardingStopped,
    /// While Near is the destination, Far stopped the first hop or a VM elsewhere (R25), or a failback left the VM off.
    FarInterferes,
    /// Home may start its version, although a failover is running that Home has heard of or chosen, or that has won
    /// against one which barred Home.
    LoserMayStart,
    /// A choice at Home kept overwritten disks, or stopped a failover that it was not made against.
    WrongVersionStopped,
    /// The advice does not end with one running version and current replicas, or a failback leaves the VM unreplicated.
    Stuck,
}

/// A violation, and the steps that lead to it.
#[derive(Debug)]
pub struct Failure {
    pub violation: Violation,
    pub steps: Vec<Step>,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} after {:?}", self.violation, self.steps)
    }
}

/// Takes `step` and checks it. Returns `None` if the step is impossible.
pub fn checked_step(before: &World, step: Step, rules: Rules) -> Option<Result<World, Violation>> {
    let mut after = *before;
    after.take(step, rules)?;
    record_failovers(before, step, &mut after);
    record_knowledge(before, step, &mut after);
    let violation = far_violation(before, step, &after, rules).or_else(|| run_violation(before, step, &after, rules));
    (after.held, after.branched) = (NONE, NONE);
    Some(match violation {
        Some(violation) => Err(violation),
        None => Ok(after),
    })
}

fn record_failovers(before: &World, step: Step, after: &mut World) {
    let (near, far) = (after.claim(Near), after.claim(Far));
    let history = &mut after.history;
    match step {
        Step::FailOver(Near) | Step::PlannedFailover => {
            history.undecided |= near;
            history.unsaved |= near;
        }
        Step::Cancel(_) | Step::Yield(_) | Step::End(_) | Step::HandBack(_) => {
            let ended = (before.claim(Near) | before.claim(Far)) & !(near | far);
            // A failback from Far brings home the writes that Far had from Near.
            let settled = if step == Step::HandBack(Far) { before.replica(Far).newest } else { ended };
            history.ended |= ended;
            history.undecided &= !settled;
            history.unsaved &= !settled;
        }
        Step::ClearMark => {
            history.undecided &= !before.replica(Far).newest;
            history.unsaved &= !after.held;
        }
        Step::TakeOver => {
            // The failover's writes are now part of Home's version, and reach Far as such.
            history.undecided &= !after.sites.home.disk;
            history.unsaved &= !after.sites.home.disk;
            history.may_roll_back = true;
        }
        Step::DeliverLate | Step::Restore(_) | Step::Recover => history.may_roll_back = true,
        Step::Lie(_) => history.has_far_lied = true,
        _ => {}
    }
}

fn record_knowledge(before: &World, step: Step, after: &mut World) {
    let running = after.claim(Near) | after.claim(Far);
    let destination = after.claim(after.sites.home.destination);
    let history = &mut after.history;
    match step {
        Step::Deliver(Channel::ReportFrom(site)) => history.known |= before.claim(site) & !history.ended,
        Step::PlannedFailover => history.known |= destination,
        Step::Keep(winner) => {
            (history.known, history.chosen) = (before.claim(winner), before.claim(winner));
            history.preferred = NONE;
        }
        Step::Yield(loser) if before.sites.home.bars[loser as usize] == before.claim(loser) => {
            history.preferred = before.claim(loser.other());
        }
        Step::TakeOver => history.known &= !destination,
        Step::Restore(Home) => (history.known, history.preferred) = (NONE, NONE),
        Step::Recover => (history.known, history.preferred) = (destination & !history.ended, NONE),
        // A new failover supersedes the choice, a restored site forgets it, and `End` applies Home's own.
        Step::FailOver(_) | Step::Restore(_) | Step::End(_) => history.preferred = NONE,
        // Nothing can protect Far's own version from Far.
        Step::Lie(Lie::Over) => history.preferred = NONE,
        _ => {}
    }
    if history.has_far_lied {
        history.known &= !before.claim(Far);
    }
    history.known &= running;
    history.preferred &= running;
    history.chosen &= running;
}

fn far_violation(before: &World, step: Step, after: &World, rules: Rules) -> Option<Violation> {
    if after.far_accepts(Near, rules) && after.far_accepts(Home, rules) {
        return Some(Violation::TwoSenders);
    }
    let (old, new) = (before.replica(Far), after.replica(Far));
    let is_row = match step {
        Step::DeliverLate => matches!(before.delayed, Some(Message::Row(..))),
        _ => matches!(step, Step::Deliver(Channel::RowTo(_))),
    };
    if is_row && forwards_failover(before, rules) && !forwards_failover(after, rules) {
        return Some(Violation::ForwardingStopped);
    }
    let removed = old.newest & !new.newest;
    if removed == NONE || step == Step::Restore(Far) {
        return None;
    }
    let is_discarded = is_row && old.failover.id == NONE && removed & after.history.unsaved == NONE;
    let is_home_version = old.newest & !before.sites.home.disk == NONE;
    if removed & !(after.held | after.branched) != NONE && !is_discarded {
        Some(Violation::SilentLoss)
    } else if removed & after.history.undecided != NONE {
        Some(Violation::FailoverDisplaced)
    } else if step == Step::Deliver(Channel::SecondHop) && is_home_version && !after.history.may_roll_back {
        Some(Violation::NeedlessRollback)
    } else {
        None
    }
}

fn forwards_failover(world: &World, rules: Rules) -> bool {
    let is_marked = world.claim(Near) != NONE && world.replica(Far).mark == world.claim(Near);
    is_marked && world.replica(Near).row == Row::Active && world.far_accepts(Near, rules)
}

fn run_violation(before: &World, step: Step, after: &World, rules: Rules) -> Option<Violation> {
    if after.sites.home.may_start() && after.history.known | after.history.preferred != NONE {
        return Some(Violation::LoserMayStart);
    }
    let mut running = 0;
    let mut do_all_ask = true;
    for site in [Home, Near, Far] {
        if after.claim(site) != NONE {
            running += 1;
            do_all_ask &= after.asks_for_claims(site, rules);
        }
    }
    if running > 1 && !do_all_ask {
        return Some(Violation::UnreportedSplitBrain);
    }
    match step {
        Step::Alert => Some(Violation::FalseAlert),
        Step::Keep(Home) if after.sites.home.is_overwritten => Some(Violation::WrongVersionStopped),
        Step::End(site) if before.claim(site) & !(before.ending[site as usize] & !before.history.chosen) != NONE => {
            Some(Violation::WrongVersionStopped)
        }
        Step::HandBack(_) if after.claim(Home) == NONE => Some(Violation::FarInterferes),
        _ if is_by_far(before, step) && interferes(before, after, rules) => Some(Violation::FarInterferes),
        _ => None,
    }
}

fn is_by_far(before: &World, step: Step) -> bool {
    match step {
        Step::Deliver(channel) => {
            matches!(channel, Channel::ReportFrom(Far) | Channel::OverFrom(Far) | Channel::RightFrom(Far))
        }
        Step::DeliverLate => {
            matches!(before.delayed, Some(Message::Report(Far, _) | Message::Over(Far, _) | Message::Right(Far, _)))
        }
        Step::FailOver(Far) | Step::Cancel(Far) | Step::Yield(Far) | Step::FailBack(Far) | Step::Restore(Far) => true,
        Step::ClearMark | Step::Lie(_) | Step::Lose(Far) => true,
        _ => false,
    }
}

fn interferes(before: &World, after: &World, rules: Rules) -> bool {
    let view = |world: &World| {
        (world.claim(Home), world.claim(Near), world.sites.home.destination, world.is_home_sending(rules))
    };
    before.sites.home.destination == Near && view(before) != view(after)
}
