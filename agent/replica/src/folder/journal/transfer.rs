//! Transfers the rewind journal as part of a replica copy.
//!
//! The listing includes each segment's record file, and the records name the logs to fetch. The journal is not pinned:
//! a file deleted during the copy reads as zeroes, and its segment is absent from the next listing.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::rewind_point::RECORD_BYTES;
use super::segment::{self, RECORDS_EXTENSION};
use super::{Journal, TRUNCATION_FILE};

/// Returns true if `name` is the path of a journal log, relative to the replica's folder.
pub(in crate::folder) fn is_log(name: &str) -> bool {
    let is_valid =
        |(segment, point): (&str, &str)| segment::parse_base(segment).is_some() && point.parse::<u64>().is_ok();
    name.split_once('/').is_some_and(is_valid)
}

/// Returns true if `name` is journal metadata: a segment's records or the time of the last truncation.
pub(in crate::folder) fn is_journal_metadata(name: &str) -> bool {
    name == TRUNCATION_FILE || segment::parse_base(name).is_some()
}

/// Reads a journal file into `piece`. Errors are only logged.
pub(in crate::folder) fn read_best_effort(path: &Path, offset: u64, piece: &mut [u8]) {
    if let Err(error) = File::open(path).and_then(|file| file.read_exact_at(piece, offset)) {
        tracing::info!(path = %path.display(), %error, "skipped an unreadable part of the rewind journal while copying the replica");
    }
}

impl Journal {
    /// Returns the names and sizes of the journal's metadata files.
    pub(in crate::folder) fn metadata_files(&self) -> impl Iterator<Item = (String, u64)> {
        let truncation_file = self.cut_at().and_then(|_| fs::metadata(self.folder.join(TRUNCATION_FILE)).ok());
        let segments = self.segments.iter().map(|segment| {
            (segment::file_name(segment.base, RECORDS_EXTENSION), segment.records * RECORD_BYTES as u64)
        });
        segments.chain(truncation_file.map(|file| (TRUNCATION_FILE.to_owned(), file.len())))
    }
}
