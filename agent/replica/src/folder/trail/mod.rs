//! The rewind journal ("trail"): keeps the logs of change sets, so that the state after each can become a point.
//!
//! Such a state is a *tick* (rewind point). A *leg* (segment) is a listed point, its *base*, with the ticks that follow
//! it without a gap:
//!
//! ```text
//!   00000000000000000007.ticks    one record for point 7, and one for each later tick
//!   00000000000000000007.logs/9   the log that produces tick 9; a tick without changes has none
//!   00000000000000000007.damaged  the ticks whose logs were found damaged
//!   trail-cut                     when the journal last lost data before it expired
//! ```
//!
//! All state is in these files, so the journal can be read and pruned without an open store. A leg is only deleted as a
//! whole, because each log depends on the earlier ones. All functions perform blocking I/O.

pub(super) mod leg;
mod listing;
pub(super) mod recording;
pub(super) mod replay;
mod tick;
pub(super) mod transfer;

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::UnixMillis;

pub use self::leg::Leg;
pub(super) use self::leg::LogCursor;
pub use self::listing::is_far_ahead;
pub(super) use self::replay::REPLAY_INFIX;
pub use self::replay::{Replay, Replayed};
pub use self::tick::Tick;
use crate::image::durable;

const TRUNCATION_FILE: &str = "trail-cut";

/// A snapshot of the rewind journal in a replica's folder.
#[derive(Clone, Debug)]
pub struct Trail {
    folder: PathBuf,
    /// The journal's segments, oldest first.
    pub legs: Vec<Leg>,
    /// The base points of segments that have files but no valid record.
    leftovers: Vec<u64>,
    /// The base points of segments whose records cannot be read at the moment.
    unreadable: Vec<u64>,
}

impl Trail {
    /// Loads the journal in `folder`, reading only the first and last record of each segment. Fails if the folder
    /// exists but cannot be listed.
    pub fn of(folder: &Path) -> Result<Self, Refusal> {
        let listed = durable::read_folder(folder).and_then(|entries| entries.collect::<Result<Vec<_>, _>>());
        let entries = durable::none_if_missing("list", folder, listed)?.unwrap_or_default();
        Ok(Self::from_names(folder, entries.into_iter().filter_map(|entry| entry.file_name().into_string().ok())))
    }

    /// Loads the journal in `folder`, which contains the files `names`.
    fn from_names(folder: &Path, names: impl IntoIterator<Item = String>) -> Self {
        let mut bases: Vec<u64> = names.into_iter().filter_map(|name| leg::parse_base(&name)).collect();
        bases.sort_unstable();
        bases.dedup();
        let mut trail =
            Self { folder: folder.to_owned(), legs: Vec::new(), leftovers: Vec::new(), unreadable: Vec::new() };
        for base in bases {
            match Leg::load(folder, base) {
                Ok(Some(leg)) => trail.legs.push(leg),
                Ok(None) => trail.leftovers.push(base),
                Err(refusal) => {
                    tracing::warn!(%refusal, "a segment of the rewind journal cannot be read, so its rewind points are unavailable");
                    trail.unreadable.push(base);
                }
            }
        }
        trail
    }

    /// Returns the disk space used by `folder` if it is a segment's log folder, without inspecting each log.
    pub fn bytes_of_logs(folder: &Path) -> Option<u64> {
        let base = leg::parse_base(folder.file_name()?.to_str()?)?;
        Some(Leg::load(folder.parent()?, base).ok()??.last.cumulative_bytes)
    }

    /// Returns the segments that use disk space. A closed segment does so even without logs, because its base point
    /// retains data that was overwritten since.
    pub fn legs_that_take_room(&self) -> &[Leg] {
        match self.legs.split_last() {
            Some((newest, ended)) if newest.stored_bytes() == 0 => ended,
            _ => &self.legs,
        }
    }

    /// Returns when the journal was last pruned early or could not be written.
    pub fn cut_at(&self) -> Option<UnixMillis> {
        fs::read_to_string(self.folder.join(TRUNCATION_FILE)).ok()?.parse().ok().map(UnixMillis)
    }

    /// Deletes the whole journal. Its base points are released by the next change set.
    pub fn remove(&self) -> Result<(), Refusal> {
        self.legs.iter().try_for_each(Leg::remove)?;
        self.unreadable.iter().for_each(|base| leg::remove_leftovers(&self.folder, *base));
        durable::remove(&self.folder.join(TRUNCATION_FILE))
    }
}

/// Records the time of a truncation, in place and at fixed width, since the store might delete a temporary file.
fn write_truncation_time(folder: &Path, now: UnixMillis) -> io::Result<()> {
    let path = folder.join(TRUNCATION_FILE);
    // The file is read-only if it came with a replica copy, and missing before the first truncation.
    _ = durable::set_read_only(&path, false);
    let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.write_all(format!("{:020}", now.0).as_bytes())?;
    file.sync_data()
}

fn record_truncation(folder: &Path, now: UnixMillis) {
    if let Err(error) = write_truncation_time(folder, now) {
        tracing::warn!(folder = %folder.display(), %error, "failed to record that the rewind journal was shortened");
    }
}

#[cfg(test)]
mod history_tests;
#[cfg(test)]
mod tests;
