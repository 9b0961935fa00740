//! The files of one segment of the rewind journal.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufReader, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::UnixMillis;
use serde::{Deserialize, Serialize};

use super::rewind_point::{RECORD_BYTES, RewindPoint};
use super::{Journal, record_truncation, write_truncation_time};
use crate::folder::chains::chain;
use crate::folder::leftover;
use crate::image::change_set::ChangeSetReader;
use crate::image::durable::{self, fault};
use crate::image::extent;
use crate::image::tree::BLOCK_BYTES;

pub(in crate::folder) const RECORDS_EXTENSION: &str = "ticks";
pub(in crate::folder) const LOGS_EXTENSION: &str = "logs";
const DAMAGED_EXTENSION: &str = "damaged";

/// Maximum number of damaged logs recorded per segment. Further damage is detected when a log is used.
const DAMAGED_LOGS_MAX: usize = 1024;

pub(super) fn file_name(base: u64, kind: &str) -> String {
    format!("{base:020}.{kind}")
}

/// Parses the sequence number of a segment's base point from one of its file or folder names.
pub(super) fn parse_base(name: &str) -> Option<u64> {
    let (digits, kind) = name.split_once('.')?;
    digits
        .parse()
        .ok()
        .filter(|_| digits.len() == 20 && [RECORDS_EXTENSION, LOGS_EXTENSION, DAMAGED_EXTENSION].contains(&kind))
}

/// Deletes a segment's files. The records are deleted first, which turns the rest into leftovers.
fn remove(folder: &Path, base: u64) -> Result<(), Refusal> {
    durable::remove(&folder.join(file_name(base, RECORDS_EXTENSION)))?;
    durable::sync_folder(folder)?;
    durable::remove(&folder.join(file_name(base, DAMAGED_EXTENSION)))?;
    leftover::remove(&folder.join(file_name(base, LOGS_EXTENSION))).map(drop)
}

/// Deletes the files of an unusable segment. Errors are logged, and the next change set retries.
pub(super) fn remove_leftovers(folder: &Path, base: u64) {
    if let Err(refusal) = remove(folder, base) {
        tracing::warn!(%refusal, "failed to remove old rewind journal files; retrying in the next replication cycle");
    }
}

/// A segment of the rewind journal: a listed point and the rewind points that follow it.
#[derive(Clone, Debug)]
pub struct Segment {
    folder: PathBuf,
    /// The sequence number of the segment's base point.
    pub base: u64,
    /// The first readable record, which is the base point's unless that record is damaged.
    pub first: RewindPoint,
    /// The newest rewind point.
    pub last: RewindPoint,
    /// The number of records up to and including `last`. A crash may have left a torn record after them.
    pub(super) records: u64,
}

impl Segment {
    /// Loads the segment that starts at point `base`, or returns `None` if it has no valid record.
    pub(super) fn load(folder: &Path, base: u64) -> Result<Option<Self>, Refusal> {
        let path = folder.join(file_name(base, RECORDS_EXTENSION));
        let Some(file) = durable::open_if_there(&path)? else { return Ok(None) };
        let read_error = |error| fault("read", &path, &error);
        let record = |number: u64| {
            let mut bytes = [0; RECORD_BYTES];
            let read = file.read_exact_at(&mut bytes, number * RECORD_BYTES as u64).map_err(read_error);
            read.map(|()| Some((number, RewindPoint::decode(&bytes)?))).transpose()
        };
        let mut valid_records =
            (0..file.metadata().map_err(read_error)?.len() / RECORD_BYTES as u64).filter_map(record);
        let Some(first) = valid_records.next().transpose()? else { return Ok(None) };
        let (number, last) = valid_records.next_back().transpose()?.unwrap_or(first);
        Ok(Some(Self { folder: folder.to_owned(), base, first: first.1, last, records: number + 1 }))
    }

    /// Creates a segment that starts at the listed point `first`.
    pub(super) fn create(folder: &Path, first: RewindPoint) -> Result<Self, Refusal> {
        let segment = Self { folder: folder.to_owned(), base: first.tip.sequence, first, last: first, records: 1 };
        segment.create_logs_folder()?;
        durable::replace(&segment.path(RECORDS_EXTENSION), &first.encode()).map(|()| segment)
    }

    pub(in crate::folder) fn create_logs_folder(&self) -> Result<(), Refusal> {
        fs::create_dir_all(self.path(LOGS_EXTENSION))
            .map_err(|error| fault("create", &self.path(LOGS_EXTENSION), &error))
    }

    /// Returns the disk space used by the segment's logs.
    pub fn stored_bytes(&self) -> u64 {
        self.last.cumulative_bytes
    }

    pub(in crate::folder) fn path(&self, kind: &str) -> PathBuf {
        self.folder.join(file_name(self.base, kind))
    }

    /// Returns the path of the log of `point`, relative to the replica's folder.
    pub(in crate::folder) fn log_name(&self, point: &RewindPoint) -> String {
        format!("{}/{}", file_name(self.base, LOGS_EXTENSION), point.tip.sequence)
    }

    /// Appends `point`, the result of applying the sealed `log` to the last rewind point. The log is hard-linked, not
    /// copied.
    pub(super) fn append(&mut self, mut point: RewindPoint, log: &Path) -> Result<(), Refusal> {
        point.cumulative_bytes = self.last.cumulative_bytes;
        if point.tip.root != self.last.tip.root {
            let link = self.folder.join(self.log_name(&point));
            durable::remove(&link)?;
            let linked = durable::step("link log").and_then(|()| fs::hard_link(log, &link));
            let file = linked.and_then(|()| fs::metadata(&link)).map_err(|error| fault("link", &link, &error))?;
            durable::sync_folder(&self.path(LOGS_EXTENSION))?;
            point.log_bytes = file.len();
            // ZFS reports the blocks of a new file only after some seconds.
            point.cumulative_bytes += file.len().max(file.blocks() * 512);
        }
        let path = self.path(RECORDS_EXTENSION);
        let file = File::options().write(true).open(&path).map_err(|error| fault("open", &path, &error))?;
        durable::step("write rewind point")
            .and_then(|()| file.write_all_at(&point.encode(), self.records * RECORD_BYTES as u64))
            .map_err(|error| fault("write", &path, &error))?;
        durable::sync(&file, &path)?;
        (self.last, self.records) = (point, self.records + 1);
        Ok(())
    }

    /// Returns the segment's records in order, with `None` for each unreadable record.
    pub(in crate::folder) fn rewind_points(&self) -> impl Iterator<Item = Option<RewindPoint>> + use<> {
        let mut file =
            File::open(self.path(RECORDS_EXTENSION)).ok().map(|file| BufReader::with_capacity(64 << 10, file));
        (0..self.records).map(move |_| {
            let mut record = [0; RECORD_BYTES];
            file.as_mut()?.read_exact(&mut record).ok().and_then(|()| RewindPoint::decode(&record))
        })
    }

    /// Opens the log of `rewind_point`.
    pub(super) fn open_log(&self, rewind_point: &RewindPoint) -> Result<ChangeSetReader, Refusal> {
        let path = self.folder.join(self.log_name(rewind_point));
        let log = ChangeSetReader::open_sealed(&path)?;
        match log.change_set() {
            Some(set) if set.tip == rewind_point.tip => Ok(log),
            _ => Err(chain::damaged_error(&path, "is the journal file of a different rewind point")),
        }
    }

    /// Verifies the log of `rewind_point` from extent `first` until `budget` is spent. Returns the extent to resume at,
    /// if any.
    pub(in crate::folder) fn verify_log(
        &self,
        rewind_point: &RewindPoint,
        first: u64,
        budget: &mut u64,
    ) -> Result<Option<u64>, Refusal> {
        let mut log = self.open_log(rewind_point)?;
        log.skip_to(first)?;
        let mut next = first;
        while *budget > 0 {
            let Some(extent) = log.next_extent()? else { return Ok(None) };
            *budget = budget.saturating_sub(extent::data_length(&extent).max(BLOCK_BYTES));
            next += 1;
        }
        Ok(Some(next))
    }

    /// Returns the sequence numbers of the rewind points whose logs are known to be damaged.
    pub fn damaged(&self) -> BTreeSet<u64> {
        serde_json::from_slice(&fs::read(self.path(DAMAGED_EXTENSION)).unwrap_or_default()).unwrap_or_default()
    }

    pub(in crate::folder) fn record_damage(&self, sequence: u64) -> Result<(), Refusal> {
        let mut damaged = self.damaged();
        if !self.path(RECORDS_EXTENSION).exists() || !damaged.insert(sequence) || damaged.len() > DAMAGED_LOGS_MAX {
            return Ok(());
        }
        durable::replace(&self.path(DAMAGED_EXTENSION), &serde_json::to_vec(&damaged).unwrap_or_default())
    }

    pub(super) fn remove(&self) -> Result<(), Refusal> {
        remove(&self.folder, self.base)
    }

    /// Prunes the segment before it expires, and records the truncation. On error, the segment is still intact.
    pub fn give_way(&self, now: UnixMillis) -> Result<(), Refusal> {
        // Record the truncation first, so that a crash cannot hide it. On full storage, retry after the deletion.
        let is_recorded = write_truncation_time(&self.folder, now).is_ok();
        durable::remove(&self.path(RECORDS_EXTENSION))?;
        remove_leftovers(&self.folder, self.base);
        if !is_recorded {
            record_truncation(&self.folder, now);
        }
        Ok(())
    }
}

/// The position at which the scrub of the rewind journal resumes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::folder) struct LogCursor {
    #[serde(rename = "tick")]
    sequence: u64,
    extent: u64,
}

impl Journal {
    /// Verifies the logs received up to time `until`, within `budget`. Returns the position to resume at, if any.
    pub(in crate::folder) fn verify_logs(
        &self,
        from: LogCursor,
        until: UnixMillis,
        budget: &mut u64,
    ) -> Result<Option<LogCursor>, Refusal> {
        for segment in self.segments.iter().filter(|segment| segment.last.tip.sequence >= from.sequence) {
            let mut follows_damage = false;
            for record in segment.rewind_points() {
                let is_cut_off = std::mem::replace(&mut follows_damage, record.is_none());
                let Some(point) = record.filter(|point| point.tip.sequence >= from.sequence && point.at <= until)
                else {
                    continue;
                };
                let number = point.tip.sequence;
                let first = if number == from.sequence { from.extent } else { 0 };
                match if point.log_bytes > 0 { segment.verify_log(&point, first, budget) } else { Ok(None) } {
                    Ok(Some(extent)) => return Ok(Some(LogCursor { sequence: number, extent })),
                    Ok(None) if !is_cut_off => {}
                    _ => segment.record_damage(number)?,
                }
            }
        }
        Ok(None)
    }
}
