//! Computes how long the leader may act under a lease of duration L.
//!
//! The leader notes the time t0, withholds its vote until t0 + L, and asks a quorum to confirm its leadership. Each
//! voter in that quorum withholds its vote for L after responding, so with exact clocks no other node can be elected
//! before t0 + L. Clock drift is bounded by rho, and a margin covers the time between checking the lease and acting on
//! it. The leader may therefore act until t0 + L (1 - rho) / (1 + rho) - margin.

use std::time::Duration;

use landfall_proto::seam::Time;

/// How much faster or slower than the true rate a machine's clock may run, in parts per thousand. Crystal clocks stay
/// within 0.1; ten times that covers a clock that is being slewed.
pub(crate) const DRIFT_PER_MILLE: u32 = 1;

/// Allowance for the time between checking the lease and an action taking effect.
pub const MARGIN: Duration = Duration::from_millis(50);

/// Number of renewals per lease duration. Three renewals may be lost before the lease expires.
pub const RENEWALS_PER_LEASE: u32 = 4;

/// Returns the expiry time of a lease that was requested from the quorum at `t0`.
pub fn ends_at(t0: Time, lease: Duration) -> Time {
    let usable = lease * (1000 - DRIFT_PER_MILLE) / (1000 + DRIFT_PER_MILLE);
    t0.after(usable.saturating_sub(MARGIN))
}

/// Returns the time until which the leader must withhold its own vote after requesting a lease at `t0`.
pub fn vote_withheld_until(t0: Time, lease: Duration) -> Time {
    t0.after(lease)
}

/// Returns the time between lease renewals.
pub fn renewal_interval(lease: Duration) -> Duration {
    lease / RENEWALS_PER_LEASE
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The worst case: the leader's clock is slow by the maximum drift, and the voter's clock is fast by it.
        #[test]
        fn leader_lease_ends_before_any_new_vote_despite_clock_drift(lease_ms in 500u64..60_000) {
            let lease = Duration::from_millis(lease_ms);
            let rho = f64::from(DRIFT_PER_MILLE) / 1000.0;
            let owner_stops = ends_at(Time::default(), lease).0.as_secs_f64() / (1.0 - rho);
            let voter_votes = lease.as_secs_f64() / (1.0 + rho);
            prop_assert!(owner_stops < voter_votes);
        }
    }

    #[test]
    fn vote_is_withheld_longer_than_leader_uses_its_lease() {
        let lease = Duration::from_secs(2);
        assert!(vote_withheld_until(Time::default(), lease) > ends_at(Time::default(), lease));
        assert!(renewal_interval(lease) * 3 < ends_at(Time::default(), lease).0);
    }
}
