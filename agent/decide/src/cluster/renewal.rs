//! Decides when to renew a node's certificate, and derives a lower bound on the current time for validity checks.

use std::time::Duration;

use landfall_proto::certificate::{BACKDATED, LEAF_LIFE};
use landfall_proto::id::UnixMillis;
use landfall_proto::planted::{self, Bug};

/// The start of 2026. A clock that shows an earlier time has been reset.
const EARLIEST_TIME: UnixMillis = UnixMillis(1_767_225_600_000);

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the midpoint of the lifetime of a certificate that expires at `ends_at`.
fn lifetime_midpoint(ends_at: UnixMillis) -> UnixMillis {
    UnixMillis(ends_at.0.saturating_sub(millis(LEAF_LIFE) / 2))
}

/// Returns true if a certificate that expires at `ends_at` needs renewal: half of its lifetime has passed, or it is not
/// yet valid because the issuer's clock was wrong.
pub fn is_due(now: UnixMillis, ends_at: UnixMillis) -> bool {
    let renewed_at = if planted::is(Bug::CertificateRenewedLate) { ends_at } else { lifetime_midpoint(ends_at) };
    now >= renewed_at || is_postdated(now, ends_at)
}

/// Returns true if a certificate that expires at `ends_at` is not valid yet.
pub fn is_postdated(now: UnixMillis, ends_at: UnixMillis) -> bool {
    now.0 < ends_at.0.saturating_sub(millis(LEAF_LIFE + BACKDATED))
}

/// Returns true if a certificate that is valid until `ends_at` has expired.
pub fn is_expired(now: UnixMillis, ends_at: UnixMillis) -> bool {
    now > ends_at
}

/// Returns a lower bound on the current time, given the timestamp of a `committed` command and the expiry time of this
/// node's certificate.
///
/// One leader's bad clock must not expire all certificates, so the bound is capped at the midpoint of this
/// certificate's lifetime. If all nodes renew on time, no certificate has expired by then.
pub fn time_lower_bound(committed: Option<UnixMillis>, ends_at: UnixMillis) -> UnixMillis {
    let latest = if planted::is(Bug::WildClockBelieved) { UnixMillis(u64::MAX) } else { lifetime_midpoint(ends_at) };
    committed.unwrap_or_default().min(latest)
}

/// Returns true if the lower `bound` takes the place of the clock's time `wall`.
///
/// A clock that is behind the log may not have been set yet, or may have been corrected after it has dated the log.
/// Once it has had time to be set, it is therefore believed, unless its time is impossible.
pub fn overrides_clock(bound: UnixMillis, wall: UnixMillis, is_starting: bool) -> bool {
    wall < bound && (is_starting || wall < EARLIEST_TIME)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const DAY: u64 = 24 * 3600 * 1000;
    const NOW: u64 = 20_000 * DAY;

    /// Returns the expiry of a certificate that was issued `days` ago.
    fn expiry_if_issued_days_ago(days: u64) -> UnixMillis {
        UnixMillis(NOW - days * DAY + millis(LEAF_LIFE))
    }

    #[test]
    fn certificate_is_renewed_at_half_life_or_at_once_if_dated_in_future() {
        let now = UnixMillis(NOW);
        assert!(!is_due(now, expiry_if_issued_days_ago(0)) && !is_due(now, expiry_if_issued_days_ago(3)));
        assert!(is_due(now, expiry_if_issued_days_ago(4)) && is_due(now, expiry_if_issued_days_ago(9)));
        assert!(is_due(now, UnixMillis(NOW + 300 * DAY)));
        assert!(!is_expired(now, expiry_if_issued_days_ago(6)) && is_expired(now, expiry_if_issued_days_ago(8)));
    }

    #[test]
    fn time_from_raft_log_corrects_1970_clock_but_cannot_expire_certificates() {
        let floor_of = |committed| time_lower_bound(Some(UnixMillis(committed)), expiry_if_issued_days_ago(1));
        assert_eq!(floor_of(NOW), UnixMillis(NOW));
        assert_eq!(time_lower_bound(None, expiry_if_issued_days_ago(1)), UnixMillis(0));
        let wild = floor_of(NOW + 30_000 * DAY);
        // A node that renews in time has a certificate that was made at most half a life before this one's.
        assert!(!is_expired(wild, expiry_if_issued_days_ago(1)) && !is_expired(wild, expiry_if_issued_days_ago(4)));
    }

    #[test]
    fn time_from_raft_log_overrides_a_plausible_clock_only_at_startup() {
        let bound = UnixMillis(EARLIEST_TIME.0 + 9 * DAY);
        let overrides = |wall| [true, false].map(|is_starting| overrides_clock(bound, UnixMillis(wall), is_starting));
        assert_eq!([0, bound.0 - 4 * DAY, bound.0].map(overrides), [[true, true], [true, false], [false, false]]);
    }

    proptest! {
        #[test]
        fn wrong_clock_on_another_node_never_expires_renewed_certificate(
            committed in any::<u64>(),
            age in 0u64..4,
            later in 0u64..100 * DAY,
        ) {
            let floor = time_lower_bound(Some(UnixMillis(committed)), expiry_if_issued_days_ago(age));
            prop_assert!(floor.0 <= committed && !is_expired(floor, expiry_if_issued_days_ago(0)) && !is_expired(floor, expiry_if_issued_days_ago(age)));
            let (now, later) = (UnixMillis(NOW), UnixMillis(NOW + later));
            prop_assert!(!is_due(now, expiry_if_issued_days_ago(age)) || is_due(later, expiry_if_issued_days_ago(age)), "what is due stays due");
        }
    }
}
