//! Classifies a paired site that does not respond: it may be entirely unreachable, or able to connect in one direction.

use std::time::Duration;

use landfall_api::shapes::Utc;
use landfall_api::shapes::doctor::{Level, Line, Problem};
use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, UnixMillis};
use landfall_proto::model::{Action, LossIfDied, Replica};
use landfall_store::State;

use crate::codes;
use crate::failover::peer_vm::excerpt;

/// How often each agent pings its peers, and therefore how often a live peer is heard from.
pub const PING_INTERVAL: Duration = Duration::from_secs(5);

/// Time without contact after which a peer counts as unreachable. It exceeds the duration of an agent restart.
pub const UNREACHABLE_AFTER: Duration = Duration::from_secs(15);

/// How long an unplanned failover waits for messages from a peer that was recently in contact, unless its
/// keep-alives allow a shorter wait ([`super::signs_of_life`]).
pub const LISTEN_TIME: Duration = Duration::from_secs(6);

/// How long messages may still arrive after the site that sent them has died.
pub const IN_FLIGHT_TIME: Duration = Duration::from_millis(500);

/// A round-trip time that indicates a congested link. Even a satellite link needs only 0.6 s.
const SLOW_ROUND_TRIP: Duration = Duration::from_secs(1);

/// The status of a peer that does not respond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnresponsivePeer {
    /// The failures started too recently to draw a conclusion.
    Lately,
    /// The peer can still connect to this site, for example from behind NAT.
    OneWay,
    /// There is no contact in either direction. If the peer died, it did so no later than this time.
    Silent(UnixMillis),
}

fn add_duration(time: UnixMillis, span: Duration) -> UnixMillis {
    UnixMillis(time.0.saturating_add(span.as_millis().try_into().unwrap_or(u64::MAX)))
}

/// Classifies a peer that has not responded since `failing_since`, and whose last message arrived `heard_ago`.
pub fn classify_peer(failing_since: UnixMillis, heard_ago: Option<Duration>, now: UnixMillis) -> UnresponsivePeer {
    let heard_at =
        heard_ago.map(|ago| UnixMillis(now.0.saturating_sub(ago.as_millis().try_into().unwrap_or(u64::MAX))));
    match heard_at.filter(|heard_at| *heard_at > add_duration(failing_since, IN_FLIGHT_TIME)) {
        Some(heard_at) if now < add_duration(heard_at, UNREACHABLE_AFTER) => UnresponsivePeer::OneWay,
        // The peer may have been alive until its next ping was due.
        Some(heard_at) => UnresponsivePeer::Silent(add_duration(heard_at, PING_INTERVAL)),
        None if now < add_duration(failing_since, UNREACHABLE_AFTER) => UnresponsivePeer::Lately,
        None => UnresponsivePeer::Silent(failing_since),
    }
}

/// Returns the data loss of a failover to a recovery point captured at `taken_at`, if the primary site died at
/// `silent_since`.
///
/// Returns `None` if the point is newer than that: the clocks then differ, and the loss would be understated.
pub fn loss_if_died(taken_at: UnixMillis, silent_since: UnixMillis) -> Option<LossIfDied> {
    Some(LossIfDied { at: silent_since, millis: silent_since.0.checked_sub(taken_at.0)? })
}

/// Returns the finding for a paired site that has been unreachable `since` the given time.
pub fn unreachable_peer_finding(state: &State, cap: &Fqdn, since: UnixMillis) -> Problem {
    let mut remedy =
        "check whether that site is down or only the link is, in which case its VMs are still running".to_owned();
    let can_fail_over = |replica: &Replica| replica.primary == *cap && !state.vm(replica.vm.id).is_failed_over();
    if state.vms.replicas.values().any(can_fail_over) {
        remedy += &format!(". If the site is down, run {} to start all its VMs here", Action::SiteFailover.of(cap));
    }
    let message = format!("all hosts of the site have been unreachable since {}", Utc(since));
    Problem::critical(codes::PEER_SILENT, cap, message, remedy).with_peer(cap)
}

/// Returns the advice for a paired site that is up, but refuses this site.
pub fn refusing_peer_remedy(cap: &Fqdn, is_outdated: bool) -> String {
    if is_outdated {
        return Refusal::INSTALL.to_owned();
    }
    format!(
        "run `landfall peer list` at {cap}; if this site is missing there, pair the sites again, starting with `landfall \
         peer invite --authorize`"
    )
}

/// Returns the finding for a paired site that refuses this site with the error `why`.
pub fn refusing_peer_finding(cap: &Fqdn, why: &Refusal) -> Problem {
    let message = format!("the site is up, but refuses this site: {}", excerpt(why));
    let remedy = refusing_peer_remedy(cap, why.code == codes::OLDER_VERSION);
    Problem::critical(codes::PEER_REFUSES, cap, message, remedy).with_peer(cap)
}

/// Returns the finding for a `sender` site that replicates to `replica_site` but cannot be reached from it.
pub fn one_way_finding(sender: &Fqdn, replica_site: &Fqdn) -> Problem {
    Problem::of_line(
        Level::Warning,
        codes::ONE_WAY,
        Line::new(replica_site, sender),
        format!(
            "{sender} can connect to {replica_site}, but not the reverse, so VMs are replicated but could not fail \
             back after a failover"
        ),
        format!(
            "upgrade the hosts of both sites; or forward the control and data ports (UDP) of each host of \
             {sender}, and set `advertise` to the router's address in that host's configuration file"
        ),
    )
}

/// Returns a finding if the round-trip time of a link is high enough for requests to time out.
pub fn slow_link_finding(link: Line, round_trip: Duration) -> Option<Problem> {
    (round_trip >= SLOW_ROUND_TRIP).then(|| {
        Problem::of_line(
            Level::Warning,
            codes::SLOW_LINE,
            link,
            format!("the link is slow: a round trip takes {:.1}s", round_trip.as_secs_f32()),
            "find out what is saturating the link, or enable queue management (SQM) on the router; replication \
             continues",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> UnixMillis {
        UnixMillis(second * 1000)
    }

    #[test]
    fn peer_is_unreachable_only_if_it_neither_answers_nor_sends() {
        let judged =
            |heard: Option<u64>, now| classify_peer(at(100), heard.map(|at| Duration::from_secs(now - at)), at(now));
        for heard in [None, Some(98), Some(100)] {
            assert_eq!(judged(heard, 114), UnresponsivePeer::Lately);
            assert_eq!(judged(heard, 115), UnresponsivePeer::Silent(at(100)));
        }
        assert_eq!(judged(Some(103), 105), UnresponsivePeer::OneWay);
        assert_eq!(judged(Some(900), 914), UnresponsivePeer::OneWay);
        assert_eq!(judged(Some(900), 915), UnresponsivePeer::Silent(at(905)));
        assert!(LISTEN_TIME > IN_FLIGHT_TIME + PING_INTERVAL, "a living peer is heard while a failover listens");
    }

    #[test]
    fn data_loss_of_failed_site_is_counted_until_last_contact() {
        assert_eq!(loss_if_died(at(85), at(100)), Some(LossIfDied { at: at(100), millis: 15_000 }));
        assert_eq!(loss_if_died(at(101), at(100)), None);
    }
}
