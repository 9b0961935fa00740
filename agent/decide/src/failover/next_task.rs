//! What a host does next for one VM, and whose fault that VM shows. A VM has one task at a time.

use landfall_proto::id::{MemberId, VmId};
use landfall_proto::model::{HomeContent, Promotion, PromotionState, RunStep, Side};
use landfall_store::State;
use landfall_store::internal::{is_barred_by_takeover, may_be_taken_over};
use landfall_store::state::VmRecord;
use landfall_vm::service::VmRole;

use super::hosts::{is_old_copy, must_give_way};
use super::own_points::{is_arriving, may_remove_earlier_points, next_destination};
use crate::site::run::restoring::RestoreStep;

/// What a host can do for a VM, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Task {
    /// End its run here, which has moved to another host or was called lost.
    Vacate,
    /// Bar its start, or allow it.
    Lock,
    /// Stop a copy that is left from before it moved, and set that aside.
    EndOldCopy,
    /// End or record a failed-over VM that the records have elsewhere.
    GiveWay,
    /// Find the points that a test needs, if the VM has no replica here any more.
    ReadHistory,
    /// Choose the point from which it restarts on this host.
    FindNewestPoint,
    /// End the run of a failover that is over.
    TakeBack,
    /// Write a failed-over VM into its own images.
    MoveIn,
    /// Shut it down for a restart on another host.
    HandToOtherHost,
    /// Take a point for its failback; in the end, shut it down and take the last.
    OfferHome,
    /// Make the images of a failover, and start it.
    BringUp,
    /// Reduce a second copy to the point of a completed failover, and the later ones.
    RetainPoint,
    /// At its home, complete a round of a failback that is logged.
    CompleteRound,
    /// Fetch and write the next round.
    FetchRound,
    /// Give it the definition of its last round, and start it.
    Arrive,
    /// Hand it to the other site.
    Depart,
    /// Begin to replicate it back.
    Reverse,
    /// Make it a VM of this site.
    Adopt,
    /// Turn its old disks into a replica.
    TakeHome,
    /// Write its old images ahead of a failback.
    PrepareHome,
    /// Carry out the choice between two branches.
    ApplyResolution,
    /// Stop it, because an operator has assigned it to the other site.
    StopGivenUp,
    /// Take the next step of a restore.
    Restore,
    /// Start it after Landfall has shut it down.
    StartAgain,
    /// Record that it is no longer off on purpose, because somebody has started it.
    RecordStart,
    /// Show what the VM service says of a run that is up. This takes no turn.
    Watch,
    /// Start a test. One that keeps failing must hold nothing else up.
    BringUpTest,
    /// What other workers do in a free turn, such as removing an ended test.
    Upkeep,
}

impl Task {
    /// Whether the outcome of this task replaces the fault of `owner`, which is still due. A test's fault counts least.
    pub fn replaces_fault_of(self, owner: Self, has_failed: bool) -> bool {
        self == owner || (self < owner && (has_failed || owner == Self::BringUpTest))
    }
}

/// How far a host has come with the run of a failover.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum RunProgress {
    /// It has not started it.
    #[default]
    Down,
    /// It has started it, and the failover was completed since.
    Up,
    /// Nothing is left to do.
    Settled,
}

/// What a host knows of a VM beside the committed state.
#[derive(Clone, Copy, Debug, Default)]
pub struct HostFacts {
    /// As what the VM service lists it.
    pub role: Option<VmRole>,
    /// Whether it runs there.
    pub runs: bool,
    /// Whether the VM service was last asked to bar it; `None` if it was not asked since the agent's start.
    pub is_locked: Option<bool>,
    /// Whether the host knows where its points are.
    pub knows_history: bool,
    /// The run of its failover.
    pub run: RunProgress,
    /// Whether the point of that run is being read back.
    pub is_verifying: bool,
    /// Whether its points are on their way to its next destination.
    pub is_sending_ahead: bool,
    /// Whether its test has started.
    pub is_test_up: bool,
    /// Whether [`Task::RetainPoint`] is done.
    pub has_retained_point: bool,
    /// Whether [`Task::PrepareHome`] was done lately.
    pub is_home_fresh: bool,
    /// Whether this host owes it a start, and can act on that now.
    pub is_start_due: bool,
}

/// Whether a VM that a failover has brought here is this cluster's own: reversed, or detached from where it came from.
pub fn is_own(state: &State, vm: VmId) -> bool {
    state.primaries.contains(&vm) || state.is_detached(vm)
}

/// Whether `host` has `vm` as its own, although the records have that VM elsewhere.
pub fn is_stray(vm: &VmRecord<'_>, host: MemberId, runs: bool) -> bool {
    is_old_copy(vm, host) || (runs && vm.primary.is_some_and(|primary| primary.sender != Some(host)))
}

/// The same for a VM that `host` has as failed over.
pub fn is_unrecorded(vm: &VmRecord<'_>, host: MemberId) -> bool {
    vm.replica.is_some() && vm.promotion.is_none_or(|promotion| promotion.holder != host)
}

/// The tasks that `host` has for `vm`. The first is its next.
pub fn due_tasks(state: &State, host: MemberId, vm: &VmRecord<'_>, facts: &HostFacts) -> Vec<Task> {
    let id = vm.id;
    let sends = vm.primary.is_some_and(|primary| primary.sender == Some(host));
    let holds = vm.replica.is_some_and(|replica| replica.holder == host);
    let has_copy = vm.replica.is_some_and(|replica| replica.in_sync.contains(&host));
    let tests = vm.test.is_some_and(|test| test.node == host);
    let failover = vm.promotion.filter(|promotion| promotion.holder == host);
    let is_elsewhere = vm.promotion.is_some() && failover.is_none();
    let is_stray = facts.role == Some(VmRole::Primary)
        && (is_stray(vm, host, facts.runs) || super::hosts::is_outdated(state, id, host));
    let is_failed_over = facts.role == Some(VmRole::FailedOver);
    let can_send = || state.sending(id).is_some_and(|sending| sending.sender.is_some() && sending.paused.is_none());
    let waits = facts.is_sending_ahead || (next_destination(state, id).is_some() && !can_send());
    let is_reversing = failover.is_some_and(|promotion| promotion.state == PromotionState::Reversing) && !waits;
    let is_given_up = vm.unknown_right.is_some_and(|mark| mark.decided == Some(Side::There));

    let mut due = Vec::new();
    due.extend(failover.filter(|_| facts.knows_history).and_then(|failover| of_run(state, id, failover, facts)));
    let inbound = of_inbound(state, id, host);
    due.extend(inbound);
    let mut add = |task, is_due: bool| due.extend(is_due.then_some(task));
    add(Task::Vacate, state.members.get(&host).is_some_and(|member| state.ended_run(id, &member.node).is_some()));
    add(Task::Lock, vm.primary.is_some() && facts.is_locked != Some(state.is_locked(id)));
    add(Task::EndOldCopy, is_stray && (!facts.runs || must_give_way(state, id)));
    add(Task::GiveWay, is_failed_over && is_unrecorded(vm, host));
    add(Task::ReadHistory, tests && !facts.knows_history);
    add(
        Task::RetainPoint,
        is_elsewhere && has_copy && !facts.has_retained_point && may_remove_earlier_points(state, id),
    );
    // Until the hand-back, `Depart` and `ApplyResolution` could only wait for the other site, and their faults would
    // hold the failback up for ever.
    let is_coming_home = inbound == Some(Task::FetchRound) || state.inbound_step(id) == Some(RunStep::Stopped);
    add(Task::Depart, sends && vm.departure.is_some() && !is_coming_home);
    // Otherwise damage that nobody has found yet would be sent home as the truth.
    add(Task::Reverse, is_reversing && facts.run >= RunProgress::Up && !facts.is_verifying);
    add(Task::Adopt, is_failed_over && is_own(state, id));
    add(Task::TakeHome, holds && vm.returning.is_some());
    add(Task::PrepareHome, holds && !facts.is_home_fresh && is_written_ahead(state, id));
    add(Task::ApplyResolution, sends && vm.rival.is_some() && !is_coming_home);
    add(Task::StopGivenUp, sends && is_given_up && !vm.is_leaving_or_branched());
    add(Task::Restore, vm.primary.is_some() && restores(state, id, host));
    add(Task::StartAgain, facts.is_start_due);
    add(Task::RecordStart, failover.is_some() && facts.runs && state.stays_off(id));
    add(Task::BringUpTest, tests && facts.knows_history && !facts.is_test_up);
    due.sort();
    due
}

/// The task of the host that runs `failover`.
fn of_run(state: &State, vm: VmId, failover: &Promotion, facts: &HostFacts) -> Option<Task> {
    match state.running(vm) {
        Some(_) if failover.state.is_over() => Some(Task::TakeBack),
        running if running.is_none_or(|running| running.point.is_none()) => Some(Task::FindNewestPoint),
        _ if state.moves_in_as(vm).is_some() => Some(Task::MoveIn),
        _ if state.planned_restart(vm).is_some() => Some(Task::HandToOtherHost),
        _ if state.stops_for_failback(vm).is_some() => (!state.outbound(vm)?.is_last).then_some(Task::OfferHome),
        _ if facts.run < RunProgress::Settled => Some(Task::BringUp),
        // The bar of a takeover has ended.
        _ if facts.is_locked == Some(true) && may_be_taken_over(state, vm) && !is_barred_by_takeover(state, vm) => {
            Some(Task::BringUp)
        }
        _ => state.outbound(vm)?.point.is_none().then_some(Task::OfferHome),
    }
}

/// The task of `host` for a VM that comes home in rounds.
fn of_inbound(state: &State, vm: VmId, host: MemberId) -> Option<Task> {
    let inbound = state.site.inbound.get(&vm).filter(|_| state.inbound_host(vm) == Some(host))?;
    match inbound.content {
        _ if state.fetches_rounds(vm) => Some(Task::FetchRound),
        HomeContent::Logged(_) => (inbound.host == host).then_some(Task::CompleteRound),
        _ => state.is_back(vm).then_some(Task::Arrive),
    }
}

fn is_written_ahead(state: &State, vm: VmId) -> bool {
    let step = state.site.run_of(vm).map(|(_, row)| row.progress.step);
    matches!(step, Some(RunStep::Writing | RunStep::Prepared)) && is_arriving(state, vm)
}

fn restores(state: &State, vm: VmId, host: MemberId) -> bool {
    state.site.restore_of(vm).is_some_and(|(.., row)| {
        let is_here = state.members.get(&host).is_some_and(|member| row.progress.node.as_ref() == Some(&member.node));
        is_here && !matches!(RestoreStep::of(row.progress.step), RestoreStep::Booting | RestoreStep::Booted)
    })
}

#[cfg(test)]
mod tests {
    use landfall_api::shapes::next::Action;
    use landfall_proto::model::Found;

    use super::*;
    use crate::vms::two_sites_tests::{Sites, VM};

    fn due(state: &State, facts: HostFacts) -> Vec<Task> {
        due_tasks(state, Found::FOUNDER, &state.vm(VM), &HostFacts { knows_history: true, ..facts })
    }

    #[test]
    fn a_vm_is_barred_before_it_departs() {
        let free = HostFacts { is_locked: Some(false), ..HostFacts::default() };
        assert_eq!(due(&Sites::new().states[0], free), []);
        let [home, _] = Sites::new().given(0, Action::Planned).unwrap().states;
        assert_eq!(due(&home, free), [Task::Lock, Task::Depart]);
        assert_eq!(due(&home, HostFacts { is_locked: Some(true), ..free }), [Task::Depart]);
    }

    #[test]
    fn a_failover_is_brought_up_once_and_taken_back_after_a_cancel() {
        let sites = Sites::new().given(1, Action::Unplanned).unwrap();
        let settled = HostFacts { run: RunProgress::Settled, ..HostFacts::default() };
        assert_eq!(due(&sites.states[1], HostFacts::default()), [Task::BringUp]);
        assert_eq!(due(&sites.states[1], settled), []);
        assert_eq!(due(&sites.given(1, Action::Cancel).unwrap().states[1], settled), [Task::TakeBack]);
    }

    #[test]
    fn the_success_of_another_task_ends_no_fault() {
        for other in [Task::Lock, Task::Watch, Task::BringUpTest, Task::Upkeep] {
            assert!(!other.replaces_fault_of(Task::Reverse, false), "{other:?}");
        }
        assert!(Task::Reverse.replaces_fault_of(Task::Reverse, false));
        assert!(Task::Lock.replaces_fault_of(Task::Reverse, true));
        assert!(Task::Depart.replaces_fault_of(Task::BringUpTest, false));
    }
}
