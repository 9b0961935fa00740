//! The trail of a replica: the logs of its change sets, kept so that the state after each one can become a point.
//!
//! Such a state is a *tick*. A *leg* is a listed point, its *base*, with the ticks that follow it without a gap:
//!
//! ```text
//!   00000000000000000007.ticks    one record for point 7, and one for each tick after it
//!   00000000000000000007.logs/9   the log that makes tick 9; an idle tick has none
//!   00000000000000000007.damaged  the ticks whose logs were found damaged
//!   trail-cut                     when the trail last lost something before its time
//! ```
//!
//! The files are all the state, so a trail is read and shortened without its store. A leg goes as a whole, because a log
//! is of no use without those before it. Everything here blocks.

pub(super) mod copying;
mod leg;
mod listing;
mod recording;
mod replay;
mod tick;

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::UnixMillis;

pub use self::leg::Leg;
pub(super) use self::leg::LogCursor;
pub use self::listing::is_far_ahead;
pub(super) use self::replay::TICK;
pub use self::replay::{Replay, Replayed};
pub use self::tick::Tick;
use crate::image::durable;

const CUT: &str = "trail-cut";

/// The trail in a replica's folder, as it was when it was read.
#[derive(Clone, Debug)]
pub struct Trail {
    folder: PathBuf,
    /// Its legs, oldest first.
    pub legs: Vec<Leg>,
    /// The bases of legs that have files, but no record that can be read.
    remains: Vec<u64>,
}

impl Trail {
    /// Reads the first and the last record of each leg.
    pub fn of(folder: &Path) -> Self {
        let names = fs::read_dir(folder).into_iter().flatten().flatten();
        let mut bases: Vec<u64> = names.filter_map(|entry| leg::base_of(entry.file_name().to_str()?)).collect();
        bases.sort_unstable();
        bases.dedup();
        let mut trail = Self { folder: folder.to_owned(), legs: Vec::new(), remains: Vec::new() };
        for base in bases {
            match Leg::read(folder, base) {
                Ok(Some(leg)) => trail.legs.push(leg),
                Ok(None) => trail.remains.push(base),
                Err(refusal) => {
                    tracing::warn!(%refusal, "a segment of the rewind journal cannot be read, so its rewind points are unavailable")
                }
            }
        }
        trail
    }

    /// The room that the logs in `folder` take, if it is that of a leg. It is known without a look at each.
    pub fn bytes_of_logs(folder: &Path) -> Option<u64> {
        let base = leg::base_of(folder.file_name()?.to_str()?)?;
        Some(Leg::read(folder.parent()?, base).ok()??.last.stored)
    }

    /// The legs that take room. One that has ended does so even without logs: its base keeps what was overwritten since.
    pub fn legs_that_take_room(&self) -> &[Leg] {
        match self.legs.split_last() {
            Some((newest, ended)) if newest.stored_bytes() == 0 => ended,
            _ => &self.legs,
        }
    }

    /// When it last gave way, or could not be written.
    pub fn cut_at(&self) -> Option<UnixMillis> {
        fs::read_to_string(self.folder.join(CUT)).ok()?.parse().ok().map(UnixMillis)
    }

    /// Removes all of it. Its bases go with the next change set.
    pub fn remove(&self) -> Result<(), Refusal> {
        self.legs.iter().try_for_each(Leg::remove)?;
        durable::remove(&self.folder.join(CUT))
    }
}

/// In place and at one width: the store, which works beside this, would clear a temporary file away.
fn write_cut(folder: &Path, now: UnixMillis) -> io::Result<()> {
    let path = folder.join(CUT);
    // It is read-only if it has come with a copy, and missing before the first cut.
    _ = durable::set_read_only(&path, false);
    let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.write_all(format!("{:020}", now.0).as_bytes())?;
    file.sync_data()
}

fn record_cut(folder: &Path, now: UnixMillis) {
    if let Err(error) = write_cut(folder, now) {
        tracing::warn!(folder = %folder.display(), %error, "failed to record that the rewind journal was shortened");
    }
}

#[cfg(test)]
mod history_tests;
#[cfg(test)]
mod tests;
