//! An operator's holds and requests for a sender, and the counting of its cycles.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::words::Activity;
use landfall_proto::message::control::{Compared, InFlight};
use landfall_proto::message::data::Tip;
use landfall_proto::seam::Time;
use landfall_proto::{Class, Code, Refusal};
use tokio::time::sleep;

use crate::codes;
use crate::decide::send::cycle::Cycle;
use crate::decide::send::resync::{self, Indexes};
use crate::decide::send::window::Ended;
use crate::node::blocking::blocking;
use crate::send::source::disk::busy_wait::BusyWait;
use crate::send::transport::session::{Session, SessionError};
use crate::send::{Sender, SenderState};

/// How often a scheduled first copy checks the wall clock, which may be set meanwhile.
const CLOCK_CHECK: Duration = Duration::from_secs(1);

/// For how many intervals a VM that cannot be read is no failure.
const PATIENCE: u32 = 2;

/// The same at the shortest intervals: a migration, a backup or the minute of a boot does not get quicker with them.
const PATIENCE_LEAST: Duration = Duration::from_secs(90);

/// How a cycle began.
pub(in crate::send) struct Begun {
    due: Time,
    missed: u64,
    sent_bytes: u64,
    first: bool,
}

/// Whether sending waits for an operator, the window or a grown disk. None of these is a failure.
pub(in crate::send) fn is_held(error: &SessionError) -> bool {
    match error {
        SessionError::Refused(refusal) => Code::of(refusal) == Some(Code::PausedAtReplica),
        SessionError::Here(refusal) => matches!(Code::of(refusal), Some(Code::ResyncRequired | Code::DiskGrowing)),
        _ => false,
    }
}

/// Whether the VM is temporarily unreadable: another program works on it, a replaced sender or a seed still reads it,
/// or it has left this node and another node is about to send it.
pub(in crate::send) fn is_busy(error: &SessionError) -> bool {
    let SessionError::Here(refusal) = error else { return false };
    Code::of(refusal) == Some(Code::VmBusy)
        || [codes::VM_FROZEN, codes::VM_SHUTS_DOWN].contains(&refusal.code.as_str())
        || (refusal.class == Class::NotFound && refusal.code == codes::NOT_FOUND)
}

impl Sender {
    /// For how long a VM that cannot be read is no failure.
    pub(in crate::send) fn quiet_while_busy(&self) -> Duration {
        let least = if self.node.config.testing.interval.is_some() { Duration::ZERO } else { PATIENCE_LEAST };
        (self.interval() * PATIENCE).max(least)
    }

    /// Shows `error` as a wait, if it is no failure; whether it is one. A busy VM is waited for only while it `is_early`.
    pub(in crate::send) fn show_wait(&self, error: &SessionError, is_early: bool) -> bool {
        if error.refusal().code == codes::ZEROES_PENDING {
            self.activity(Activity::Queued);
            self.figures.send_modify(|figures| figures.fault = Some(error.refusal()));
            return true;
        }
        let waits = self.waits_for_shutdown(error) || (is_busy(error) && is_early);
        if waits {
            self.activity(Activity::Waiting);
        }
        waits
    }

    /// Whether the VM is held over its shutdown, which has a deadline of its own. Then no fault is shown: a run gives up on
    /// one that lasts.
    fn waits_for_shutdown(&self, error: &SessionError) -> bool {
        let is = |code: &str| matches!(error, SessionError::Here(refusal) if refusal.code == code);
        let is_leaving = || self.node.state().awaits_last_point(self.primary.vm.id);
        let waits = is(codes::VM_SHUTS_DOWN) || (is(codes::VM_FROZEN) && is_leaving());
        self.figures.send_if_modified(|figures| waits && figures.fault.take().is_some());
        waits
    }

    pub(in crate::send) fn busy_wait(&self) -> BusyWait {
        BusyWait { figures: self.figures.clone(), quiet: self.quiet_while_busy() }
    }

    /// Waits while an operator holds the VM back. A pause waits forever, because resuming changes the instructions and
    /// so restarts the sender.
    pub(in crate::send) async fn hold_back(&self, line: &SenderState) {
        if self.primary.paused.is_some() {
            self.activity(Activity::Paused);
            std::future::pending::<()>().await;
        }
        let first = line.record.points.is_empty();
        let Some(starts_at) = self.primary.starts_at.filter(|_| first) else { return };
        self.activity(Activity::Scheduled);
        while self.node.outside.clock.wall() < starts_at {
            sleep(CLOCK_CHECK).await;
        }
    }

    /// Forgets what the holder has if an operator's request for a comparison is pending.
    pub(in crate::send) async fn forget_if_asked(&self, line: &mut SenderState) {
        if !self.primary.resync.is_some_and(|asked| self.tally.is_to_resync(asked)) {
            return;
        }
        line.record.acknowledged = None;
        if self.saved_backlog().await.ok().flatten().is_some_and(|saved| saved.resync == self.primary.resync) {
            // That comparison has begun.
            return;
        }
        drop(self.drop_backlog(line).await);
        // If it cannot be removed, the next capture replaces it.
        drop(self.drop_flight(line).await);
    }

    /// Records why both sides are about to be compared. Refuses while the comparison waits for its window.
    pub(in crate::send) fn record_comparison(&self, session: &Session, indexes: Indexes) -> Result<(), Refusal> {
        let (acknowledged, new_home) = {
            let figures = self.figures.borrow();
            let acknowledged = figures.acknowledged.as_ref();
            let sent_last = figures.unconfirmed.as_ref().or(acknowledged);
            let elsewhere = |receiver| sent_last.is_some_and(|point| !point.copies.contains(receiver));
            let tip = acknowledged.map(|point| Tip { sequence: point.sequence, root: point.root });
            (tip, figures.receiver.as_ref().is_some_and(elsewhere))
        };
        let asked = self.primary.resync.is_some_and(|asked| self.tally.is_to_resync(asked));
        let (newest, comparable, listed) = (session.newest, session.comparable, session.lists_points());
        let because = resync::because(asked, acknowledged, newest, comparable, new_home, listed, indexes);
        let Some(because) = because else { return Ok(()) };
        let now = self.node.outside.clock.wall();
        let window = self.node.state().resolved_settings().auto_resync;
        let (name, why) = (&self.primary.vm.name, because.sentence());
        if because.waits() && !self.is_own() && !resync::resync_due(now, window) {
            let message = format!(
                "{name} needs a resync because {why}; replication is on hold until auto_resync={window} allows it"
            );
            return Err(Refusal::new(Class::Refused, Code::ResyncRequired.word(), message)
                .remedy(format!("to start the resync now, run `landfall vm resync {}`", self.primary.vm.id)));
        }
        let compared = Compared { code: because.code().to_owned(), message: why.to_owned(), at: now };
        self.figures.send_modify(|figures| figures.compared = Some(compared));
        let message = format!("{name} is being resynced because {why}");
        let event = Happening::info("resync", message).vm(self.primary.vm.id).node(&self.node.name);
        self.node.events.record(event.with("because", because.code()));
        Ok(())
    }

    /// Shows the change set that is about to be sent, if it is an instant.
    pub(in crate::send) async fn record_flight(&self, line: &SenderState) {
        let Some(flight) = line.flight.as_ref().filter(|flight| !flight.tip.is_part()) else {
            return self.figures.send_modify(|figures| figures.in_flight = None);
        };
        let spool = self.sender_folder.spool();
        let length = blocking(move || Ok(std::fs::metadata(&spool).map_or(0, |found| found.len())));
        let bytes = length.await.unwrap_or_default();
        let shown = InFlight { sequence: flight.tip.sequence, taken_at: flight.taken_at, bytes };
        self.figures.send_modify(|figures| figures.in_flight = Some(shown));
    }

    pub(in crate::send) fn begin_count(&self, line: &SenderState, pace: &Cycle) -> Begun {
        let sent_bytes = self.tally.traffic().sent_bytes;
        Begun { due: pace.due(), missed: pace.missed(), sent_bytes, first: line.record.points.is_empty() }
    }

    /// Counts a finished cycle. The first copy does not count as one: it may take any time.
    pub(in crate::send) async fn count(&self, begun: Begun, pace: &Cycle) {
        // Nobody was promised the pace of a test or of the demo.
        let is_promised = self.node.config.testing.interval.is_none();
        let missed = if is_promised { pace.missed().saturating_sub(begun.missed) } else { 0 };
        let bytes = self.tally.traffic().sent_bytes.saturating_sub(begun.sent_bytes);
        let latency = self.node.outside.clock.now().since(begun.due);
        if !begun.first {
            self.tally.ended(&Ended { missed, bytes, latency });
        }
        self.tally.resynced(self.primary.resync);
        self.tally.save(&self.sender_folder.folder).await;
    }
}
