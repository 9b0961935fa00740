//! A copy of a replica carries its trail. A listing names the records of each leg, and these name the logs.
//!
//! Nothing pins a trail. What has gone meanwhile reads as zeroes, and the next listing no longer has its leg.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use landfall_proto::Refusal;

use super::leg::{self, LOGS, TICKS};
use super::tick::RECORD_BYTES;
use super::{CUT, Leg, Tick, Trail};
use crate::folder::copying::import::Import;
use crate::image::durable;

/// How many logs are asked for in one go.
const BATCH: usize = 1024;

/// How far the logs of a copy are.
#[derive(Debug, Default)]
pub(in crate::folder) struct CopiedLogs {
    /// The newest tick whose log is here, or is being fetched.
    until: u64,
    /// The logs that are being fetched, and their leg.
    asked: Option<(Leg, Vec<Tick>)>,
}

/// Whether `name` is that of a log, from the replica's folder.
pub(in crate::folder) fn is_log(name: &str) -> bool {
    let is_one = |(leg, tick): (&str, &str)| leg::base_of(leg).is_some() && tick.parse::<u64>().is_ok();
    name.split_once('/').is_some_and(is_one)
}

/// Whether `name` is that of the records of a leg, or of the last cut.
pub(in crate::folder) fn is_records(name: &str) -> bool {
    name == CUT || leg::base_of(name).is_some()
}

/// Fills `piece` from a file of a trail, as far as that can be read.
pub(in crate::folder) fn read(path: &Path, offset: u64, piece: &mut [u8]) {
    if let Err(error) = File::open(path).and_then(|file| file.read_exact_at(piece, offset)) {
        tracing::info!(path = %path.display(), %error, "skipped an unreadable part of the rewind journal while copying the replica");
    }
}

impl Trail {
    /// The files of its records, with their lengths.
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
    /// Once nothing is left to ask for: checks the logs that have come, and adds the next ones to the steps. Returns
    /// whether there are any. Logs that this node still has are taken over.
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
