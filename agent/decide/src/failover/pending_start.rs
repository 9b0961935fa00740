//! What becomes of the start that a VM is owed, once a move, a failback or a restore has asked it to shut down.

use landfall_proto::id::{MemberId, UnixMillis, VmId};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::internal::is_barred_by_takeover;
use landfall_store::state::Debt;

use crate::codes;

/// For so many minutes a VM may be shutting down or off. Then what has stopped it is taken back, if it still can be.
const DEADLINE_MINUTES: u64 = 60;

/// The present, and the length of a minute.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The time.
    pub time: UnixMillis,
    /// The length of a minute.
    pub minute_ms: u64,
}

impl Now {
    fn deadlines_since(self, pending: &Debt) -> u64 {
        self.time.0.saturating_sub(pending.since.0) / (DEADLINE_MINUTES * self.minute_ms).max(1)
    }

    /// Whether the deadline of `pending` has passed.
    pub fn is_past(self, pending: &Debt) -> bool {
        self.deadlines_since(pending) >= 1
    }
}

/// Why the move or restore that waits for `vm` to shut down, or for its last point, is taken back now.
pub fn overdue(state: &State, vm: VmId, now: Now) -> Option<Refusal> {
    state
        .site
        .debts
        .get(&vm)
        .filter(|pending| now.is_past(pending) && state.awaits_shutdown(vm) == Some(pending.by))?;
    let message = format!(
        "the VM was asked to shut down {DEADLINE_MINUTES} minutes ago, but its final state has not reached the \
         other site"
    );
    let remedy = format!(
        "the VM runs at this site again; run `landfall vm show {vm}` to find the delay, then repeat the command"
    );
    Some(Refusal::new(Class::Failed, codes::START_OVERDUE, message).remedy(remedy))
}

/// The host that is to start `vm`.
pub fn starting_host(state: &State, vm: VmId, pending: &Debt) -> MemberId {
    let record = state.vm(vm);
    let has_it = record.promotion.map(|promotion| promotion.holder).or_else(|| record.primary?.sender);
    has_it.unwrap_or(pending.host)
}

/// Whether nothing keeps `vm` off any more, and nothing else is about to start it.
pub fn is_due(state: &State, vm: VmId) -> bool {
    let is_replica = state.replicas.contains(&vm) && state.vm(vm).promotion.is_none_or(|one| one.state.is_over());
    !is_replica
        && !is_barred_by_takeover(state, vm)
        && !state.is_locked(vm)
        && state.awaits_shutdown(vm).is_none()
        && state.site.restore_of(vm).is_none()
}

/// What its host sees of a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seen {
    /// It is off.
    Off,
    /// It has run ever since its guest was asked to shut down.
    StillRuns,
    /// It has been started since.
    RunsAgain,
}

/// What the host does about a pending start that is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartAction {
    /// Nothing: the guest may still finish its shutdown.
    Wait,
    /// It starts the VM.
    Start,
    /// It ends the pending start.
    Settle,
}

/// A guest that still runs after twice the deadline has ignored the request. If it stops then, a person has stopped it.
pub fn start_action(pending: &Debt, seen: Seen, now: Now) -> StartAction {
    match seen {
        Seen::Off => StartAction::Start,
        Seen::StillRuns if now.deadlines_since(pending) < 2 => StartAction::Wait,
        Seen::StillRuns | Seen::RunsAgain => StartAction::Settle,
    }
}
