//! Agents that are killed at random moments. A failure prints the seed, and `LANDFALL_SEED` sets it.

use std::time::Duration;

use landfall_kit::process::Node;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

/// Who is killed, and when.
pub struct Fate {
    random: StdRng,
    pub kills: usize,
}

impl Fate {
    pub fn seeded() -> Self {
        Self { random: StdRng::seed_from_u64(landfall_kit::seed()), kills: 0 }
    }

    /// Kills an agent or two within the next moments, and starts them again.
    pub fn strike(&mut self, nodes: &[&Node]) {
        for _ in 0..self.random.random_range(0..=2) {
            // Not a wait for something to happen, but where in it the kill falls.
            std::thread::sleep(Duration::from_millis(self.random.random_range(0..1_500)));
            let node = nodes[self.random.random_range(0..nodes.len())];
            node.restart_agent();
            self.kills += 1;
        }
    }
}
