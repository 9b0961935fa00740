//! Handles pending starts: a VM that Landfall shuts down for a move, failback or restore must be started again.

use landfall_proto::id::{MemberId, UnixMillis, VmId};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::PendingStart;

use crate::codes;

/// How long a VM may be shutting down or off before the operation that stopped it is canceled, if still possible.
const DEADLINE_MINUTES: u64 = 60;

/// The current time and time scale against which deadlines are checked.
#[derive(Clone, Copy, Debug)]
pub struct DeadlineClock {
    /// The current time.
    pub time: UnixMillis,
    /// The length of a minute in milliseconds.
    pub minute_ms: u64,
}

impl DeadlineClock {
    fn deadlines_since(self, pending: &PendingStart) -> u64 {
        self.time.0.saturating_sub(pending.since.0) / (DEADLINE_MINUTES * self.minute_ms).max(1)
    }

    /// Returns true if the deadline of `pending` has passed.
    pub fn is_overdue(self, pending: &PendingStart) -> bool {
        self.deadlines_since(pending) >= 1
    }
}

/// Returns the error that cancels a move or restore which has waited too long for the shutdown or final point of `vm`.
pub fn overdue_error(state: &State, vm: VmId, now: DeadlineClock) -> Option<Refusal> {
    state
        .vm(vm)
        .pending_start()
        .filter(|pending| now.is_overdue(pending) && state.vm(vm).awaits_shutdown() == Some(pending.by))?;
    let message = format!(
        "the VM was asked to shut down {DEADLINE_MINUTES} minutes ago, but its final state has not reached the \
         other site"
    );
    let remedy = format!(
        "the VM runs at this site again; run `landfall vm show {vm}` to find the delay, then repeat the command"
    );
    Some(Refusal::new(Class::Failed, codes::START_OVERDUE, message).remedy(remedy))
}

/// Returns the host that must start `vm`.
pub fn starting_host(state: &State, vm: VmId, pending: &PendingStart) -> MemberId {
    let record = state.vm(vm);
    let current_host = record.failover().map(|failover| failover.host).or_else(|| record.primary()?.sender);
    current_host.unwrap_or(pending.host)
}

/// Returns true if nothing keeps `vm` off any more and no other operation is about to start it.
pub fn is_due(state: &State, vm: VmId) -> bool {
    let is_replica =
        state.vm(vm).replica().is_some() && state.vm(vm).failover().is_none_or(|failover| failover.state.is_over());
    !is_replica
        && !state.vm(vm).is_barred_by_takeover()
        && !state.vm(vm).is_locked()
        && state.vm(vm).awaits_shutdown().is_none()
        && state.runs.restore_of(vm).is_none()
}

/// The power state of a VM with a pending start, as observed by its host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObservedPower {
    /// The VM is off.
    Off,
    /// The VM has kept running since the shutdown request.
    StillRuns,
    /// The VM has been started again since the shutdown request.
    RunsAgain,
}

/// The host's action for a pending start that is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartAction {
    /// Wait, because the guest may still finish shutting down.
    Wait,
    /// Start the VM.
    Start,
    /// Clear the pending start.
    Settle,
}

/// Chooses the action for a pending start. A guest that still runs after twice the deadline has ignored the shutdown
/// request, so any later stop is deliberate.
pub fn start_action(pending: &PendingStart, seen: ObservedPower, now: DeadlineClock) -> StartAction {
    match seen {
        ObservedPower::Off => StartAction::Start,
        ObservedPower::StillRuns if now.deadlines_since(pending) < 2 => StartAction::Wait,
        ObservedPower::StillRuns | ObservedPower::RunsAgain => StartAction::Settle,
    }
}
