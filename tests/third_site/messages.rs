//! What the sites send each other without a command, and what the receiver does with it.

use crate::rules::{Rule, Rules};
use crate::world::Site::{Far, Home, Near};
use crate::world::{ChangeSet, Channel, Id, Message, NONE, Row, Site, World, require};

/// Every channel, with the reports first.
pub const CHANNELS: [Channel; 11] = [
    Channel::ReportFrom(Near),
    Channel::ReportFrom(Far),
    Channel::OverFrom(Near),
    Channel::OverFrom(Far),
    Channel::RightFrom(Near),
    Channel::RightFrom(Far),
    Channel::FirstHop,
    Channel::RowTo(Near),
    Channel::RowTo(Far),
    Channel::Mark,
    Channel::SecondHop,
];

impl World {
    /// Returns the message that `channel` would carry now.
    pub fn message(&self, channel: Channel, rules: Rules) -> Option<Message> {
        let (home, near) = (&self.sites.home, self.replica(Near));
        let (from, to, message) = match channel {
            Channel::RowTo(site) => (Home, site, Message::Row(site, home.row)),
            Channel::FirstHop if self.is_home_sending(rules) => {
                let changes = ChangeSet { point: home.disk, base: home.base, failover: NONE };
                (Home, home.destination, Message::FirstHop(home.destination, changes))
            }
            Channel::Mark if matches!(near.row, Row::Active) => {
                (Near, Far, Message::Mark { failover: near.failover.id, ended: near.ended })
            }
            Channel::SecondHop if matches!(near.row, Row::Active) => {
                let changes = ChangeSet { point: near.newest, base: near.base, failover: near.failover.id };
                (Near, Far, Message::SecondHop(changes))
            }
            Channel::ReportFrom(site) if self.reported(site) != NONE => {
                (site, Home, Message::Report(site, self.reported(site)))
            }
            Channel::OverFrom(site) if home.bars[site as usize] != NONE => {
                let (bar, current) = (home.bars[site as usize], self.reported(site));
                require(if rules.has(Rule::OverMeansIdle) { current == NONE } else { current != bar })?;
                (site, Home, Message::Over(site, bar))
            }
            Channel::RightFrom(site) if home.is_right_unknown => {
                (site, Home, Message::Right(site, self.reported(site)))
            }
            _ => return None,
        };
        if self.exists(from) && self.exists(to) { Some(message) } else { None }
    }

    /// Returns the failover that `site` reports to Home.
    pub fn reported(&self, site: Site) -> Id {
        let replica = self.replica(site);
        if replica.failover.id == NONE { replica.yielded } else { replica.failover.id }
    }

    pub fn is_home_sending(&self, rules: Rules) -> bool {
        let home = &self.sites.home;
        let is_stopped_by_third = home.is_barred() && !rules.has(Rule::ThirdBarOnlyBars);
        home.bars[home.destination as usize] == NONE && !home.is_overwritten && !is_stopped_by_third
    }

    pub fn far_accepts(&self, sender: Site, rules: Rules) -> bool {
        let far = self.replica(Far);
        let is_sender = matches!((far.row, sender), (Row::Active, Near) | (Row::Inactive, Home));
        far.failover.id == NONE && (is_sender || !rules.has(Rule::OneSender))
    }

    /// Applies `message` at its receiver. Returns `None` if the receiver refuses it.
    pub fn receive(&mut self, message: Message, rules: Rules) -> Option<()> {
        match message {
            Message::Row(site, row) => self.receive_row(site, row, rules),
            Message::FirstHop(Near, changes) => self.receive_at_near(changes, rules),
            Message::FirstHop(_, changes) => self.receive_at_far(Home, changes, rules),
            Message::Mark { failover, ended } => self.receive_mark(failover, ended, rules),
            Message::SecondHop(changes) => self.receive_at_far(Near, changes, rules),
            Message::Report(site, id) => self.record_bar(site, id, rules),
            Message::Over(site, id) => {
                require(id != NONE && self.sites.home.bars[site as usize] == id)?;
                self.sites.home.bars[site as usize] = NONE;
                self.sites.home.dropped |= id;
                Some(())
            }
            Message::Right(site, id) => {
                require(self.sites.home.is_right_unknown)?;
                require(site == self.sites.home.destination || !rules.has(Rule::OnlyDestinationSettles))?;
                self.sites.home.is_right_unknown = false;
                self.record_bar(site, id, rules).or(Some(()))
            }
        }
    }

    /// Applies the acknowledgement of `message` at its sender.
    pub fn acknowledge(&mut self, message: Message) {
        match message {
            Message::FirstHop(site, changes) => {
                let home = &mut self.sites.home;
                home.base = changes.point;
                if matches!((site, home.row), (Near, Row::Inactive)) {
                    home.row = Row::Active;
                }
            }
            Message::SecondHop(changes) => self.replica_mut(Near).base = changes.point,
            _ => {}
        }
    }

    fn receive_row(&mut self, site: Site, row: Row, rules: Rules) -> Option<()> {
        let replica = self.replica_mut(site);
        let is_far = matches!(site, Far);
        let rule = if is_far { Rule::FailedOverFarRefusesRows } else { Rule::FailedOverNearRefusesRows };
        require(replica.failover.id == NONE || !rules.has(rule))?;
        require(replica.mark == NONE || !rules.has(Rule::MarkedFarRefusesRows))?;
        require(replica.row != row)?;
        replica.row = row;
        if is_far && row == Row::Off {
            replica.newest = NONE;
        }
        Some(())
    }

    fn receive_mark(&mut self, failover: Id, ended: Id, rules: Rules) -> Option<()> {
        require(self.replica(Far).mark != failover && self.far_accepts(Near, rules))?;
        let far = self.replica_mut(Far);
        let rule = if failover == NONE { Rule::ClearOnlyEndedMark } else { Rule::ReplaceOnlyEndedMark };
        require(far.mark & !ended == NONE || !rules.has(rule))?;
        far.mark = failover;
        Some(())
    }

    fn receive_at_near(&mut self, changes: ChangeSet, rules: Rules) -> Option<()> {
        let near = self.replica_mut(Near);
        require(near.failover.id == NONE)?;
        if near.newest != changes.base && near.newest != changes.point && rules.has(Rule::GapForgetsBase) {
            near.base = NONE;
        }
        near.newest = changes.point;
        Some(())
    }

    fn receive_at_far(&mut self, sender: Site, changes: ChangeSet, rules: Rules) -> Option<()> {
        require(self.far_accepts(sender, rules))?;
        let far = &mut self.sites.replicas[Far as usize];
        let is_from_home = matches!(sender, Home);
        require(is_from_home || far.mark == changes.failover || !rules.has(Rule::PointsMatchMark))?;
        let must_hold = if rules.has(Rule::HoldUnlessContinued) {
            far.newest != changes.base && far.newest != changes.point
        } else {
            // A later write is a higher bit, so the smaller point was captured earlier.
            let is_other_sender = std::mem::replace(&mut far.is_from_home, is_from_home) != is_from_home;
            changes.point < far.newest || is_other_sender
        };
        if must_hold {
            self.held = far.newest;
        }
        far.newest = changes.point;
        Some(())
    }

    fn record_bar(&mut self, site: Site, id: Id, rules: Rules) -> Option<()> {
        require(!self.replica(site).failover.is_planned || rules.has(Rule::PlannedBarsToo))?;
        let home = &mut self.sites.home;
        require(id & !home.dropped != NONE)?;
        require(home.bars[site.other() as usize] == NONE || rules.has(Rule::BarPerSite))?;
        home.bars[site as usize] = id;
        Some(())
    }
}
