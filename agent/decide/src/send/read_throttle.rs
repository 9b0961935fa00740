//! Throttles direct reads of a running VM's disks, so that they run as fast as the guest's I/O latency allows.

use landfall_vm::instant::DiskWaits;

/// Lower limit of the baseline latency in nanoseconds. Faster requests never count as slow.
const BASELINE_NANOS_MIN: u64 = 1_000_000;
/// The longest pause after a read, as a multiple of the read's duration.
const PAUSE_FACTOR_MAX: u32 = 7;
/// Number of samples for which a guest that completes no request is assumed to be blocked rather than idle.
const BLOCKED_SAMPLES_MAX: u32 = 6;

/// The pace at which a disk is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Speed {
    /// Several reads at a time.
    Full,
    /// One read at a time, each followed by a pause of this multiple of its duration.
    Yielding(u32),
}

/// Adapts the read speed to the guest's observed I/O latency.
#[derive(Clone, Copy, Debug)]
pub struct ReadThrottle {
    last: DiskWaits,
    /// The guest's request latency without the reader, in nanoseconds.
    baseline_nanos: u64,
    speed: Speed,
    /// Number of consecutive samples in which the guest completed no request.
    idle_samples: u32,
}

impl ReadThrottle {
    /// Creates a throttle from the guest's I/O counters before the first read.
    pub fn new(waits: DiskWaits) -> Self {
        Self {
            last: waits,
            baseline_nanos: waits.nanos.checked_div(waits.requests).unwrap_or(0),
            speed: Speed::Full,
            idle_samples: 0,
        }
    }

    /// Slows down one step if the guest's latency since the last sample exceeds twice the baseline. Otherwise speeds
    /// up.
    pub fn update(&mut self, waits: DiskWaits) -> Speed {
        let requests = waits.requests.saturating_sub(self.last.requests);
        self.idle_samples = if requests == 0 { self.idle_samples.saturating_add(1) } else { 0 };
        if (1..=BLOCKED_SAMPLES_MAX).contains(&self.idle_samples) {
            return self.speed;
        }
        let recent_latency = waits.nanos.saturating_sub(self.last.nanos).checked_div(requests).unwrap_or(0);
        let is_slow = recent_latency > 2 * self.baseline_nanos.max(BASELINE_NANOS_MIN);
        self.last = waits;
        self.speed = match self.speed {
            // The reader is barely using the disk, so it is not the cause. Raise the baseline.
            Speed::Yielding(PAUSE_FACTOR_MAX) if is_slow => {
                self.baseline_nanos = recent_latency;
                self.speed
            }
            Speed::Yielding(pause) if is_slow => Speed::Yielding(2 * pause + 1),
            Speed::Full if is_slow => Speed::Yielding(0),
            Speed::Full | Speed::Yielding(0) => Speed::Full,
            Speed::Yielding(pause) => Speed::Yielding(pause / 2),
        };
        self.speed
    }
}

#[cfg(test)]
mod tests {
    use super::Speed::{Full, Yielding as Slow};
    use super::*;

    /// Returns the read speeds for a guest whose I/O latency starts at 1 ms and then has these values.
    fn speeds<const N: usize>(millis: [u64; N]) -> [Speed; N] {
        let mut waits = DiskWaits { requests: 100, nanos: 100_000_000 };
        let mut throttle = ReadThrottle::new(waits);
        millis.map(|millis| {
            waits = DiskWaits { requests: waits.requests + 10, nanos: waits.nanos + 10_000_000 * millis };
            throttle.update(waits)
        })
    }

    #[test]
    fn reads_are_throttled_while_guest_io_is_slow_and_recover_gradually() {
        assert_eq!(speeds([1, 2, 9, 9, 9, 1, 1, 1]), [Full, Full, Slow(0), Slow(1), Slow(3), Slow(1), Slow(0), Full]);
    }

    #[test]
    fn permanently_high_guest_io_latency_throttles_replication_reads_only_briefly() {
        assert_eq!(speeds([30; 9])[3..], [Slow(7), Slow(7), Slow(3), Slow(1), Slow(0), Full]);
    }

    #[test]
    fn read_throttle_is_lifted_gradually_when_guest_is_idle() {
        let (mut throttle, slow) =
            (ReadThrottle::new(DiskWaits::default()), DiskWaits { requests: 1, nanos: 9 * BASELINE_NANOS_MIN });
        assert_eq!([(); 8].map(|()| throttle.update(slow))[5..], [Slow(0), Slow(0), Full]);
    }
}
