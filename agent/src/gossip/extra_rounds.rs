//! Schedules extra gossip rounds, in addition to those with chitchat's randomly chosen peers.
//!
//! chitchat contacts three nodes per round, retries dead nodes occasionally, and eventually forgets them. Reports about
//! third parties are filtered out ([`super::filter`]). Without extra rounds, two members would never reconnect after
//! missing each other's first messages, or after a partition that lasts longer than chitchat remembers dead nodes.

use std::time::Duration;

use landfall_proto::seam::Time;

use super::HEARTBEAT_PAUSE_MAX;

/// A member that missed the last round but was heard from within this time is contacted every round. In a large
/// cluster, random selection could otherwise skip a live member for too long.
const RECENT_CONTACT_WINDOW: Duration = HEARTBEAT_PAUSE_MAX;

/// How often unreachable nodes are contacted. This reconnects them soon after an outage, and adds little to chitchat's
/// own traffic.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(5);

/// Decides which members need an extra gossip round.
#[derive(Clone, Copy, Debug)]
pub struct ContactSchedule {
    round: Duration,
    last_reconnect: Option<Time>,
}

impl ContactSchedule {
    /// Creates a schedule for a gossip interval of `round`.
    pub const fn new(round: Duration) -> Self {
        Self { round, last_reconnect: None }
    }

    /// Returns the members to contact at `now`. Each of `members` is paired with the time since its last message, if
    /// any.
    pub fn due_members<M>(&mut self, members: impl IntoIterator<Item = (M, Option<Duration>)>, now: Time) -> Vec<M> {
        let contact_all = self.last_reconnect.is_none_or(|last| now.since(last) >= RECONNECT_INTERVAL);
        if contact_all {
            self.last_reconnect = Some(now);
        }
        let is_due = |since_contact: Option<Duration>| match since_contact {
            Some(since_contact) if since_contact <= self.round => false,
            Some(since_contact) if since_contact <= RECENT_CONTACT_WINDOW => true,
            _ => contact_all,
        };
        members.into_iter().filter(|(_, since_contact)| is_due(*since_contact)).map(|(member, _)| member).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gossip_contacts_overdue_member_at_once_and_unreachable_member_every_five_seconds() {
        let silent = |millis| Some(Duration::from_millis(millis));
        let members = || [(1, silent(400)), (2, silent(600)), (3, silent(5_001)), (4, silent(86_400_000)), (5, None)];
        let mut greeting = ContactSchedule::new(Duration::from_millis(500));
        let mut due = |millis| greeting.due_members(members(), Time(Duration::from_millis(millis)));
        assert_eq!(due(1_000), [2, 3, 4, 5]);
        assert_eq!(due(1_500), [2]);
        assert_eq!(due(5_999), [2]);
        assert_eq!(due(6_000), [2, 3, 4, 5], "however long they have been silent");
    }
}
