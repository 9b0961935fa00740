//! Chooses a host's next failover task for a VM, and which task's error the VM shows. A VM runs one task at a time.

use landfall_proto::id::{MemberId, VmId};
use landfall_proto::model::{Failover, FailoverState, HomeContent, RunStep, Side};
use landfall_store::State;
use landfall_store::state::VmRecord;
use landfall_vm::service::VmRole;

use super::hosts::{is_old_copy, must_end_local_copies};
use super::own_points::{is_arriving, may_remove_earlier_points, next_destination};
use crate::site::run::restore::RestoreStep;

/// A task that a host performs for a VM, in order of decreasing priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Task {
    /// End the local instance of a failed-over VM that has moved to another host or was declared lost.
    Vacate,
    /// Block or allow starts of the VM.
    Lock,
    /// Stop and set aside an old copy that was left behind when the VM moved.
    EndOldCopy,
    /// Stop or record a failed-over VM that the committed state places elsewhere.
    GiveWay,
    /// Locate the recovery points for a test failover when the VM no longer has a replica here.
    ReadHistory,
    /// Choose the recovery point from which the VM restarts on this host.
    FindNewestPoint,
    /// End the VM instance of a failover that is over.
    TakeBack,
    /// Move a VM that was failed over to its home site from the replica's files into its original images.
    MoveIn,
    /// Shut the VM down so that it can restart on another host.
    HandToOtherHost,
    /// Take a recovery point for a failback. For the final point, shut the VM down first.
    OfferHome,
    /// Create the failover's images and start the VM.
    BringUp,
    /// On a second copy, delete the recovery points that are older than a completed failover's start point.
    RetainPoint,
    /// At the VM's home site, finish applying a failback round that is already logged.
    CompleteRound,
    /// Fetch and write the next failback round.
    FetchRound,
    /// Apply the definition from the last failback round and start the VM.
    Arrive,
    /// Hand the VM over to the other site.
    Depart,
    /// Start reverse replication.
    Reverse,
    /// Turn the failed-over VM into a regular VM of this site.
    Adopt,
    /// Import the VM's old disks into a replica.
    TakeHome,
    /// Update the VM's old images ahead of a failback.
    PrepareHome,
    /// Apply the operator's resolution of a split brain.
    ApplyResolution,
    /// Stop the VM because an operator has assigned it to the other site.
    StopGivenUp,
    /// Take the next step of a restore.
    Restore,
    /// Start a VM that Landfall shut down.
    StartAgain,
    /// Record that a VM which was meant to stay off has been started externally.
    RecordStart,
    /// Report the VM service's status of a running failover. Does not occupy the VM's task slot.
    Watch,
    /// Start a test failover. The priority is low so that a failing test blocks nothing else.
    BringUpTest,
    /// Maintenance by other workers while the VM has no task, such as removing a finished test failover.
    Upkeep,
}

impl Task {
    /// Returns true if this task's outcome replaces the error shown for `shown_task`, a task that is still due.
    /// `has_failed` is true if this task failed. A test failover's error has the lowest priority.
    pub fn replaces_fault_of(self, shown_task: Self, has_failed: bool) -> bool {
        self == shown_task || (self < shown_task && (has_failed || shown_task == Self::BringUpTest))
    }
}

/// A host's progress in starting a failed-over VM.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum StartProgress {
    /// The host has not started the VM.
    #[default]
    Down,
    /// The host has started the VM, but has yet to act on the failover having been completed (made final) since.
    Up,
    /// Nothing is left to do.
    Settled,
}

/// A host's local knowledge of a VM, in addition to the committed state.
#[derive(Clone, Copy, Debug, Default)]
pub struct HostFacts {
    /// The role under which the VM service lists the VM.
    pub role: Option<VmRole>,
    /// Whether the VM is running on this host.
    pub is_running: bool,
    /// Whether the VM service was last asked to block starts. `None` if it has not been asked since the agent started.
    pub is_locked: Option<bool>,
    /// Whether the host has located the VM's recovery points.
    pub knows_history: bool,
    /// The progress of the VM's failover on this host.
    pub run: StartProgress,
    /// Whether the failover's recovery point is being verified.
    pub is_verifying: bool,
    /// Whether the VM's recovery points are being sent to its next replica site.
    pub is_sending_ahead: bool,
    /// Whether the VM's test failover has started.
    pub is_test_up: bool,
    /// Whether [`Task::RetainPoint`] is done.
    pub has_retained_point: bool,
    /// Whether [`Task::PrepareHome`] ran recently.
    pub is_home_fresh: bool,
    /// Whether this host has a pending start of the VM that it can perform now.
    pub is_start_due: bool,
}

/// Returns true if a failed-over VM now belongs to this site, because it was reversed or detached from its origin.
pub fn is_owned_by_site(state: &State, vm: VmId) -> bool {
    state.vm(vm).primary().is_some() || state.vm(vm).is_detached()
}

/// Returns true if a regular VM on `host` belongs elsewhere according to the committed state.
pub fn is_stray(vm: &VmRecord<'_>, host: MemberId, is_running: bool) -> bool {
    is_old_copy(vm, host) || (is_running && vm.primary().is_some_and(|primary| primary.sender != Some(host)))
}

/// Returns true if the committed state has a replica of `vm` but no failover to `host`.
pub fn is_unrecorded_failover(vm: &VmRecord<'_>, host: MemberId) -> bool {
    vm.replica().is_some() && vm.failover().is_none_or(|failover| failover.host != host)
}

/// Returns the tasks that `host` has to perform for `vm`, highest priority first.
pub fn due_tasks(state: &State, host: MemberId, vm: &VmRecord<'_>, facts: &HostFacts) -> Vec<Task> {
    let id = vm.id;
    let is_sender = vm.primary().is_some_and(|primary| primary.sender == Some(host));
    let is_replica_host = vm.replica().is_some_and(|replica| replica.host == host);
    let has_copy = vm.replica().is_some_and(|replica| replica.in_sync.contains(&host));
    let is_test_host = vm.test().is_some_and(|test| test.node == host);
    let failover = vm.failover().filter(|failover| failover.host == host);
    let is_elsewhere = vm.failover().is_some() && failover.is_none();
    let is_stray = facts.role == Some(VmRole::Primary)
        && (is_stray(vm, host, facts.is_running) || super::hosts::is_outdated(state, id, host));
    let is_failed_over = facts.role == Some(VmRole::FailedOver);
    let can_send =
        || state.vm(id).sending().is_some_and(|sending| sending.sender.is_some() && sending.paused.is_none());
    let must_delay_reversal = facts.is_sending_ahead || (next_destination(state, id).is_some() && !can_send());
    let is_reversing =
        failover.is_some_and(|failover| failover.state == FailoverState::Reversing) && !must_delay_reversal;
    let is_given_up = vm.unknown_right().is_some_and(|mark| mark.decided == Some(Side::There));

    let mut due = Vec::new();
    due.extend(failover.filter(|_| facts.knows_history).and_then(|failover| failover_task(state, id, failover, facts)));
    let inbound = failback_task(state, id, host);
    due.extend(inbound);
    let mut add = |task, is_due: bool| due.extend(is_due.then_some(task));
    add(
        Task::Vacate,
        state.cluster.members.get(&host).is_some_and(|member| state.vm(id).ended_instance(&member.node).is_some()),
    );
    add(Task::Lock, vm.primary().is_some() && facts.is_locked != Some(state.vm(id).is_locked()));
    add(Task::EndOldCopy, is_stray && (!facts.is_running || must_end_local_copies(state, id)));
    add(Task::GiveWay, is_failed_over && is_unrecorded_failover(vm, host));
    add(Task::ReadHistory, is_test_host && !facts.knows_history);
    add(
        Task::RetainPoint,
        is_elsewhere && has_copy && !facts.has_retained_point && may_remove_earlier_points(state, id),
    );
    // Until the VM is handed back, `Depart` and `ApplyResolution` could only wait for the other site, and their errors
    // would block the failback forever.
    let is_coming_home = inbound == Some(Task::FetchRound) || state.vm(id).inbound_step() == Some(RunStep::Stopped);
    add(Task::Depart, is_sender && vm.departure().is_some() && !is_coming_home);
    // Wait for verification, or undetected corruption could be replicated back as valid data.
    add(Task::Reverse, is_reversing && facts.run >= StartProgress::Up && !facts.is_verifying);
    add(Task::Adopt, is_failed_over && is_owned_by_site(state, id));
    add(Task::TakeHome, is_replica_host && vm.returning().is_some());
    add(Task::PrepareHome, is_replica_host && !facts.is_home_fresh && should_prepare_home_images(state, id));
    add(Task::ApplyResolution, is_sender && vm.rival().is_some() && !is_coming_home);
    add(Task::StopGivenUp, is_sender && is_given_up && !vm.is_leaving_or_branched());
    add(Task::Restore, vm.primary().is_some() && is_restoring_on(state, id, host));
    add(Task::StartAgain, facts.is_start_due);
    add(Task::RecordStart, failover.is_some() && facts.is_running && state.vm(id).stays_off());
    add(Task::BringUpTest, is_test_host && facts.knows_history && !facts.is_test_up);
    due.sort();
    due
}

/// Returns the next task of the host that runs `failover`.
fn failover_task(state: &State, vm: VmId, failover: &Failover, facts: &HostFacts) -> Option<Task> {
    match state.vm(vm).running() {
        Some(_) if failover.state.is_over() => Some(Task::TakeBack),
        running if running.is_none_or(|running| running.point.is_none()) => Some(Task::FindNewestPoint),
        _ if state.vm(vm).moves_in_as().is_some() => Some(Task::MoveIn),
        _ if state.vm(vm).planned_restart().is_some() => Some(Task::HandToOtherHost),
        _ if state.vm(vm).stops_for_failback().is_some() => {
            (!state.vm(vm).outbound()?.is_last).then_some(Task::OfferHome)
        }
        _ if facts.run < StartProgress::Settled => Some(Task::BringUp),
        // The VM's starts were blocked because of a takeover, and that block has ended.
        _ if facts.is_locked == Some(true)
            && state.vm(vm).may_be_taken_over()
            && !state.vm(vm).is_barred_by_takeover() =>
        {
            Some(Task::BringUp)
        }
        _ => state.vm(vm).outbound()?.point.is_none().then_some(Task::OfferHome),
    }
}

/// Returns the next task of `host` for a VM that is failing back to it in rounds.
fn failback_task(state: &State, vm: VmId, host: MemberId) -> Option<Task> {
    let inbound = state.vm(vm).inbound().filter(|_| state.vm(vm).inbound_host() == Some(host))?;
    match inbound.content {
        _ if state.vm(vm).fetches_rounds() => Some(Task::FetchRound),
        HomeContent::Logged(_) => (inbound.host == host).then_some(Task::CompleteRound),
        _ => state.vm(vm).is_back().then_some(Task::Arrive),
    }
}

fn should_prepare_home_images(state: &State, vm: VmId) -> bool {
    let step = state.runs.run_of(vm).map(|(_, row)| row.progress.step);
    matches!(step, Some(RunStep::Writing | RunStep::Prepared)) && is_arriving(state, vm)
}

fn is_restoring_on(state: &State, vm: VmId, host: MemberId) -> bool {
    state.runs.restore_of(vm).is_some_and(|(.., row)| {
        let is_here =
            state.cluster.members.get(&host).is_some_and(|member| row.progress.node.as_ref() == Some(&member.node));
        is_here && !matches!(RestoreStep::from_stored(row.progress.step), RestoreStep::Booting | RestoreStep::Booted)
    })
}

#[cfg(test)]
mod tests {
    use landfall_proto::model::Action;
    use landfall_proto::model::Found;

    use super::*;
    use crate::vms::two_sites_tests::{Sites, VM};

    fn due(state: &State, facts: HostFacts) -> Vec<Task> {
        due_tasks(state, Found::FOUNDER, &state.vm(VM), &HostFacts { knows_history: true, ..facts })
    }

    #[test]
    fn planned_failover_first_blocks_the_primary_vm_from_starting() {
        let free = HostFacts { is_locked: Some(false), ..HostFacts::default() };
        assert_eq!(due(&Sites::new().states[0], free), []);
        let [home, _] = Sites::new().given(0, Action::Planned).unwrap().states;
        assert_eq!(due(&home, free), [Task::Lock, Task::Depart]);
        assert_eq!(due(&home, HostFacts { is_locked: Some(true), ..free }), [Task::Depart]);
    }

    #[test]
    fn failover_starts_vm_once_and_is_rolled_back_after_cancel() {
        let sites = Sites::new().given(1, Action::Unplanned).unwrap();
        let settled = HostFacts { run: StartProgress::Settled, ..HostFacts::default() };
        assert_eq!(due(&sites.states[1], HostFacts::default()), [Task::BringUp]);
        assert_eq!(due(&sites.states[1], settled), []);
        assert_eq!(due(&sites.given(1, Action::Cancel).unwrap().states[1], settled), [Task::TakeBack]);
    }

    #[test]
    fn reverse_replication_error_is_not_cleared_by_success_of_unrelated_background_task() {
        for other in [Task::Lock, Task::Watch, Task::BringUpTest, Task::Upkeep] {
            assert!(!other.replaces_fault_of(Task::Reverse, false), "{other:?}");
        }
        assert!(Task::Reverse.replaces_fault_of(Task::Reverse, false));
        assert!(Task::Lock.replaces_fault_of(Task::Reverse, true));
        assert!(Task::Depart.replaces_fault_of(Task::BringUpTest, false));
    }
}
