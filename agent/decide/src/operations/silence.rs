//! What it means that a peer does not answer: its site is silent, or it only cannot be reached from here.

use std::time::Duration;

use landfall_api::shapes::doctor::{Finding, Level, Line};
use landfall_proto::id::{Fqdn, UnixMillis};
use landfall_proto::model::LossIfDied;

use crate::codes;

/// How often each agent asks its peers whether they are there, and so how often a living peer is heard.
pub const ASK_EVERY: Duration = Duration::from_secs(5);

/// For how long a peer gives no sign of life before it counts as silent: longer than the restart of an agent takes.
pub const SILENT_AFTER: Duration = Duration::from_secs(15);

/// How long an unplanned failover listens for a peer that was heard lately.
pub const LISTEN: Duration = Duration::from_secs(6);

/// For so long, what a site sent before it died may still arrive.
pub const IN_FLIGHT: Duration = Duration::from_millis(500);

/// A round trip that no line takes unless its queue is full: one over a satellite takes 0.6 s.
const SLOW_FROM: Duration = Duration::from_secs(1);

/// What is known of a peer that does not answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unanswered {
    /// Nothing yet.
    Lately,
    /// It reaches this site, as from behind NAT.
    OneWay,
    /// It gives no sign of life. If it died, it did so no later than this.
    Silent(UnixMillis),
}

fn after(time: UnixMillis, span: Duration) -> UnixMillis {
    UnixMillis(time.0.saturating_add(span.as_millis().try_into().unwrap_or(u64::MAX)))
}

/// Judges a peer that has answered no question from `failing_since` on, and was last heard `heard_ago`.
pub fn judge(failing_since: UnixMillis, heard_ago: Option<Duration>, now: UnixMillis) -> Unanswered {
    let heard = heard_ago.map(|ago| UnixMillis(now.0.saturating_sub(ago.as_millis().try_into().unwrap_or(u64::MAX))));
    match heard.filter(|heard| *heard > after(failing_since, IN_FLIGHT)) {
        Some(heard) if now < after(heard, SILENT_AFTER) => Unanswered::OneWay,
        // It may have lived until its next question was due.
        Some(heard) => Unanswered::Silent(after(heard, ASK_EVERY)),
        None if now < after(failing_since, SILENT_AFTER) => Unanswered::Lately,
        None => Unanswered::Silent(failing_since),
    }
}

/// What a failover to the point of `taken_at` loses if its site died at `silent_since`. `None` for a point that is
/// newer than that: the two clocks differ, and the figure would be too small.
pub fn loss_if_died(taken_at: UnixMillis, silent_since: UnixMillis) -> Option<LossIfDied> {
    Some(LossIfDied { at: silent_since, millis: silent_since.0.checked_sub(taken_at.0)? })
}

/// The finding about a site that sends its VMs to `keeper`, which cannot reach it.
pub fn one_way(sender: &Fqdn, keeper: &Fqdn) -> Finding {
    Finding {
        level: Level::Warning,
        code: codes::ONE_WAY.to_owned(),
        about: Line::about(keeper, sender),
        message: format!(
            "{sender} can connect to {keeper}, but not the reverse, so VMs are replicated but could not fail \
             back after a failover"
        ),
        remedy: format!(
            "upgrade the hosts of both sites; or forward the control and data ports (UDP) of each host of \
             {sender}, and set `advertise` to the router's address in that host's configuration file"
        ),
    }
}

/// The finding about a `line` whose round trip takes so long that questions to the other node run out of time.
pub fn slow_line(line: String, round_trip: Duration) -> Option<Finding> {
    (round_trip >= SLOW_FROM).then(|| Finding {
        level: Level::Warning,
        code: codes::SLOW_LINE.to_owned(),
        about: line,
        message: format!("the link is slow: a round trip takes {:.1} s", round_trip.as_secs_f32()),
        remedy: "find out what is saturating the link, or enable queue management (SQM) on the router; replication \
             continues"
            .to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> UnixMillis {
        UnixMillis(second * 1000)
    }

    #[test]
    fn a_peer_is_silent_only_if_it_neither_answers_nor_is_heard() {
        let judged = |heard: Option<u64>, now| judge(at(100), heard.map(|at| Duration::from_secs(now - at)), at(now));
        for heard in [None, Some(98), Some(100)] {
            assert_eq!(judged(heard, 114), Unanswered::Lately);
            assert_eq!(judged(heard, 115), Unanswered::Silent(at(100)));
        }
        assert_eq!(judged(Some(103), 105), Unanswered::OneWay);
        assert_eq!(judged(Some(900), 914), Unanswered::OneWay);
        assert_eq!(judged(Some(900), 915), Unanswered::Silent(at(905)));
        assert!(LISTEN > IN_FLIGHT + ASK_EVERY, "a living peer is heard while a failover listens");
    }

    #[test]
    fn the_loss_of_a_dead_site_ends_when_it_fell_silent() {
        assert_eq!(loss_if_died(at(85), at(100)), Some(LossIfDied { at: at(100), millis: 15_000 }));
        assert_eq!(loss_if_died(at(101), at(100)), None);
    }
}
