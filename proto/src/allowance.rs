//! A token bucket for rate limiting: allows a burst, then one more event per interval.

use std::time::Duration;

use crate::seam::Time;

/// The capacity and refill rate of an [`Allowance`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota {
    /// The maximum burst size.
    pub at_once: u32,
    /// The time to refill one token. Must not be zero.
    pub every: Duration,
}

/// A token bucket: the unused part of a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allowance {
    tokens: u32,
    refilled_at: Time,
}

impl Allowance {
    /// Creates a bucket that is full at `now`.
    pub fn full(quota: Quota, now: Time) -> Self {
        Self { tokens: quota.at_once, refilled_at: now }
    }

    /// Takes one token. Returns false if the bucket is empty.
    pub fn take(&mut self, quota: Quota, now: Time) -> bool {
        self.refill(quota, now);
        let is_allowed = self.tokens > 0;
        self.tokens = self.tokens.saturating_sub(1);
        is_allowed
    }

    /// Returns true if the bucket has refilled completely, so the caller can discard it.
    pub fn is_full(&mut self, quota: Quota, now: Time) -> bool {
        self.refill(quota, now);
        self.tokens == quota.at_once
    }

    fn refill(&mut self, quota: Quota, now: Time) {
        let earned_tokens = now.since(self.refilled_at).as_nanos() / quota.every.as_nanos().max(1);
        let missing_tokens = u128::from(quota.at_once.saturating_sub(self.tokens));
        if earned_tokens >= missing_tokens {
            (self.tokens, self.refilled_at) = (quota.at_once, now.max(self.refilled_at));
        } else if let Ok(earned_tokens) = u32::try_from(earned_tokens) {
            self.tokens += earned_tokens;
            self.refilled_at = self.refilled_at.after(quota.every * earned_tokens);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn rate_limit_allows_a_burst_then_one_request_per_interval() {
        let quota = Quota { at_once: 3, every: Duration::from_secs(10) };
        let at = |seconds| Time(Duration::from_secs(seconds));
        let mut allowance = Allowance::full(quota, at(100));
        assert_eq!([0; 4].map(|_| allowance.take(quota, at(100))), [true, true, true, false]);
        assert!(!allowance.take(quota, at(109)));
        assert!(allowance.take(quota, at(110)) && !allowance.take(quota, at(119)));
        assert!(allowance.take(quota, at(120)), "what is refused does not push the next step away");
        assert!(!allowance.is_full(quota, at(140)) && allowance.is_full(quota, at(150)));
        assert_eq!([0; 4].map(|_| allowance.take(quota, at(100_000))), [true, true, true, false]);
        assert!(!allowance.take(quota, at(0)), "a clock that goes back gives nothing");
    }

    proptest! {
        #[test]
        fn rate_limit_never_allows_more_than_burst_plus_one_per_interval(
            at_once in 1u32..20,
            every in 1u64..5_000,
            pauses in prop::collection::vec(0u64..10_000, 1..200),
        ) {
            let quota = Quota { at_once, every: Duration::from_millis(every) };
            let at = |ms| Time(Duration::from_millis(ms));
            let (mut allowance, mut now, mut passed) = (Allowance::full(quota, at(0)), 0, 0);
            for pause in pauses {
                now += pause;
                passed += u64::from(allowance.take(quota, at(now)));
                prop_assert!(passed <= u64::from(at_once) + now / every, "{} after {} ms", passed, now);
            }
            prop_assert!(allowance.take(quota, at(now + every)), "one more is allowed after a whole step");
        }
    }
}
