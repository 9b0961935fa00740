//! The steps of a planned move or failback. Each site commits its own record (half) of the run and reads the other's.
//!
//! Until the VMs are released to the other site, any failure cancels the whole run, so a failure never splits a site's
//! VMs between two sites.

use landfall_api::shapes::values::Step;
use landfall_proto::Refusal;
use landfall_proto::id::UnixMillis;
use landfall_proto::message::site::Signs;
use landfall_proto::model::{FailoverState, FailoverStep, Goal, Progress, RunStep, RunVm, SiteRun};
use landfall_store::state::{Phase, departure_in};

use super::obstacles::{is_same, peer_obstacle, plain_obstacle};
use super::{
    ERROR_TIMEOUT_MINUTES, NO_TIMEOUT, PeerRun, RunAction, RunContext, STEP_TIMEOUT_MINUTES, UNREACHABLE_MINUTES,
    advance, failover_ended_error, host_unreachable_error, run_error, status_remedy, terminal_step,
};
use crate::codes;
use crate::failover::admission;
use crate::failover::hosts::old_images_host;
use crate::site::run_view::stays_here;

/// Granularity with which progress percentages are committed.
pub(super) const PERCENT_STEP: u8 = 5;

/// Returns the run's own error, or else the first VM's error prefixed with that VM's name.
fn first_error(run: &SiteRun) -> Option<Refusal> {
    let vm_error = |row: &RunVm| {
        let fault = row.progress.fault.clone()?;
        Some(Refusal { message: format!("{}: {}", row.name, fault.message), ..fault })
    };
    run.fault.clone().or_else(|| run.taking_part().find_map(vm_error))
}

/// Returns the home site's error if it would not start a VM from the images that the failback wrote.
fn redefined_images_error(half: &SiteRun) -> Option<Refusal> {
    half.taking_part().find_map(|row| {
        let why = plain_obstacle(&row.progress).filter(|why| why.code == codes::IMAGES_REDEFINED)?;
        Some(Refusal { message: format!("{}: {}", row.name, why.message), ..why })
    })
}

fn all_reached(run: &SiteRun, step: RunStep) -> bool {
    run.taking_part().all(|row| (step..RunStep::Done).contains(&row.progress.step))
}

/// Returns the other site's progress with its times converted to this site's clock, by which the downtime began.
///
/// The clocks may differ by any amount. However, the VM has started between the last step recorded in `local` and `now`.
fn mirror(local: &Progress, remote: &Progress, now: UnixMillis) -> Progress {
    let mut mirrored = Progress { since: now, branch: None, ..remote.clone() };
    if let Some(remote_start) = remote.started_at {
        let start = local.started_at.unwrap_or(remote_start.max(local.since).min(now));
        mirrored.started_at = Some(start);
        if let Some((at, _)) = &mut mirrored.proof {
            *at = UnixMillis(start.0.saturating_add(at.0.saturating_sub(remote_start.0)));
        }
    }
    mirrored
}

impl RunContext<'_> {
    fn peer_half(&self) -> Option<&SiteRun> {
        if let PeerRun::Half(half) = self.peer_run { Some(half) } else { None }
    }

    pub(super) fn peer_progress(&self, row: &RunVm) -> Option<&Progress> {
        Some(&self.peer_half()?.row(row.vm)?.progress)
    }

    /// Returns an error if the other site has been unreachable for `minutes`.
    pub(super) fn peer_silent_error(&self, minutes: u64) -> Option<Refusal> {
        let is_silent = matches!(self.peer_run, PeerRun::Silent(millis) if *millis >= minutes * self.minute_ms);
        let remedy = "check that site and the link to it, then run `landfall site status` to see what is left to do";
        is_silent.then(|| run_error(codes::PEER_SILENT, format!("{} does not answer", self.run.peer), remedy))
    }

    fn has_shutdown_begun(&self) -> bool {
        self.run.taking_part().any(|row| row.progress.step >= RunStep::Stopping)
    }

    /// Decides whether to cancel the run or release all its VMs. Returns `None` once they are released.
    pub(super) fn cancel_or_release(&self) -> Option<RunAction> {
        if !self.run.goal.has_two_halves()
            || self.run.moves_in()
            || self.state.vm_records().refuse_released(self.run).is_err()
        {
            return None;
        }
        let (peer, retry_remedy) = (&self.run.peer, "the VMs were not moved; repeat the command");
        let is_late = self.run.options.start_at.is_some_and(|start| self.has_passed(start, STEP_TIMEOUT_MINUTES));
        let why = match self.peer_run {
            _ if self.run.taking_part().any(|row| self.is_handed_back(row)) => return None,
            _ if self.run.has_failed() => first_error(self.run),
            PeerRun::Half(half) if half.ended_at.is_some() => first_error(half),
            PeerRun::Missing if self.has_passed(self.run.begun_at, ERROR_TIMEOUT_MINUTES) => {
                Some(run_error(codes::NO_HALF, format!("{peer} has no record of this operation"), retry_remedy))
            }
            _ if self.run.arrives => return None,
            _ if is_late && !self.has_shutdown_begun() => {
                Some(run_error(codes::NOT_READY, "the VMs were not ready to move at the scheduled time", retry_remedy))
            }
            PeerRun::Half(half) if redefined_images_error(half).is_some() && self.has_shutdown_begun() => {
                redefined_images_error(half)
            }
            PeerRun::Half(half) if all_reached(half, RunStep::Stopped) && all_reached(self.run, RunStep::Stopped) => {
                return Some(RunAction::Release);
            }
            _ => Some(
                self.peer_silent_error(ERROR_TIMEOUT_MINUTES)
                    .filter(|_| self.has_shutdown_begun())?
                    .remedy(retry_remedy),
            ),
        };
        Some(RunAction::Cancel(why))
    }

    /// Returns the next action for a VM at the site that it is leaving.
    pub(super) fn handle_departure(&self, row: &RunVm) -> Option<RunAction> {
        let (vm, step) = (self.state.vm(row.vm), row.progress.step);
        if step >= RunStep::Released {
            return self.handle_given_back(row).or_else(|| self.handle_released(row));
        }
        if step < RunStep::Stopping && vm.rival().is_some() {
            return self.fail(
                row,
                run_error(
                    codes::BRANCHED,
                    "the other site is running its own version of the VM (split brain)",
                    status_remedy(row),
                ),
            );
        }
        if step < RunStep::Prepared && self.needs_reroute(row) {
            let protecting = advance(row, self.progress_at(row, RunStep::Protecting), None);
            return if step == RunStep::Waiting { protecting } else { Some(RunAction::Reroute(row.vm)) };
        }
        if self.state.vm_records().leaves_in_rounds(self.run, row.vm) {
            if self.state.vm(row.vm).outbound().is_none() {
                return self.fail(row, failover_ended_error(row));
            }
        } else if let Some(failover) = vm.failover() {
            let is_branch = failover.state == FailoverState::Running && failover.order.is_none();
            let is_open = is_branch && !self.state.vm(row.vm).keeps_earlier_points();
            if step == RunStep::Waiting || is_open {
                let complete = is_open.then_some(FailoverStep::Complete { id: failover.id });
                return advance(row, self.progress_at(row, RunStep::Protecting), complete);
            }
            if failover.state != FailoverState::Reversing {
                return Some(RunAction::Reverse(row.vm));
            }
        } else if vm.primary().is_none()
            || (step >= RunStep::Stopping && vm.departure().map(|other| other.id) != row.progress.failover)
        {
            return self.fail(row, failover_ended_error(row));
        }
        self.handle_shutdown(row)
    }

    /// Advances a departing VM through preparation and, when its turn comes, shutdown.
    fn handle_shutdown(&self, row: &RunVm) -> Option<RunAction> {
        let step = row.progress.step;
        let outbound = self.state.vm(row.vm).outbound();
        let is_sent = outbound.map_or(self.state.vm(row.vm).is_sent(), |outbound| outbound.point.is_some());
        if let Some(overdue) = self.overdue_error(row) {
            return self.fail(row, overdue);
        }
        let minutes = if step >= RunStep::Stopping { ERROR_TIMEOUT_MINUTES } else { NO_TIMEOUT };
        let Some(signs) = self.signs.get(&row.vm) else {
            return self.block_on(row, &host_unreachable_error(row), minutes);
        };
        match step {
            RunStep::Waiting | RunStep::Protecting if signs.is_sent && is_sent => {
                advance(row, self.progress_at(row, RunStep::Prepared), None)
            }
            RunStep::Waiting if outbound.is_none() => advance(row, self.progress_at(row, RunStep::Protecting), None),
            RunStep::Prepared if self.may_stop(row) => {
                let depart = FailoverStep::Depart { id: departure_in(self.run, row.vm) };
                advance(
                    row,
                    Progress { stays_off: !signs.running?, ..self.progress_at(row, RunStep::Stopping) },
                    outbound.is_none().then_some(depart),
                )
            }
            RunStep::Prepared if signs.fault.is_none() && self.peer_silent_error(ERROR_TIMEOUT_MINUTES).is_none() => {
                if let Some(obstacle) = self.peer_progress(row).and_then(peer_obstacle) {
                    return self.block_on(row, &obstacle, NO_TIMEOUT);
                }
                let percent = self.peer_progress(row).and_then(|remote| remote.percent);
                advance(row, self.progress_by(row, percent), None)
            }
            // The VM was started externally just before its starts were blocked.
            RunStep::Stopping if row.progress.stays_off && signs.running == Some(true) => {
                advance(row, Progress { stays_off: false, ..row.progress.clone() }, None)
            }
            RunStep::Stopping if outbound.is_some_and(|outbound| outbound.is_last) => {
                advance(row, Progress { point: outbound?.point, ..self.progress_at(row, RunStep::Stopped) }, None)
            }
            RunStep::Stopping if outbound.is_none() && Step::of(&signs.step) == Some(Step::Held) => {
                advance(row, self.progress_at(row, RunStep::Stopped), None)
            }
            _ => match signs.fault.clone().or(self.peer_silent_error(ERROR_TIMEOUT_MINUTES)) {
                Some(fault) => self.block_on(row, &fault, minutes),
                None => self.update_obstacle(row, self.stalled_write_at_peer(row).as_ref(), NO_TIMEOUT),
            },
        }
    }

    /// Returns the other site's obstacle if the VM, which is off by now, waits for a write there. That site decides
    /// whether to give up.
    fn stalled_write_at_peer(&self, row: &RunVm) -> Option<Refusal> {
        let remote = self.peer_progress(row)?;
        peer_obstacle(remote).filter(|_| plain_obstacle(remote).is_some_and(|why| why.code == codes::WRITE_STALLED))
    }

    /// Returns true if a VM in a failback has a home or replication target other than the run's peer.
    fn needs_reroute(&self, row: &RunVm) -> bool {
        let destination = self.state.vm(row.vm).destination().or(self.state.vm(row.vm).peer());
        let targets_peer = [destination, self.state.vm(row.vm).home()] == [Some(&self.run.peer); 2];
        self.run.goal == Goal::Failback && self.state.vm(row.vm).has_vm_itself() && !targets_peer
    }

    /// Returns true if the VM may shut down. VMs stop in reverse boot order, and only if all of them could move now.
    fn may_stop(&self, row: &RunVm) -> bool {
        let is_current = |other: &RunVm| {
            let is_behind = self
                .peer_progress(other)
                .is_some_and(|remote| remote.percent.is_some() || peer_obstacle(remote).is_some());
            self.signs.get(&other.vm).is_some_and(|signs| signs.is_sent)
                && !(is_behind && self.state.vm(other.vm).outbound().is_some())
        };
        let are_sent = || self.run.taking_part().all(is_current);
        let mut later_rows = self.run.taking_part().filter(|other| other.boot.order > row.boot.order);
        self.peer_half().is_some_and(|half| all_reached(half, RunStep::Prepared))
            && all_reached(self.run, RunStep::Prepared)
            && self.run.options.start_at.is_none_or(|start| self.now >= start)
            && (self.has_shutdown_begun() || are_sent())
            && later_rows.all(|other| other.progress.step == RunStep::Stopped)
    }

    /// Mirrors the other site's progress for a VM that has been released to it.
    fn handle_released(&self, row: &RunVm) -> Option<RunAction> {
        let vm = self.state.vm(row.vm);
        // A site that accepted the VM and then returns it records the reason in its own half of the run.
        let was_taken = self.peer_progress(row).is_some_and(|remote| {
            matches!(remote.step, RunStep::Released | RunStep::Starting)
                || (remote.step == RunStep::Failed && remote.point.is_some())
        });
        if vm.primary().is_some() && vm.departure().is_none() && !was_taken {
            let message = format!("{} did not take over the VM, so the VM runs at this site again", self.run.peer);
            return self.fail(
                row,
                run_error(
                    codes::DECLINED,
                    message,
                    format!("run `landfall event tail` at {} to see why", self.run.peer),
                ),
            );
        }
        if let Some(remote) = self.peer_progress(row).filter(|remote| remote.step > row.progress.step) {
            return advance(row, mirror(&row.progress, remote, self.now), None);
        }
        // Time out quickly, so that this run does not block a failover from the site that just received the VMs.
        let minutes = if vm.replica().is_some() { ERROR_TIMEOUT_MINUTES } else { UNREACHABLE_MINUTES };
        let missing_error = (*self.peer_run == PeerRun::Missing).then(|| failover_ended_error(row));
        match self.peer_silent_error(minutes).or(missing_error) {
            Some(fault) => self.fail(row, fault.remedy(status_remedy(row))),
            None => self.block_on(row, &self.stalled_write_at_peer(row)?, NO_TIMEOUT),
        }
    }

    /// Returns the next action for a VM at its destination site, up to the point where it may start.
    pub(super) fn handle_arrival(&self, row: &RunVm) -> Option<RunAction> {
        let (vm, step) = (self.state.vm(row.vm), row.progress.step);
        let node = |member| self.state.cluster.members.get(&member).map(|member| member.node.clone());
        match vm.failover().filter(|other| other.order.is_some() || Some(other.id) == row.progress.failover) {
            Some(failover) if step < RunStep::Released => {
                let (failover, point, node) = (Some(failover.id), Some(failover.point), node(failover.host));
                return advance(
                    row,
                    Progress { failover, point, node, ..self.progress_at(row, RunStep::Released) },
                    None,
                );
            }
            Some(_) => {
                return advance(row, self.progress_at(row, RunStep::Starting), None).filter(|_| self.is_boot_turn(row));
            }
            None if step == RunStep::Released => return self.fail(row, failover_ended_error(row)),
            None => {}
        }
        let Some(remote) = self.peer_progress(row) else {
            let minutes = if step == RunStep::Stopped { UNREACHABLE_MINUTES } else { NO_TIMEOUT };
            return self.update_obstacle(row, self.peer_silent_error(ERROR_TIMEOUT_MINUTES).as_ref(), minutes);
        };
        let refusal =
            self.signs.get(&row.vm).and_then(|signs| signs.fault.clone()).filter(admission::is_admission_error);
        match step {
            // The target host changed while the run waited for its scheduled time.
            RunStep::Prepared if refusal.is_some() && remote.step <= step => self.fail(row, refusal?),
            _ if remote.step.is_over() => {
                self.fail(row, remote.fault.clone().unwrap_or_else(|| failover_ended_error(row)))
            }
            RunStep::Waiting => advance(row, self.progress_at(row, RunStep::Protecting), None),
            RunStep::Protecting if remote.step >= RunStep::Prepared && vm.phase() == Phase::Receiving => {
                let replica = vm.replica().filter(|replica| replica.handover.is_none())?;
                let writing = Progress { node: node(replica.host), ..self.progress_at(row, RunStep::Writing) };
                self.switch_host(row).or_else(|| self.switch_to_image_host(row)).or_else(|| advance(row, writing, None))
            }
            RunStep::Writing => self.handle_writing(row),
            // Copy `stays_off` before the other site releases the VM, so that a VM that was off never starts.
            RunStep::Prepared | RunStep::Stopping if remote.step.min(RunStep::Stopped) > step => {
                let next = self.progress_at(row, remote.step.min(RunStep::Stopped));
                advance(row, Progress { stays_off: remote.stays_off, ..next }, None)
            }
            _ => {
                let local_fault =
                    self.signs.get(&row.vm).and_then(|signs| signs.fault.as_ref()).filter(|_| vm.returning().is_some());
                self.update_obstacle(row, local_fault.or(peer_obstacle(remote).as_ref()), NO_TIMEOUT)
            }
        }
    }

    /// Moves the replica back to the host of the VM's old images, if it was reassigned while that host was down. If the
    /// move times out, the VM gets new images.
    fn switch_to_image_host(&self, row: &RunVm) -> Option<RunAction> {
        let (host, replica) = (old_images_host(self.state, row.vm, self.live)?, self.state.vm(row.vm).replica()?);
        let is_hopeless = self.has_passed(row.progress.since, UNREACHABLE_MINUTES) && !replica.in_sync.contains(&host);
        let is_due = host != replica.host && !is_hopeless;
        is_due.then_some(RunAction::HandOver(row.vm, host))
    }

    pub(super) fn handle_writing(&self, row: &RunVm) -> Option<RunAction> {
        let Some(signs) = self.signs.get(&row.vm) else {
            return self.block_on(row, &host_unreachable_error(row), NO_TIMEOUT);
        };
        if let Some(obstacle) = signs.fault.as_ref().filter(|fault| admission::is_admission_error(fault)) {
            return self.fail(row, obstacle.clone());
        }
        if let Some(pending) =
            signs.fault.as_ref().filter(|fault| fault.code == codes::TRIAL_PENDING && signs.written_percent.is_none())
        {
            return self.block_on(row, pending, NO_TIMEOUT);
        }
        if let Some(fault) = signs.fault.as_ref().filter(|_| signs.written_percent != Some(100)) {
            return self.block_on(row, fault, NO_TIMEOUT);
        }
        let progress = match signs.written_percent {
            Some(100) => {
                Progress { note: signs.note.clone(), branch: signs.branch, ..self.progress_at(row, RunStep::Prepared) }
            }
            percent => {
                let percent = percent.map(|percent| percent - percent % PERCENT_STEP);
                Progress { percent, obstacle: None, ..row.progress.clone() }
            }
        };
        advance(row, progress, None)
    }

    /// Finishes a VM that has moved once its former site has a recovery point of it.
    pub(super) fn await_reprotection(&self, row: &RunVm) -> Option<RunAction> {
        let vm = self.state.vm(row.vm);
        match self.signs.get(&row.vm) {
            _ if vm.primary().is_none() && vm.failover().is_none() => self.fail(row, failover_ended_error(row)),
            // Nothing is sent until an operator has chosen a branch.
            _ if vm.rival().is_some() => self.fail(row, failover_ended_error(row)),
            Some(signs) if signs.is_sent && vm.primary().is_some() => {
                advance(row, self.progress_at(row, terminal_step(&row.progress)), None)
            }
            // The other site is reading the VM's old disks, which takes hours if they are large.
            Some(Signs { fault: Some(fault), .. })
                if fault.code == codes::RETURNING && self.peer_silent_error(ERROR_TIMEOUT_MINUTES).is_none() =>
            {
                self.block_on(row, fault, NO_TIMEOUT)
            }
            // Time out quickly: waiting frees no space, and the VM is running.
            Some(Signs { fault: Some(full), .. }) if full.code == codes::DISK_FULL => {
                self.finish_unprotected(row, full).or_else(|| self.block_on(row, full, ERROR_TIMEOUT_MINUTES))
            }
            Some(signs) => self.update_obstacle(
                row,
                signs.fault.clone().or(self.peer_silent_error(ERROR_TIMEOUT_MINUTES)).as_ref(),
                UNREACHABLE_MINUTES,
            ),
            None => self.block_on(row, &host_unreachable_error(row), UNREACHABLE_MINUTES),
        }
    }

    /// Finishes a VM that has moved here, with a warning, once `full` has blocked its replication for too long. The row
    /// keeps its obstacle, which tells both sites that the VM is not protected.
    fn finish_unprotected(&self, row: &RunVm, full: &Refusal) -> Option<RunAction> {
        let has_moved =
            self.run.goal.has_two_halves() && !stays_here(self.run, row) && self.state.vm(row.vm).primary().is_some();
        let (recorded, since) = row.progress.obstacle.as_ref()?;
        if !has_moved || !is_same(recorded, full) || !self.has_passed(*since, ERROR_TIMEOUT_MINUTES) {
            return None;
        }
        let warning = format!("the VM is not protected yet, because {}", full.message);
        let notes: Vec<String> =
            [row.progress.note.clone(), Some(warning), full.remedy.clone()].into_iter().flatten().collect();
        let progress = Progress {
            note: Some(notes.join("; ")),
            obstacle: Some((full.clone(), *since)),
            ..self.progress_at(row, terminal_step(&row.progress))
        };
        advance(row, progress, None)
    }
}
