//! Verifies a store when it is opened, and restores missing commits from the journal.
//!
//! | sled's content | Journal | Result |
//! |---|---|---|
//! | Matches its stamp, up to date | Any | Opens, and the journal is rewritten |
//! | Matches its stamp, but behind (power failure, truncation) | Has the later commits | The commits are replayed |
//! | Damaged | Intact | Rebuilt from the journal; the damaged files are set aside |
//! | Damaged | Damaged or missing | Fails without changing any file |
//! | Changed by an older version that writes no journal | Any | Opens as is, unless that version lost commits |
//! | Has no stamp (created by an older version) | Missing | Opens as is |

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;

use landfall_proto::id::NodeName;

use super::commit_stamp::{Changes, CommitStamp, Digest, STAMP_KEY};
use super::journal::{Journal, LoadedJournal, ReadError};
use super::sled_files::{self, LOG, OpenFailure};
use super::{FORMAT, FORMAT_KEY, NODE_KEY};
use crate::open_errors::OpenError;

/// The number of key-value pairs per batch when a store is rebuilt.
const PAIRS_PER_BATCH: usize = 1000;

/// An open store whose content is verified and durable.
pub(super) struct OpenStore {
    pub db: sled::Db,
    /// sled's log, for syncing.
    pub log: File,
    pub stamp: CommitStamp,
    pub journal: Journal,
}

/// Opens a store, using what was read from its directory before sled could modify it.
struct Opener<'a> {
    folder: &'a Path,
    journal: Option<LoadedJournal>,
    /// See [`sled_files::index_position`].
    index_position: u64,
}

/// The result of a successful verification: the store matches `stamp` once `missing` is applied.
struct Verified {
    stamp: CommitStamp,
    missing: Changes,
}

/// Opens the store of `node` in `folder`, or creates it if `is_new` is true.
pub(super) fn open(folder: &Path, node: &NodeName, is_new: bool) -> Result<OpenStore, OpenError> {
    let io_error = |error: io::Error| OpenError::Unusable { folder: folder.to_owned(), why: error.to_string() };
    let journal = LoadedJournal::read(folder).map_err(|error| match error {
        ReadError::Io(error) => io_error(error),
        ReadError::Newer(_) => {
            OpenError::OtherFormat { folder: folder.to_owned(), found: format!("{FORMAT} with a journal of {error}") }
        }
    })?;
    let opener = Opener { folder, journal, index_position: sled_files::index_position(folder).map_err(io_error)? };
    let (db, verified) = if is_new { opener.create()? } else { opener.open()? };
    opener.finish_open(db.clone(), verified, node).inspect_err(|_| sled_files::close(db))
}

impl Opener<'_> {
    fn unusable_error(&self, error: &io::Error) -> OpenError {
        OpenError::Unusable { folder: self.folder.to_owned(), why: error.to_string() }
    }

    fn damaged_error(&self, why: String) -> OpenError {
        OpenError::Damaged { folder: self.folder.to_owned(), why }
    }

    fn create(&self) -> Result<(sled::Db, Verified), OpenError> {
        let db = sled_files::open(self.folder).map_err(|failure| self.open_error(failure))?;
        Ok((db, Verified { stamp: CommitStamp::default(), missing: Changes::new() }))
    }

    /// Returns true if a version that writes no journal has opened the store since the last journal record.
    fn was_used_without_journal(&self) -> bool {
        self.journal
            .as_ref()
            .and_then(LoadedJournal::last_stamp)
            .is_some_and(|last| self.index_position > last.index_position)
    }

    fn open(&self) -> Result<(sled::Db, Verified), OpenError> {
        let content = self.journal.as_ref().and_then(LoadedJournal::replay);
        if self.was_used_without_journal() {
            tracing::info!(folder = %self.folder.display(), "the state database was last used by a different version of Landfall");
        } else if let Some(journal) = self.journal.as_ref().filter(|_| content.is_some()) {
            journal.record_opening().map_err(|error| self.unusable_error(&error))?;
        } else {
            self.verify_copy()?;
        }
        let why = match self.open_and_verify(self.folder) {
            Ok(opened) => return Ok(opened),
            Err(OpenFailure::Damage(why)) => why,
            Err(failure) => return Err(self.open_error(failure)),
        };
        match (content, self.journal.as_ref().and_then(LoadedJournal::last_stamp)) {
            (Some(content), Some(last)) if !self.was_used_without_journal() => self.restore(&content, last, &why),
            _ => Err(self.damaged_error(why)),
        }
    }

    fn open_error(&self, failure: OpenFailure) -> OpenError {
        match failure {
            OpenFailure::System(why) => OpenError::Unusable { folder: self.folder.to_owned(), why },
            OpenFailure::Damage(why) | OpenFailure::Lost(why) => self.damaged_error(why),
        }
    }

    /// Opens sled's files in `folder` and verifies their content.
    fn open_and_verify(&self, folder: &Path) -> Result<(sled::Db, Verified), OpenFailure> {
        let db = sled_files::open(folder)?;
        self.verify(&db).map(|verified| (db.clone(), verified)).inspect_err(|_| sled_files::close(db))
    }

    /// Verifies a copy of sled's files. sled modifies damaged files on opening, so this protects the originals when the
    /// journal cannot replace them.
    fn verify_copy(&self) -> Result<(), OpenError> {
        let copy = sled_files::copy(self.folder).map_err(|error| self.unusable_error(&error));
        let result = copy.and_then(|copy| self.open_and_verify(&copy).map_err(|failure| self.open_error(failure)));
        let result = result.map(|(db, _)| sled_files::close(db));
        sled_files::remove_copy(self.folder).map_err(|error| self.unusable_error(&error))?;
        result
    }

    fn verify(&self, db: &sled::Db) -> Result<Verified, OpenFailure> {
        let db_handle = db.clone();
        let (digest, stamp) = sled_files::catch_panic(move || compute_digest(&db_handle))?;
        let last = self.journal.as_ref().and_then(LoadedJournal::last_stamp);
        let accept = |stamp: Option<CommitStamp>| {
            let number = stamp.map_or(0, |stamp| stamp.number).max(last.map_or(0, |last| last.number));
            Ok(Verified { stamp: CommitStamp { number, digest, index_position: 0 }, missing: Changes::new() })
        };
        let damage_error = |why: &str| Err(OpenFailure::Damage(why.to_owned()));
        match (stamp, last) {
            (Some(stored), Some(last)) if self.was_used_without_journal() && stored.number + 1 >= last.number => {
                accept(stamp)
            }
            _ if self.was_used_without_journal() => {
                damage_error("a different version of Landfall wrote to the database after it was damaged")
            }
            (None, None) if self.journal.is_none() => accept(None),
            (Some(stamp), None) if self.journal.is_none() && self.index_position > stamp.index_position => {
                accept(Some(stamp))
            }
            (Some(stored), last) if stored.digest == digest => {
                let Some(last) = last.filter(|last| last.number > stored.number) else { return accept(stamp) };
                match self.commits_since(db, &stored, &last) {
                    Some(missing) => {
                        // A power failure loses at most one commit, which was unacknowledged. Losing more means damage.
                        if last.number > stored.number + 1 {
                            self.log_restored("the latest commits were missing");
                        }
                        Ok(Verified { stamp: last, missing })
                    }
                    None => damage_error("committed changes are missing"),
                }
            }
            // A power failure tears at most one journal record.
            (Some(stored), Some(last)) if stored.number > last.number + 1 => {
                Err(OpenFailure::Lost("the database is damaged, and its journal is truncated".to_owned()))
            }
            _ => damage_error("some committed data is missing or damaged"),
        }
    }

    /// Returns the journaled changes that take `db` from stamp `stored` to stamp `last`, if their digest matches.
    fn commits_since(&self, db: &sled::Db, stored: &CommitStamp, last: &CommitStamp) -> Option<Changes> {
        let missing = self.journal.as_ref()?.changes_since(stored.number)?;
        let mut digest = stored.digest;
        update_digest(&mut digest, db, &missing).ok()?;
        (digest == last.digest).then_some(missing)
    }

    /// Rebuilds the store from the journal's `content`, whose stamp is `last`.
    fn restore(
        &self,
        content: &BTreeMap<Vec<u8>, Vec<u8>>,
        last: CommitStamp,
        why: &str,
    ) -> Result<(sled::Db, Verified), OpenError> {
        let aside = sled_files::set_aside(self.folder, last.number).map_err(|error| self.unusable_error(&error))?;
        let db = sled_files::open(self.folder).map_err(|failure| self.open_error(failure))?;
        let write_content = || -> sled::Result<()> {
            let pairs: Vec<_> = content.iter().collect();
            for pairs in pairs.chunks(PAIRS_PER_BATCH) {
                let mut batch = sled::Batch::default();
                pairs.iter().for_each(|(key, value)| batch.insert(key.as_slice(), value.as_slice()));
                db.apply_batch(batch)?;
            }
            Ok(())
        };
        if let Err(error) = write_content() {
            sled_files::close(db);
            return Err(self.damaged_error(error.to_string()));
        }
        self.log_restored(&format!("{why}; the damaged files are in {}", aside.display()));
        Ok((db, Verified { stamp: last, missing: Changes::new() }))
    }

    fn log_restored(&self, why: &str) {
        tracing::warn!(
            folder = %self.folder.display(), %why,
            "the store was damaged and has been restored from its journal: nothing is lost; check the disk"
        );
    }

    /// Checks that the store belongs to `node`, applies missing commits, syncs, and starts a new journal.
    fn finish_open(&self, db: sled::Db, verified: Verified, node: &NodeName) -> Result<OpenStore, OpenError> {
        let io_error = |error: io::Error| self.unusable_error(&error);
        let write_error = |error: sled::Error| self.damaged_error(error.to_string());
        let Verified { mut stamp, missing: mut changes } = verified;
        let owner_changes = self.check_owner(&db, node)?;
        update_digest(&mut stamp.digest, &db, &owner_changes).map_err(write_error)?;
        changes.extend(owner_changes);
        stamp.number += 1;
        stamp.index_position = sled_files::index_position(self.folder).map_err(io_error)?;
        commit(&db, &changes, &stamp).map_err(write_error)?;
        db.flush().map_err(write_error)?;
        let log = File::open(self.folder.join(LOG)).map_err(io_error)?;
        log.sync_all().map_err(io_error)?;
        sled_files::sync_folder(self.folder).map_err(io_error)?;
        let journal = rewrite_journal(self.folder, &db, &stamp).map_err(io_error)?;
        Ok(OpenStore { db, log, stamp, journal })
    }

    /// Fails if the store has another format or node name. For a new store, returns the changes that record both.
    fn check_owner(&self, db: &sled::Db, node: &NodeName) -> Result<Changes, OpenError> {
        let folder = self.folder.to_owned();
        let read = |key| db.get(key).map_err(|error: sled::Error| self.damaged_error(error.to_string()));
        match (read(FORMAT_KEY)?, read(NODE_KEY)?) {
            // An interrupted creation also leaves an empty store, which never acknowledged a commit.
            (None, None) if db.is_empty() => Ok(Changes::from([
                (FORMAT_KEY.to_vec(), Some(FORMAT.to_be_bytes().to_vec())),
                (NODE_KEY.to_vec(), Some(node.as_str().as_bytes().to_vec())),
            ])),
            (Some(format), Some(owner)) if *format == FORMAT.to_be_bytes() => {
                if *owner == *node.as_str().as_bytes() {
                    return Ok(Changes::new());
                }
                let owner = String::from_utf8_lossy(&owner).into_owned();
                Err(OpenError::OtherNode { folder, owner, node: node.clone() })
            }
            (format, _) => {
                let number = format.as_deref().and_then(|bytes| Some(u32::from_be_bytes(bytes.try_into().ok()?)));
                let found = number.map_or("of no known kind".to_owned(), |number| number.to_string());
                Err(OpenError::OtherFormat { folder, found })
            }
        }
    }
}

/// Computes the digest of `db`, and returns it with the stamp stored in `db`.
fn compute_digest(db: &sled::Db) -> sled::Result<(Digest, Option<CommitStamp>)> {
    let (mut digest, mut stamp) = (Digest::default(), None);
    for pair in db.iter() {
        let (key, value) = pair?;
        if *key == *STAMP_KEY {
            stamp = CommitStamp::decode(&value);
        } else {
            digest.add(&key, &value);
        }
    }
    Ok((digest, stamp))
}

/// Updates `digest`, the current digest of `db`, to its value after `changes`. Does not modify `db`.
pub(super) fn update_digest(digest: &mut Digest, db: &sled::Db, changes: &Changes) -> sled::Result<()> {
    for (key, value) in changes {
        if let Some(before) = db.get(key)? {
            digest.remove(key, &before);
        }
        if let Some(value) = value {
            digest.add(key, value);
        }
    }
    Ok(())
}

/// Atomically writes `changes` and the resulting `stamp` to `db`.
pub(super) fn commit(db: &sled::Db, changes: &Changes, stamp: &CommitStamp) -> sled::Result<()> {
    let mut batch = sled::Batch::default();
    for (key, value) in changes {
        match value {
            Some(value) => batch.insert(key.as_slice(), value.as_slice()),
            None => batch.remove(key.as_slice()),
        }
    }
    batch.insert(STAMP_KEY, &stamp.encode());
    db.apply_batch(batch)
}

/// Replaces the journal in `folder` with a base copy of `db`, whose stamp is `stamp`.
pub(super) fn rewrite_journal(folder: &Path, db: &sled::Db, stamp: &CommitStamp) -> io::Result<Journal> {
    let pairs = db.iter().filter(|pair| !matches!(pair, Ok((key, _)) if **key == *STAMP_KEY));
    let pairs = pairs.map(|pair| match pair {
        Ok((key, value)) => Ok((key.to_vec(), value.to_vec())),
        Err(error) => Err(io::Error::other(error)),
    });
    Journal::create(folder, stamp, pairs)
}
