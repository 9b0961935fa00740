//! The leader's steps in a failback in rounds, where they differ from those of a move. Each round copies the VM's
//! latest changes into its images at the home site. The hosts fetch and write the data and start the VMs.

use landfall_proto::Refusal;
use landfall_proto::level::Since;
use landfall_proto::message::rounds::UNSTORED;
use landfall_proto::model::{Action, FailoverStep, HomeContent, Loss, Progress, RunStep, RunVm, Side};
use landfall_proto::planted::{self, Bug};
use landfall_store::state::departure_in;

use super::obstacles::peer_obstacle;
use super::planned_move::PERCENT_STEP;
use super::{
    ERROR_TIMEOUT_MINUTES, NO_TIMEOUT, RunAction, RunContext, advance, failover_ended_error, host_unreachable_error,
};
use crate::codes;
use crate::failover::admission;
use crate::vms::versions::second_version_error;

impl RunContext<'_> {
    /// Returns true if the other site has handed back the VM of `row` and has not restarted it.
    pub(super) fn is_handed_back(&self, row: &RunVm) -> bool {
        let is_marked =
            self.peer_progress(row).is_some_and(|remote| remote.failover == Some(departure_in(self.run, row.vm)));
        is_marked && self.state.vm(row.vm).inbound_step() == Some(RunStep::Stopped)
    }

    /// Returns the next action at the home site for a VM that fails back in rounds, until the VM has started.
    pub(super) fn handle_failback(&self, row: &RunVm) -> Option<RunAction> {
        let step = row.progress.step;
        if step >= RunStep::Starting {
            let note = self.signs.get(&row.vm).and_then(|signs| signs.note.clone());
            if note.is_some() && row.progress.note.is_none() {
                return advance(row, Progress { note, ..row.progress.clone() }, None);
            }
            return self.update_obstacle(row, self.vm_error(row).as_ref(), NO_TIMEOUT);
        }
        // A site failover also takes this path, and starts the VM from its last round.
        if step == RunStep::Released || !self.run.goal.has_two_halves() {
            let failover = Some(departure_in(self.run, row.vm));
            return advance(row, Progress { failover, ..self.progress_at(row, RunStep::Starting) }, None)
                .filter(|_| self.is_boot_turn(row));
        }
        // Never time out on an unreachable peer: it may have handed the VM back, and then only this run starts it.
        let Some(remote) = self.peer_progress(row) else {
            return self.update_obstacle(row, self.peer_silent_error(ERROR_TIMEOUT_MINUTES).as_ref(), NO_TIMEOUT);
        };
        let mirrored_progress =
            |next| Progress { stays_off: remote.stays_off, point: remote.point, ..self.progress_at(row, next) };
        let redefined_error = self.vm_error(row).filter(|fault| fault.code == codes::IMAGES_REDEFINED);
        match step {
            _ if self.is_handed_back(row) => self.accept_hand_back(row),
            _ if remote.step >= RunStep::Released => {
                self.fail(row, remote.fault.clone().unwrap_or_else(|| failover_ended_error(row)))
            }
            RunStep::Waiting | RunStep::Protecting => self.yield_old_copy(row, remote),
            RunStep::Prepared if remote.step >= RunStep::Stopping => {
                advance(row, mirrored_progress(RunStep::Stopping), None)
            }
            RunStep::Writing | RunStep::Prepared => self.handle_fetching(row),
            RunStep::Stopping if redefined_error.is_some() => self.fail(row, redefined_error?),
            // Only the other site knows whether it has handed the VM back, so that site cancels the run.
            RunStep::Stopped => self.update_obstacle(row, redefined_error.as_ref(), NO_TIMEOUT),
            RunStep::Stopping if self.has_last_round(row, remote) => {
                let note = self.signs.get(&row.vm).and_then(|signs| signs.note.clone()).or(row.progress.note.clone());
                advance(row, Progress { note, ..mirrored_progress(RunStep::Stopped) }, None)
            }
            RunStep::Stopping => self.update_obstacle(row, self.vm_error(row).as_ref(), ERROR_TIMEOUT_MINUTES),
            _ => self.update_obstacle(row, None, NO_TIMEOUT),
        }
    }

    fn vm_error(&self, row: &RunVm) -> Option<Refusal> {
        self.signs.get(&row.vm).map_or(Some(host_unreachable_error(row)), |signs| signs.fault.clone())
    }

    /// Stops the VM's old copy and gives up this site's right to run it.
    fn yield_old_copy(&self, row: &RunVm, remote: &Progress) -> Option<RunAction> {
        let vm = self.state.vm(row.vm);
        if let Some(rival) = vm.rival().filter(|rival| rival.keep != Some(Side::There)) {
            let resolve = FailoverStep::Resolve { id: rival.id, keep: Side::There };
            if let Some(second) = self.state.vm(row.vm).second_version() {
                return self.fail(row, second_version_error(self.state, row.vm, second));
            }
            return match self
                .state
                .vm(row.vm)
                .refuse_takeover()
                .and_then(|()| self.state.vm(row.vm).check_obeyed(&resolve))
            {
                Ok(()) => advance(row, row.progress.clone(), Some(resolve)),
                Err(why) => self.fail(row, why),
            };
        }
        if vm.may_run() || vm.is_right_unknown() || remote.step < RunStep::Prepared {
            let obstacle = self.vm_error(row).or(peer_obstacle(remote));
            return self.update_obstacle(row, obstacle.as_ref(), NO_TIMEOUT);
        }
        let node =
            self.state.cluster.members.get(&self.state.vm(row.vm).inbound_host()?).map(|member| member.node.clone());
        advance(row, Progress { node, ..self.progress_at(row, RunStep::Writing) }, None)
    }

    /// Records the progress of the rounds. A row with neither a percentage nor an obstacle means that the last round
    /// was short enough for the VM to move.
    fn handle_fetching(&self, row: &RunVm) -> Option<RunAction> {
        match self.vm_error(row) {
            Some(fault) if admission::is_admission_error(&fault) => return self.fail(row, fault),
            Some(fault)
                if fault.is_retryable() || [codes::NODE_SILENT, codes::TRIAL_PENDING].contains(&&*fault.code) =>
            {
                return self.block_on(row, &fault, NO_TIMEOUT);
            }
            Some(fault) => return self.block_on(row, &fault, ERROR_TIMEOUT_MINUTES),
            None => {}
        }
        if let Some(obstacle) =
            self.peer_progress(row).and_then(peer_obstacle).filter(|_| row.progress.step == RunStep::Prepared)
        {
            return self.block_on(row, &obstacle, NO_TIMEOUT);
        }
        let signs = self.signs.get(&row.vm)?;
        let percent = Some(signs.written_percent.unwrap_or(0)).filter(|percent| *percent < 100);
        let percent = percent.map(|percent| percent - percent % PERCENT_STEP);
        let is_ready = percent.is_none() && row.progress.step == RunStep::Writing;
        let progress = Progress {
            branch: signs.branch.or(row.progress.branch),
            note: if is_ready { signs.note.clone() } else { row.progress.note.clone() },
            ..if is_ready { self.progress_at(row, RunStep::Prepared) } else { self.progress_by(row, percent) }
        };
        advance(row, progress, None)
    }

    fn has_last_round(&self, row: &RunVm, remote: &Progress) -> bool {
        let Some(HomeContent::Written(round)) = self.state.vm(row.vm).inbound().map(|inbound| inbound.content) else {
            return false;
        };
        remote.step == RunStep::Stopped && (Some(round.point) == remote.point || planted::is(Bug::LastRoundNotAwaited))
    }

    fn accept_hand_back(&self, row: &RunVm) -> Option<RunAction> {
        let vm = self.state.vm(row.vm);
        let step = match (vm.rival(), vm.departure()) {
            // This branch comes from a later failover.
            (Some(rival), _) if !rival.yielded => return self.fail(row, failover_ended_error(row)),
            (Some(rival), _) => Some(FailoverStep::Merged { id: rival.id }),
            (None, departure) => departure.map(|departure| FailoverStep::Reinstate { id: departure.id }),
        };
        let failover = Some(departure_in(self.run, row.vm));
        advance(row, Progress { failover, ..self.progress_at(row, RunStep::Released) }, step)
    }

    /// Fails the VM over again at the site that it left, if its home site has committed that it cannot start there.
    pub(super) fn handle_given_back(&self, row: &RunVm) -> Option<RunAction> {
        let vm = self.state.vm(row.vm);
        let fault = self.peer_progress(row)?.fault.clone().filter(|fault| fault.code == codes::GIVEN_BACK)?;
        if row.progress.point?.sequence == UNSTORED && self.state.vm(row.vm).images_to_resume(UNSTORED).is_none() {
            let message =
                format!("{}, but the host that has the VM's images no longer holds its replica", fault.message);
            let failover = Action::SiteFailover.of(self.state.cap()?).at(&self.run.peer);
            let remedy = format!("fix the cause at {}, then run {failover}", self.run.peer);
            return self.fail(row, Refusal { message, ..fault }.remedy(remedy));
        }
        let step = FailoverStep::Unplanned {
            epoch: vm
                .replica()
                .filter(|_| self.state.vm_records().leaves_in_rounds(self.run, row.vm) && !vm.is_failed_over())?
                .epoch,
            id: landfall_proto::model::FailoverId(!departure_in(self.run, row.vm).0),
            point: row.progress.point?,
            loss: Loss::default(),
            if_died: Since(None),
        };
        advance(row, Progress { fault: Some(fault), ..self.progress_at(row, RunStep::Failed) }, Some(step))
    }
}
