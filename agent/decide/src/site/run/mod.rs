//! What the owner does next for a site run. All that it remembers is committed, so any owner continues it.
//!
//! This file starts VMs in boot order. `moving` has what comes before that if both sites take part.

mod moving;
pub mod moving_in;
pub mod obstacles;
pub mod repeating;
pub mod restoring;
mod rounds;
mod taking_back;

use std::collections::{BTreeMap, BTreeSet};

use landfall_api::shapes::words::Step;
use landfall_proto::id::{MemberId, UnixMillis, VmId};
use landfall_proto::message::site::{GuestSigns, Signs};
use landfall_proto::model::{FailoverStep, Goal, Moment, Progress, PromotionState, RunStep, RunVm, SiteRun};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::departure_in;
use landfall_vm::site::ADDRESSES_NOT_SET;

use crate::codes;
use crate::failover::pending_start;
use crate::operations::causes::span;
use crate::vms::reason::CHECK_LOG;
use crate::vms::verb::runs_from_later;

/// The minutes for which a VM may fail to start or to stop. Its node tries each second.
const FAULT_MINUTES: u64 = 1;
/// The minutes for which an order waits for the one before it, and a guest that nothing is expected of is asked.
const ORDER_MINUTES: u64 = 5;
/// The minutes for which a guest, a node or the other site may stay silent.
const SILENT_MINUTES: u64 = 15;
/// What holds a VM up without ever failing it.
const FOR_EVER: u64 = u64::MAX;
/// How many points a drill reads back at a time: more would only make the disks seek.
const READINGS: usize = 2;

/// What is known of the other site's half.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Other {
    /// It stands so.
    Half(Box<SiteRun>),
    /// There is none.
    Missing,
    /// That site has not answered for so many milliseconds.
    Silent(u64),
}

/// What the owner is to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Order {
    /// Commit how far a VM is, with a step of its failover.
    Advance(VmId, Box<Progress>, Option<FailoverStep>),
    /// Make this node, which has a copy, the holder.
    HandOver(VmId, MemberId),
    /// Start the failed-over VM on this node, because its own is lost.
    Restart(VmId, MemberId),
    /// Check the VM's point, and begin its failover or test.
    Start(VmId),
    /// Read its point back.
    Verify(VmId),
    /// Have the other site give its old copy up, and reverse the replication.
    Reverse(VmId),
    /// Make the other site its destination and its home.
    Reroute(VmId),
    /// Run the operator's steps.
    Steps(Moment),
    /// Let all VMs go to the other site.
    Release,
    /// Take the run back.
    Cancel(Option<Refusal>),
    /// End it.
    End,
}

impl Order {
    /// The VM that it is about.
    pub fn vm(&self) -> Option<VmId> {
        match self {
            Self::Advance(vm, ..)
            | Self::HandOver(vm, _)
            | Self::Restart(vm, _)
            | Self::Start(vm)
            | Self::Verify(vm)
            | Self::Reverse(vm)
            | Self::Steps(Moment::VmReady(vm))
            | Self::Reroute(vm) => Some(*vm),
            Self::Steps(_) | Self::Release | Self::Cancel(_) | Self::End => None,
        }
    }
}

/// A run, with all that its next steps depend on.
#[derive(Clone, Copy, Debug)]
pub struct Situation<'a> {
    /// What is committed.
    pub state: &'a State,
    /// The run in it.
    pub run: &'a SiteRun,
    /// What the nodes see of its VMs; nothing of a VM whose node does not answer.
    pub signs: &'a BTreeMap<VmId, Signs>,
    /// The other half, if the goal has two.
    pub other: &'a Other,
    /// The nodes that are up.
    pub live: &'a BTreeSet<MemberId>,
    /// The time.
    pub now: UnixMillis,
    /// The length of a minute.
    pub minute_ms: u64,
}

/// The node to ask about a VM of `run`.
pub fn node_of(state: &State, run: &SiteRun, row: &RunVm) -> Option<MemberId> {
    let vm = state.vm(row.vm);
    let tests = vm.test.filter(|_| run.goal == Goal::Drill).map(|test| test.node);
    let runs = vm.promotion.map(|promotion| promotion.holder).or_else(|| vm.primary?.sender);
    let named = || Some(state.member_named(row.progress.node.as_ref()?)?.id);
    if run.goal == Goal::Restore {
        return named();
    }
    let writes = state.inbound_step(row.vm).and_then(|_| state.inbound_host(row.vm));
    tests.or(writes).or(runs).or(vm.replica.map(|replica| replica.holder)).or_else(named)
}

fn advance(row: &RunVm, progress: Progress, step: Option<FailoverStep>) -> Option<Order> {
    (progress != row.progress || step.is_some()).then(|| Order::Advance(row.vm, Box::new(progress), step))
}

fn failure(code: &str, message: impl Into<String>, remedy: impl Into<String>) -> Refusal {
    Refusal::new(Class::Failed, code, message).remedy(remedy)
}

fn see_status(row: &RunVm) -> String {
    format!("run `landfall failover status {}` to see the next step", row.vm)
}

fn node_silent(row: &RunVm) -> Refusal {
    failure(codes::NODE_SILENT, "the VM's host does not answer", format!("start that host; {}", see_status(row)))
}

fn ended_otherwise(row: &RunVm) -> Refusal {
    failure(codes::TAKEN_BACK, "another command ended the VM's failover", see_status(row))
}

impl Situation<'_> {
    /// What is due now.
    pub fn orders(&self) -> Vec<Order> {
        if self.run.cancelled {
            return self.taking_back();
        }
        if let Some(order) = self.of_both_halves() {
            return vec![order];
        }
        let mut open = self.run.vms.iter().filter(|row| !row.progress.step.is_over()).peekable();
        if open.peek().is_none() {
            let is_kept =
                self.run.goal == Goal::Drill && self.run.options.keep && !self.has_passed(self.run.begun_at, 24 * 60);
            return if is_kept { Vec::new() } else { vec![Order::End] };
        }
        open.filter_map(|row| self.next(row)).collect()
    }

    /// What follows if an order for `row` was refused.
    pub fn refused(&self, row: &RunVm, refusal: &Refusal) -> Option<Order> {
        match refusal.code.as_str() {
            codes::RUN_MOVED_ON => None,
            // Its host has come back with its images, so it loses nothing there.
            codes::NODE_ANSWERS => self.follow_holder(row),
            // Its point is still being read.
            codes::TIMED_OUT => self.held_up(row, refusal, FOR_EVER),
            // Its old copy is shutting down.
            codes::NOT_YIELDED | codes::PRIMARY_RUNS | codes::PRIMARY_UNKNOWN if !self.run.arrives => {
                self.held_up(row, refusal, FOR_EVER)
            }
            codes::STALE_EPOCH | codes::MOVING | codes::SEEDING | codes::NOT_REPLICATING => {
                self.held_up(row, refusal, ORDER_MINUTES)
            }
            _ if refusal.is_retryable() => self.held_up(row, refusal, ORDER_MINUTES),
            _ => self.fail(row, refusal.clone()),
        }
    }

    fn next(&self, row: &RunVm) -> Option<Order> {
        let (step, is_move) = (row.progress.step, self.run.goal.has_two_halves());
        let unreversed = self.state.vm(row.vm).promotion.filter(|promotion| {
            matches!(promotion.state, PromotionState::Running | PromotionState::Completed)
                && Some(promotion.id) == row.progress.failover
        });
        match (step, unreversed) {
            _ if self.run.goal == Goal::Restore => self.restoring(row),
            _ if !self.run.arrives => self.leaving(row),
            _ if self.state.inbound_step(row.vm).is_some() => self.coming_home(row),
            _ if self.run.is_moving_in(row) => self.moving_in(row),
            _ if is_move && step < RunStep::Starting => self.arriving(row),
            (RunStep::Starting, _) => self.starting(row),
            // It was failed over to its home, and the run only protects it.
            (_, Some(promotion)) if is_move && promotion.order.is_none() => match promotion.state {
                PromotionState::Running if !self.state.keeps_earlier_points(row.vm) => {
                    advance(row, row.progress.clone(), Some(FailoverStep::Complete { id: promotion.id }))
                }
                _ => Some(Order::Reverse(row.vm)),
            },
            // It is protected again while it boots: a silent guest is waited for long.
            (_, Some(promotion)) if self.protects(row) => {
                advance(row, row.progress.clone(), Some(FailoverStep::Reverse { id: promotion.id }))
            }
            (RunStep::Booting, _) => self.booting(row),
            (RunStep::Booted, _) => self.booted(row),
            (RunStep::Finishing, _) if self.protects(row) => self.being_protected(row),
            (RunStep::Finishing, _) => Some(Order::Verify(row.vm)),
            _ => self.waiting(row),
        }
    }

    /// Whether the run ends only once the other site has a point of the VM.
    fn protects(&self, row: &RunVm) -> bool {
        let was_sent = self.state.rewound_under(row.vm).is_some() || self.state.primaries.contains(&row.vm);
        let replicates_back = self.run.goal.has_two_halves() && !self.state.site.stays_failed_over(row.vm);
        replicates_back || (self.run.goal == Goal::Rewind && was_sent)
    }

    fn has_passed(&self, since: UnixMillis, minutes: u64) -> bool {
        self.now.0.saturating_sub(since.0) >= minutes.saturating_mul(self.minute_ms)
    }

    /// Why `row` is given up, if its VM has been shutting down or off for too long.
    fn overdue(&self, row: &RunVm) -> Option<Refusal> {
        pending_start::overdue(self.state, row.vm, pending_start::Now { time: self.now, minute_ms: self.minute_ms })
    }

    fn at(&self, row: &RunVm, step: RunStep) -> Progress {
        row.progress.at(step, self.now)
    }

    fn fail(&self, row: &RunVm, fault: Refusal) -> Option<Order> {
        advance(row, Progress { fault: Some(fault), ..self.at(row, RunStep::Failed) }, None)
    }

    /// Records what holds a VM up, and fails it once that has lasted for `minutes`.
    fn held_up(&self, row: &RunVm, obstacle: &Refusal, minutes: u64) -> Option<Order> {
        match &row.progress.obstacle {
            Some((known, since)) if obstacles::is_same(known, obstacle) => self
                .fail(row, obstacle.clone())
                .filter(|_| self.has_passed(*since, minutes))
                .or_else(|| self.flag_stall(row, minutes)),
            _ => advance(row, Progress { obstacle: Some((obstacle.clone(), self.now)), ..row.progress.clone() }, None),
        }
    }

    /// As [`Situation::held_up`] if there is a fault; otherwise nothing holds the VM up any more.
    fn unless(&self, row: &RunVm, fault: Option<&Refusal>, minutes: u64) -> Option<Order> {
        match fault {
            Some(fault) => self.held_up(row, fault, minutes),
            None => advance(row, Progress { obstacle: None, ..row.progress.clone() }, None),
        }
    }

    /// Whether the VMs of all earlier orders are ready, or have been waited for long enough.
    fn has_turn(&self, row: &RunVm) -> bool {
        let is_through = |Progress { step, since, obstacle, .. }: &Progress| match step {
            RunStep::Starting | RunStep::Booting => self.has_passed(*since, ORDER_MINUTES),
            RunStep::Stopped => self.has_passed(row.progress.since, ORDER_MINUTES),
            _ => {
                *step >= RunStep::Booted || obstacle.as_ref().is_some_and(|(_, at)| self.has_passed(*at, ORDER_MINUTES))
            }
        };
        self.run.vms.iter().filter(|other| other.boot.order < row.boot.order).all(|other| is_through(&other.progress))
    }

    /// The plan has given the VM to the node of its other copy, which has the memory.
    fn hand_over(&self, row: &RunVm) -> Option<Order> {
        let (replica, to) =
            (self.state.replicas.get(&row.vm)?, self.state.member_named(row.progress.node.as_ref()?)?.id);
        let is_due = to != replica.holder && replica.in_sync.contains(&to) && self.live.contains(&to);
        is_due.then_some(Order::HandOver(row.vm, to))
    }

    fn waiting(&self, row: &RunVm) -> Option<Order> {
        if let Some(promotion) = self.state.vm(row.vm).promotion.filter(|_| self.run.goal == Goal::Failover) {
            if row.progress.failover == Some(promotion.id) {
                return self.leaving_lost_host(row, promotion.holder);
            }
            // Its own site may have handed it over since the plan was made.
            let planned = row.progress.point.map(|point| point.sequence);
            if self.run.options.before.is_some() && planned.is_none_or(|planned| planned < promotion.point.sequence) {
                if planned.is_some() && repeating::may_go_back(self.state, self.run, row.vm) {
                    return self.has_turn(row).then_some(Order::Start(row.vm));
                }
                return self.fail(
                    row,
                    planned.map_or_else(|| ended_otherwise(row), |at| runs_from_later(self.state, row.vm, at)),
                );
            }
            let node = self.state.members.get(&promotion.holder).map(|member| member.node.clone());
            let (failover, point) = (Some(promotion.id), Some(promotion.point));
            return advance(row, Progress { failover, point, node, ..self.at(row, RunStep::Starting) }, None);
        }
        self.has_turn(row).then(|| self.hand_over(row).unwrap_or(Order::Start(row.vm)))
    }

    /// The plan has given a failed-over VM to another host than its `holder`, unless that has happened already.
    fn leaving_lost_host(&self, row: &RunVm, holder: MemberId) -> Option<Order> {
        let to = self.state.member_named(row.progress.node.as_ref()?)?.id;
        if to == holder { self.follow_holder(row) } else { self.has_turn(row).then_some(Order::Restart(row.vm, to)) }
    }

    /// The failed-over VM starts on the host that has it now.
    fn follow_holder(&self, row: &RunVm) -> Option<Order> {
        let holder = self.state.vm(row.vm).promotion?.holder;
        let node = self.state.members.get(&holder).map(|member| member.node.clone());
        advance(row, Progress { node, ..self.at(row, RunStep::Starting) }, None)
    }

    /// Whether the VM is still being stopped, to start from the run's point.
    fn is_going_back(&self, row: &RunVm) -> bool {
        row.progress.failover.is_some()
            && self.state.rewinds_to(row.vm).is_some_and(|to| Some(to) == row.progress.point)
    }

    fn starting(&self, row: &RunVm) -> Option<Order> {
        if self.is_going_back(row) {
            let Some(signs) = self.signs.get(&row.vm) else {
                return self.held_up(row, &node_silent(row), SILENT_MINUTES);
            };
            return self.unless(row, signs.fault.as_ref(), SILENT_MINUTES);
        }
        let vm = self.state.vm(row.vm);
        let promoted = vm.promotion.filter(|promotion| !promotion.state.is_over()).map(|promotion| promotion.id);
        let at_home = vm.primary.map(|_| departure_in(self.run, row.vm));
        if ![promoted, vm.test.map(|test| test.id), vm.lineage, at_home].contains(&row.progress.failover) {
            return self.fail(row, ended_otherwise(row));
        }
        let Some(signs) = self.signs.get(&row.vm) else { return self.held_up(row, &node_silent(row), SILENT_MINUTES) };
        // libvirt lists a VM as running while it tries to start it.
        if signs.running == Some(true) && Step::of(&signs.step) != Some(Step::Starting) {
            let started_at = Some(self.now);
            let note = signs.note.clone().or_else(|| row.progress.note.clone());
            return advance(
                row,
                Progress { started_at, note, stays_off: false, ..self.at(row, RunStep::Booting) },
                None,
            );
        }
        // Once it is a primary, its node reports no step of a failover.
        let is_off = vm.primary.is_some() && signs.running == Some(false);
        if Step::of(&signs.step) != Some(Step::Stopped) && !is_off {
            return self.unless(row, signs.fault.as_ref(), FAULT_MINUTES);
        }
        let has_command = vm.spec().is_some_and(|spec| !spec.launch.command.is_empty());
        if has_command && !row.progress.stays_off && !self.state.stays_off(row.vm) {
            return self.has_stopped(row, signs);
        }
        let note = (!has_command).then(|| "the VM has no start command, so only its images are prepared".to_owned());
        let note = signs.note.clone().or(note).or_else(|| row.progress.note.clone());
        advance(row, Progress { stays_off: true, note, ..self.at(row, RunStep::Booted) }, None)
    }

    fn has_stopped(&self, row: &RunVm, signs: &Signs) -> Option<Order> {
        let stopped = failure(
            codes::VM_STOPPED,
            "the VM has stopped",
            CHECK_LOG.replace("status VM", &format!("status {}", row.vm)),
        );
        self.held_up(row, signs.fault.as_ref().unwrap_or(&stopped), FAULT_MINUTES)
    }

    fn booting(&self, row: &RunVm) -> Option<Order> {
        let Some(signs) = self.signs.get(&row.vm) else { return self.held_up(row, &node_silent(row), SILENT_MINUTES) };
        let note = match (&row.progress.note, &signs.note) {
            (Some(known), Some(new)) if !known.contains(new) => Some(format!("{new}; {known}")),
            (known, new) => known.clone().or(new.clone()),
        };
        let booted = Progress { note, ..self.at(row, RunStep::Booted) };
        let since = row.progress.since;
        let (is_drill, proven) = (self.run.goal == Goal::Drill, self.state.site.proven.get(&row.vm));
        let verdict = match &signs.guest {
            GuestSigns::Answers(proof) => {
                let fault =
                    signs.fault.clone().filter(|fault| fault.code == ADDRESSES_NOT_SET).or(booted.fault.clone());
                Some(Progress { proof: Some((self.now, proof.clone())), fault, ..booted })
            }
            _ if signs.running == Some(false) => return self.has_stopped(row, signs),
            GuestSigns::Silent(what) => {
                // A drill may have proven it by a port that the host cannot reach in the real network.
                let is_port = row.boot.port.is_some_and(|port| signs.guest == GuestSigns::of_port(port, false));
                let is_expected = is_port || (is_drill && proven.is_some());
                let minutes = if is_expected || is_drill { SILENT_MINUTES } else { ORDER_MINUTES };
                let silent = format!("no response from {what} for {}", span(minutes * self.minute_ms / 1000));
                let remedy = "run `landfall site report > report.html` and check the VM's screenshot in the report";
                self.has_passed(since, minutes).then(|| match is_expected {
                    true => Progress { fault: Some(failure(codes::NOT_READY, silent, remedy)), ..booted },
                    false => Progress { note: booted.note.clone().or(Some(silent)), ..booted },
                })
            }
            GuestSigns::Unaskable => {
                let is_awaited =
                    row.boot.port.is_some() || self.run.taking_part().any(|one| one.boot.order > row.boot.order);
                let wait_ms = proven.map_or(self.minute_ms, |proven| proven.after_ms);
                (!is_awaited || self.now.0.saturating_sub(since.0) >= wait_ms).then_some(booted)
            }
            GuestSigns::Unknown => self.has_passed(since, SILENT_MINUTES).then_some(booted),
        };
        verdict.map_or_else(|| self.unless(row, None, FOR_EVER), |progress| advance(row, progress, None))
    }

    fn booted(&self, row: &RunVm) -> Option<Order> {
        let at = |step| self.run.vms.iter().filter(move |other| other.progress.step == step);
        if self.run.goal == Goal::Drill && !self.run.options.skip_verify {
            // Reading would slow the VMs down whose start is being timed.
            let all_are_ready = self.run.vms.iter().all(|other| other.progress.step >= RunStep::Booted);
            let mut next = at(RunStep::Booted).take(READINGS.saturating_sub(at(RunStep::Finishing).count()));
            let is_next = all_are_ready && next.any(|other| other.vm == row.vm);
            return advance(row, self.at(row, RunStep::Finishing), None).filter(|_| is_next);
        }
        let next = if self.protects(row) { RunStep::Finishing } else { last_step(&row.progress) };
        advance(row, self.at(row, next), None)
    }
}

/// The step at which a VM ends that has nothing left to do.
pub fn last_step(progress: &Progress) -> RunStep {
    if progress.fault.is_some() { RunStep::Failed } else { RunStep::Done }
}

#[cfg(test)]
mod halves_tests;
#[cfg(test)]
mod operator_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod world_tests;
