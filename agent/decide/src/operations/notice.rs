//! Decides when to alert operators. Persistent conditions are combined into one notification, repeated after days, and
//! reported again when resolved.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use landfall_api::shapes::doctor::{Level, Problem};
use landfall_api::shapes::notice::Silence;
use landfall_proto::id::{Fqdn, UnixMillis};
use landfall_proto::model::notified::Notified;
use landfall_proto::refusal::Alert;
use landfall_store::State;

use crate::codes;

const DAY_MS: u64 = 24 * 3600 * 1000;

/// The problems that alert during a silence, because waiting could lose data: split brain, corruption and unusual change.
const NEVER_SILENCED: [&str; 9] = [
    codes::BRANCHED,
    codes::CLAIMED_ELSEWHERE,
    codes::RUNS_TWICE,
    codes::COPY_DAMAGED,
    codes::DISK_DAMAGED,
    codes::POINT_DAMAGED,
    codes::POINTS_OVERWRITTEN,
    codes::TRAIL_DAMAGED,
    codes::UNUSUAL_CHANGE,
];

/// Returns the silences that are in force at the retention time `now`.
pub fn silences(state: &State, now: UnixMillis) -> Vec<Silence> {
    let current = state.peers.silences.iter().filter(|(_, until)| now < **until);
    current.map(|(peer, until)| Silence { peer: peer.clone(), until: (*until).into() }).collect()
}

/// Returns true if one of `silences` holds back the alert about `problem`.
pub fn is_silenced(problem: &Problem, silences: &[Silence]) -> bool {
    let is_about = |peer: &Fqdn| problem.peer.as_ref() == Some(peer) || problem.about == peer.as_str();
    !NEVER_SILENCED.contains(&problem.code.as_str())
        && silences.iter().any(|silence| silence.peer.as_ref().is_none_or(is_about))
}

/// The contents of an alert notification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AlertUpdate {
    /// The unresolved findings, with new ones first.
    pub open: Vec<Problem>,
    /// Number of new findings at the start of `open`.
    pub new: usize,
    /// The resolved conditions, each with its duration in seconds.
    pub resolved: Vec<(String, u64)>,
}

/// Tracks alert conditions over time.
#[derive(Debug, Default)]
pub struct AlertTracker {
    /// The conditions that operators have been notified of.
    pub notified: Notified,
    /// The value that `notified` takes once the last notification is delivered.
    pending: Option<Notified>,
    /// The cluster's committed notification state as of the last comparison.
    committed: Notified,
    /// When each current condition first appeared. `absent` has when each notified condition disappeared.
    present: BTreeMap<String, UnixMillis>,
    absent: BTreeMap<String, UnixMillis>,
}

fn condition_key(finding: &Problem) -> String {
    let mut name = format!("{} {}", finding.code, finding.about);
    while name.len() > Notified::MAX {
        name.pop();
    }
    name
}

/// Returns for how many alert delays `finding` must persist before it alerts, or `None` if it never alerts.
fn delays_until_alert(finding: &Problem) -> Option<u64> {
    match codes::declared_alert(&finding.code) {
        Some(Alert::AlertsAtOnce) => Some(0),
        Some(Alert::Alerts) => Some(1),
        Some(Alert::AlertsLate) => Some(3),
        None => (finding.level == Level::Critical).then_some(1),
    }
}

/// Returns true if the condition `key` is about an unreachable site, which cannot say whether it persists.
fn is_about_unreachable_site(key: &str, findings: &[Problem]) -> bool {
    let about = key.split_once(' ').map(|(_, about)| about);
    findings.iter().any(|finding| finding.code == codes::PEER_SILENT && Some(finding.about.as_str()) == about)
}

impl AlertTracker {
    /// Records whether the last notification was delivered, and adopts the `committed` notification state if another
    /// leader has changed it.
    pub fn record_delivery(&mut self, delivered: bool, committed: &Notified) {
        if self.committed != *committed {
            (self.committed, self.notified) = (committed.clone(), committed.clone());
        }
        if let Some(pending) = self.pending.take().filter(|_| delivered) {
            self.notified = pending;
        }
    }

    /// Returns true if any condition is present or has not yet been reported as resolved.
    pub fn has_conditions(&self) -> bool {
        !self.present.is_empty() || !self.notified.conditions.is_empty()
    }

    /// Resets the condition timers. Call this when checks pause, because a condition may not persist through the gap.
    pub fn reset_timers(&mut self) {
        self.present.clear();
        self.absent.clear();
    }

    /// Returns the notification that is due, if any. Only `causes` are reported, but a condition is not resolved while
    /// it remains in `findings`. `alert_delay` is how long a condition must be present, or absent, before that is
    /// reported.
    pub fn check(
        &mut self,
        findings: &[Problem],
        causes: &[Problem],
        alert_delay: Duration,
        now: UnixMillis,
    ) -> Option<AlertUpdate> {
        let (notified, alert_delay) = (&self.notified.conditions, alert_delay.as_secs() * 1000);
        let age = |since: UnixMillis| now.0.abs_diff(since.0);
        let since = |times: &BTreeMap<String, UnixMillis>, name: String| {
            (name.clone(), times.get(&name).copied().unwrap_or(now))
        };
        self.present =
            findings.iter().chain(causes).map(|finding| since(&self.present, condition_key(finding))).collect();
        let cleared = notified.keys().filter(|name| !self.present.contains_key(*name));
        let cleared = cleared.filter(|name| !is_about_unreachable_site(name, findings));
        self.absent = cleared.map(|name| since(&self.absent, name.clone())).collect();

        let resolved = self.absent.iter().filter(|(_, since)| age(**since) >= alert_delay);
        let resolved: BTreeMap<_, _> =
            resolved.map(|(name, end)| (name.clone(), end.0.saturating_sub(notified[name].0) / 1000)).collect();
        let alerting = causes.iter().filter(|finding| delays_until_alert(finding).is_some());
        let (old, mut new): (Vec<_>, Vec<_>) =
            alerting.partition(|finding| notified.contains_key(&condition_key(finding)));
        let is_immediate = |finding: &Problem| delays_until_alert(finding) == Some(0);
        new.retain(|finding| {
            let waited = age(self.present[&condition_key(finding)]);
            delays_until_alert(finding).is_some_and(|delays| waited >= delays * alert_delay)
        });

        let mut conditions = notified.clone();
        conditions.retain(|name, _| !resolved.contains_key(name));
        // Reserve half of the table for the first condition of each kind, so that many late VMs cannot hide a dead
        // site.
        let mut kinds: BTreeSet<String> =
            conditions.keys().filter_map(|name| name.split(' ').next()).map(str::to_owned).collect();
        for finding in &new {
            let limit = if kinds.insert(finding.code.clone()) { Notified::MAX } else { Notified::MAX / 2 };
            conditions.extend((conditions.len() < limit).then(|| since(&self.present, condition_key(finding))));
        }
        let has_changed = conditions != *notified;
        let is_urgent = conditions.is_empty()
            || new.iter().any(|finding| is_immediate(finding) || finding.code == codes::PRIMARY_SILENT);
        let pause = match (has_changed, is_urgent) {
            (true, true) => alert_delay,
            (true, false) => 3 * alert_delay,
            (false, _) if old.is_empty() => return None,
            (false, _) => DAY_MS << self.notified.reminders.min(2),
        };
        if age(self.notified.at) < pause {
            return None;
        }
        let reminders = if has_changed { 0 } else { self.notified.reminders.saturating_add(1) };
        self.pending = Some(Notified { at: now, reminders, conditions });
        Some(AlertUpdate {
            new: new.len(),
            open: new.into_iter().chain(old).cloned().collect(),
            resolved: resolved.into_iter().collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AFTER: Duration = Duration::from_secs(300);

    #[test]
    fn silence_of_one_site_holds_back_only_its_problems_that_can_wait() {
        let shop: Fqdn = "shop.test".parse().unwrap();
        let [of_shop, of_all] = [Some(shop.clone()), None].map(|peer| [Silence { peer, until: UnixMillis(1).into() }]);
        let (late, down) = (finding(codes::POINT_LATE, 1).with_peer(&shop), finding(codes::NODE_DOWN, 2));
        assert_eq!([&late, &down].map(|problem| is_silenced(problem, &of_shop)), [true, false]);
        assert!(is_silenced(&down, &of_all));
        assert!(!is_silenced(&finding(codes::RUNS_TWICE, 1).with_peer(&shop), &of_all));
    }

    fn finding(code: &str, about: u64) -> Problem {
        Problem::critical(code, about.to_string(), String::new(), String::new())
    }

    /// Returns the minute of each notification, and its numbers of new and resolved problems. The leader changes every
    /// hour.
    fn notices(minutes: u64, delivered_from: u64, found: impl Fn(u64) -> Vec<Problem>) -> Vec<(u64, usize, usize)> {
        let (mut watcher, mut all) = (AlertTracker::default(), Vec::new());
        for minute in 0..minutes {
            let (found, now) = (found(minute), UnixMillis(100 * DAY_MS + minute * 60_000));
            all.extend(watcher.check(&found, &found, AFTER, now).map(|news| (minute, news.new, news.resolved.len())));
            watcher.record_delivery(minute >= delivered_from, &watcher.notified.clone());
            assert!(watcher.notified.fits());
            if minute % 60 == 59 {
                let committed = std::mem::take(&mut watcher).notified;
                watcher.record_delivery(false, &committed);
            }
        }
        all
    }

    fn down(is: bool) -> Vec<Problem> {
        is.then(|| finding("node_down", 1)).into_iter().collect()
    }

    #[test]
    fn lasting_alert_repeats_after_1_2_and_4_days_and_reports_resolution() {
        let found = notices(12_000, 0, |minute| down(minute < 11_000));
        assert_eq!(found, [(5, 1, 0), (1445, 0, 0), (4325, 0, 0), (10_085, 0, 0), (11_005, 0, 1)]);
    }

    #[test]
    fn brief_problem_is_not_alerted_and_flapping_one_only_once() {
        assert_eq!(notices(200, 0, |minute| down(minute % 5 != 0)), []);
        assert_eq!(notices(200, 0, |minute| down(minute % 10 < 7)), [(5, 1, 0)]);
    }

    #[test]
    fn short_or_damaged_point_in_time_journal_sends_alert_despite_warning_severity() {
        let warned = |code| notices(10, 0, |_| vec![Problem { level: Level::Warning, ..finding(code, 1) }]).len();
        assert_eq!(["trail_short", "trail_damaged", "slow_line"].map(warned), [1, 1, 0]);
    }

    #[test]
    fn alert_about_peer_site_is_not_resolved_while_that_site_is_unreachable() {
        let code = |minute| if (20..50).contains(&minute) { "peer_silent" } else { "missing_here" };
        assert_eq!(notices(59, 0, |minute| vec![finding(code(minute), 1)]), [(5, 1, 0), (25, 1, 0), (55, 0, 1)]);
    }

    #[test]
    fn undelivered_notification_is_retried() {
        assert_eq!(notices(20, 6, |_| down(true)), [(5, 1, 0), (6, 1, 0)]);
    }

    #[test]
    fn continuous_new_problems_are_batched_every_15_minutes() {
        let found = notices(40, 0, |minute| (0..=minute).map(|vm| finding("cannot_send", vm)).collect());
        assert_eq!(found, [(5, 1, 0), (20, 15, 0), (35, 15, 0)]);
    }

    #[test]
    fn thousand_problems_cause_no_alert_storm_and_do_not_delay_damage_alert() {
        let late = || (0..1000).map(|vm| finding("point_late", vm));
        let found =
            notices(90, 0, |minute| late().chain((minute >= 12).then(|| finding("point_damaged", 7))).collect());
        assert_eq!(found.iter().map(|notice| notice.0).collect::<Vec<_>>(), [5, 12]);
    }
}
