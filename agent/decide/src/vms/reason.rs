//! A VM's health, and the remedies that several of its rules share.

use landfall_api::shapes::doctor::Problem;
use landfall_api::shapes::vm::{Health, ReplicationState};
use landfall_proto::id::VmId;
use landfall_proto::model::{Action, Replica};

/// The remedy for a failed-over VM that has stopped.
pub(crate) const CHECK_LOG_REMEDY: &str =
    "to find the cause, check the VM's own log on the host that `landfall failover status VM` shows";

/// Returns whether a host is making the missing copy of `replica`, in words, and the remedy.
pub(super) fn missing_copy_status(replica: &Replica) -> (&'static str, &'static str) {
    match replica.joiner {
        Some(_) => ("another host is copying it", "wait for that copy to finish"),
        None => (
            "no other host is copying it yet",
            "run `landfall node list` to check that another host is up, not drained, and has free disk space",
        ),
    }
}

/// Makes resuming the replication of `vm` the remedy of `problem`.
pub(super) fn fixed_by_resume(problem: Problem, vm: VmId) -> Problem {
    let resume = Action::Resume.of(vm);
    Problem { remedy: format!("run {resume} to resume replication"), ..problem }.fixed_by(resume)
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
    /// Builds the verdict for a VM in `state`. A problem that names no command to try first must be about the VM's
    /// UUID, and gets `vm show`.
    pub(crate) fn new(state: ReplicationState, problems: impl IntoIterator<Item = Problem>) -> Self {
        let mut details = Vec::from_iter(problems);
        for detail in details.iter_mut().filter(|detail| detail.command.is_empty()) {
            detail.command = format!("landfall vm show {}", detail.about);
        }
        // The sort is stable, so problems of equal severity keep their order.
        details.sort_by_key(|detail| std::cmp::Reverse(detail.level));
        let health = details.first().map_or(Health::Normal, |worst| Health::Normal.max(worst.level.into()));
        Self { state, health, details }
    }

    /// Adds `problems`, each after those of the same severity.
    pub fn with(self, problems: impl IntoIterator<Item = Problem>) -> Self {
        Self::new(self.state, self.details.into_iter().chain(problems))
    }

    /// Returns the message of each reason.
    pub fn reasons(&self) -> Vec<String> {
        self.details.iter().map(|detail| detail.message.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn all_health_reasons_are_kept_and_sorted_by_severity(critical in prop::collection::vec(any::<bool>(), 0..20)) {
            let problems = critical.iter().map(|critical| match critical {
                true => Problem::critical("code", "vm", "why", ""),
                false => Problem::warning("code", "vm", "why", ""),
            });
            let Verdict { health, details, .. } = Verdict::new(ReplicationState::Replicating, problems);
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
