//! Collects a VM's health problems, each with a code for scripts, a message and the first command to try.

use landfall_api::shapes::Utc;
use landfall_api::shapes::doctor::{Level, Problem};
use landfall_api::shapes::vm::{Health, ReplicationState};
use landfall_proto::display::format_duration;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::model::{Action, Side, Stop};

use crate::codes;

/// The remedy for a failed-over VM that has stopped.
pub(crate) const CHECK_LOG_REMEDY: &str =
    "to find the cause, check the VM's own log on the host that `landfall failover status VM` shows";

/// Returns the remedy for a replica with too few complete copies. `is_copying` says whether a host is making one.
pub(crate) fn missing_copy_remedy(is_copying: bool) -> &'static str {
    match is_copying {
        true => "wait for that copy to finish",
        false => "run `landfall node list` to check that another host is up, not drained, and has free disk space",
    }
}

/// A VM's replication state and health, with the reasons.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// The replication state.
    pub state: ReplicationState,
    /// The overall health.
    pub health: Health,
    /// The reasons for the health, most severe first.
    pub details: Vec<Problem>,
}

impl Verdict {
    /// Returns the message of each reason.
    pub fn reasons(&self) -> Vec<String> {
        self.details.iter().map(|detail| detail.message.clone()).collect()
    }
}

/// A collector for the health problems of one VM.
pub(crate) struct Reasons {
    vm: VmId,
    details: Vec<Problem>,
}

impl Reasons {
    /// Creates an empty collector for `vm`.
    pub(crate) fn new(vm: VmId) -> Self {
        Self { vm, details: Vec::new() }
    }

    /// Adds reasons that were found before.
    pub(crate) fn extend(&mut self, details: Vec<Problem>) {
        self.details.extend(details);
    }

    /// Adds an informational reason, which explains why something is not possible now but needs no attention.
    pub(crate) fn note(&mut self, code: &str, message: impl Into<String>, command: impl Into<String>) {
        self.add(Level::Ok, code, message.into(), command.into());
    }

    /// Sets the remedy of the last reason.
    pub(crate) fn set_remedy(&mut self, remedy: Option<String>) {
        if let Some(last) = self.details.last_mut() {
            last.remedy = remedy.unwrap_or_default();
        }
    }

    /// Like [`Reasons::set_remedy`], for a remedy that always applies.
    pub(crate) fn advise(&mut self, remedy: impl Into<String>) {
        self.set_remedy(Some(remedy.into()));
    }

    /// Advises to resume replication, as the remedy of the last reason.
    pub(crate) fn advise_resume(&mut self) {
        let resume = Action::Resume.of(self.vm);
        self.advise(format!("run {resume} to resume replication"));
        self.details.last_mut().into_iter().for_each(|last| last.action = Some(resume.clone()));
    }

    /// Adds a problem that needs attention now.
    pub(crate) fn critical(&mut self, code: &str, message: impl Into<String>, command: impl Into<String>) {
        self.add(Level::Critical, code, message.into(), command.into());
    }

    /// Adds a problem that needs attention soon.
    pub(crate) fn warning(&mut self, code: &str, message: impl Into<String>, command: impl Into<String>) {
        self.add(Level::Warning, code, message.into(), command.into());
    }

    fn add(&mut self, level: Level, code: &str, message: String, command: String) {
        self.details.push(Problem { command, ..Problem::new(level, code, "", message, "") });
    }

    /// Returns the command `landfall vm VERB` for this VM.
    pub(crate) fn vm_command(&self, verb: &str) -> String {
        format!("landfall vm {verb} {}", self.vm)
    }

    /// Adds the reason why replication has stopped. `authorize` and `remedy` apply to a removed authorization.
    pub(crate) fn add_stopped(&mut self, stop: &Stop, authorize: String, remedy: String) {
        match stop {
            Stop::AuthorizationRemoved => {
                let message = "the VM's replication stopped because its authorization entry was removed";
                self.critical(codes::AUTHORIZATION_REMOVED, message, authorize);
                self.advise(remedy);
            }
            Stop::PeerRemoved => {
                self.critical(codes::PEER_REMOVED, "the other site is no longer paired", "landfall peer invite");
                self.advise(
                    "to pair the sites again, run `landfall peer invite` and accept its code at the other site",
                );
            }
        }
    }

    /// Adds a clock skew warning. The clock named by `whose` is `ahead_ms` ahead of this site's.
    pub(crate) fn add_clock_skew(&mut self, whose: &str, ahead_ms: i64) {
        let (skew, word) =
            (format_duration(ahead_ms.unsigned_abs() / 1000), if ahead_ms < 0 { "behind" } else { "ahead of" });
        let message = format!(
            "{whose} clock is {skew} {word} this site's, so the times and ages of recovery points are \
             inaccurate"
        );
        self.warning(codes::CLOCK_SKEW, message, "timedatectl status");
        self.advise("synchronize the clocks of both sites with NTP, and check them with `timedatectl status`");
    }

    /// Adds a warning that initial replication is incomplete. `starts_at` is its start time, if that is in the future.
    pub(crate) fn add_incomplete(&mut self, starts_at: Option<UnixMillis>) {
        let (code, message, remedy) = match starts_at {
            Some(at) => (
                codes::INITIAL_COPY_SCHEDULED,
                format!("initial replication starts at {}", Utc::from(at)),
                "wait until then",
            ),
            None => (
                codes::INITIAL_COPY_INCOMPLETE,
                "initial replication is not complete".to_owned(),
                "wait for it to finish; the VM is not protected until then",
            ),
        };
        self.warning(code, message, self.vm_command("show"));
        self.set_remedy(Some(remedy.to_owned()));
    }

    /// Adds a warning that a sender knows of no recovery point while the site `paused_at` has paused replication. That
    /// is also the case after a restore.
    pub(crate) fn add_paused_without_point(&mut self, paused_at: Side) {
        let resume = self.vm_command("resume");
        let (command, site) = match paused_at {
            Side::Here => (resume.clone(), ""),
            Side::There => (self.vm_command("show"), " at the replica's site"),
        };
        let message = "replication is paused, and has not created a recovery point of the VM's current disks";
        self.warning(codes::INITIAL_COPY_INCOMPLETE, message, command);
        self.advise(format!("run `{resume}`{site} to resume replication"));
    }

    /// Builds the verdict for a VM in `state` from the collected reasons.
    pub(crate) fn into_verdict(mut self, state: ReplicationState) -> Verdict {
        // The sort is stable, so reasons of equal severity keep their order.
        self.details.sort_by_key(|detail| std::cmp::Reverse(detail.level));
        let health = self.details.first().map_or(Health::Normal, |worst| Health::Normal.max(worst.level.into()));
        Verdict { state, health, details: self.details }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn all_health_reasons_are_kept_and_sorted_by_severity(critical in prop::collection::vec(any::<bool>(), 0..20)) {
            let mut reasons = Reasons::new(VmId(uuid::Uuid::from_u128(7)));
            for (number, critical) in critical.iter().enumerate() {
                let code = format!("code_{number}");
                match critical {
                    true => reasons.critical(&code, "why", "landfall doctor"),
                    false => reasons.warning(&code, "why", "landfall doctor"),
                }
            }
            let Verdict { health, details, .. } = reasons.into_verdict(ReplicationState::Replicating);
            prop_assert_eq!(details.len(), critical.len());
            prop_assert!(details.windows(2).all(|pair| pair[0].level >= pair[1].level));
            let expected = match critical.contains(&true) {
                true => Health::Critical,
                false if critical.is_empty() => Health::Normal,
                false => Health::Warning,
            };
            prop_assert_eq!(health, expected);
        }
    }
}
