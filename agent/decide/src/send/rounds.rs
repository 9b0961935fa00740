//! Sizes a sender's spool files, and decides when a large transfer can finish with a recovery point.
//!
//! A transfer that does not fit into one spool is sent in batches (parts). As in live migration, each round of batches
//! sends what the guest wrote during the previous round, until the rest fits into one change set.

use std::time::Duration;

use landfall_proto::display::format_size;
use landfall_proto::id::VmId;
use landfall_proto::seam::Time;
use landfall_proto::{Class, Refusal};

use crate::codes;

/// One VM may use 1/N of the available spool space, which leaves space for the others.
const SPOOL_SHARE_DIVISOR: u64 = 4;
/// Maximum bytes that a normal cycle reads and spools: one minute of hard disk throughput. A lower limit would leave
/// gaps in the rewind journals of busy VMs.
pub const CYCLE_BYTES_MAX: u64 = 8 << 30;
/// Maximum batch size: 7 s of hard disk throughput, or 3 min on a 50 Mbit/s link.
const PART_BYTES_MAX: u64 = 1 << 30;
/// The replica host briefly stores a batch twice. Beyond the VM's data, that may take 1/N of the VM's size, or
/// [`SMALL_PART_BYTES`] if that is more.
const PART_SIZE_DIVISOR: u64 = 8;
const SMALL_PART_BYTES: u64 = 32 << 20;
/// Minimum spool size. Nothing is sent if less space is available.
const SPOOL_BYTES_MIN: u64 = 32 << 10;

/// Returns the batch size for a VM of `vm_bytes`. Two batches fit into its share, so one is read while another is sent.
///
/// `new_bytes` is the data that the replica host has yet to receive and has no space allocated for. Until it arrives,
/// its space can hold the log of a larger batch, which saves backup jobs and syncs.
pub fn part_bytes(available: u64, vm_bytes: u64, new_bytes: u64) -> u64 {
    let spare_bytes = (vm_bytes / PART_SIZE_DIVISOR).max(SMALL_PART_BYTES);
    let fits_replica_host = spare_bytes + new_bytes.saturating_sub(spare_bytes) / 2;
    spool_share(available / 2).min(fits_replica_host).min(PART_BYTES_MAX)
}

/// Returns true if a second batch may be spooled. With little space, the minimum spool exceeds a VM's share.
pub fn can_read_ahead(available: u64) -> bool {
    available >= SPOOL_SHARE_DIVISOR * SPOOL_BYTES_MIN
}

fn spool_share(available: u64) -> u64 {
    (available / SPOOL_SHARE_DIVISOR).clamp(SPOOL_BYTES_MIN, CYCLE_BYTES_MAX)
}

/// Returns the maximum spool size, which leaves space for index logs and the small cycles of other VMs.
fn max_spool_bytes(available: u64) -> u64 {
    available - available / 16
}

/// Returns true if a round of `bytes` is enough smaller than the previous one to justify another round.
pub fn is_converging(bytes: u64, previous_bytes: u64) -> bool {
    bytes < previous_bytes - previous_bytes / 4
}

/// The spool size limit for turning a point-in-time view into a recovery point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpoolLimit {
    /// Create no point. The view only identifies the blocks that were written.
    Never,
    /// Spool up to this many bytes. If the guest wrote more, read nothing.
    Within(u64),
    /// Spool up to this many bytes, however much has to be read.
    Largest(u64),
}

#[derive(Clone, Copy, Debug)]
struct Round {
    bytes: u64,
    took: Duration,
}

/// The sizes and durations of a sender's latest rounds.
#[derive(Clone, Copy, Debug, Default)]
pub struct RoundHistory {
    began: Option<Time>,
    bytes: u64,
    last: Option<Round>,
    before_last: Option<Round>,
    /// Whether the last point-in-time view was too large to spool, so that another round must come first.
    has_failed: bool,
}

impl RoundHistory {
    /// Adds a batch of `bytes`, whose read started `at` the given time, to the current round.
    pub fn record_part(&mut self, bytes: u64, at: Time) {
        self.began.get_or_insert(at);
        self.bytes += bytes;
    }

    /// Returns true until a round has ended.
    pub fn is_first_round(&self) -> bool {
        self.last.is_none()
    }

    /// Ends the current round, if any.
    pub fn end_round(&mut self, now: Time) {
        if let Some(began) = self.began.take() {
            let round = Round { bytes: std::mem::take(&mut self.bytes), took: now.since(began) };
            self.before_last = self.last.replace(round);
        }
    }

    /// Records that a point-in-time view was too large to spool.
    pub fn record_overflow(&mut self) {
        self.has_failed = true;
    }

    /// Records a recovery point of `bytes`. If it exceeded the VM's share of the `available` spool space, the next
    /// point may use the maximum spool at once, without first waiting for two rounds that fail to shrink.
    pub fn record_point(&mut self, bytes: u64, available: u64) {
        let round = self.last.filter(|_| bytes > spool_share(available)).map(|last| Round { bytes, ..last });
        *self = Self { last: round, before_last: round, ..Self::default() };
    }

    /// Returns the spool limit for the next point-in-time view, and clears a recorded overflow.
    pub fn next_spool_limit(&mut self, available: u64) -> SpoolLimit {
        match self.last_round_if_not_shrinking(is_converging) {
            _ if std::mem::take(&mut self.has_failed) => SpoolLimit::Never,
            Some(last) if last.bytes <= max_spool_bytes(available) => SpoolLimit::Largest(max_spool_bytes(available)),
            _ => SpoolLimit::Within(spool_share(available)),
        }
    }

    /// Returns the last round if it failed to shrink, as judged by `is_smaller(last_bytes, previous_bytes)`. Returns
    /// `None` until there have been two rounds.
    fn last_round_if_not_shrinking(&self, is_smaller: fn(u64, u64) -> bool) -> Option<Round> {
        self.last.filter(|last| self.before_last.is_some_and(|before| !is_smaller(last.bytes, before.bytes)))
    }

    /// Returns an error if `vm` cannot get a recovery point because its rounds neither shrink nor fit into a spool.
    pub fn convergence_error(&self, vm: VmId, available: u64) -> Option<Refusal> {
        let last = self
            .last_round_if_not_shrinking(|bytes, before| bytes < before - before / 20)
            .filter(|last| last.bytes > max_spool_bytes(available))?;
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
             provide {} of free space in this host's work_dir; the transfer continues meanwhile",
            format_size(last.bytes + last.bytes / 8),
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;
    const LARGEST: SpoolLimit = SpoolLimit::Largest(40 * GIB / 16 * 15);
    const VM: VmId = VmId(uuid::Uuid::nil());

    /// Returns the history after rounds of these sizes in GiB over a link of 50 Mbit/s.
    fn after(sizes: &[u64]) -> RoundHistory {
        let mut rounds = RoundHistory::default();
        for size in sizes {
            rounds.record_part(size * GIB, Time::default());
            rounds.end_round(Time::default().after(Duration::from_secs(size * GIB / 6_250_000)));
        }
        rounds
    }

    #[test]
    fn transfer_batch_size_is_limited_by_free_space_and_vm_size() {
        assert_eq!(part_bytes(40 * GIB, 3 << 40, 0), GIB);
        assert_eq!(part_bytes(GIB, 3 << 40, 3 << 40), GIB / 8);
        assert!(can_read_ahead(GIB) && !can_read_ahead(2 * SPOOL_BYTES_MIN));
        assert_eq!(part_bytes(40 * GIB, GIB, 0), GIB / 8);
    }

    #[test]
    fn unsent_disk_data_is_sent_in_few_batches_within_the_space_budget_of_the_replica_host() {
        for (vm_bytes, data_bytes, expected_parts) in
            [(GIB, GIB * 7 / 8, 3), (4 * GIB, 2 * GIB, 3), (8 * GIB, 8 * GIB, 8)]
        {
            let mut stored = 0;
            let mut parts = 0;
            while stored < data_bytes {
                let part = part_bytes(40 * GIB, vm_bytes, data_bytes - stored).min(data_bytes - stored);
                assert!(stored + 2 * part <= data_bytes + vm_bytes / 8, "{part} after {stored} of {data_bytes}");
                stored += part;
                parts += 1;
            }
            assert_eq!(parts, expected_parts, "{data_bytes}");
        }
    }

    #[test]
    fn catch_up_transfers_that_keep_shrinking_use_the_normal_spool_limit_and_report_no_error() {
        let mut rounds = after(&[500, 100, 20]);
        assert_eq!(
            (rounds.next_spool_limit(40 * GIB), rounds.convergence_error(VM, GIB)),
            (SpoolLimit::Within(CYCLE_BYTES_MAX), None)
        );
    }

    #[test]
    fn catch_up_transfers_that_stop_shrinking_use_largest_spool_file_until_guest_writes_decrease() {
        let mut rounds = after(&[500, 30, 30]);
        assert_eq!((rounds.next_spool_limit(40 * GIB), rounds.convergence_error(VM, 40 * GIB)), (LARGEST, None));
        rounds.record_point(30 * GIB, 40 * GIB);
        assert_eq!(rounds.next_spool_limit(40 * GIB), LARGEST);
        rounds.record_overflow();
        assert_eq!([(); 2].map(|()| rounds.next_spool_limit(40 * GIB)), [SpoolLimit::Never, LARGEST]);
        rounds.record_point(GIB, 40 * GIB);
        assert_eq!(rounds.next_spool_limit(40 * GIB), SpoolLimit::Within(CYCLE_BYTES_MAX));
    }

    #[test]
    fn guest_writing_faster_than_link_is_reported_with_both_rates() {
        let fault = after(&[50, 100]).convergence_error(VM, 40 * GIB).unwrap();
        assert!(fault.message.contains("least 100.0 Mbit/s") && fault.message.contains("carries only 50.0"), "{fault}");
    }
}
