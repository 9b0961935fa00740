//! Decides whether a site that has not answered a failover's question is alive, so that its VMs would run twice.
//!
//! A site behind NAT may be unable to answer, but it gives two signs of life:
//!
//! - Each of its hosts sends a request every 5 s. Waiting for that takes [`LISTEN_TIME`].
//! - Each of its hosts keeps a connection open for these requests, and sends a QUIC keep-alive after 1.5 s without
//!   traffic. If all of those connections were watched, [`SHORT_LISTEN_TIME`] is enough.
//!
//! The short wait misses a live site less often on a lossy link. Both waits ignore the first 0.5 s, and then leave a
//! lost sign some time for retransmissions: 0.5 to 5.5 s for a request, and 0.9 to 2.4 s for a keep-alive. QUIC repeats
//! either with two probes, after 0.2, 0.6, 1.4 and 3 s at a round-trip time of 100 ms. Only one probe carries the
//! request, whereas any packet counts as a keep-alive, so five to seven packets in a row must be lost. Calculated for
//! one host and independent losses, the chance of a miss is:
//!
//! | Loss | Requests for 6 s | Keep-alives for 3 s |
//! |---|---|---|
//! | 10 % | 7 in 100,000 | 0.3 in 100,000 |
//! | 30 % | 4 in 1,000 | 1 in 1,000 |
//!
//! The advantage shrinks as retransmissions get slower, and TCP sends no second probe, so such connections get the long
//! wait. Neither wait can tell a dead site from a link that is down for all of it.

use std::time::Duration;

use landfall_proto::id::MemberId;

use super::unreachable_peer::{IN_FLIGHT_TIME, LISTEN_TIME, UNREACHABLE_AFTER};

/// How long an unplanned failover listens to a site whose hosts would all send keep-alives.
pub const SHORT_LISTEN_TIME: Duration = Duration::from_secs(3);

/// How long connections are watched. Packets that arrive earlier may have been sent before the site died.
pub const WATCH_TIME: Duration = SHORT_LISTEN_TIME.saturating_sub(IN_FLIGHT_TIME);

/// The longest round-trip time at which a lost keep-alive is repeated often enough within [`WATCH_TIME`].
const ROUND_TRIP_MAX: Duration = Duration::from_millis(100);

/// Returns true if silence on an inbound connection for [`WATCH_TIME`] is enough to count its host as silent.
pub fn is_silence_conclusive(round_trip: Duration, is_over_tcp: bool) -> bool {
    round_trip <= ROUND_TRIP_MAX && !is_over_tcp
}

/// What one host has observed on the other site's connections to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeepAlives {
    /// True if an authenticated packet has arrived.
    pub is_heard: bool,
    /// The hosts of the other site that had a connection open, or `None` if silence is inconclusive on any connection.
    /// One slow connection counts for all, because an idle one keeps the round-trip time that it last measured.
    pub watched_hosts: Option<Vec<MemberId>>,
}

/// What is known about a site that has not answered.
#[derive(Clone, Copy, Debug)]
pub struct Observations<'a> {
    /// The time since the site was asked.
    pub asked_ago: Duration,
    /// The time since its last request to any host of this site.
    pub heard_ago: Option<Duration>,
    /// The time since the previous check began, if that found the site silent.
    pub found_silent_ago: Option<Duration>,
    /// All hosts of the site.
    pub hosts: &'a [MemberId],
    /// The reports of this site's hosts.
    pub keep_alives: &'a [KeepAlives],
}

/// The result of [`judge`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    /// The site has sent something since it was asked.
    Alive,
    /// The site has been silent for long enough.
    Silent,
    /// Judge again after this time.
    Undecided(Duration),
}

/// Decides whether a site is alive. Only what it sent after the question counts, because it may have just died.
pub fn judge(observations: Observations<'_>) -> Liveness {
    let Observations { asked_ago, heard_ago, found_silent_ago, hosts, keep_alives } = observations;
    let is_heard_since = |start: Duration| heard_ago.is_some_and(|ago| ago.saturating_add(IN_FLIGHT_TIME) < start);
    if is_heard_since(asked_ago) || keep_alives.iter().any(|report| report.is_heard) {
        return Liveness::Alive;
    }
    // The previous check has listened in full, and requests were recorded ever since.
    let is_still_silent = found_silent_ago.is_some_and(|start| !is_heard_since(start));
    if is_still_silent || heard_ago.is_none_or(|ago| ago >= UNREACHABLE_AFTER) {
        return Liveness::Silent;
    }
    // One dead host says nothing about another, whose connection may have broken or ended at a host that is down.
    let watched: Option<Vec<_>> = keep_alives.iter().map(|report| report.watched_hosts.clone()).collect();
    let watched = watched.unwrap_or_default().concat();
    let are_all_watched = !hosts.is_empty() && hosts.iter().all(|host| watched.contains(host));
    let listen_time = if are_all_watched { SHORT_LISTEN_TIME } else { LISTEN_TIME };
    if asked_ago < listen_time { Liveness::Undecided(listen_time - asked_ago) } else { Liveness::Silent }
}

#[cfg(test)]
mod tests {
    use landfall_proto::limits::KEEP_ALIVE;

    use super::*;

    const fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// A site whose last request came a second before a question that has now timed out.
    const UNANSWERED: Observations<'static> = Observations {
        asked_ago: seconds(3),
        heard_ago: Some(seconds(4)),
        found_silent_ago: None,
        hosts: &[],
        keep_alives: &[],
    };

    #[test]
    fn short_wait_needs_a_silent_connection_from_every_host() {
        let hosts = [1, 2].map(MemberId::from_number);
        let reports = hosts.map(|host| KeepAlives { is_heard: false, watched_hosts: Some(vec![host]) });
        let all = Observations { hosts: &hosts, keep_alives: &reports, ..UNANSWERED };
        assert_eq!(judge(all), Liveness::Silent);
        assert_eq!(judge(Observations { asked_ago: seconds(1), ..all }), Liveness::Undecided(seconds(2)));
        let some = Observations { keep_alives: &reports[..1], ..all };
        assert_eq!(judge(some), Liveness::Undecided(seconds(3)));
        assert_eq!(
            judge(Observations { asked_ago: seconds(6), heard_ago: Some(seconds(7)), ..some }),
            Liveness::Silent
        );
        assert_eq!(judge(UNANSWERED), Liveness::Undecided(seconds(3)));
        let one_is_slow = [&reports[..], &[KeepAlives { is_heard: false, watched_hosts: None }]].concat();
        assert_eq!(judge(Observations { keep_alives: &one_is_slow, ..all }), Liveness::Undecided(seconds(3)));
    }

    #[test]
    fn keep_alive_or_new_request_shows_life_despite_earlier_silence() {
        let earlier = Observations { found_silent_ago: Some(seconds(9)), heard_ago: Some(seconds(20)), ..UNANSWERED };
        assert_eq!(judge(earlier), Liveness::Silent);
        assert_eq!(judge(Observations { heard_ago: Some(seconds(2)), ..earlier }), Liveness::Alive);
        let reports = [false, true].map(|is_heard| KeepAlives { is_heard, watched_hosts: None });
        assert_eq!(judge(Observations { keep_alives: &reports, ..earlier }), Liveness::Alive);
    }

    #[test]
    fn earlier_check_counts_only_if_site_has_been_silent_ever_since() {
        let again = Observations { found_silent_ago: Some(seconds(9)), ..UNANSWERED };
        assert_eq!(judge(Observations { heard_ago: Some(seconds(10)), ..again }), Liveness::Silent);
        assert_eq!(judge(again), Liveness::Undecided(seconds(3)));
    }

    #[test]
    fn silence_is_conclusive_only_where_lost_keep_alives_are_repeated_in_time() {
        assert!(is_silence_conclusive(ROUND_TRIP_MAX, false));
        assert!(!is_silence_conclusive(ROUND_TRIP_MAX * 2, false));
        assert!(!is_silence_conclusive(Duration::ZERO, true));
        let second_retransmission = 3 * (2 * ROUND_TRIP_MAX);
        assert!(KEEP_ALIVE + ROUND_TRIP_MAX + second_retransmission < WATCH_TIME);
    }
}
