//! Tracks whether a host's notifications arrive, and decides when a heartbeat is due.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::Utc;
use landfall_api::shapes::doctor::Problem;
use landfall_api::shapes::notice::{Channel, DeliveryAttempt};
use landfall_proto::id::UnixMillis;

use super::notice_text::shorten;
use crate::codes;

/// How long a hook or a mail program counts as present after a poll. Older notifiers pause for five minutes after a failure.
const HOOK_SEEN_MS: u64 = 10 * 60_000;
/// The maximum length of a reported error, in bytes, because it becomes part of an alert.
const ERROR_MAX: usize = 300;

/// An unbroken series of failed deliveries.
#[derive(Debug)]
struct Failure {
    since: UnixMillis,
    error: String,
}

/// The state of a host's channels.
#[derive(Debug, Default)]
pub struct Deliveries {
    failures: BTreeMap<Channel, Failure>,
    hook_seen_at: Option<UnixMillis>,
    root_mail_seen_at: Option<UnixMillis>,
    heartbeat_at: Option<UnixMillis>,
    /// Whether a test alert waits for the notifier's next poll.
    pub is_test_queued: bool,
}

impl Deliveries {
    /// Records an attempt. Returns an event if the channel has begun to fail, or works again.
    pub fn record(&mut self, attempt: &DeliveryAttempt, now: UnixMillis) -> Option<Happening> {
        let name = attempt.channel.name();
        let earlier = self.failures.remove(&attempt.channel);
        let Some(error) = &attempt.error else {
            return earlier.map(|_| Happening::info("delivery_restored", format!("the {name} channel works again")));
        };
        let error = shorten(error, ERROR_MAX);
        let message = format!("the {name} channel has failed: {error}; see `journalctl -u landfall-notify`");
        let since = earlier.as_ref().map_or(now, |failure| failure.since);
        self.failures.insert(attempt.channel, Failure { since, error });
        earlier.is_none().then(|| Happening::warning(codes::DELIVERY_FAILED, message))
    }

    /// Forgets the failure of a channel that is no longer used, because no delivery would ever clear it.
    pub fn forget(&mut self, channel: Channel) {
        self.failures.remove(&channel);
    }

    /// Records that a notifier with a hook program has polled.
    pub fn record_hook(&mut self, now: UnixMillis) {
        self.hook_seen_at = Some(now);
    }

    /// Records whether the notifier that has polled delivers alerts to root.
    pub fn record_root_mail(&mut self, is_used: bool, now: UnixMillis) {
        self.root_mail_seen_at = is_used.then_some(now);
    }

    /// Returns true if a running notifier delivers alerts to root.
    pub fn mails_root(&self, now: UnixMillis) -> bool {
        self.root_mail_seen_at.is_some_and(|seen| now.0.abs_diff(seen.0) < HOOK_SEEN_MS)
    }

    /// Returns the channels whose last delivery failed.
    pub fn failing(&self) -> Vec<Channel> {
        self.failures.keys().copied().collect()
    }

    /// Returns true once per `interval`. Intervals are fixed periods of the clock, so that polling delays do not add up.
    pub fn take_heartbeat(&mut self, interval: Duration, now: UnixMillis) -> bool {
        let period = |time: UnixMillis| time.0 / 1000 / interval.as_secs().max(1);
        self.heartbeat_at.replace(now).map(period) != Some(period(now))
    }

    /// Returns a finding for each failing channel of `host`.
    pub fn findings(&self, host: &str) -> Vec<Problem> {
        let finding = |(channel, Failure { since, error }): (&Channel, &Failure)| {
            let message = format!("the {} channel has been failing since {}: {error}", channel.name(), Utc(*since));
            let repair = match channel {
                Channel::Heartbeat => "and repair the hook before the next heartbeat",
                _ => "repair it, and run `landfall notify --test`",
            };
            let remedy = format!("read `journalctl -u landfall-notify` on {host}, {repair}");
            Problem::warning(codes::DELIVERY_FAILED, host, message, remedy)
        };
        self.failures.iter().map(finding).collect()
    }

    /// Returns advice if the alerts of `host` have no recipient but root, whose mail is often not read.
    pub fn recipient_advice(&self, host: &str, has_mail: bool, now: UnixMillis) -> Option<Problem> {
        let has_hook = self.hook_seen_at.is_some_and(|seen| now.0.abs_diff(seen.0) < HOOK_SEEN_MS);
        let who =
            if self.mails_root(now) && !self.failures.contains_key(&Channel::Mail) { "only root" } else { "nobody" };
        (!has_mail && !has_hook).then(|| {
            Problem::warning(
                codes::NO_RECIPIENT,
                host,
                format!("{who} receives this site's alerts: notify_mail is not set, and {host} runs no hook"),
                "run `landfall settings set notify_mail=ADDRESS`, or install a hook program at \
                     /etc/landfall/notify on every host",
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_alert_channel_logs_one_event_and_is_reported_until_it_works_again() {
        let mut deliveries = Deliveries::default();
        let mut record = |channel, error: Option<&str>| {
            let event = deliveries.record(&DeliveryAttempt::new(channel, error.map(str::to_owned)), UnixMillis(1));
            (event.is_some(), deliveries.findings("r1").len())
        };
        assert_eq!(record(Channel::Hook, Some("exit 1")), (true, 1));
        assert_eq!(record(Channel::Hook, Some("exit 1")), (false, 1));
        assert_eq!(record(Channel::Mail, None), (false, 1));
        assert_eq!(record(Channel::Heartbeat, None), (false, 1));
        assert_eq!(record(Channel::Hook, None), (true, 0));
    }

    #[test]
    fn polls_at_uneven_times_give_one_heartbeat_per_interval() {
        let mut deliveries = Deliveries::default();
        let polls = (0..3_600_000).step_by(37_000).map(UnixMillis);
        assert_eq!(polls.filter(|now| deliveries.take_heartbeat(Duration::from_secs(60), *now)).count(), 60);
    }

    #[test]
    fn host_without_alert_email_or_recently_run_alert_script_is_advised_to_set_up_alerts() {
        let mut deliveries = Deliveries::default();
        assert!(deliveries.recipient_advice("r1", false, UnixMillis(0)).is_some());
        assert!(deliveries.recipient_advice("r1", true, UnixMillis(0)).is_none());
        deliveries.record_hook(UnixMillis(0));
        assert!(deliveries.recipient_advice("r1", false, UnixMillis(1000)).is_none());
        assert!(deliveries.recipient_advice("r1", false, UnixMillis(HOOK_SEEN_MS)).is_some());
    }
}
