//! Disk sizes and replication intervals of the demo.

use std::path::PathBuf;
use std::time::Duration;

use landfall_vm::guest::RECORD;

use crate::hooks::Demo;

const MIB: u64 = 1 << 20;

/// The disk sizes, guest write rate and replication interval that the demo uses.
#[derive(Clone, Debug)]
pub struct Scale {
    /// The user's own image for the first disk.
    pub disk: Option<PathBuf>,
    /// The size of the first disk, if the demo generates it.
    pub image_bytes: u64,
    /// The size of each of the two disks that the guest writes.
    pub guest_bytes: u64,
    /// Microseconds between the guest's writes. Keeps the data written during a migration well below 2 % of the disks.
    pub pause_us: u64,
    /// A replication interval in milliseconds that overrides the frequency of every VM.
    pub interval_ms: Option<u64>,
}

impl Scale {
    /// Chooses sizes and intervals from the command-line options.
    pub fn from_options(options: &Demo) -> Self {
        let disk = options.disk.clone();
        if options.web {
            // The web demo may run for hours, and its pages should show the frequency that is in effect.
            return Self {
                pause_us: 200_000,
                interval_ms: None,
                ..Self::from_options(&Demo { web: false, ..options.clone() })
            };
        }
        if options.fast {
            return Self {
                disk,
                image_bytes: 24 * MIB,
                guest_bytes: 4 * MIB,
                pause_us: 50_000,
                interval_ms: Some(250),
            };
        }
        Self { disk, image_bytes: 52 * MIB, guest_bytes: 6 * MIB, pause_us: 40_000, interval_ms: Some(400) }
    }

    /// Returns the maximum number of bytes that the guest writes in `time`.
    pub fn written_in(&self, time: Duration) -> u64 {
        time.as_micros() as u64 / self.pause_us * RECORD as u64
    }
}
