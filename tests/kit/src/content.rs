//! Test data: reproducible bytes, a stepping clock, and `qemu-img` as an independent image reader.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use landfall_proto::id::UnixMillis;
use landfall_proto::seam::{Clock, Time};

/// `length` bytes fixed by `seed`.
pub fn random_bytes(length: usize, seed: u64) -> Vec<u8> {
    let mut out = vec![0; length];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut out);
    out
}

/// A clock that advances by a millisecond on each read.
#[derive(Debug, Default)]
pub struct StepClock(AtomicU64);

impl Clock for StepClock {
    fn now(&self) -> Time {
        Time(Duration::from_millis(self.0.fetch_add(1, Ordering::Relaxed)))
    }

    fn wall(&self) -> UnixMillis {
        UnixMillis(0)
    }
}

/// Runs `test` with the path of qemu-img, or reports it as skipped.
pub fn with_qemu_img(what: &str, test: impl FnOnce(&Path)) {
    let path = Path::new("qemu-img");
    match Command::new(path).arg("--version").output() {
        Ok(output) if output.status.success() => test(path),
        _ => eprintln!("NOT TESTED with qemu-img, which is not installed: {what}"),
    }
}
