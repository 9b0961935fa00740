//! Suggests the operator's next step for a VM and the site at which to take it. No other module decides this.

#[path = "next_step_home.rs"]
mod home;
#[path = "next_step_remedies.rs"]
mod remedies;
#[path = "next_step_third_site.rs"]
mod third_site;

use landfall_api::shapes::Utc;
use landfall_api::shapes::next::{Need, NextStep};
use landfall_api::shapes::third_site::VmHops;
use landfall_api::shapes::values::Step;
use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, SenderEpoch, UnixMillis};
use landfall_proto::model::Action;
use landfall_proto::model::{Advice, DepartureState, FailoverState, Side};
use landfall_store::State;
use landfall_store::state::{Phase, VmRecord};

pub(super) use self::remedies::step_remedy;
pub use self::remedies::{describe_restart, force_cancel_remedy, lost_host_remedy, lost_images_remedy};
pub(super) use self::third_site::third_site_step;
use super::namesake::Namesake;
use super::reversal_status::ReversalStatus;
use crate::codes;

/// The observations that determine a VM's next step, in addition to the committed state.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// Whether the VM may be down, because its host or site is unreachable or its recovery points are late.
    pub may_be_down: bool,
    /// Whether the other site is unreachable.
    pub peer_silent: bool,
    /// At the replica site: the error with which the primary site refuses this site's questions about the VM.
    pub refusal: Option<Refusal>,
    /// After an unplanned failover: the error with which the primary site rejects it, knowing of another version.
    pub dispute: Option<Refusal>,
    /// The current step of the node that carries out the VM's failover.
    pub step: Option<Step>,
    /// The error that blocks the node which carries out the VM's failover.
    pub fault: Option<Refusal>,
    /// Whether the replica host is unreachable.
    pub is_host_unreachable: bool,
    /// At the primary site: whether the sender is working but has no acknowledged point yet.
    pub is_copying: bool,
    /// At the replica site after a reversal: when the VM left, if this site only has its disks from that time.
    pub old_disks_at: Option<UnixMillis>,
    /// At the replica site: whether no recovery point has arrived since a failover was cancelled.
    pub is_cancelled: bool,
    /// After a failover: whether the other site would accept reverse replication.
    pub reversal: ReversalStatus,
    /// After a failover: the progress of verifying its recovery point, while verification runs.
    pub verified_percent: Option<u8>,
    /// During a reversal: the progress of sending a recovery point to the next replica site.
    pub sent_percent: Option<u8>,
    /// Another VM with the same name, which may have replaced this one.
    pub namesake: Option<Namesake>,
    /// Both hops, if the VM has a third site.
    pub hops: Option<VmHops>,
    /// After a failover: whether a failback must begin with `site resolve` at the VM's home site.
    pub needs_choice: bool,
    /// At the site that a VM was failed over from: why the other site will not stop the VM at this site's request.
    pub suspicion: Option<Refusal>,
}

/// Returns the suggested next step for `vm`, or `None` if nothing can be done now.
pub fn next_step(state: &State, vm: &VmRecord<'_>, observed: &Observed) -> Option<NextStep> {
    let Some(peer) = vm.peer() else {
        let sentence = "run `landfall vm enable VM --to SITE` to create a replica at another site".to_owned();
        return Some(optional_step(Action::Enable, sentence));
    };
    let advisor = StepAdvisor { state, vm, seen: observed, peer };
    let third_site = third_site_step(state, vm, observed);
    let mut next = match vm.phase() {
        Phase::RightUnknown => advisor.unknown_right_step(),
        _ if third_site.is_some() && vm.failover().is_none() => third_site?,
        // The loss of the VM's host is more urgent than a choice.
        _ if state.vm(vm.id).awaits_choice() && !(vm.is_failed_over() && observed.is_host_unreachable) => {
            advisor.choose_version()
        }
        _ if state.vm(vm.id).inbound().is_some() => advisor.inbound_failback_step()?,
        Phase::Branched { keep, yielded } => advisor.split_brain_step(keep, yielded),
        Phase::Leaving(departure) => advisor.departure_step(departure),
        Phase::FailedOver { branch, state } => {
            let disputed = || observed.dispute.as_ref().map(|_| advisor.disputed_step());
            let urgent = advisor.priority_step(state).or(third_site).or_else(disputed);
            urgent.unwrap_or_else(|| advisor.failed_over_step(branch, state))
        }
        Phase::Returning if state.vm(vm.id).rewinds_to().is_some() => waiting_step(
            "the VM's disks are being saved as a recovery point; the VM then starts from the older point".to_owned(),
        ),
        // A failover from an older point was cancelled, and the other site has only a replica.
        Phase::Receiving if state.vm(vm.id).rewound_under().is_some() => advisor.suggest_failover(Side::Here),
        Phase::Returning => waiting_step(format!(
            "the VM's old disks at this site are being turned into a replica; {peer} then sends the changes"
        )),
        Phase::Sending => advisor.namesake_step().or_else(|| advisor.primary_step())?,
        Phase::Receiving if observed.refusal.is_some() => {
            advisor.namesake_step().unwrap_or_else(|| advisor.refused_step())
        }
        Phase::Receiving => advisor.namesake_step().or_else(|| advisor.replica_step())?,
        Phase::Detached | Phase::Unprotected => return None,
    };
    // A test failover can run during any phase.
    next.alternatives.extend(vm.test().map(|_| Action::StopTest).filter(|stop| next.action != Some(*stop)));
    Some(next)
}

/// Advises `action` for `vm`. The command waits for its result, if it can.
pub fn advice(vm: &VmRecord<'_>, action: Action) -> Advice {
    match action {
        Action::StopTest | Action::Complete | Action::Other => vm.advise(action),
        _ => vm.advise(action).wait(),
    }
}

fn waiting_step(sentence: String) -> NextStep {
    NextStep { need: Need::Waiting, sentence, site: Side::Here, action: None, alternatives: Vec::new() }
}

fn due_step(site: Side, action: Option<Action>, sentence: String) -> NextStep {
    NextStep { need: Need::Due, site, action, ..waiting_step(sentence) }
}

fn optional_step(action: Action, sentence: String) -> NextStep {
    NextStep { need: Need::Optional, action: Some(action), ..waiting_step(sentence) }
}

fn with_alternatives(step: NextStep, alternatives: impl IntoIterator<Item = Action>) -> NextStep {
    NextStep { alternatives: alternatives.into_iter().collect(), ..step }
}

/// Builds the next step of a replicated VM, with one method per phase.
struct StepAdvisor<'a> {
    state: &'a State,
    vm: &'a VmRecord<'a>,
    seen: &'a Observed,
    peer: &'a Fqdn,
}

impl StepAdvisor<'_> {
    fn command(&self, action: Action) -> String {
        advice(self.vm, action).to_string()
    }

    fn describe_site(&self, site: Side) -> String {
        match (site, self.state.cap()) {
            (Side::Here, Some(cap)) => format!("this site ({cap})"),
            (Side::Here, None) => "this site".to_owned(),
            (Side::There, _) => format!("the other site ({})", self.peer),
        }
    }

    /// Builds a due step that reads "`what` at SITE: COMMAND".
    fn due_command(&self, site: Side, action: Action, what: &str) -> NextStep {
        due_step(site, Some(action), format!("{what} at {}: {}", self.describe_site(site), self.command(action)))
    }

    fn suggest_failover(&self, site: Side) -> NextStep {
        let (at, command) = (self.describe_site(site), self.command(Action::Unplanned));
        let sentence = match self.state.vm(self.vm.id).gone_since() {
            Some(_) => {
                let vm_site = self.describe_site(if site == Side::Here { Side::There } else { Side::Here });
                let disable = format!("`landfall vm disable {}`", self.vm.argument());
                format!(
                    "if the VM was deleted on purpose, run {disable} at {vm_site}; if not, bring it up at {at}: \
                     {command}"
                )
            }
            None => format!("if the VM is down, bring it up on any host of {at}: {command}"),
        };
        due_step(site, Some(Action::Unplanned), sentence)
    }

    /// Asks which site may run the VM. There is no default: a wrong choice runs the VM twice or nowhere.
    fn unknown_right_step(&self) -> NextStep {
        let choices: &[Action] = match self.vm.rival() {
            Some(rival) if rival.keep.is_some() => &[],
            _ if self.vm.primary().is_some() || self.vm.is_failed_over() => &[Action::KeepHere, Action::KeepThere],
            _ => &[Action::KeepThere],
        };
        // The other site's answer cannot replace what the VM has written here.
        if let Some(host) =
            self.state.vm(self.vm.id).left_behind_on().filter(|_| self.state.vm(self.vm.id).first_own_point().is_some())
        {
            let failover = Action::SiteFailover.bare().lost_host(host);
            let sentence = format!(
                "if {host} is off and stays off, run {failover} to start the VM from its newest recovery point"
            );
            return with_alternatives(due_step(Side::Here, None, sentence), choices.iter().copied());
        }
        let mut sentence = format!("waiting for {} to confirm which site may run the VM", self.peer);
        if !choices.is_empty() {
            let commands: Vec<String> = choices.iter().map(|choice| self.command(*choice)).collect();
            sentence += &format!("; if that site cannot answer, decide here with {}", commands.join(" or "));
        }
        with_alternatives(waiting_step(sentence), choices.iter().copied())
    }

    fn split_brain_step(&self, keep: Option<Side>, yielded: bool) -> NextStep {
        let peer = self.peer;
        match (self.vm.departure().map(|departure| departure.state), keep) {
            // The open planned failover can never finish, and would block the reversal.
            (Some(DepartureState::Preparing | DepartureState::Released(_)), _) => {
                self.due_command(Side::Here, Action::Cancel, "cancel the VM's planned failover")
            }
            (Some(DepartureState::Recalling(_)), _) => {
                waiting_step("the VM's planned failover is being cancelled".to_owned())
            }
            (_, None) => {
                let keep_there = self.command(Action::KeepThere);
                let keep_here = match self.seen.suspicion {
                    Some(_) => advice(self.vm, Action::KeepThere).at(peer),
                    None => advice(self.vm, Action::KeepHere),
                };
                let sentence = format!(
                    "to keep what the VM has written at {peer} since the failover, run {keep_there}; to keep this \
                     site's old copy instead, run {keep_here}"
                );
                let alternative = keep_here.site.is_none().then_some(Action::KeepHere);
                with_alternatives(due_step(Side::Here, Some(Action::KeepThere), sentence), alternative)
            }
            (_, Some(Side::Here)) => {
                waiting_step(format!("waiting for {peer} to accept the choice and stop its version of the VM"))
            }
            (_, Some(Side::There)) if !yielded => {
                waiting_step("the VM's old copy at this site is shutting down".to_owned())
            }
            // Only the other site knows whether its failover is complete.
            (_, Some(Side::There)) => self.permission_step().unwrap_or_else(|| {
                let (at, status) = (self.describe_site(Side::There), self.command(Action::Other));
                due_step(Side::There, None, format!("run {status} at {at} to see how to protect the VM again"))
            }),
        }
    }

    /// Returns a step if this site is not yet permitted to store the replica of a VM that has left.
    fn permission_step(&self) -> Option<NextStep> {
        Some(blocked_step(Side::Here, &self.state.site().permit(self.peer).err()?))
    }

    fn departure_step(&self, departure: DepartureState) -> NextStep {
        let peer = self.peer;
        let step = match departure {
            DepartureState::Preparing if self.seen.may_be_down => self.suggest_failover(Side::There),
            DepartureState::Preparing if self.seen.step == Some(Step::Sending) => {
                waiting_step(format!("the VM's final changes are being sent to {peer}"))
            }
            DepartureState::Preparing => waiting_step("the guest is shutting down".to_owned()),
            // The other site may already run the VM, so the VM can return only with that site's confirmation.
            _ if self.seen.peer_silent => {
                let sentence = format!(
                    "bring {peer} or the link to it back online; the VM was handed over and may be running at \
                     that site, so it stays off here"
                );
                return with_alternatives(
                    due_step(Side::There, None, sentence),
                    matches!(departure, DepartureState::Released(_)).then_some(Action::Cancel),
                );
            }
            DepartureState::Released(_) => waiting_step(format!("waiting for {peer} to take over the VM")),
            DepartureState::Recalling(_) => return waiting_step(format!("waiting for {peer} to hand the VM back")),
            DepartureState::Departed(_) if self.is_forwarded() => return self.forwarded_failback_step(Side::There),
            DepartureState::Departed(_) => {
                return self
                    .permission_step()
                    .unwrap_or_else(|| self.due_command(Side::There, Action::Reverse, "protect the VM again"));
            }
        };
        with_alternatives(step, [Action::Cancel])
    }

    /// Returns the step that takes precedence if a failed-over VM has lost its host, cannot start, or is being moved.
    fn priority_step(&self, failover: FailoverState) -> Option<NextStep> {
        let id = self.vm.id;
        let failed_start = self.seen.fault.as_ref().filter(|_| self.seen.step.is_some_and(Step::is_starting));
        match failed_start {
            _ if failover.is_over() => None,
            _ if self.seen.is_host_unreachable => Some(due_step(Side::Here, None, lost_host_remedy(self.state, id))),
            Some(fault) if fault.code == codes::RUN_LOST => {
                Some(due_step(Side::Here, None, lost_images_remedy(self.state, id)))
            }
            Some(_) if self.state.vm(id).may_give_back() => {
                let former =
                    self.state.vm(id).running()?.handed_over_by.and_then(|host| self.state.cluster.members.get(&host));
                let undo_command = match former {
                    Some(former) => format!("`landfall vm move {id} --to {} --restart`", former.node),
                    None => self.command(Action::Cancel),
                };
                let step = waiting_step(format!(
                    "the VM does not start here yet; if this persists, run {undo_command} to move it back"
                ));
                Some(with_alternatives(step, former.is_none().then_some(Action::Cancel)))
            }
            _ => describe_restart(self.state, id)
                .map(waiting_step)
                .or_else(|| self.outbound_failback_step())
                .or_else(|| self.next_destination_step()),
        }
    }

    fn failed_over_step(&self, branch: bool, state: FailoverState) -> NextStep {
        match state {
            FailoverState::Running if self.seen.step.is_some_and(Step::is_starting) => {
                with_alternatives(waiting_step("the VM is starting at this site".to_owned()), [Action::Cancel])
            }
            FailoverState::Running if branch => {
                let what = "once you have checked that the VM works, make its failover final";
                with_alternatives(self.due_command(Side::Here, Action::Complete, what), [Action::Cancel])
            }
            FailoverState::Running => with_alternatives(self.reversal_step(state), [Action::Cancel]),
            FailoverState::Completed | FailoverState::Reversing => self.reversal_step(state),
            FailoverState::Withdrawing | FailoverState::Abandoning => waiting_step(
                "the VM is being stopped, and what it wrote at this site is kept as a branch (a saved \
                     version of its disks)"
                    .to_owned(),
            ),
        }
    }

    fn reversal_step(&self, state: FailoverState) -> NextStep {
        let (peer, is_reversing) = (self.peer, state == FailoverState::Reversing);
        match &self.seen.reversal {
            ReversalStatus::Open if is_reversing => waiting_step(match self.seen.verified_percent {
                Some(percent) => {
                    format!("the recovery point that the VM runs from is being verified first: {percent} %")
                }
                None => format!("waiting for {peer} to create the VM's replica"),
            }),
            ReversalStatus::Open if self.is_forwarded() => self.forwarded_failback_step(Side::Here),
            ReversalStatus::Open => self.due_command(Side::Here, Action::Reverse, "protect the VM again"),
            ReversalStatus::OldCopyRuns => {
                let what = format!("the VM's old copy at {peer} may still be running; stop that copy and keep the VM");
                with_alternatives(
                    self.due_command(Side::Here, Action::KeepHere, &what),
                    (!is_reversing).then_some(Action::KeepThere),
                )
            }
            ReversalStatus::Blocked(refusal) => blocked_step(Side::There, refusal),
            ReversalStatus::Silent => {
                let mut sentence = format!(
                    "{peer} does not answer; once that site is back, run `landfall status` to see the next step"
                );
                if state == FailoverState::Completed {
                    let vm = self.vm.argument();
                    sentence += &format!("; if that site is permanently lost, run `landfall vm disable {vm}`");
                }
                waiting_step(sentence)
            }
        }
    }

    /// Returns the step that replaces the advice to fail over if a namesake may have replaced the VM.
    fn namesake_step(&self) -> Option<NextStep> {
        let namesake = self.seen.namesake.filter(|_| self.seen.old_disks_at.is_none())?;
        // If the site is lost, this replica is all that is left. If it refuses, the name may be that of the same VM.
        if namesake == Namesake::Reported && (self.seen.peer_silent || self.seen.refusal.is_some()) {
            return None;
        }
        let site = if self.vm.primary().is_some() { Side::Here } else { Side::There };
        let step = due_step(site, None, super::namesake::advice(self.state, self.vm, namesake));
        Some(with_alternatives(step, self.vm.is_startable().then_some(Action::Unplanned)))
    }

    fn primary_step(&self) -> Option<NextStep> {
        let peer = self.peer;
        // Until a node has sent the VM, the other site has nothing to start, or only old disks.
        let is_unsent = self.vm.primary().is_some_and(|primary| primary.sender_epoch == SenderEpoch::default());
        if self.seen.may_be_down && !is_unsent {
            return Some(self.suggest_failover(Side::There));
        }
        if self.seen.is_copying || is_unsent {
            let what = if self.vm.lineage().is_some() { "the resync" } else { "initial replication" };
            return Some(waiting_step(format!("the VM will be protected once {what} to {peer} completes")));
        }
        let sentence = match self.state.vm(self.vm.id).home() == Some(peer) {
            true => {
                format!("when a restart is convenient, fail the VM back to {peer}: {}", self.command(Action::Planned))
            }
            false => format!("use a planned failover to move the VM to {peer} without data loss"),
        };
        self.vm.is_sent().then(|| optional_step(Action::Planned, sentence))
    }

    fn replica_step(&self) -> Option<NextStep> {
        // An unplanned failover from these disks would lose all that the VM has written since it left.
        if let Some(time) = self.seen.old_disks_at {
            let (peer, time) = (self.peer, Utc(time));
            return Some(match self.seen.peer_silent {
                true => due_step(
                    Side::There,
                    None,
                    format!("bring {peer} back online, because only that site has what the VM wrote after {time}"),
                ),
                false => {
                    waiting_step(format!("the VM will be protected once {peer} has sent the changes made after {time}"))
                }
            });
        }
        let unplanned = self.vm.is_startable().then_some(Action::Unplanned);
        // The failover itself has made the points late, and another one would undo the cancellation.
        if self.seen.may_be_down && self.seen.is_cancelled && !self.seen.peer_silent {
            let (vm, at) = (self.vm.argument(), self.describe_site(Side::There));
            let sentence =
                format!("the failover was cancelled; if the VM is off, run `landfall vm start {vm}` at {at}");
            return Some(with_alternatives(due_step(Side::There, None, sentence), unplanned));
        }
        if self.seen.may_be_down && unplanned.is_some() {
            return Some(with_alternatives(
                self.suggest_failover(Side::Here),
                self.vm.test().is_none().then_some(Action::Test),
            ));
        }
        let step = match self.vm.test() {
            Some(_) => {
                let stop = self.command(Action::StopTest);
                optional_step(Action::StopTest, format!("when you have finished testing, run {stop}"))
            }
            None if unplanned.is_some() => {
                optional_step(Action::Test, "use a test failover to check that the VM starts at this site".to_owned())
            }
            None => return None,
        };
        Some(with_alternatives(step, unplanned))
    }
}

fn blocked_step(site: Side, refusal: &Refusal) -> NextStep {
    let remedy = refusal.remedy.as_ref().map(|remedy| format!("; {remedy}")).unwrap_or_default();
    due_step(site, None, format!("the VM cannot be protected again, because {}{remedy}", refusal.message))
}

#[cfg(test)]
#[path = "next_step_tests.rs"]
pub(crate) mod tests;
