//! A simulated link between two sites, with latency, queueing and packet loss.

use std::time::{Duration, Instant};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha12Rng;

/// The size of a datagram's IP and UDP headers.
const HEADERS: usize = 28;
/// The router's queue. Datagrams that do not fit are dropped.
const QUEUE: Duration = Duration::from_millis(50);

/// The properties of a link, which are the same in both directions.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Line {
    /// The bandwidth in bits per second.
    pub rate: f64,
    /// The round-trip time.
    pub round_trip: Duration,
    /// The chance that a datagram is lost.
    pub loss: f64,
}

/// One direction of a [`Line`].
#[derive(Debug)]
pub(super) struct Way {
    line: Line,
    random: ChaCha12Rng,
    free_at: Option<Instant>,
}

impl Way {
    pub(super) fn new(line: Line, seed: u64) -> Self {
        Self { line, random: ChaCha12Rng::seed_from_u64(seed), free_at: None }
    }

    /// When a datagram of `bytes` that is sent now arrives; `None` where it is lost.
    pub(super) fn arrival(&mut self, now: Instant, bytes: usize) -> Option<Instant> {
        let begins = self.free_at.map_or(now, |free_at| free_at.max(now));
        if begins - now > QUEUE {
            return None;
        }
        let ends = begins + Duration::from_secs_f64((bytes + HEADERS) as f64 * 8.0 / self.line.rate);
        self.free_at = Some(ends);
        (!self.random.random_bool(self.line.loss)).then(|| ends + self.line.round_trip / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simulated_link_limits_the_rate_and_drops_excess_datagrams() {
        let line = Line { rate: 1e6, round_trip: Duration::from_millis(40), loss: 0.0 };
        let (mut way, now) = (Way::new(line, 1), Instant::now());
        // 1,250 bytes with their headers take 10 ms of 1 Mbit/s.
        let arrivals: Vec<_> = (0..20).filter_map(|_| way.arrival(now, 1250 - HEADERS)).map(|at| at - now).collect();
        assert_eq!(arrivals[..2], [Duration::from_millis(30), Duration::from_millis(40)]);
        assert_eq!(arrivals.len(), 6);
        let mut lossy = Way::new(Line { loss: 0.25, rate: 1e9, ..line }, 1);
        let arrived = (0..1000).filter(|_| lossy.arrival(now, 100).is_some()).count();
        assert!((700..800).contains(&arrived), "{arrived}");
    }
}
