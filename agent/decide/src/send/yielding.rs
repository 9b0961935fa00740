//! How fast a running VM's disks are read directly: as fast as possible, while its own requests stay quick.

use landfall_vm::instant::DiskWaits;

/// A request that takes less than this is quick, however quick the others were. In nanoseconds.
const QUICK: u64 = 1_000_000;
/// The longest pause after a read, as a multiple of the time that it has taken.
const PAUSE_MOST: u32 = 7;
/// For so many looks a guest that completes no request may be stuck in one, rather than idle.
const STUCK_LOOKS: u32 = 6;

/// How a reader goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Speed {
    /// Several reads at a time.
    Full,
    /// One read at a time. After each it pauses for so many times as long as the read has taken.
    Yielding(u32),
}

/// What a reader has seen of the guest.
#[derive(Clone, Copy, Debug)]
pub struct Yielding {
    last: DiskWaits,
    /// What a request of the guest takes without the reader, in nanoseconds.
    usual: u64,
    speed: Speed,
    /// At how many looks in a row the guest had completed no request.
    silent_looks: u32,
}

impl Yielding {
    /// The guest has had these `waits` before the first read.
    pub fn begin(waits: DiskWaits) -> Self {
        Self {
            last: waits,
            usual: waits.nanos.checked_div(waits.requests).unwrap_or(0),
            speed: Speed::Full,
            silent_looks: 0,
        }
    }

    /// One step slower if the guest's requests since the last look have taken twice as long as usual, else one faster.
    pub fn look(&mut self, waits: DiskWaits) -> Speed {
        let requests = waits.requests.saturating_sub(self.last.requests);
        self.silent_looks = if requests == 0 { self.silent_looks.saturating_add(1) } else { 0 };
        if (1..=STUCK_LOOKS).contains(&self.silent_looks) {
            return self.speed;
        }
        let recent = waits.nanos.saturating_sub(self.last.nanos).checked_div(requests).unwrap_or(0);
        let is_slow = recent > 2 * self.usual.max(QUICK);
        self.last = waits;
        self.speed = match self.speed {
            // The disk is nearly all the guest's, so it is not the reader that makes it slow.
            Speed::Yielding(PAUSE_MOST) if is_slow => {
                self.usual = recent;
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

    /// The speeds for a guest whose requests have taken 1 ms, and then take these times.
    fn speeds<const N: usize>(millis: [u64; N]) -> [Speed; N] {
        let mut waits = DiskWaits { requests: 100, nanos: 100_000_000 };
        let mut yielding = Yielding::begin(waits);
        millis.map(|millis| {
            waits = DiskWaits { requests: waits.requests + 10, nanos: waits.nanos + 10_000_000 * millis };
            yielding.look(waits)
        })
    }

    #[test]
    fn a_reader_yields_while_the_guest_is_slow_and_takes_the_disk_back_step_by_step() {
        assert_eq!(speeds([1, 2, 9, 9, 9, 1, 1, 1]), [Full, Full, Slow(0), Slow(1), Slow(3), Slow(1), Slow(0), Full]);
    }

    #[test]
    fn a_guest_that_is_slow_by_itself_does_not_hold_the_reader_back_for_long() {
        assert_eq!(speeds([30; 9])[3..], [Slow(7), Slow(7), Slow(3), Slow(1), Slow(0), Full]);
    }

    #[test]
    fn a_guest_without_requests_leaves_the_disk_to_the_reader_only_after_a_while() {
        let (mut yielding, slow) = (Yielding::begin(DiskWaits::default()), DiskWaits { requests: 1, nanos: 9 * QUICK });
        assert_eq!([(); 8].map(|()| yielding.look(slow))[5..], [Slow(0), Slow(0), Full]);
    }
}
