//! The rewind journal: keeps the logs of change sets, so that the state after each can become a point.
//!
//! Such a state is a *rewind point*. A *segment* is a listed point, its *base*, with the rewind points that follow
//! it without a gap:
//!
//! ```text
//!   00000000000000000007.ticks    one record for point 7, and one for each later rewind point
//!   00000000000000000007.logs/9   the log that produces rewind point 9; a rewind point without changes has none
//!   00000000000000000007.damaged  the rewind points whose logs were found damaged
//!   trail-cut                     when the journal last lost data before it expired
//! ```
//!
//! All state is in these files, so the journal can be read and pruned without an open store. A segment is only deleted
//! as a whole, because each log depends on the earlier ones. All functions perform blocking I/O.

mod listing;
pub(super) mod recording;
pub(super) mod replay;
mod rewind_point;
pub(super) mod segment;
pub(super) mod transfer;

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::UnixMillis;

pub use self::listing::is_far_ahead;
pub(super) use self::replay::REPLAY_INFIX;
pub use self::replay::{Replay, Replayed};
pub use self::rewind_point::RewindPoint;
pub(super) use self::segment::LogCursor;
pub use self::segment::Segment;
use crate::image::durable;

const TRUNCATION_FILE: &str = "trail-cut";

/// A snapshot of the rewind journal in a replica's folder.
#[derive(Clone, Debug)]
pub struct Journal {
    folder: PathBuf,
    /// The journal's segments, oldest first.
    pub segments: Vec<Segment>,
    /// The base points of segments that have files but no valid record.
    leftovers: Vec<u64>,
    /// The base points of segments whose records cannot be read at the moment.
    unreadable: Vec<u64>,
}

impl Journal {
    /// Loads the journal in `folder`, reading only the first and last record of each segment. Fails if the folder
    /// exists but cannot be listed.
    pub fn of(folder: &Path) -> Result<Self, Refusal> {
        let listed = durable::read_folder(folder).and_then(|entries| entries.collect::<Result<Vec<_>, _>>());
        let entries = durable::none_if_missing("list", folder, listed)?.unwrap_or_default();
        Ok(Self::from_names(folder, entries.into_iter().filter_map(|entry| entry.file_name().into_string().ok())))
    }

    /// Loads the journal in `folder`, which contains the files `names`.
    fn from_names(folder: &Path, names: impl IntoIterator<Item = String>) -> Self {
        let mut bases: Vec<u64> = names.into_iter().filter_map(|name| segment::parse_base(&name)).collect();
        bases.sort_unstable();
        bases.dedup();
        let mut journal =
            Self { folder: folder.to_owned(), segments: Vec::new(), leftovers: Vec::new(), unreadable: Vec::new() };
        for base in bases {
            match Segment::load(folder, base) {
                Ok(Some(segment)) => journal.segments.push(segment),
                Ok(None) => journal.leftovers.push(base),
                Err(refusal) => {
                    tracing::warn!(%refusal, "a segment of the rewind journal cannot be read, so its rewind points are unavailable");
                    journal.unreadable.push(base);
                }
            }
        }
        journal
    }

    /// Returns the disk space used by `folder` if it is a segment's log folder, without inspecting each log.
    pub fn bytes_of_logs(folder: &Path) -> Option<u64> {
        let base = segment::parse_base(folder.file_name()?.to_str()?)?;
        Some(Segment::load(folder.parent()?, base).ok()??.last.cumulative_bytes)
    }

    /// Returns the segments that use disk space. A closed segment does so even without logs, because its base point
    /// retains data that was overwritten since.
    pub fn segments_using_space(&self) -> &[Segment] {
        match self.segments.split_last() {
            Some((newest, ended)) if newest.stored_bytes() == 0 => ended,
            _ => &self.segments,
        }
    }

    /// Returns when the journal was last pruned early or could not be written.
    pub fn cut_at(&self) -> Option<UnixMillis> {
        fs::read_to_string(self.folder.join(TRUNCATION_FILE)).ok()?.parse().ok().map(UnixMillis)
    }

    /// Deletes the whole journal. Its base points are released by the next change set.
    pub fn remove(&self) -> Result<(), Refusal> {
        self.segments.iter().try_for_each(Segment::remove)?;
        self.unreadable.iter().for_each(|base| segment::remove_leftovers(&self.folder, *base));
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
