//! The leader's part in a restore. The VM's node performs the steps; the leader records obstacles and enforces
//! timeouts.

use landfall_proto::Refusal;
use landfall_proto::model::{Action, Progress, RunStep, RunVm};

use super::{
    ERROR_TIMEOUT_MINUTES, NO_TIMEOUT, RunAction, RunContext, STEP_TIMEOUT_MINUTES, UNREACHABLE_MINUTES, advance,
    host_unreachable_error, run_error, status_remedy,
};
use crate::codes;

/// How long an error may block a restore that has already started logging changes.
const LOGGING_TIMEOUT_MINUTES: u64 = 12 * 60;

/// The steps of a restore. A run stores them under the names of a move's steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RestoreStep {
    /// The other site prepares the recovery point, and the differences are logged while the VM runs.
    Preparing,
    /// The VM shuts down, and its final state is saved as the undo point.
    Stopping,
    /// The differences are fetched and checked.
    Fetching,
    /// The differences are written to the images. From this step on, the restore cannot be canceled.
    Writing,
    /// The VM is started.
    Starting,
    /// The guest is booting.
    Booting,
    /// The guest has booted.
    Booted,
    /// The first recovery point after the restore is being sent.
    Sending,
}

impl RestoreStep {
    /// Converts the stored step of a restore that is in progress.
    pub fn from_stored(stored: RunStep) -> Self {
        match stored {
            RunStep::Waiting => Self::Preparing,
            RunStep::Stopping => Self::Stopping,
            RunStep::Stopped => Self::Fetching,
            RunStep::Released => Self::Writing,
            RunStep::Starting => Self::Starting,
            RunStep::Booting => Self::Booting,
            RunStep::Booted => Self::Booted,
            _ => Self::Sending,
        }
    }

    /// Returns the run step that represents this step in the committed state.
    pub fn to_stored(self) -> RunStep {
        match self {
            Self::Preparing => RunStep::Waiting,
            Self::Stopping => RunStep::Stopping,
            Self::Fetching => RunStep::Stopped,
            Self::Writing => RunStep::Released,
            Self::Starting => RunStep::Starting,
            Self::Booting => RunStep::Booting,
            Self::Booted => RunStep::Booted,
            Self::Sending => RunStep::Finishing,
        }
    }
}

impl RunContext<'_> {
    pub(super) fn handle_restore(&self, row: &RunVm) -> Option<RunAction> {
        let vm = self.state.vm(row.vm);
        let step = RestoreStep::from_stored(row.progress.step);
        let signs = self.signs.get(&row.vm);
        let sender = vm.primary().and_then(|primary| self.state.cluster.members.get(&primary.sender?));
        let has_left = sender.map(|member| &member.node) != row.progress.node.as_ref() || vm.is_right_in_doubt();
        if vm.primary().is_none() || (has_left && step < RestoreStep::Writing) {
            let remedy = format!("run `landfall vm show {}` to see the next step", row.vm);
            return self.fail(
                row,
                run_error(codes::TAKEN_BACK, "the VM left its host or was failed over during the restore", remedy),
            );
        }
        // The other site neither serves the rest nor accepts a point, and a failback would wait for this run.
        if vm.rival().is_some() {
            return self.fail(row, self.failed_over_error(row, step));
        }
        if let Some(overdue) = self.overdue_error(row) {
            return self.fail(row, overdue);
        }
        let fault = signs.map_or(Some(host_unreachable_error(row)), |signs| signs.fault.clone());
        match (step, fault) {
            (RestoreStep::Booting, _) => self.handle_booting(row),
            (RestoreStep::Booted, _) => advance(row, self.progress_at(row, RestoreStep::Sending.to_stored()), None),
            // Never time out, because partly written images can only be completed.
            (RestoreStep::Writing, Some(fault)) => {
                self.block_on(row, &self.with_failover_remedy(row, fault), NO_TIMEOUT)
            }
            (RestoreStep::Starting, Some(fault)) if signs.is_some() => {
                self.block_cumulatively(row, fault, ERROR_TIMEOUT_MINUTES)
            }
            (RestoreStep::Starting | RestoreStep::Sending, Some(fault)) => {
                self.block_cumulatively(row, fault, UNREACHABLE_MINUTES)
            }
            (RestoreStep::Preparing, Some(fault)) if fault.code == codes::UNDO_PENDING => {
                self.block_on(row, &fault, NO_TIMEOUT)
            }
            (_, Some(fault)) => {
                let minutes = match step {
                    _ if !fault.is_retryable() => 0,
                    // The VM is still running, and its log should survive an overnight link outage.
                    RestoreStep::Preparing if row.progress.percent.is_some() => LOGGING_TIMEOUT_MINUTES,
                    _ => STEP_TIMEOUT_MINUTES,
                };
                self.block_cumulatively(
                    row,
                    Refusal { message: format!("{}; nothing was written", fault.message), ..fault },
                    minutes,
                )
            }
            (_, None) => {
                let is_long = matches!(step, RestoreStep::Preparing | RestoreStep::Fetching | RestoreStep::Writing);
                let percent = signs?.written_percent.filter(|_| is_long).map(|percent| percent - percent % 10);
                advance(row, Progress { percent, obstacle: None, ..row.progress.clone() }, None)
            }
        }
    }

    fn failed_over_error(&self, row: &RunVm, step: RestoreStep) -> Refusal {
        let peer = &self.run.peer;
        if step > RestoreStep::Writing {
            let message = format!("the VM's disks were restored, but {peer} failed the VM over in the meantime");
            return run_error(codes::BRANCHED, message, status_remedy(row));
        }
        let message =
            format!("{peer} failed the VM over while its disks were being written, which left them half written");
        let failback = Action::SiteFailback.bare().at(peer);
        let remedy = format!("if the VM is still failed over, run {failback} to overwrite them and bring the VM back");
        run_error(codes::BRANCHED, message, remedy)
    }

    /// Records an obstacle and fails the VM after `minutes`. Successive errors share one timer, since the VM may be
    /// off.
    fn block_cumulatively(&self, row: &RunVm, fault: Refusal, minutes: u64) -> Option<RunAction> {
        let since = row
            .progress
            .obstacle
            .as_ref()
            .filter(|(recorded, _)| recorded.code != codes::UNDO_PENDING)
            .map_or(self.now, |(_, since)| *since);
        if self.has_passed(since, minutes) {
            let is_restored = RestoreStep::from_stored(row.progress.step) == RestoreStep::Sending;
            return self
                .fail(row, if is_restored { Refusal { code: codes::CANNOT_SEND.into(), ..fault } } else { fault });
        }
        let is_new = row.progress.obstacle.as_ref().is_none_or(|(recorded, _)| recorded.code != fault.code);
        advance(row, Progress { obstacle: Some((fault, since)), ..row.progress.clone() }, None).filter(|_| is_new)
    }

    fn with_failover_remedy(&self, row: &RunVm, fault: Refusal) -> Refusal {
        let (remedy, point) = (fault.remedy.clone(), row.progress.point.map_or(0, |point| point.sequence));
        fault.remedy(format!(
            "{}, and the restore continues; otherwise, start the VM at {} with {}",
            remedy.as_deref().unwrap_or("fix the cause"),
            self.run.peer,
            Action::Unplanned.of(row.vm).point(point)
        ))
    }
}
