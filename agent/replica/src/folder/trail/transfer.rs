//! Transfers the rewind journal (trail) as part of a replica copy.
//!
//! The listing includes each segment's record file, and the records name the logs to fetch. The journal is not pinned:
//! a file deleted during the copy reads as zeroes, and its segment is absent from the next listing.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use landfall_proto::Refusal;

use super::leg::{self, LOGS_EXTENSION, TICKS_EXTENSION};
use super::tick::RECORD_BYTES;
use super::{Leg, TRUNCATION_FILE, Tick, Trail};
use crate::folder::copying::import::Import;
use crate::image::durable;

/// Maximum number of logs requested per batch.
const LOGS_PER_BATCH: usize = 1024;

/// The progress of copying the journal's logs.
#[derive(Debug, Default)]
pub(in crate::folder) struct LogCopyProgress {
    /// The sequence number of the newest rewind point whose log has been fetched or requested.
    last_sequence: u64,
    /// The rewind points whose logs are being fetched, and their segment.
    pending: Option<(Leg, Vec<Tick>)>,
}

/// Returns true if `name` is the path of a journal log, relative to the replica's folder.
pub(in crate::folder) fn is_log(name: &str) -> bool {
    let is_valid = |(leg, tick): (&str, &str)| leg::parse_base(leg).is_some() && tick.parse::<u64>().is_ok();
    name.split_once('/').is_some_and(is_valid)
}

/// Returns true if `name` is journal metadata: a segment's records or the time of the last truncation.
pub(in crate::folder) fn is_journal_metadata(name: &str) -> bool {
    name == TRUNCATION_FILE || leg::parse_base(name).is_some()
}

/// Reads a journal file into `piece`. Errors are only logged.
pub(in crate::folder) fn read_best_effort(path: &Path, offset: u64, piece: &mut [u8]) {
    if let Err(error) = File::open(path).and_then(|file| file.read_exact_at(piece, offset)) {
        tracing::info!(path = %path.display(), %error, "skipped an unreadable part of the rewind journal while copying the replica");
    }
}

impl Trail {
    /// Returns the names and sizes of the journal's metadata files.
    pub(in crate::folder) fn metadata_files(&self) -> impl Iterator<Item = (String, u64)> {
        let truncation_file = self.cut_at().and_then(|_| fs::metadata(self.folder.join(TRUNCATION_FILE)).ok());
        let legs =
            self.legs.iter().map(|leg| (leg::file_name(leg.base, TICKS_EXTENSION), leg.records * RECORD_BYTES as u64));
        legs.chain(truncation_file.map(|file| (TRUNCATION_FILE.to_owned(), file.len())))
    }
}

fn is_log_intact(leg: &Leg, tick: &Tick) -> bool {
    leg.verify_log(tick, 0, &mut { u64::MAX }).is_ok()
}

impl Import {
    /// Verifies the journal logs received so far and queues the next batch. Returns false if no logs remain.
    ///
    /// Call once all requests have been answered. Intact logs that this node already has are hard-linked, not fetched.
    pub fn next_logs(&mut self) -> Result<bool, Refusal> {
        self.complete_pass()?;
        if let Some((leg, requested)) = self.logs.pending.take() {
            self.files.truncate(self.files.len() - requested.len());
            self.next_request = (self.files.len(), 0);
            let mut damaged = requested.iter().filter(|tick| !is_log_intact(&leg, tick));
            damaged.try_for_each(|tick| leg.record_damage(tick.tip.sequence))?;
            durable::sync_folder(&leg.path(LOGS_EXTENSION))?;
        }
        for leg in Trail::of(self.layout.folder()).legs {
            leg.create_logs_folder()?;
            durable::set_read_only(&leg.path(TICKS_EXTENSION), false)?;
            let until = self.logs.last_sequence;
            let batch = leg.ticks().flatten().filter(|tick| tick.log_bytes > 0 && tick.tip.sequence > until);
            let (batch, mut requested) = (Vec::from_iter(batch.take(LOGS_PER_BATCH)), Vec::new());
            let Some(last) = batch.last() else { continue };
            self.logs.last_sequence = last.tip.sequence;
            for tick in batch {
                let name = leg.log_name(&tick);
                let path = self.layout.path(&name);
                if fs::hard_link(self.folder.join(&name), &path).is_err() || !is_log_intact(&leg, &tick) {
                    durable::remove(&path)?;
                    self.files.push((name, tick.log_bytes));
                    requested.push(tick);
                }
            }
            self.logs.pending = Some((leg, requested));
            return Ok(true);
        }
        Ok(false)
    }
}
