//! Reserves disk space for a growing change set file, while leaving a margin free for other writers.

use std::path::Path;

use landfall_proto::Refusal;

use crate::image::durable;
use crate::image::room::{self, Reservation};

/// Bytes written between free space checks. A check is cheap, and this is far smaller than any margin.
const CHECK_INTERVAL_BYTES: u64 = 4 << 20;
/// Bytes that the writer may still have buffered at the time of a check.
const BUFFERED_BYTES: u64 = super::BUFFER_BYTES as u64;

const RESERVATION_LABEL: &str = "a change set";

/// Tracks the disk space of one change set file. The default checks nothing, as the caller has reserved the space.
#[derive(Debug, Default)]
pub(super) struct SpaceGuard {
    /// Bytes to leave free for other writers.
    margin: u64,
    /// The file size at which the next free space check is due.
    next_check_at: Option<u64>,
    /// The space reserved for writes until the next check.
    reservation: Option<Reservation>,
    /// If space ran out, the number of bytes that were available to the file.
    free_at_failure: Option<u64>,
}

impl SpaceGuard {
    /// Creates a guard that leaves `bytes` free, for a file whose current size is `end`.
    pub(super) fn new(bytes: u64, end: u64) -> Self {
        Self { margin: bytes, next_check_at: Some(end), ..Self::default() }
    }

    /// Releases the reservation once writing has finished.
    pub(super) fn release(&mut self) {
        self.reservation = None;
    }

    /// Returns true if the file was abandoned for lack of space.
    pub(super) fn is_out_of_space(&self) -> bool {
        self.free_at_failure.is_some()
    }

    /// Renews the reservation if a check is due at file size `end`. Returns true if space has just run out.
    pub(super) fn runs_out_of_space(&mut self, path: &Path, end: u64) -> Result<bool, Refusal> {
        if self.is_out_of_space() || self.next_check_at.is_none_or(|due| end < due) {
            return Ok(false);
        }
        let mut reservation = self.reservation.take().map_or_else(|| room::reserve(path, RESERVATION_LABEL, 0), Ok)?;
        self.next_check_at = Some(end + CHECK_INTERVAL_BYTES);
        if reservation.resize(Self::needed_bytes(0), self.margin).is_ok() {
            self.reservation = Some(reservation);
        } else {
            drop(reservation);
            let balance = room::balance(path)?;
            self.margin = self.margin.max(balance.kept);
            self.free_at_failure = Some(balance.free.saturating_sub(balance.reserved) + end);
        }
        Ok(self.is_out_of_space())
    }

    /// Returns the free space that a file of `end` bytes needs, excluding the margin.
    pub(super) fn needed_bytes(end: u64) -> u64 {
        end + CHECK_INTERVAL_BYTES + BUFFERED_BYTES
    }

    /// Fails if space ran out. `end` is the size that the file would have reached.
    pub(super) fn check_space(&self, path: &Path, end: u64) -> Result<(), Refusal> {
        let Some(free) = self.free_at_failure else { return Ok(()) };
        Err(durable::no_room(durable::folder_of(path), RESERVATION_LABEL, free, Self::needed_bytes(end), self.margin))
    }
}

#[cfg(test)]
mod tests {
    use landfall_kit::content::random_bytes;

    use crate::image::{ChangeSetWriter, extent};

    #[test]
    fn change_set_file_that_would_exhaust_free_space_is_dropped_and_reports_required_size() {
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
        for part in
            [&*folder.path().to_string_lossy(), &format!("needs {}", landfall_proto::display::format_size(needed))]
        {
            assert!(refusal.message.contains(part), "{part}: {refusal}");
        }
        drop(writer);
        assert_eq!(std::fs::metadata(&path).unwrap().len(), 0, "the reserved space was not released");
    }
}
