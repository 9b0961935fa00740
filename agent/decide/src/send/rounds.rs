//! Sizes a sender's spool files, and decides when a large transfer can finish with a recovery point.
//!
//! A transfer that does not fit into one spool is sent in batches (parts). As in live migration, each round of batches
//! sends what the guest wrote during the previous round, until the rest fits into one change set.

use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::seam::Time;
use landfall_proto::{Class, Refusal};

use crate::codes;

/// One VM may use 1/N of the available spool space, which leaves space for the others.
const SHARE: u64 = 4;
/// Maximum bytes that a normal cycle reads and spools: one minute of hard disk throughput. A lower limit would leave
/// gaps in the rewind journals of busy VMs.
pub const CYCLE_MOST: u64 = 8 << 30;
/// Maximum batch size: 7 s of hard disk throughput, or 3 min on a 50 Mbit/s link.
const PART_MOST: u64 = 1 << 30;
/// A batch is at most 1/N of its VM, or [`PART_SMALL`] if that is more, because the replica host briefly stores it
/// twice.
const PARTS_OF_VM: u64 = 8;
const PART_SMALL: u64 = 32 << 20;
/// Minimum spool size. Nothing is sent if less space is available.
const SPOOL_LEAST: u64 = 32 << 10;

/// Returns the batch size for a VM of `vm_bytes`. Two batches fit into its share, so one is read while another is sent.
pub fn part_bytes(available: u64, vm_bytes: u64) -> u64 {
    share(available / 2).min((vm_bytes / PARTS_OF_VM).clamp(PART_SMALL, PART_MOST))
}

/// Returns true if a second batch may be spooled. With little space, the minimum spool exceeds a VM's share.
pub fn reads_ahead(available: u64) -> bool {
    available >= SHARE * SPOOL_LEAST
}

fn share(available: u64) -> u64 {
    (available / SHARE).clamp(SPOOL_LEAST, CYCLE_MOST)
}

/// Returns the maximum spool size, which leaves space for index logs and the small cycles of other VMs.
fn largest(available: u64) -> u64 {
    available - available / 16
}

/// Returns true if a round of `bytes` is enough smaller than the one `before` to justify another round.
pub fn shrinks(bytes: u64, before: u64) -> bool {
    bytes < before - before / 4
}

/// The spool size limit for turning a point-in-time view into a recovery point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Closing {
    /// Create no point. The view only identifies the blocks that were written.
    Never,
    /// Spool up to this many bytes. If the guest wrote more, read nothing.
    Within(u64),
    /// Spool up to this many bytes, however much has to be read.
    Largest(u64),
    /// Spool as much as fits. No round follows if that is too little, because the replica host does not accept batches.
    Only,
}

#[derive(Clone, Copy, Debug)]
struct Round {
    bytes: u64,
    took: Duration,
}

/// The sizes and durations of a sender's latest rounds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rounds {
    began: Option<Time>,
    bytes: u64,
    last: Option<Round>,
    before_last: Option<Round>,
    /// Whether the last point-in-time view was too large to spool, so that another round must come first.
    has_failed: bool,
}

impl Rounds {
    /// Adds a batch of `bytes`, whose read started `at` the given time, to the current round.
    pub fn count(&mut self, bytes: u64, at: Time) {
        self.began.get_or_insert(at);
        self.bytes += bytes;
    }

    /// Ends the current round, if any.
    pub fn end(&mut self, now: Time) {
        if let Some(began) = self.began.take() {
            let round = Round { bytes: std::mem::take(&mut self.bytes), took: now.since(began) };
            self.before_last = self.last.replace(round);
        }
    }

    /// Records that a point-in-time view was too large to spool.
    pub fn failed(&mut self) {
        self.has_failed = true;
    }

    /// Records a recovery point of `bytes`. After a large one, the next may use the maximum spool without two rounds
    /// first.
    pub fn closed(&mut self, bytes: u64, available: u64) {
        let round = self.last.filter(|_| bytes > share(available)).map(|last| Round { bytes, ..last });
        *self = Self { last: round, before_last: round, ..Self::default() };
    }

    /// Returns the spool limit for the next point-in-time view, and clears a recorded overflow.
    pub fn closing(&mut self, available: u64) -> Closing {
        match self.last_unless(shrinks) {
            _ if std::mem::take(&mut self.has_failed) => Closing::Never,
            Some(last) if last.bytes <= largest(available) => Closing::Largest(largest(available)),
            _ => Closing::Within(share(available)),
        }
    }

    /// Returns the last round if there was one before it and `is_smaller` is false for their sizes.
    fn last_unless(&self, is_smaller: fn(u64, u64) -> bool) -> Option<Round> {
        self.last.filter(|last| self.before_last.is_some_and(|before| !is_smaller(last.bytes, before.bytes)))
    }

    /// Returns an error if `vm` cannot get a recovery point because its rounds neither shrink nor fit into a spool.
    pub fn fault(&self, vm: VmId, available: u64) -> Option<Refusal> {
        let last = self
            .last_unless(|bytes, before| bytes < before - before / 20)
            .filter(|last| last.bytes > largest(available))?;
        // A round sends what was written during the round before.
        let rate = |took: Duration| last.bytes as f64 * 8e-6 / took.as_secs_f64().max(0.001);
        let message = format!(
            "no recovery point can complete, because the guest changes at least {:.1} Mbit/s and the link \
             carries only {:.1} Mbit/s",
            rate(self.before_last?.took),
            rate(last.took),
        );
        Some(Refusal::new(Class::Failed, codes::LINE_TOO_SLOW, message).remedy(format!(
            "add bandwidth or raise the limit (see `landfall vm show {vm}`), exclude the VM's busiest disk, or \
             provide {} MiB of free space in this host's work_dir; the transfer continues meanwhile",
            (last.bytes + last.bytes / 8).div_ceil(1 << 20),
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;
    const LARGEST: Closing = Closing::Largest(40 * GIB / 16 * 15);
    const VM: VmId = VmId(uuid::Uuid::nil());

    /// After rounds of so many GiB over a line of 50 Mbit/s.
    fn after(sizes: &[u64]) -> Rounds {
        let mut rounds = Rounds::default();
        for size in sizes {
            rounds.count(size * GIB, Time::default());
            rounds.end(Time::default().after(Duration::from_secs(size * GIB / 6_250_000)));
        }
        rounds
    }

    #[test]
    fn a_part_follows_the_room_and_not_the_data() {
        assert_eq!(part_bytes(40 * GIB, 3 << 40), GIB);
        assert_eq!(part_bytes(GIB, 3 << 40), GIB / 8);
        assert!(reads_ahead(GIB) && !reads_ahead(2 * SPOOL_LEAST));
        assert_eq!(part_bytes(40 * GIB, GIB), GIB / 8);
    }

    #[test]
    fn rounds_that_shrink_go_on_until_an_ordinary_cycle_fits() {
        let mut rounds = after(&[500, 100, 20]);
        assert_eq!((rounds.closing(40 * GIB), rounds.fault(VM, GIB)), (Closing::Within(CYCLE_MOST), None));
    }

    #[test]
    fn rounds_that_stop_shrinking_are_closed_with_all_room_until_the_guest_calms_down() {
        let mut rounds = after(&[500, 30, 30]);
        assert_eq!((rounds.closing(40 * GIB), rounds.fault(VM, 40 * GIB)), (LARGEST, None));
        rounds.closed(30 * GIB, 40 * GIB);
        assert_eq!(rounds.closing(40 * GIB), LARGEST);
        rounds.failed();
        assert_eq!([(); 2].map(|()| rounds.closing(40 * GIB)), [Closing::Never, LARGEST]);
        rounds.closed(GIB, 40 * GIB);
        assert_eq!(rounds.closing(40 * GIB), Closing::Within(CYCLE_MOST));
    }

    #[test]
    fn a_guest_that_outruns_the_line_is_named_with_both_rates() {
        let fault = after(&[50, 100]).fault(VM, 40 * GIB).unwrap();
        assert!(fault.message.contains("least 100.0 Mbit/s") && fault.message.contains("carries only 50.0"), "{fault}");
    }
}
