//! Judges and describes the two versions of a VM after an unplanned failover (invariant R23).

use landfall_api::shapes::run::VersionStatus;
use landfall_proto::display::{format_duration, format_size};
use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_proto::level::Since;
use landfall_proto::model::{Action, FailoverTime, SecondVersion, Side, VersionActivity};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::choice_remedy;

use crate::codes;

/// How long ago a failover is assumed to have begun at the latest, if a failback arrives before any notice of it.
const UNREPORTED_MILLIS: u64 = 10_000;

/// Returns when the unplanned failover of `vm` began, by this site's clock. `None` if this site has handed the VM over, or
/// has no version of it. Call this only if the VM is known to have been failed over.
pub fn failover_time(state: &State, vm: VmId, now: UnixMillis) -> Option<FailoverTime> {
    let record = state.vm(vm);
    if let Some(failover) = record.failover() {
        return Some(FailoverTime::At(failover.started_at));
    }
    let reported = state.vm(vm).failed_over_at().map(FailoverTime::At);
    let has_yielded = record.rival().is_some_and(|rival| rival.yielded);
    record.primary().filter(|_| !record.is_released() && (!has_yielded || reported.is_some()))?;
    let noticed_at = record.rival().map_or(UnixMillis(now.0.saturating_sub(UNREPORTED_MILLIS)), |rival| rival.since);
    Some(reported.unwrap_or(FailoverTime::Before(noticed_at)))
}

/// Adds up the reports of a site's hosts. `None` stands for a host that did not answer.
pub fn sum_activities(hosts: impl IntoIterator<Item = Option<VersionActivity>>) -> VersionActivity {
    let nothing = VersionActivity { written_bytes: Some(0), ..VersionActivity::default() };
    hosts.into_iter().fold(nothing, |sum, host| {
        let host = host.unwrap_or(VersionActivity { has_gaps: true, ..nothing });
        VersionActivity {
            ran_through: sum.ran_through || host.ran_through,
            ran_millis: sum.ran_millis.saturating_add(host.ran_millis),
            written_bytes: sum.written_bytes.zip(host.written_bytes).map(|(sum, more)| sum.saturating_add(more)),
            is_running: sum.is_running || host.is_running,
            has_gaps: sum.has_gaps || host.has_gaps,
            was_started: Since(sum.was_started.0 || host.was_started.0),
        }
    })
}

/// Returns why the version that a failover left behind may be in production, or `None` if it is only an old copy: one
/// that at most started with its host, and ran for less than an hour.
pub fn judge(activity: &VersionActivity, day_ms: u64) -> Option<SecondVersion> {
    match activity {
        _ if planted::is(Bug::RunningVmIsOldCopy) => None,
        VersionActivity { ran_through: true, .. } => Some(SecondVersion::RanThrough),
        _ => (activity.was_started.0 || activity.ran_millis >= day_ms / 24).then_some(SecondVersion::RanLong),
    }
}

/// Returns true if the version that was left behind has clearly run for less time than the failed-over one. A site
/// that reports no time at all has lost the host with the record.
pub fn has_run_shorter(left_behind: &VersionActivity, failed_over: &VersionActivity, minute_ms: u64) -> bool {
    left_behind.ran_millis > 0 && left_behind.ran_millis.saturating_add(minute_ms) < failed_over.ran_millis
}

/// Completes a sentence about a VM with the reason why it has a second version at `site`.
pub fn describe_second(second: SecondVersion, site: &Fqdn) -> String {
    match second {
        SecondVersion::RanThrough => format!("kept running at {site} through the failover"),
        SecondVersion::RanLong | SecondVersion::RanShorter(_) => format!("also ran at {site} after the failover"),
        SecondVersion::Chosen => format!("was kept at {site} by {}", Action::SiteResolve.bare()),
    }
}

/// Returns the figures of the version at `site`, for a choice that keeps the version at `keep`.
pub fn version_status(site: &Fqdn, activity: &VersionActivity, keep: &Fqdn) -> VersionStatus {
    let mut status = VersionStatus::new(site.clone(), site == keep);
    status.is_running = activity.is_running;
    status.ran_through = activity.ran_through;
    status.ran_seconds = activity.ran_millis.div_ceil(1000);
    status.written_bytes = activity.written_bytes;
    status.has_gaps = activity.has_gaps;
    status
}

/// Describes what the version at `site` has done since the failover.
pub fn describe_activity(site: &Fqdn, activity: &VersionActivity) -> String {
    let duration = format_duration(activity.ran_millis.div_ceil(1000));
    let ran = match (activity.ran_through, activity.has_gaps) {
        (true, _) => format!("kept running through the failover, and has run for {duration} since"),
        (false, false) if activity.ran_millis == 0 && !activity.is_running => {
            return format!("the version at {site} has not run since the failover");
        }
        (false, true) if activity.ran_millis == 0 && !activity.is_running => {
            return format!(
                "the version at {site} was not seen running since the failover, but not every host there has a record \
                 of that whole time"
            );
        }
        (false, false) => format!("has run for {duration} since the failover"),
        (false, true) => format!("has run for at least {duration} since the failover"),
    };
    let amount = activity.written_bytes.map(|bytes| match bytes < 1 << 20 {
        true => "less than 1 MiB".to_owned(),
        false => format!("about {}", format_size(bytes)),
    });
    // The counters of a VM end with it, and its last sample is up to a minute older.
    let written = match amount {
        Some(amount) if activity.is_running => format!("has written {amount}, and "),
        Some(amount) => format!("wrote {amount} before its last minute, and "),
        None => String::new(),
    };
    let power = if activity.is_running { "running" } else { "off" };
    format!("the version at {site} {ran}; it {written}is {power} now")
}

/// Returns the advice for choosing a version of `vm`.
pub fn choice_advice(state: &State, vm: VmId) -> Option<String> {
    let record = state.vm(vm);
    let (here, there) = (state.cap()?, record.peer()?);
    Some(match first_choice(state, vm) {
        Side::Here => choice_remedy(here, there),
        Side::There => choice_remedy(there, here),
    })
}

/// Returns the side that advice names first: the site that `vm` was failed over from, unless that site is suspect or
/// its version has run for less time.
pub fn first_choice(state: &State, vm: VmId) -> Side {
    let is_shorter = matches!(state.vm(vm).second_version(), Some(SecondVersion::RanShorter(_)));
    if state.vm(vm).primary().is_some() != is_shorter || state.vm(vm).is_recovered() { Side::Here } else { Side::There }
}

/// Returns the error for replacing the `second` version of `vm` at this site. Its `field` is the VM's ID.
pub fn second_version_error(state: &State, vm: VmId, second: SecondVersion) -> Refusal {
    let what = state.cap().map(|here| describe_second(second, here)).unwrap_or_default();
    let name = state.vm(vm).spec().map_or_else(|| vm.to_string(), |spec| spec.name.to_string());
    let message = format!("{name} has two versions (split brain), because it {what}");
    let refusal = Refusal::new(Class::Refused, codes::SECOND_VERSION, message).field(&vm.to_string());
    refusal.remedy(choice_advice(state, vm).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 86_400_000;

    fn ran(ran_millis: u64) -> VersionActivity {
        VersionActivity { ran_millis, written_bytes: Some(3 << 30), ..VersionActivity::default() }
    }

    #[test]
    fn uptime_of_original_vm_after_failover_is_summed_over_all_hosts() {
        let half = Some(ran(DAY_MS / 48 - 1));
        assert_eq!(judge(&sum_activities([half, half]), DAY_MS), None);
        assert_eq!(judge(&sum_activities([half, half, Some(ran(2))]), DAY_MS), Some(SecondVersion::RanLong));
        let started = VersionActivity { was_started: Since(true), ..ran(1) };
        assert_eq!(judge(&sum_activities([Some(started), None]), DAY_MS), Some(SecondVersion::RanLong));
    }

    #[test]
    fn description_of_vm_activity_since_failover_states_only_what_hosts_observed() {
        let site = "home.example.com".parse().unwrap();
        let text = |hosts: &[Option<VersionActivity>]| describe_activity(&site, &sum_activities(hosts.iter().copied()));
        assert_eq!(
            text(&[Some(ran(90_000))]),
            "the version at home.example.com has run for 1m30s since the failover; it wrote about 3.0 GiB before \
             its last minute, and is off now"
        );
        assert!(text(&[Some(ran(90_000)), None]).contains("at least 1m30s"));
        assert!(text(&[Some(ran(0))]).ends_with("has not run since the failover"));
        assert!(text(&[Some(ran(0)), None]).contains("not every host there has a record"));
        assert!(text(&[Some(VersionActivity { written_bytes: None, ..ran(1) })]).ends_with("; it is off now"));
    }
}
