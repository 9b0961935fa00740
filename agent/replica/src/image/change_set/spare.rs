//! The room that a change set leaves on its file system for others.

use std::path::Path;

use landfall_proto::Refusal;

use crate::image::durable;
use crate::image::room::{self, Reservation};

/// Bytes that are written between two looks at the room that is left: a look is cheap, and this is far less than anybody
/// keeps.
const LOOK_EVERY: u64 = 4 << 20;
/// What the writer holds in memory, and writes after a look.
const BUFFERED: u64 = super::BUFFER_BYTES as u64;

const WHAT: &str = "a change set";

/// The room of one change set. By default its caller has reserved that.
#[derive(Debug, Default)]
pub(super) struct Spare {
    /// What is left to others.
    bytes: u64,
    /// Where the next look is due.
    look_at: Option<u64>,
    /// The room for what is written until then.
    reservation: Option<Reservation>,
    /// What was free for the change set when it was given up.
    lacked: Option<u64>,
}

impl Spare {
    /// Leaves `bytes` free beside a file that has `end` bytes.
    pub(super) fn new(bytes: u64, end: u64) -> Self {
        Self { bytes, look_at: Some(end), ..Self::default() }
    }

    /// Nothing more is written.
    pub(super) fn release(&mut self) {
        self.reservation = None;
    }

    /// Whether the file was given up.
    pub(super) fn is_lacking(&self) -> bool {
        self.lacked.is_some()
    }

    /// Whether the file at `path`, which has `end` bytes, must be given up now.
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

    /// What must be free, besides what is left to others, for a file of `end` bytes.
    pub(super) fn needed(end: u64) -> u64 {
        end + LOOK_EVERY + BUFFERED
    }

    /// Refuses a file that was given up and would have had `end` bytes.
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
