//! Operator controls for replication: pause, resume, delayed initial replication and resync.

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::model::{Answer, Outcome};
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use super::{Entry, State};
use crate::codes;
use crate::state::introduced;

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

/// A pause with an expiry time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TimedPause {
    /// Distinguishes this pause from a later one, in case a failover or failback ended it early.
    since: UnixMillis,
    until: UnixMillis,
}

impl State {
    /// Returns when the replication of `vm` was paused at this site.
    pub fn paused_since(&self, vm: VmId) -> Option<UnixMillis> {
        match self.sending(vm) {
            Some(sending) => sending.paused,
            None => self.replicas.get(&vm)?.paused,
        }
    }

    /// Returns when the current pause of `vm` expires, if it is timed.
    pub fn paused_until(&self, vm: VmId) -> Option<UnixMillis> {
        let timed = self.site.timed_pauses.get(&vm)?;
        (self.paused_since(vm) == Some(timed.since)).then_some(timed.until)
    }

    /// Returns the VMs whose timed pause has expired by `now`.
    pub fn pauses_over(&self, now: UnixMillis) -> impl Iterator<Item = VmId> {
        self.site.timed_pauses.iter().filter(move |(_, timed)| timed.until <= now).map(|(vm, _)| *vm)
    }

    /// Pauses replication for `millis`. Never shortens an existing pause, including an indefinite one.
    pub(super) fn pause_for(&mut self, entry: Entry, vm: VmId, millis: u64) -> Answer {
        let earlier_end = self.paused_until(vm);
        if self.paused_since(vm).is_some() && earlier_end.is_none() {
            return Ok(Outcome::Done);
        }
        self.pause_replication(entry, vm)?;
        let since = self.paused_since(vm).unwrap_or(entry.wall);
        let until = UnixMillis(entry.wall.0.saturating_add(millis)).max(earlier_end.unwrap_or_default());
        self.site.timed_pauses.put(vm, TimedPause { since, until });
        Ok(Outcome::Done)
    }

    /// Resumes `vm` if its pause has expired. The pause may have been extended since this command was proposed.
    pub(super) fn end_timed_pause(&mut self, entry: Entry, vm: VmId) -> Answer {
        match self.paused_until(vm) {
            Some(until) if until <= entry.wall => return self.resume_replication(vm),
            Some(_) => {}
            None => {
                // A failover hides the replica's pause. Clear it, or a cancel would restore it with no expiry.
                let since = self.site.timed_pauses.get(&vm).map(|timed| timed.since);
                if let Some(replica) = self.replicas.edit(&vm).filter(|replica| replica.paused == since) {
                    replica.paused = None;
                }
                self.site.timed_pauses.take(&vm);
            }
        }
        Ok(Outcome::Done)
    }

    /// Pauses replication at this site indefinitely. An existing pause keeps its start time.
    pub(super) fn pause_replication(&mut self, entry: Entry, vm: VmId) -> Answer {
        match self.edit_sending(vm) {
            Ok(sending) => sending.paused = sending.paused.or(Some(entry.wall)),
            Err(_) => _ = self.require_replica(vm)?,
        }
        if let Some(replica) = self.replicas.edit(&vm) {
            replica.paused = replica.paused.or(Some(entry.wall));
        }
        self.site.timed_pauses.take(&vm);
        Ok(Outcome::Done)
    }

    /// Resumes replication. If `vm` is not paused, starts a delayed initial replication now.
    pub(super) fn resume_replication(&mut self, vm: VmId) -> Answer {
        match self.edit_sending(vm) {
            Ok(sending) if sending.paused.is_some() => sending.paused = None,
            Ok(sending) => sending.starts_at = None,
            Err(_) => _ = self.require_replica(vm)?,
        }
        if let Some(replica) = self.replicas.edit(&vm) {
            replica.paused = None;
        }
        self.site.timed_pauses.take(&vm);
        Ok(Outcome::Done)
    }

    /// Requests a resync before the next change set is sent.
    pub(super) fn request_resync(&mut self, entry: Entry, vm: VmId) -> Answer {
        self.edit_sending(vm)?.resync = Some(entry.position);
        if self.level >= introduced::BEHIND_REPORTS {
            self.site.ordered_resyncs.put(vm, entry.position);
        }
        Ok(Outcome::Done)
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::VmId;

    use landfall_proto::model::{Command, Frequency, Primary, SiteChange};

    use super::super::fixture::{Bench, HOUR, cap, vm};
    use super::*;

    fn enable(bench: &mut Bench, starts_at: Option<u64>) -> Answer {
        bench.run(Command::Enable {
            vm: Box::new(vm(2)),
            to: cap('p'),
            frequency: Frequency::HalfMinute,
            recovery_points: 0,
            starts_at: starts_at.map(UnixMillis),
            limit: None,
            excluded: Vec::new(),
            formats: Default::default(),
        })
    }

    fn primary(bench: &Bench, vm: VmId) -> Primary {
        bench.state.primaries.get(&vm).unwrap().clone()
    }

    #[test]
    fn pausing_replication_is_idempotent_at_the_primary_and_replica_sites() {
        let (mut bench, [r1, ..]) = Bench::ready();
        bench.place(1, r1);
        enable(&mut bench, None).unwrap();
        for number in [1, 2] {
            let id = vm(number).id;
            bench.ok(Command::Pause(id));
            let first = bench.at;
            bench.at += HOUR;
            bench.ok(Command::Pause(id));
            let paused = match number {
                1 => bench.state.replicas.get(&id).unwrap().paused,
                _ => primary(&bench, id).paused,
            };
            assert_eq!(paused, Some(UnixMillis(first)));
            bench.ok(Command::Resume(id));
        }
        assert_eq!(primary(&bench, vm(2).id).paused, None);
        assert_eq!(bench.state.replicas.get(&vm(1).id).unwrap().paused, None);
        for command in [Command::Pause(vm(3).id), Command::Resume(vm(3).id), Command::Resync(vm(1).id)] {
            assert_eq!(bench.run(command).unwrap_err().class, Class::NotFound);
        }
    }

    #[test]
    fn overlapping_replication_pauses_expire_at_the_latest_end_time() {
        let (mut bench, _) = Bench::ready();
        enable(&mut bench, None).unwrap();
        let id = vm(2).id;
        let pause_for = |hours| Command::Site(Box::new(SiteChange::PauseFor(id, hours * HOUR)));
        let is_paused_after = |bench: &mut Bench, hours: u64| {
            bench.at += hours * HOUR;
            bench.ok(Command::Site(Box::new(SiteChange::EndPause(id))));
            bench.state.paused_since(id).is_some()
        };
        bench.ok(pause_for(3));
        bench.ok(pause_for(1));
        assert!(is_paused_after(&mut bench, 2) && !is_paused_after(&mut bench, 1));

        for commands in [[Command::Pause(id), pause_for(1)], [pause_for(1), Command::Pause(id)]] {
            commands.into_iter().for_each(|command| _ = bench.ok(command));
            assert!(is_paused_after(&mut bench, 9), "a person has paused it without an end");
            bench.ok(Command::Resume(id));
        }
        assert_eq!(bench.state.pauses_over(UnixMillis(u64::MAX)).count(), 0);
    }

    #[test]
    fn replica_stays_paused_when_the_primary_repeats_its_replica_creation_request() {
        let (mut bench, [r1, ..]) = Bench::ready();
        bench.place(1, r1);
        bench.ok(Command::Pause(vm(1).id));
        bench.ok(bench.place_command(1, 'p', r1));
        assert!(bench.state.replicas.get(&vm(1).id).unwrap().paused.is_some());
    }

    #[test]
    fn initial_replication_can_be_delayed_up_to_7_days_and_resume_starts_it() {
        let (mut bench, _) = Bench::ready();
        bench.at += HOUR;
        for (start, word) in [(bench.at - HOUR / 2, "past"), (bench.at + 7 * 24 * HOUR + 1, "seven days")] {
            let refusal = enable(&mut bench, Some(start)).unwrap_err();
            assert_eq!((refusal.field.as_deref(), refusal.class), (Some("start_at"), Class::Usage));
            assert!(refusal.message.contains(word), "{refusal}");
        }
        let start = bench.at + 7 * 24 * HOUR;
        enable(&mut bench, Some(start)).unwrap();
        let id = vm(2).id;
        bench.ok(Command::Pause(id));
        bench.ok(Command::Resume(id));
        assert_eq!(primary(&bench, id).starts_at, Some(UnixMillis(start)), "what was paused is no longer; it waits on");
        bench.ok(Command::Resume(id));
        assert_eq!(primary(&bench, id).starts_at, None);
    }

    #[test]
    fn resync_request_records_its_raft_log_position() {
        let (mut bench, _) = Bench::ready();
        enable(&mut bench, None).unwrap();
        bench.ok(Command::Resync(vm(2).id));
        assert_eq!(primary(&bench, vm(2).id).resync, Some(bench.state.applied));
    }
}
