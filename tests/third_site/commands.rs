//! The effect of each step: commands, deliveries and faults.

use crate::rules::{Rule, Rules};
use crate::world::Site::{Far, Home, Near};
use crate::world::{Failover, INVENTED, Lie, Message, NONE, Question, Row, Site, Step, World, require};

impl World {
    /// Takes `step`. Returns `None` if it is refused or impossible, and the world must then be discarded.
    pub fn take(&mut self, step: Step, rules: Rules) -> Option<()> {
        match step {
            Step::Deliver(channel) => {
                let message = self.message(channel, rules)?;
                // An ignored report is still a step, because Home has then heard of the failover.
                match self.receive(message, rules) {
                    Some(()) => self.acknowledge(message),
                    None => require(matches!(message, Message::Report(..)))?,
                }
            }
            Step::DeliverLate => return self.delayed.take().and_then(|message| self.receive(message, rules)),
            Step::End(site) => self.end_loser(site, rules)?,
            Step::HandBack(site) => self.hand_back(site, rules)?,
            Step::Start => self.start()?,
            Step::Write(site) => self.write(site)?,
            Step::Stop => require(std::mem::take(&mut self.sites.home.run) != NONE)?,
            Step::FailOver(site) => self.fail_over(site)?,
            Step::PlannedFailover => self.fail_over_planned()?,
            Step::Cancel(site) => {
                require(self.claim(site) != NONE && !self.replica(site).failover.is_failing_back)?;
                self.abandon(site, rules);
            }
            Step::Yield(site) => self.yield_to_other(site, rules)?,
            Step::Keep(site) => self.overrule(site, rules)?,
            Step::ClearMark => self.clear_mark(rules)?,
            Step::FailBack(site) => {
                require(self.may_fail_back(site, rules))?;
                self.sites.home.is_overwritten = true;
                self.replica_mut(site).failover.is_failing_back = true;
            }
            Step::TakeOver => self.take_over()?,
            Step::Protect(site) => self.protect(site, rules)?,
            Step::ExtendOff => {
                require(self.sites.home.may_start() && self.sites.home.destination == Near)?;
                self.sites.home.row = Row::Off;
            }
            Step::Delay(channel) => {
                require(self.delayed.is_none())?;
                self.delayed = Some(self.message(channel, rules)?);
            }
            Step::Ask(..) | Step::Answer | Step::Alert => self.exchange_claims(step, rules)?,
            Step::BackUp => self.backup = Some(self.sites),
            Step::Restore(site) => self.restore(site)?,
            Step::Recover => {
                self.restore(Home)?;
                self.sites.home.is_right_unknown = true;
            }
            Step::Lie(lie) => self.lie(lie, rules)?,
            Step::Lose(site) => self.is_lost[site as usize] = true,
        }
        Some(())
    }

    fn start(&mut self) -> Option<()> {
        require(self.sites.home.run == NONE && self.sites.home.may_start())?;
        self.sites.home.run = self.new_write();
        self.sites.home.disk |= self.sites.home.run;
        Some(())
    }

    fn write(&mut self, site: Site) -> Option<()> {
        require(self.claim(site) != NONE)?;
        let write = self.new_write();
        match site {
            Home => self.sites.home.disk |= write,
            _ => self.replica_mut(site).newest |= write,
        }
        Some(())
    }

    fn fail_over(&mut self, site: Site) -> Option<()> {
        let start = self.replica(site).newest;
        require(self.exists(site) && self.claim(site) == NONE && start != NONE)?;
        let id = self.new_write();
        let replica = self.replica_mut(site);
        replica.failover = Failover { id, start, ..Failover::NONE };
        replica.newest |= id;
        replica.yielded = NONE;
        Some(())
    }

    fn fail_over_planned(&mut self) -> Option<()> {
        let home = &self.sites.home;
        require(home.may_start() && home.destination == Near && self.replica(Near).newest == home.disk)?;
        self.fail_over(Near)?;
        self.replica_mut(Near).failover.is_planned = true;
        self.sites.home.run = NONE;
        self.sites.home.bars[Near as usize] = self.claim(Near);
        Some(())
    }

    fn protect(&mut self, site: Site, rules: Rules) -> Option<()> {
        require(self.exists(site))?;
        let home = &mut self.sites.home;
        require(home.may_start() && (home.destination != site || home.row == Row::Off))?;
        home.destination = site;
        home.row = if site == Near && !rules.has(Rule::ActivateAfterPoint) { Row::Active } else { Row::Inactive };
        Some(())
    }

    fn end_failover(&mut self, site: Site) {
        let replica = self.replica_mut(site);
        if site == Near {
            replica.ended |= replica.failover.id;
        }
        replica.failover = Failover::NONE;
    }

    /// Stops the failed-over VM, saves it as a branch, and returns to the point from which it started.
    fn abandon(&mut self, site: Site, rules: Rules) {
        let replica = &mut self.sites.replicas[site as usize];
        if site == Far {
            self.branched = replica.newest;
        }
        replica.newest = replica.failover.start;
        if rules.has(Rule::CancelForgetsBase) {
            replica.base = NONE;
        }
        self.end_failover(site);
    }

    fn yield_to_other(&mut self, site: Site, rules: Rules) -> Option<()> {
        require(self.claim(site) != NONE && self.claim(site.other()) != NONE)?;
        let failover = self.replica(site).failover;
        require(!failover.is_planned || rules.has(Rule::PlannedMayLose))?;
        require(!failover.is_failing_back || rules.has(Rule::FailingBackMayLose))?;
        self.abandon(site, rules);
        if rules.has(Rule::YieldKeepsBar) {
            self.replica_mut(site).yielded = failover.id;
        }
        Some(())
    }

    /// `site resolve --keep winner` at Home: the step `Overrule`, and the requests that follow it.
    fn overrule(&mut self, winner: Site, rules: Rules) -> Option<()> {
        let reported = [self.reported(Near), self.reported(Far)];
        require(self.sites.home.is_barred() || reported[0] != NONE || reported[1] != NONE)?;
        match winner {
            Home => require(!self.sites.home.is_overwritten || !rules.has(Rule::OverwrittenCannotWin))?,
            _ => require(self.claim(winner) != NONE)?,
        }
        let home = &mut self.sites.home;
        home.is_right_unknown = false;
        for loser in [Near as usize, Far as usize] {
            if loser == winner as usize {
                continue;
            }
            if !rules.has(Rule::OverruledMayReturn) {
                home.dropped |= home.bars[loser];
            }
            if rules.has(Rule::OverruleDeletesLoser) {
                home.bars[loser] = NONE;
            }
            self.ending[loser] = reported[loser];
        }
        if winner == Home {
            return Some(());
        }
        home.run = NONE;
        if rules.has(Rule::OverruleRecordsWinner) {
            home.bars[winner as usize] = reported[winner as usize];
        }
        if home.destination != winner && rules.has(Rule::OverruleRedirects) {
            home.destination = winner;
            if rules.has(Rule::ChoiceDeactivates) {
                home.row = Row::Inactive;
            }
        }
        if rules.has(Rule::WinnerIsFenced) {
            // The winner will refuse the earlier request, which is the same as losing it.
            self.ending[winner as usize] = NONE;
        }
        Some(())
    }

    fn end_loser(&mut self, site: Site, rules: Rules) -> Option<()> {
        let id = std::mem::take(&mut self.ending[site as usize]);
        require(id != NONE && self.exists(site))?;
        require(id == self.reported(site) || !rules.has(Rule::EndNamesFailover))?;
        if self.claim(site) != NONE {
            require(!self.replica(site).failover.is_planned || rules.has(Rule::PlannedMayLose))?;
            self.abandon(site, rules);
        }
        self.replica_mut(site).yielded = NONE;
        Some(())
    }

    fn clear_mark(&mut self, rules: Rules) -> Option<()> {
        let far = &mut self.sites.replicas[Far as usize];
        require(far.mark != NONE && far.failover.id == NONE && rules.has(Rule::ChoiceClearsMark))?;
        far.mark = NONE;
        if rules.has(Rule::ClearedMarkHolds) {
            self.held = far.newest;
        }
        Some(())
    }

    pub fn may_fail_back(&self, site: Site, rules: Rules) -> bool {
        let (home, id) = (&self.sites.home, self.claim(site));
        let is_recorded = id != NONE && home.destination == site && home.bars[site as usize] == id;
        let is_contested = home.bars[site.other() as usize] != NONE && rules.has(Rule::FailbackNeedsNoOtherBar);
        self.exists(Home) && is_recorded && !is_contested && home.run == NONE && !home.is_right_unknown
    }

    fn hand_back(&mut self, site: Site, rules: Rules) -> Option<()> {
        let (failover, point) = (self.replica(site).failover, self.replica(site).newest);
        require(failover.is_failing_back && self.sites.home.is_overwritten && self.may_fail_back(site, rules))?;
        self.end_failover(site);
        let replica = self.replica_mut(site);
        if site == Far && rules.has(Rule::HandBackDeactivates) {
            replica.row = Row::Inactive;
        }
        if rules.has(Rule::HandBackClearsMark) {
            replica.mark = NONE;
        }
        let home = &mut self.sites.home;
        (home.disk, home.base, home.is_overwritten) = (point, point, false);
        self.receive(Message::Over(site, failover.id), rules)?;
        self.start().or(Some(()))
    }

    fn take_over(&mut self) -> Option<()> {
        let site = self.sites.home.destination;
        let (failover, round) = (self.replica(site).failover, self.replica(site).newest);
        let home = &mut self.sites.home;
        require(home.is_overwritten && failover.is_failing_back)?;
        (home.disk, home.base, home.is_overwritten) = (round, round, false);
        home.bars[site as usize] = NONE;
        self.start()
    }

    /// Follows only answers that are given while the asking site has no claim, so each alert here is a false one.
    fn exchange_claims(&mut self, step: Step, rules: Rules) -> Option<()> {
        self.question = match (step, self.question) {
            (Step::Ask(from, to), None) if self.claim(from) != NONE => {
                Some(Question { from, to, claim: self.claim(from), is_answered: false })
            }
            (Step::Answer, Some(question)) if self.claim(question.to) != NONE && self.claim(question.from) == NONE => {
                Some(Question { is_answered: true, ..question })
            }
            (Step::Alert, Some(Question { from, claim, is_answered: true, .. })) => {
                require(if rules.has(Rule::SameClaim) { self.claim(from) == claim } else { self.claim(from) != NONE })?;
                None
            }
            _ => return None,
        };
        Some(())
    }

    /// Whether `site` asks the other two for their claims.
    pub fn asks_for_claims(&self, site: Site, rules: Rules) -> bool {
        let row = if matches!(site, Home) { self.sites.home.row } else { self.replica(site).row };
        rules.has(Rule::RowOutlivesCascade) || row != Row::Off
    }

    fn restore(&mut self, site: Site) -> Option<()> {
        let backup = self.backup?;
        match site {
            Home => (self.sites.home, self.sites.home.run) = (backup.home, NONE),
            _ => *self.replica_mut(site) = backup.replicas[site as usize],
        }
        // No message lives as long as a restore takes.
        self.empty_network();
        Some(())
    }

    pub fn empty_network(&mut self) {
        (self.delayed, self.ending, self.question) = (None, [NONE; 2], None);
    }

    fn lie(&mut self, lie: Lie, rules: Rules) -> Option<()> {
        match lie {
            Lie::Failover => self.receive(Message::Report(Far, INVENTED), rules),
            Lie::Over => self.receive(Message::Over(Far, self.sites.home.bars[Far as usize]), rules),
            Lie::Choice if !rules.has(Rule::HomeIgnoresFarsChoice) => self.overrule(Far, rules),
            Lie::Choice if !rules.has(Rule::NearIgnoresFarsChoice) => self.yield_to_other(Near, rules),
            Lie::Choice => None,
        }
    }
}
