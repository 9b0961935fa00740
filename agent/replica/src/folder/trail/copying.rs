//! Transfers the rewind journal (trail) as part of a replica copy.
//!
//! The listing includes each segment's record file, and the records name the logs to fetch. The journal is not pinned:
//! a file deleted during the copy reads as zeroes, and its segment is absent from the next listing.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use landfall_proto::Refusal;

use super::leg::{self, LOGS, TICKS};
use super::tick::RECORD_BYTES;
use super::{CUT, Leg, Tick, Trail};
use crate::folder::copying::import::Import;
use crate::image::durable;

/// Maximum number of logs requested per batch.
const BATCH: usize = 1024;

/// The progress of copying the journal's logs.
#[derive(Debug, Default)]
pub(in crate::folder) struct CopiedLogs {
    /// The sequence number of the newest rewind point whose log has been fetched or requested.
    until: u64,
    /// The rewind points whose logs are being fetched, and their segment.
    asked: Option<(Leg, Vec<Tick>)>,
}

/// Returns true if `name` is the path of a journal log, relative to the replica's folder.
pub(in crate::folder) fn is_log(name: &str) -> bool {
    let is_one = |(leg, tick): (&str, &str)| leg::base_of(leg).is_some() && tick.parse::<u64>().is_ok();
    name.split_once('/').is_some_and(is_one)
}

/// Returns true if `name` is journal metadata: a segment's records or the time of the last truncation.
pub(in crate::folder) fn is_records(name: &str) -> bool {
    name == CUT || leg::base_of(name).is_some()
}

/// Reads a journal file into `piece`. Errors are only logged.
pub(in crate::folder) fn read(path: &Path, offset: u64, piece: &mut [u8]) {
    if let Err(error) = File::open(path).and_then(|file| file.read_exact_at(piece, offset)) {
        tracing::info!(path = %path.display(), %error, "skipped an unreadable part of the rewind journal while copying the replica");
    }
}

impl Trail {
    /// Returns the names and sizes of the journal's metadata files.
    pub(in crate::folder) fn files(&self) -> impl Iterator<Item = (String, u64)> {
        let cut = self.cut_at().and_then(|_| fs::metadata(self.folder.join(CUT)).ok());
        let legs = self.legs.iter().map(|leg| (leg::name(leg.base, TICKS), leg.records * RECORD_BYTES as u64));
        legs.chain(cut.map(|file| (CUT.to_owned(), file.len())))
    }
}

fn is_whole(leg: &Leg, tick: &Tick) -> bool {
    leg.check_log(tick, 0, &mut { u64::MAX }).is_ok()
}

impl Import {
    /// Verifies the journal logs received so far and queues the next batch. Returns false if no logs remain.
    ///
    /// Call once all requests have been answered. Intact logs that this node already has are hard-linked, not fetched.
    pub fn next_logs(&mut self) -> Result<bool, Refusal> {
        self.complete()?;
        if let Some((leg, asked)) = self.logs.asked.take() {
            self.files.truncate(self.files.len() - asked.len());
            self.next = (self.files.len(), 0);
            let mut damaged = asked.iter().filter(|tick| !is_whole(&leg, tick));
            damaged.try_for_each(|tick| leg.record_damage(tick.tip.sequence))?;
            durable::sync_folder(&leg.path(LOGS))?;
        }
        for leg in Trail::of(self.layout.folder()).legs {
            leg.make_folder()?;
            durable::set_read_only(&leg.path(TICKS), false)?;
            let until = self.logs.until;
            let due = leg.ticks().flatten().filter(|tick| tick.log_bytes > 0 && tick.tip.sequence > until);
            let (due, mut asked) = (Vec::from_iter(due.take(BATCH)), Vec::new());
            let Some(last) = due.last() else { continue };
            self.logs.until = last.tip.sequence;
            for tick in due {
                let name = leg.log_name(&tick);
                let path = self.layout.path(&name);
                if fs::hard_link(self.folder.join(&name), &path).is_err() || !is_whole(&leg, &tick) {
                    durable::remove(&path)?;
                    self.files.push((name, tick.log_bytes));
                    asked.push(tick);
                }
            }
            self.logs.asked = Some((leg, asked));
            return Ok(true);
        }
        Ok(false)
    }
}
