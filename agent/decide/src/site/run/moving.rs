//! The steps of a planned move or failback. Each site commits its own record (half) of the run and reads the other's.
//!
//! Until the VMs are released to the other site, any failure cancels the whole run, so a failure never splits a site's
//! VMs between two sites.

use landfall_api::shapes::words::Step;
use landfall_proto::Refusal;
use landfall_proto::message::site::Signs;
use landfall_proto::model::{FailoverStep, Goal, Progress, PromotionState, RunStep, RunVm, SiteRun};
use landfall_store::state::{Phase, departure_in};

use super::obstacles::of_peer;
use super::{
    FAULT_MINUTES, FOR_EVER, ORDER_MINUTES, Order, Other, SILENT_MINUTES, Situation, advance, ended_otherwise, failure,
    last_step, node_silent, see_status,
};
use crate::codes;
use crate::failover::admission;
use crate::failover::hosts::host_of_images;

/// Granularity with which progress percentages are committed.
pub(super) const PERCENT_STEP: u8 = 5;

/// Returns the run's own error, or else the first VM's error prefixed with that VM's name.
fn first_fault(run: &SiteRun) -> Option<Refusal> {
    let of_vm = |row: &RunVm| {
        let fault = row.progress.fault.clone()?;
        Some(Refusal { message: format!("{}: {}", row.name, fault.message), ..fault })
    };
    run.fault.clone().or_else(|| run.taking_part().find_map(of_vm))
}

/// Returns the home site's error if it would not start a VM from the images that the failback wrote.
fn redefinition(half: &SiteRun) -> Option<Refusal> {
    half.taking_part().find_map(|row| {
        let why = super::obstacles::shown(&row.progress).filter(|why| why.code == codes::IMAGES_REDEFINED)?;
        Some(Refusal { message: format!("{}: {}", row.name, why.message), ..why })
    })
}

fn all_at(run: &SiteRun, step: RunStep) -> bool {
    run.taking_part().all(|row| (step..RunStep::Done).contains(&row.progress.step))
}

impl Situation<'_> {
    fn half(&self) -> Option<&SiteRun> {
        if let Other::Half(half) = self.other { Some(half) } else { None }
    }

    pub(super) fn there(&self, row: &RunVm) -> Option<&Progress> {
        Some(&self.half()?.row(row.vm)?.progress)
    }

    /// Returns an error if the other site has been unreachable for `minutes`.
    pub(super) fn silence(&self, minutes: u64) -> Option<Refusal> {
        let is_silent = matches!(self.other, Other::Silent(millis) if *millis >= minutes * self.minute_ms);
        let remedy = "check that site and the link to it, then run `landfall site status` to see what is left to do";
        is_silent.then(|| failure(codes::PEER_SILENT, format!("{} does not answer", self.run.peer), remedy))
    }

    fn has_begun_to_stop(&self) -> bool {
        self.run.taking_part().any(|row| row.progress.step >= RunStep::Stopping)
    }

    /// Decides whether to cancel the run or release all its VMs. Returns `None` once they are released.
    pub(super) fn of_both_halves(&self) -> Option<Order> {
        if !self.run.goal.has_two_halves() || self.run.moves_in() || self.state.refuse_released(self.run).is_err() {
            return None;
        }
        let (peer, again) = (&self.run.peer, "the VMs were not moved; repeat the command");
        let is_late = self.run.options.start_at.is_some_and(|start| self.has_passed(start, ORDER_MINUTES));
        let why = match self.other {
            _ if self.run.taking_part().any(|row| self.is_handed_back(row)) => return None,
            _ if self.run.has_failed() => first_fault(self.run),
            Other::Half(half) if half.ended_at.is_some() => first_fault(half),
            Other::Missing if self.has_passed(self.run.begun_at, FAULT_MINUTES) => {
                Some(failure(codes::NO_HALF, format!("{peer} has no record of this operation"), again))
            }
            _ if self.run.arrives => return None,
            _ if is_late && !self.has_begun_to_stop() => {
                Some(failure(codes::NOT_READY, "the VMs were not ready to move at the scheduled time", again))
            }
            Other::Half(half) if redefinition(half).is_some() && self.has_begun_to_stop() => redefinition(half),
            Other::Half(half) if all_at(half, RunStep::Stopped) && all_at(self.run, RunStep::Stopped) => {
                return Some(Order::Release);
            }
            _ => Some(self.silence(FAULT_MINUTES).filter(|_| self.has_begun_to_stop())?.remedy(again)),
        };
        Some(Order::Cancel(why))
    }

    /// Returns the next action for a VM at the site that it is leaving.
    pub(super) fn leaving(&self, row: &RunVm) -> Option<Order> {
        let (vm, step) = (self.state.vm(row.vm), row.progress.step);
        if step >= RunStep::Released {
            return self.refused_at_home(row).or_else(|| self.released(row));
        }
        if step < RunStep::Stopping && vm.rival.is_some() {
            return self.fail(
                row,
                failure(
                    codes::BRANCHED,
                    "the other site is running its own version of the VM (split brain)",
                    see_status(row),
                ),
            );
        }
        if step < RunStep::Prepared && self.is_bound_elsewhere(row) {
            let protecting = advance(row, self.at(row, RunStep::Protecting), None);
            return if step == RunStep::Waiting { protecting } else { Some(Order::Reroute(row.vm)) };
        }
        if self.state.leaves_in_rounds(self.run, row.vm) {
            if self.state.outbound(row.vm).is_none() {
                return self.fail(row, ended_otherwise(row));
            }
        } else if let Some(promotion) = vm.promotion {
            let is_branch = promotion.state == PromotionState::Running && promotion.order.is_none();
            let is_open = is_branch && !self.state.keeps_earlier_points(row.vm);
            if step == RunStep::Waiting || is_open {
                let complete = is_open.then_some(FailoverStep::Complete { id: promotion.id });
                return advance(row, self.at(row, RunStep::Protecting), complete);
            }
            if promotion.state != PromotionState::Reversing {
                return Some(Order::Reverse(row.vm));
            }
        } else if vm.primary.is_none()
            || (step >= RunStep::Stopping && vm.departure.map(|one| one.id) != row.progress.failover)
        {
            return self.fail(row, ended_otherwise(row));
        }
        self.stopping(row)
    }

    /// Advances a departing VM through preparation and, when its turn comes, shutdown.
    fn stopping(&self, row: &RunVm) -> Option<Order> {
        let step = row.progress.step;
        let outbound = self.state.outbound(row.vm);
        let is_sent = outbound.map_or(self.state.vm(row.vm).is_sent(), |outbound| outbound.point.is_some());
        if let Some(overdue) = self.overdue(row) {
            return self.fail(row, overdue);
        }
        let minutes = if step >= RunStep::Stopping { FAULT_MINUTES } else { FOR_EVER };
        let Some(signs) = self.signs.get(&row.vm) else { return self.held_up(row, &node_silent(row), minutes) };
        match step {
            RunStep::Waiting | RunStep::Protecting if signs.is_sent && is_sent => {
                advance(row, self.at(row, RunStep::Prepared), None)
            }
            RunStep::Waiting if outbound.is_none() => advance(row, self.at(row, RunStep::Protecting), None),
            RunStep::Prepared if self.may_stop(row) => {
                let depart = FailoverStep::Depart { id: departure_in(self.run, row.vm) };
                advance(
                    row,
                    Progress { stays_off: !signs.running?, ..self.at(row, RunStep::Stopping) },
                    outbound.is_none().then_some(depart),
                )
            }
            RunStep::Prepared if signs.fault.is_none() && self.silence(FAULT_MINUTES).is_none() => {
                if let Some(obstacle) = self.there(row).and_then(of_peer) {
                    return self.held_up(row, &obstacle, FOR_EVER);
                }
                let percent = self.there(row).and_then(|there| there.percent);
                advance(row, Progress { percent, obstacle: None, ..row.progress.clone() }, None)
            }
            // The VM was started externally just before its starts were blocked.
            RunStep::Stopping if row.progress.stays_off && signs.running == Some(true) => {
                advance(row, Progress { stays_off: false, ..row.progress.clone() }, None)
            }
            RunStep::Stopping if outbound.is_some_and(|outbound| outbound.is_last) => {
                advance(row, Progress { point: outbound?.point, ..self.at(row, RunStep::Stopped) }, None)
            }
            RunStep::Stopping if outbound.is_none() && Step::of(&signs.step) == Some(Step::Held) => {
                advance(row, self.at(row, RunStep::Stopped), None)
            }
            _ => self.unless(row, signs.fault.clone().or(self.silence(FAULT_MINUTES)).as_ref(), minutes),
        }
    }

    /// Returns true if a VM in a failback has a home or replication target other than the run's peer.
    fn is_bound_elsewhere(&self, row: &RunVm) -> bool {
        let destination = self.state.destination(row.vm).or(self.state.vm(row.vm).peer());
        let is_bound_there = [destination, self.state.home_of(row.vm)] == [Some(&self.run.peer); 2];
        self.run.goal == Goal::Failback && self.state.has_vm_itself(row.vm) && !is_bound_there
    }

    /// Returns true if the VM may shut down. VMs stop in reverse boot order, and only if all of them could move now.
    fn may_stop(&self, row: &RunVm) -> bool {
        let is_current = |one: &RunVm| {
            let is_behind = self.there(one).is_some_and(|there| there.percent.is_some() || of_peer(there).is_some());
            self.signs.get(&one.vm).is_some_and(|signs| signs.is_sent)
                && !(is_behind && self.state.outbound(one.vm).is_some())
        };
        let are_sent = || self.run.taking_part().all(is_current);
        let mut later = self.run.taking_part().filter(|later| later.boot.order > row.boot.order);
        self.half().is_some_and(|half| all_at(half, RunStep::Prepared))
            && all_at(self.run, RunStep::Prepared)
            && self.run.options.start_at.is_none_or(|start| self.now >= start)
            && (self.has_begun_to_stop() || are_sent())
            && later.all(|later| later.progress.step == RunStep::Stopped)
    }

    /// Mirrors the other site's progress for a VM that has been released to it.
    fn released(&self, row: &RunVm) -> Option<Order> {
        let vm = self.state.vm(row.vm);
        // A site that accepted the VM and then returns it records the reason in its own half of the run.
        let was_taken = self.there(row).is_some_and(|there| {
            matches!(there.step, RunStep::Released | RunStep::Starting)
                || (there.step == RunStep::Failed && there.point.is_some())
        });
        if vm.primary.is_some() && vm.departure.is_none() && !was_taken {
            let message = format!("{} did not take over the VM, so the VM runs at this site again", self.run.peer);
            return self.fail(
                row,
                failure(codes::DECLINED, message, format!("run `landfall event tail` at {} to see why", self.run.peer)),
            );
        }
        if let Some(there) = self.there(row).filter(|there| there.step > row.progress.step) {
            return advance(row, Progress { since: self.now, branch: None, ..there.clone() }, None);
        }
        // Time out quickly, so that this run does not block a failover from the site that just received the VMs.
        let minutes = if vm.replica.is_some() { FAULT_MINUTES } else { SILENT_MINUTES };
        let lost = (*self.other == Other::Missing).then(|| ended_otherwise(row));
        self.fail(row, self.silence(minutes).or(lost)?.remedy(see_status(row)))
    }

    /// Returns the next action for a VM at its destination site, up to the point where it may start.
    pub(super) fn arriving(&self, row: &RunVm) -> Option<Order> {
        let (vm, step) = (self.state.vm(row.vm), row.progress.step);
        let node = |member| self.state.members.get(&member).map(|member| member.node.clone());
        match vm.promotion.filter(|one| one.order.is_some() || Some(one.id) == row.progress.failover) {
            Some(taken) if step < RunStep::Released => {
                let (failover, point, node) = (Some(taken.id), Some(taken.point), node(taken.holder));
                return advance(row, Progress { failover, point, node, ..self.at(row, RunStep::Released) }, None);
            }
            Some(_) => return advance(row, self.at(row, RunStep::Starting), None).filter(|_| self.has_turn(row)),
            None if step == RunStep::Released => return self.fail(row, ended_otherwise(row)),
            None => {}
        }
        let Some(there) = self.there(row) else {
            let minutes = if step == RunStep::Stopped { SILENT_MINUTES } else { FOR_EVER };
            return self.unless(row, self.silence(FAULT_MINUTES).as_ref(), minutes);
        };
        let refusal = self.signs.get(&row.vm).and_then(|signs| signs.fault.clone()).filter(admission::is_refusal);
        match step {
            // The target host changed while the run waited for its scheduled time.
            RunStep::Prepared if refusal.is_some() && there.step <= step => self.fail(row, refusal?),
            _ if there.step.is_over() => self.fail(row, there.fault.clone().unwrap_or_else(|| ended_otherwise(row))),
            RunStep::Waiting => advance(row, self.at(row, RunStep::Protecting), None),
            RunStep::Protecting if there.step >= RunStep::Prepared && vm.phase() == Phase::Receiving => {
                let replica = vm.replica.filter(|replica| replica.handover.is_none())?;
                let writing = Progress { node: node(replica.holder), ..self.at(row, RunStep::Writing) };
                self.hand_over(row).or_else(|| self.hand_to_own_images(row)).or_else(|| advance(row, writing, None))
            }
            RunStep::Writing => self.writing(row),
            // Copy `stays_off` before the other site releases the VM, so that a VM that was off never starts.
            RunStep::Prepared | RunStep::Stopping if there.step.min(RunStep::Stopped) > step => {
                let next = self.at(row, there.step.min(RunStep::Stopped));
                advance(row, Progress { stays_off: there.stays_off, ..next }, None)
            }
            _ => {
                let own =
                    self.signs.get(&row.vm).and_then(|signs| signs.fault.as_ref()).filter(|_| vm.returning.is_some());
                self.unless(row, own.or(of_peer(there).as_ref()), FOR_EVER)
            }
        }
    }

    /// Moves the replica back to the host of the VM's old images, which it left while that host was down. If that times
    /// out, the VM gets new images.
    fn hand_to_own_images(&self, row: &RunVm) -> Option<Order> {
        let (host, replica) = (host_of_images(self.state, row.vm, self.live)?, self.state.replicas.get(&row.vm)?);
        let is_hopeless = self.has_passed(row.progress.since, SILENT_MINUTES) && !replica.in_sync.contains(&host);
        let is_due = host != replica.holder && !is_hopeless;
        is_due.then_some(Order::HandOver(row.vm, host))
    }

    pub(super) fn writing(&self, row: &RunVm) -> Option<Order> {
        let Some(signs) = self.signs.get(&row.vm) else { return self.held_up(row, &node_silent(row), FOR_EVER) };
        if let Some(obstacle) = signs.fault.as_ref().filter(|fault| admission::is_refusal(fault)) {
            return self.fail(row, obstacle.clone());
        }
        if let Some(pending) =
            signs.fault.as_ref().filter(|fault| fault.code == codes::TRIAL_PENDING && signs.written_percent.is_none())
        {
            return self.held_up(row, pending, FOR_EVER);
        }
        if let Some(fault) = signs.fault.as_ref().filter(|_| signs.written_percent != Some(100)) {
            return self.held_up(row, fault, FOR_EVER);
        }
        let progress = match signs.written_percent {
            Some(100) => Progress { note: signs.note.clone(), branch: signs.branch, ..self.at(row, RunStep::Prepared) },
            percent => {
                let percent = percent.map(|percent| percent - percent % PERCENT_STEP);
                Progress { percent, obstacle: None, ..row.progress.clone() }
            }
        };
        advance(row, progress, None)
    }

    /// Finishes a VM that has moved once its former site has a recovery point of it.
    pub(super) fn being_protected(&self, row: &RunVm) -> Option<Order> {
        let vm = self.state.vm(row.vm);
        match self.signs.get(&row.vm) {
            _ if vm.primary.is_none() && vm.promotion.is_none() => self.fail(row, ended_otherwise(row)),
            // Nothing is sent until an operator has chosen a branch.
            _ if vm.rival.is_some() => self.fail(row, ended_otherwise(row)),
            Some(signs) if signs.is_sent && vm.primary.is_some() => {
                advance(row, self.at(row, last_step(&row.progress)), None)
            }
            // The other site is reading the VM's old disks, which takes hours if they are large.
            Some(Signs { fault: Some(reading), .. })
                if reading.code == codes::RETURNING && self.silence(FAULT_MINUTES).is_none() =>
            {
                self.held_up(row, reading, FOR_EVER)
            }
            // Time out quickly: waiting frees no space, and the VM is running.
            Some(Signs { fault: Some(full), .. }) if full.code == codes::DISK_FULL => {
                self.held_up(row, full, FAULT_MINUTES)
            }
            Some(signs) => {
                self.unless(row, signs.fault.clone().or(self.silence(FAULT_MINUTES)).as_ref(), SILENT_MINUTES)
            }
            None => self.held_up(row, &node_silent(row), SILENT_MINUTES),
        }
    }
}
