//! The leader's part in a failback that writes the home site's images in rounds, where it differs from a move. The
//! hosts fetch and write the data and start the VMs.

use landfall_proto::Refusal;
use landfall_proto::internal::UNSTORED;
use landfall_proto::level::Since;
use landfall_proto::model::{FailoverStep, HomeContent, Loss, Progress, RunStep, RunVm, Side};
use landfall_proto::planted::{self, Bug};
use landfall_store::internal::{images_to_resume, refuse_takeover};
use landfall_store::state::departure_in;

use super::moving::PERCENT_STEP;
use super::obstacles::of_peer;
use super::{FAULT_MINUTES, FOR_EVER, Order, Situation, advance, ended_otherwise, node_silent};
use crate::codes;
use crate::failover::admission;

impl Situation<'_> {
    /// Returns true if the other site has handed back the VM of `row` and has not restarted it.
    pub(super) fn is_handed_back(&self, row: &RunVm) -> bool {
        let is_marked = self.there(row).is_some_and(|there| there.failover == Some(departure_in(self.run, row.vm)));
        is_marked && self.state.inbound_step(row.vm) == Some(RunStep::Stopped)
    }

    /// Returns the next action at the home site for a VM that fails back in rounds, until the VM has started.
    pub(super) fn coming_home(&self, row: &RunVm) -> Option<Order> {
        let step = row.progress.step;
        if step >= RunStep::Starting {
            let note = self.signs.get(&row.vm).and_then(|signs| signs.note.clone());
            if note.is_some() && row.progress.note.is_none() {
                return advance(row, Progress { note, ..row.progress.clone() }, None);
            }
            return self.unless(row, self.fault_of(row).as_ref(), FOR_EVER);
        }
        // A site failover also takes this path, and starts the VM from its last round.
        if step == RunStep::Released || !self.run.goal.has_two_halves() {
            let failover = Some(departure_in(self.run, row.vm));
            return advance(row, Progress { failover, ..self.at(row, RunStep::Starting) }, None)
                .filter(|_| self.has_turn(row));
        }
        // Never time out on an unreachable peer: it may have handed the VM back, and then only this run starts it.
        let Some(there) = self.there(row) else {
            return self.unless(row, self.silence(FAULT_MINUTES).as_ref(), FOR_EVER);
        };
        let following = |next| Progress { stays_off: there.stays_off, point: there.point, ..self.at(row, next) };
        let redefined = self.fault_of(row).filter(|fault| fault.code == codes::IMAGES_REDEFINED);
        match step {
            _ if self.is_handed_back(row) => self.take_back(row),
            _ if there.step >= RunStep::Released => {
                self.fail(row, there.fault.clone().unwrap_or_else(|| ended_otherwise(row)))
            }
            RunStep::Waiting | RunStep::Protecting => self.giving_way(row, there),
            RunStep::Prepared if there.step >= RunStep::Stopping => advance(row, following(RunStep::Stopping), None),
            RunStep::Writing | RunStep::Prepared => self.fetching(row),
            RunStep::Stopping if redefined.is_some() => self.fail(row, redefined?),
            // Only the other site knows whether it has handed the VM back, so that site cancels the run.
            RunStep::Stopped => self.unless(row, redefined.as_ref(), FOR_EVER),
            RunStep::Stopping if self.has_last_round(row, there) => {
                let note = self.signs.get(&row.vm).and_then(|signs| signs.note.clone()).or(row.progress.note.clone());
                advance(row, Progress { note, ..following(RunStep::Stopped) }, None)
            }
            RunStep::Stopping => self.unless(row, self.fault_of(row).as_ref(), FAULT_MINUTES),
            _ => self.unless(row, None, FOR_EVER),
        }
    }

    fn fault_of(&self, row: &RunVm) -> Option<Refusal> {
        self.signs.get(&row.vm).map_or(Some(node_silent(row)), |signs| signs.fault.clone())
    }

    /// Stops the VM's old copy and gives up this site's right to run it.
    fn giving_way(&self, row: &RunVm, there: &Progress) -> Option<Order> {
        let vm = self.state.vm(row.vm);
        if let Some(rival) = vm.rival.filter(|rival| rival.keep != Some(Side::There)) {
            let resolve = FailoverStep::Resolve { id: rival.id, keep: Side::There };
            return match refuse_takeover(self.state, row.vm).and_then(|()| self.state.check_obeyed(row.vm, &resolve)) {
                Ok(()) => advance(row, row.progress.clone(), Some(resolve)),
                Err(why) => self.fail(row, why),
            };
        }
        if vm.may_run() || vm.is_right_unknown() || there.step < RunStep::Prepared {
            let obstacle = self.fault_of(row).or(of_peer(there));
            return self.unless(row, obstacle.as_ref(), FOR_EVER);
        }
        let node = self.state.members.get(&self.state.inbound_host(row.vm)?).map(|member| member.node.clone());
        advance(row, Progress { node, ..self.at(row, RunStep::Writing) }, None)
    }

    /// Records the progress of the rounds. No percentage and no obstacle means that the last round was short enough for
    /// the VM to move.
    fn fetching(&self, row: &RunVm) -> Option<Order> {
        match self.fault_of(row) {
            Some(fault) if admission::is_refusal(&fault) => return self.fail(row, fault),
            Some(fault)
                if fault.is_retryable() || [codes::NODE_SILENT, codes::TRIAL_PENDING].contains(&&*fault.code) =>
            {
                return self.held_up(row, &fault, FOR_EVER);
            }
            Some(fault) => return self.held_up(row, &fault, FAULT_MINUTES),
            None => {}
        }
        if let Some(obstacle) = self.there(row).and_then(of_peer).filter(|_| row.progress.step == RunStep::Prepared) {
            return self.held_up(row, &obstacle, FOR_EVER);
        }
        let signs = self.signs.get(&row.vm)?;
        let percent = Some(signs.written_percent.unwrap_or(0)).filter(|percent| *percent < 100);
        let is_ready = percent.is_none() && row.progress.step == RunStep::Writing;
        let progress = Progress {
            percent: percent.map(|percent| percent - percent % PERCENT_STEP),
            obstacle: None,
            branch: signs.branch.or(row.progress.branch),
            note: if is_ready { signs.note.clone() } else { row.progress.note.clone() },
            ..if is_ready { self.at(row, RunStep::Prepared) } else { row.progress.clone() }
        };
        advance(row, progress, None)
    }

    fn has_last_round(&self, row: &RunVm, there: &Progress) -> bool {
        let Some(HomeContent::Written(round)) = self.state.site.inbound.get(&row.vm).map(|inbound| inbound.content)
        else {
            return false;
        };
        there.step == RunStep::Stopped && (Some(round.point) == there.point || planted::is(Bug::LastRoundNotAwaited))
    }

    fn take_back(&self, row: &RunVm) -> Option<Order> {
        let vm = self.state.vm(row.vm);
        let step = match (vm.rival, vm.departure) {
            // This branch comes from a later failover.
            (Some(rival), _) if !rival.yielded => return self.fail(row, ended_otherwise(row)),
            (Some(rival), _) => Some(FailoverStep::Merged { id: rival.id }),
            (None, departure) => departure.map(|departure| FailoverStep::Reinstate { id: departure.id }),
        };
        let failover = Some(departure_in(self.run, row.vm));
        advance(row, Progress { failover, ..self.at(row, RunStep::Released) }, step)
    }

    /// Fails the VM over again at the site that it left, if its home site has committed that it cannot start there.
    pub(super) fn refused_at_home(&self, row: &RunVm) -> Option<Order> {
        let vm = self.state.vm(row.vm);
        let fault = self.there(row)?.fault.clone().filter(|fault| fault.code == codes::GIVEN_BACK)?;
        if row.progress.point?.sequence == UNSTORED && images_to_resume(self.state, row.vm, UNSTORED).is_none() {
            let message =
                format!("{}, but the host that has the VM's images no longer holds its replica", fault.message);
            let remedy = format!(
                "fix the cause at {0}, then run `landfall site failover {1}` at {0}",
                self.run.peer,
                self.state.cap()?
            );
            return self.fail(row, Refusal { message, ..fault }.remedy(remedy));
        }
        let promote = FailoverStep::Promote {
            epoch: vm.replica.filter(|_| self.state.leaves_in_rounds(self.run, row.vm) && !vm.is_failed_over())?.epoch,
            id: landfall_proto::model::PromotionId(!departure_in(self.run, row.vm).0),
            point: row.progress.point?,
            loss: Loss::default(),
            if_died: Since(None),
        };
        advance(row, Progress { fault: Some(fault), ..self.at(row, RunStep::Failed) }, Some(promote))
    }
}
