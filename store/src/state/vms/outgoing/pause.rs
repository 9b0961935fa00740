//! Operator controls for replication: pause, resume, delayed initial replication and resync.

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::model::{Answer, Outcome};
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::state::introduced;
use crate::state::vms::record::{VmEditor, VmRecord, Vms};
use crate::state::vms::values::TimedPause;

/// The maximum delay of an initial replication: seven days, as in Hyper-V.
const MAX_START_DELAY_MS: u64 = 7 * 24 * 3600 * 1000;

/// How far in the past a start time may be, to allow for request latency and clock skew.
const START_TOLERANCE_MS: u64 = 60 * 1000;

/// Fails if the start time of an initial replication is in the past or too far ahead.
pub fn check_start(now: UnixMillis, starts_at: Option<UnixMillis>) -> Result<(), Refusal> {
    let Some(starts_at) = starts_at else { return Ok(()) };
    let start_error = |why: &str| {
        Refusal::new(Class::Usage, codes::INVALID_VALUE, format!("start_at: initial replication cannot start {why}"))
            .field("start_at")
            .remedy("specify a time within the next seven days, or omit it to start immediately")
    };
    if starts_at.0.saturating_add(START_TOLERANCE_MS) < now.0 {
        return Err(start_error("in the past"));
    }
    if starts_at.0 > now.0.saturating_add(MAX_START_DELAY_MS) {
        return Err(start_error("more than seven days from now"));
    }
    Ok(())
}

impl Vms {
    /// Returns the VMs whose timed pause has expired by `now`.
    pub fn pauses_over(&self, now: UnixMillis) -> impl Iterator<Item = VmId> {
        self.timed_pauses.iter().filter(move |(_, timed)| timed.until <= now).map(|(vm, _)| *vm)
    }
}

impl VmRecord<'_> {
    /// Returns when the replication of the VM was paused at this site.
    pub fn paused_since(self) -> Option<UnixMillis> {
        match self.sending() {
            Some(sending) => sending.paused,
            None => self.replica()?.paused,
        }
    }

    /// Returns when the current pause of the VM expires, if it is timed.
    pub fn paused_until(self) -> Option<UnixMillis> {
        let timed = self.timed_pause()?;
        (self.paused_since() == Some(timed.since)).then_some(timed.until)
    }
}

impl VmEditor<'_> {
    /// Pauses replication for `millis`. Never shortens an existing pause, including an indefinite one.
    pub(crate) fn pause_for(&mut self, vm: VmId, millis: u64) -> Answer {
        let earlier_end = self.vm(vm).paused_until();
        if self.vm(vm).paused_since().is_some() && earlier_end.is_none() {
            return Ok(Outcome::Done);
        }
        self.pause_replication(vm)?;
        let since = self.vm(vm).paused_since().unwrap_or(self.entry.wall);
        let until = UnixMillis(self.entry.wall.0.saturating_add(millis)).max(earlier_end.unwrap_or_default());
        self.vms.timed_pauses.put(vm, TimedPause { since, until });
        Ok(Outcome::Done)
    }

    /// Resumes `vm` if its pause has expired. The pause may have been extended since this command was proposed.
    pub(crate) fn end_timed_pause(&mut self, vm: VmId) -> Answer {
        match self.vm(vm).paused_until() {
            Some(until) if until <= self.entry.wall => return self.resume_replication(vm),
            Some(_) => {}
            None => {
                // A failover hides the replica's pause. Clear it, or a cancel would restore it with no expiry.
                let since = self.vms.timed_pauses.get(&vm).map(|timed| timed.since);
                if let Some(replica) = self.vms.replicas.edit(&vm).filter(|replica| replica.paused == since) {
                    replica.paused = None;
                }
                self.vms.timed_pauses.take(&vm);
            }
        }
        Ok(Outcome::Done)
    }

    /// Pauses replication at this site indefinitely. An existing pause keeps its start time.
    pub(crate) fn pause_replication(&mut self, vm: VmId) -> Answer {
        let now = Some(self.entry.wall);
        match self.edit_sending(vm) {
            Ok(sending) => sending.paused = sending.paused.or(now),
            Err(_) => _ = self.vm(vm).require_replica()?,
        }
        if let Some(replica) = self.vms.replicas.edit(&vm) {
            replica.paused = replica.paused.or(now);
        }
        self.vms.timed_pauses.take(&vm);
        Ok(Outcome::Done)
    }

    /// Resumes replication. If `vm` is not paused, starts a delayed initial replication now.
    pub(crate) fn resume_replication(&mut self, vm: VmId) -> Answer {
        match self.edit_sending(vm) {
            Ok(sending) if sending.paused.is_some() => sending.paused = None,
            Ok(sending) => sending.starts_at = None,
            Err(_) => _ = self.vm(vm).require_replica()?,
        }
        if let Some(replica) = self.vms.replicas.edit(&vm) {
            replica.paused = None;
        }
        self.vms.timed_pauses.take(&vm);
        Ok(Outcome::Done)
    }

    /// Requests a resync before the next change set is sent.
    pub(crate) fn request_resync(&mut self, vm: VmId) -> Answer {
        self.edit_sending(vm)?.resync = Some(self.entry.position);
        if self.site.level >= introduced::BEHIND_REPORTS {
            self.vms.ordered_resyncs.put(vm, self.entry.position);
        }
        Ok(Outcome::Done)
    }
}
