//! Schedules extra gossip rounds, in addition to those with chitchat's randomly chosen peers.
//!
//! chitchat contacts three nodes per round, retries dead nodes occasionally, and eventually forgets them. Reports about
//! third parties are filtered out ([`super::sieve`]). Without extra rounds, two members would never reconnect after
//! missing each other's first messages, or after a partition that lasts longer than chitchat remembers dead nodes.

use std::time::Duration;

use landfall_proto::seam::Time;

use super::HEARTBEAT_PAUSE_MAX;

/// A member that missed the last round but was heard from within this time is contacted every round. In a large
/// cluster, random selection could otherwise skip a live member for too long.
const MISSED_WITHIN: Duration = HEARTBEAT_PAUSE_MAX;

/// How often unreachable nodes are contacted. This reconnects them soon after an outage, and adds little to chitchat's
/// own traffic.
const SILENT_EVERY: Duration = Duration::from_secs(5);

/// Decides which members need an extra gossip round.
#[derive(Clone, Copy, Debug)]
pub struct Greeting {
    round: Duration,
    asked: Option<Time>,
}

impl Greeting {
    /// Creates a schedule for a gossip interval of `round`.
    pub const fn new(round: Duration) -> Self {
        Self { round, asked: None }
    }

    /// Returns the members to contact at `now`. Each of `members` is paired with the time since its last message, if
    /// any.
    pub fn due<M>(&mut self, members: impl IntoIterator<Item = (M, Option<Duration>)>, now: Time) -> Vec<M> {
        let everybody = self.asked.is_none_or(|asked| now.since(asked) >= SILENT_EVERY);
        if everybody {
            self.asked = Some(now);
        }
        let is_due = |silent: Option<Duration>| match silent {
            Some(silent) if silent <= self.round => false,
            Some(silent) if silent <= MISSED_WITHIN => true,
            _ => everybody,
        };
        members.into_iter().filter(|(_, silent)| is_due(*silent)).map(|(member, _)| member).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_missed_a_round_is_asked_at_once_and_who_is_silent_or_was_never_heard_every_five_seconds() {
        let silent = |millis| Some(Duration::from_millis(millis));
        let members = || [(1, silent(400)), (2, silent(600)), (3, silent(5_001)), (4, silent(86_400_000)), (5, None)];
        let mut greeting = Greeting::new(Duration::from_millis(500));
        let mut due = |millis| greeting.due(members(), Time(Duration::from_millis(millis)));
        assert_eq!(due(1_000), [2, 3, 4, 5]);
        assert_eq!(due(1_500), [2]);
        assert_eq!(due(5_999), [2]);
        assert_eq!(due(6_000), [2, 3, 4, 5], "however long they have been silent");
    }
}
