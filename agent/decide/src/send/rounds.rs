//! How much a sender spools at a time, and when rounds of parts are closed by a point.

use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::seam::Time;
use landfall_proto::{Class, Refusal};

use crate::codes;

/// One VM takes this share of the available room, so that the others still get theirs.
const SHARE: u64 = 4;
/// The most that an ordinary cycle reads and spools: a minute of a hard disk. Less would cut gaps into the trails of busy VMs.
pub const CYCLE_MOST: u64 = 8 << 30;
/// The largest part: 7 s of a hard disk, and 3 min of a line of 50 Mbit/s.
const PART_MOST: u64 = 1 << 30;
/// A holder has each part twice for a moment, so a part is at most this share of its VM, or else [`PART_SMALL`].
const PARTS_OF_VM: u64 = 8;
const PART_SMALL: u64 = 32 << 20;
/// The smallest spool. With less room than this, nothing is sent.
const SPOOL_LEAST: u64 = 32 << 10;

/// The room of one part of a VM whose disks have `vm_bytes`. Two fit into its share: one is read while another is sent.
pub fn part_bytes(available: u64, vm_bytes: u64) -> u64 {
    share(available / 2).min((vm_bytes / PARTS_OF_VM).clamp(PART_SMALL, PART_MOST))
}

/// Whether a second part may be spooled. The smallest spool can be more than a VM's share.
pub fn reads_ahead(available: u64) -> bool {
    available >= SHARE * SPOOL_LEAST
}

fn share(available: u64) -> u64 {
    (available / SHARE).clamp(SPOOL_LEAST, CYCLE_MOST)
}

/// The largest spool. The rest is for the logs of its indexes, and for the small cycles of other VMs.
fn largest(available: u64) -> u64 {
    available - available / 16
}

/// Whether a round of `bytes` is so much smaller than the one `before` that another is worth its time.
pub fn shrinks(bytes: u64, before: u64) -> bool {
    bytes < before - before / 4
}

/// With how large a spool an instant may become a point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Closing {
    /// With none: it only tells what was written.
    Never,
    /// With so many bytes. If more was written, nothing is read.
    Within(u64),
    /// With so many bytes, however much has to be read for it.
    Largest(u64),
    /// With all that fits, and no round follows if that is too little: the holder takes no parts.
    Only,
}

#[derive(Clone, Copy, Debug)]
struct Round {
    bytes: u64,
    took: Duration,
}

/// The latest rounds of one sender.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rounds {
    began: Option<Time>,
    bytes: u64,
    last: Option<Round>,
    before_last: Option<Round>,
    /// Whether the last instant could not be read, so that a round comes first.
    has_failed: bool,
}

impl Rounds {
    /// Counts a part of `bytes`, whose reading began `at`.
    pub fn count(&mut self, bytes: u64, at: Time) {
        self.began.get_or_insert(at);
        self.bytes += bytes;
    }

    /// Ends the round that is under way, if one is.
    pub fn end(&mut self, now: Time) {
        if let Some(began) = self.began.take() {
            let round = Round { bytes: std::mem::take(&mut self.bytes), took: now.since(began) };
            self.before_last = self.last.replace(round);
        }
    }

    /// Records that an instant was too large to be read.
    pub fn failed(&mut self) {
        self.has_failed = true;
    }

    /// Records a point of `bytes`. After a large one the next is tried in the same way, without waiting for two rounds.
    pub fn closed(&mut self, bytes: u64, available: u64) {
        let round = self.last.filter(|_| bytes > share(available)).map(|last| Round { bytes, ..last });
        *self = Self { last: round, before_last: round, ..Self::default() };
    }

    /// How the next instant may be closed.
    pub fn closing(&mut self, available: u64) -> Closing {
        match self.last_unless(shrinks) {
            _ if std::mem::take(&mut self.has_failed) => Closing::Never,
            Some(last) if last.bytes <= largest(available) => Closing::Largest(largest(available)),
            _ => Closing::Within(share(available)),
        }
    }

    /// The last round, unless it `is_smaller` than the one before.
    fn last_unless(&self, is_smaller: fn(u64, u64) -> bool) -> Option<Round> {
        self.last.filter(|last| self.before_last.is_some_and(|before| !is_smaller(last.bytes, before.bytes)))
    }

    /// Why `vm` gets no point, if its rounds do not shrink.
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
