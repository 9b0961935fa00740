//! States are remembered by a 64-bit hash, which saves most of the search's memory.
//!
//! A collision would hide a state. Among ten million states, its probability is about 3 in a million.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasherDefault, Hash, Hasher};

use crate::world::World;

pub type FingerprintSet = HashSet<u64, BuildHasherDefault<Multiplier>>;
pub type FingerprintMap<V> = HashMap<u64, V, BuildHasherDefault<Multiplier>>;

pub fn fingerprint(world: &World) -> u64 {
    let mut hasher = Multiplier::default();
    world.hash(&mut hasher);
    hasher.finish()
}

/// A multiplicative hash. Unoptimized, the standard one would take most of the search's time.
#[derive(Default)]
pub struct Multiplier(u64);

impl Hasher for Multiplier {
    fn finish(&self) -> u64 {
        self.0 ^ (self.0 >> 32)
    }

    fn write(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            self.write_u64(byte as u64);
        }
    }

    fn write_u8(&mut self, value: u8) {
        self.write_u64(value as u64);
    }

    fn write_u32(&mut self, value: u32) {
        self.write_u64(value as u64);
    }

    fn write_u64(&mut self, value: u64) {
        // The constant keeps leading zeroes from vanishing.
        let mixed = (self.0 ^ value ^ 0x2545_f491_4f6c_dd1d).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.0 = mixed ^ (mixed >> 29);
    }

    fn write_usize(&mut self, value: usize) {
        self.write_u64(value as u64);
    }
}
