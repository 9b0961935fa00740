//! A persistent counter that never repeats a number, even after a restart or a power failure.

use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::UnixMillis;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::owner::PRIVATE_FOLDER;
use super::{durable, state_file_error};

/// The maximum size of the counter file.
const FILE_BYTES_MAX: u64 = 4096;
/// How many numbers one write of the file reserves.
const NUMBER_BATCH_SIZE: u64 = 1 << 16;

#[derive(Serialize, Deserialize)]
struct Content {
    next: u64,
}

/// The counter of one VM service.
#[derive(Debug)]
pub(crate) struct DurableCounter {
    file: PathBuf,
    /// The next number, and the exclusive end of the reserved range.
    next: Mutex<(u64, u64)>,
}

impl DurableCounter {
    /// Opens the counter under `path`. If the file is missing or invalid, counting starts at the wall-clock time, to
    /// avoid repeating earlier numbers.
    pub(crate) fn open(path: &Path, wall: UnixMillis) -> Result<Self, Refusal> {
        let file = path.join(PRIVATE_FOLDER).join("numbers.json");
        let bytes = durable::read(&file, FILE_BYTES_MAX).map_err(|error| state_file_error(&file, &error))?;
        let saved_content = bytes.and_then(|bytes| serde_json::from_slice::<Content>(&bytes).ok());
        let next = saved_content.map_or_else(|| wall.0.max(1), |content| content.next);
        let counter = Self { file, next: Mutex::new((next, next)) };
        counter.next().map(|_| counter)
    }

    /// Returns a number that this counter has never returned before.
    pub(crate) fn next(&self) -> Result<u64, Refusal> {
        let (next, reserved_end) = &mut *self.next.lock();
        if next == reserved_end {
            let content = Content { next: *reserved_end + NUMBER_BATCH_SIZE };
            let bytes = serde_json::to_vec(&content).map_err(|error| state_file_error(&self.file, &error))?;
            durable::replace(&self.file, &bytes).map_err(|error| state_file_error(&self.file, &error))?;
            *reserved_end = content.next;
        }
        *next += 1;
        Ok(*next - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn persistent_counter_never_repeats_after_restart_or_corrupt_file() {
        let path = tempfile::tempdir().unwrap();
        std::fs::create_dir(path.path().join(PRIVATE_FOLDER)).unwrap();
        let open = |wall| DurableCounter::open(path.path(), UnixMillis(wall)).unwrap();
        let numbers = open(1000);
        let mut last = numbers.next().unwrap();
        assert!(last >= 1000);
        for _ in 0..NUMBER_BATCH_SIZE + 3 {
            let number = numbers.next().unwrap();
            assert!(number > last);
            last = number;
        }
        drop(numbers);
        assert!(open(1).next().unwrap() > last);
        std::fs::write(path.path().join(PRIVATE_FOLDER).join("numbers.json"), b"{").unwrap();
        assert!(open(last + 9).next().unwrap() > last);
    }
}
