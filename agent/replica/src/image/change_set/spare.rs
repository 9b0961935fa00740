//! Reserves disk space for a growing change set file, while leaving a margin free for other writers.

use std::path::Path;

use landfall_proto::Refusal;

use crate::image::durable;
use crate::image::room::{self, Reservation};

/// Bytes written between free space checks. A check is cheap, and this is far smaller than any margin.
const LOOK_EVERY: u64 = 4 << 20;
/// Bytes that the writer may still have buffered at the time of a check.
const BUFFERED: u64 = super::BUFFER_BYTES as u64;

const WHAT: &str = "a change set";

/// Tracks the disk space of one change set file. The default checks nothing, as the caller has reserved the space.
#[derive(Debug, Default)]
pub(super) struct Spare {
    /// Bytes to leave free for other writers.
    bytes: u64,
    /// The file size at which the next free space check is due.
    look_at: Option<u64>,
    /// The space reserved for writes until the next check.
    reservation: Option<Reservation>,
    /// If space ran out, the number of bytes that were available to the file.
    lacked: Option<u64>,
}

impl Spare {
    /// Creates a guard that leaves `bytes` free, for a file whose current size is `end`.
    pub(super) fn new(bytes: u64, end: u64) -> Self {
        Self { bytes, look_at: Some(end), ..Self::default() }
    }

    /// Releases the reservation once writing has finished.
    pub(super) fn release(&mut self) {
        self.reservation = None;
    }

    /// Returns true if the file was abandoned for lack of space.
    pub(super) fn is_lacking(&self) -> bool {
        self.lacked.is_some()
    }

    /// Renews the reservation if a check is due at file size `end`. Returns true if space has just run out.
    pub(super) fn ends(&mut self, path: &Path, end: u64) -> Result<bool, Refusal> {
        if self.is_lacking() || self.look_at.is_none_or(|due| end < due) {
            return Ok(false);
        }
        let mut reservation = self.reservation.take().map_or_else(|| room::reserve(path, WHAT, 0), Ok)?;
        self.look_at = Some(end + LOOK_EVERY);
        if reservation.resize(Self::needed(0), self.bytes).is_ok() {
            self.reservation = Some(reservation);
        } else {
            drop(reservation);
            let balance = room::balance(path)?;
            self.bytes = self.bytes.max(balance.kept);
            self.lacked = Some(balance.free.saturating_sub(balance.reserved) + end);
        }
        Ok(self.is_lacking())
    }

    /// Returns the free space that a file of `end` bytes needs, excluding the margin.
    pub(super) fn needed(end: u64) -> u64 {
        end + LOOK_EVERY + BUFFERED
    }

    /// Fails if space ran out. `end` is the size that the file would have reached.
    pub(super) fn check(&self, path: &Path, end: u64) -> Result<(), Refusal> {
        let Some(free) = self.lacked else { return Ok(()) };
        Err(durable::no_room(durable::folder_of(path), WHAT, free, Self::needed(end), self.bytes))
    }
}

#[cfg(test)]
mod tests {
    use landfall_kit::content::random_bytes;

    use crate::image::{ChangeSetWriter, extent};

    #[test]
    fn a_file_that_leaves_too_little_is_given_up_and_says_what_it_needs() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("spool");
        let append = |writer: &mut ChangeSetWriter, count: u64| {
            for number in 0..count {
                writer.append(&extent::data(0, number << 16, random_bytes(1 << 16, number))).unwrap();
            }
        };
        let mut writer = ChangeSetWriter::create(&path, None).unwrap().leaving(1);
        append(&mut writer, 100);
        writer.seal(None).unwrap();
        assert_eq!(writer.lacks(), None);

        let mut writer = ChangeSetWriter::create(&path, None).unwrap().leaving(u64::MAX >> 1);
        append(&mut writer, 100);
        let needed = writer.lacks().unwrap();
        assert!(needed > 100 << 16 && needed < 200 << 16, "{needed} bytes");
        let refusal = writer.seal(None).unwrap_err();
        assert_eq!((refusal.code.as_str(), refusal.field.as_deref()), ("disk_full", Some("data_dir")));
        for part in [&*folder.path().to_string_lossy(), &format!("needs {} MiB", needed.div_ceil(1 << 20))] {
            assert!(refusal.message.contains(part), "{part}: {refusal}");
        }
        drop(writer);
        assert_eq!(std::fs::metadata(&path).unwrap().len(), 0, "its room is not given back");
    }
}
