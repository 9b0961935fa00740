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

use super::journal::{Found, Journal, ReadError};
use super::proof::{Changes, Digest, PROOF_KEY, Proof};
use super::sled_files::{self, Closed, LOG};
use super::{FORMAT, FORMAT_KEY, NODE_KEY};
use crate::unopened::OpenError;

/// The number of key-value pairs per batch when a store is rebuilt.
const PAIRS_TOGETHER: usize = 1000;

/// An open store whose content is verified and durable.
pub(super) struct Opened {
    pub db: sled::Db,
    /// sled's log, for syncing.
    pub log: File,
    pub proof: Proof,
    pub journal: Journal,
}

/// Opens a store, using what was read from its directory before sled could modify it.
struct Before<'a> {
    folder: &'a Path,
    journal: Option<Found>,
    /// See [`sled_files::mark`].
    mark: u64,
}

/// The result of a successful verification: the store matches `stamp` once `missing` is applied.
struct Sound {
    proof: Proof,
    missing: Changes,
}

/// Opens the store of `node` in `folder`, or creates it if `fresh` is true.
pub(super) fn open(folder: &Path, node: &NodeName, fresh: bool) -> Result<Opened, OpenError> {
    let failed = |error: io::Error| OpenError::Unusable { folder: folder.to_owned(), why: error.to_string() };
    let journal = Found::read(folder).map_err(|error| match error {
        ReadError::Io(error) => failed(error),
        ReadError::Newer(_) => {
            OpenError::OtherFormat { folder: folder.to_owned(), found: format!("{FORMAT} with a journal of {error}") }
        }
    })?;
    let before = Before { folder, journal, mark: sled_files::mark(folder).map_err(failed)? };
    let (db, sound) = if fresh { before.create()? } else { before.open()? };
    before.settle(db.clone(), sound, node).inspect_err(|_| sled_files::close(db))
}

impl Before<'_> {
    fn failed(&self, error: &io::Error) -> OpenError {
        OpenError::Unusable { folder: self.folder.to_owned(), why: error.to_string() }
    }

    fn damaged(&self, why: String) -> OpenError {
        OpenError::Damaged { folder: self.folder.to_owned(), why }
    }

    fn create(&self) -> Result<(sled::Db, Sound), OpenError> {
        let db = sled_files::open(self.folder).map_err(|closed| self.refused(closed))?;
        Ok((db, Sound { proof: Proof::default(), missing: Changes::new() }))
    }

    /// Returns true if a version that writes no journal has opened the store since the last journal record.
    fn has_moved_on(&self) -> bool {
        self.journal.as_ref().and_then(Found::last).is_some_and(|last| self.mark > last.opened)
    }

    fn open(&self) -> Result<(sled::Db, Sound), OpenError> {
        let content = self.journal.as_ref().and_then(Found::content);
        if self.has_moved_on() {
            tracing::info!(folder = %self.folder.display(), "the state database was last used by a different version of Landfall");
        } else if let Some(journal) = self.journal.as_ref().filter(|_| content.is_some()) {
            journal.note_opening().map_err(|error| self.failed(&error))?;
        } else {
            self.try_on_a_copy()?;
        }
        let why = match self.opened(self.folder) {
            Ok(opened) => return Ok(opened),
            Err(Closed::Damage(why)) => why,
            Err(closed) => return Err(self.refused(closed)),
        };
        match (content, self.journal.as_ref().and_then(Found::last)) {
            (Some(content), Some(last)) if !self.has_moved_on() => self.restore(&content, last, &why),
            _ => Err(self.damaged(why)),
        }
    }

    fn refused(&self, closed: Closed) -> OpenError {
        match closed {
            Closed::System(why) => OpenError::Unusable { folder: self.folder.to_owned(), why },
            Closed::Damage(why) | Closed::Lost(why) => self.damaged(why),
        }
    }

    /// Opens sled's files in `folder` and verifies their content.
    fn opened(&self, folder: &Path) -> Result<(sled::Db, Sound), Closed> {
        let db = sled_files::open(folder)?;
        self.judge(&db).map(|sound| (db.clone(), sound)).inspect_err(|_| sled_files::close(db))
    }

    /// Verifies a copy of sled's files. sled modifies damaged files on opening, so this protects the originals when the
    /// journal cannot replace them.
    fn try_on_a_copy(&self) -> Result<(), OpenError> {
        let copy = sled_files::copy(self.folder).map_err(|error| self.failed(&error));
        let tried = copy.and_then(|copy| self.opened(&copy).map_err(|closed| self.refused(closed)));
        let tried = tried.map(|(db, _)| sled_files::close(db));
        sled_files::remove_copy(self.folder).map_err(|error| self.failed(&error))?;
        tried
    }

    fn judge(&self, db: &sled::Db) -> Result<Sound, Closed> {
        let read = db.clone();
        let (digest, proof) = sled_files::guarded(move || digest_of(&read))?;
        let last = self.journal.as_ref().and_then(Found::last);
        let accepted = |proof: Option<Proof>| {
            let number = proof.map_or(0, |proof| proof.number).max(last.map_or(0, |last| last.number));
            Ok(Sound { proof: Proof { number, digest, opened: 0 }, missing: Changes::new() })
        };
        let lost = |why: &str| Err(Closed::Damage(why.to_owned()));
        match (proof, last) {
            (Some(found), Some(last)) if self.has_moved_on() && found.number + 1 >= last.number => accepted(proof),
            _ if self.has_moved_on() => {
                lost("a different version of Landfall wrote to the database after it was damaged")
            }
            (None, None) if self.journal.is_none() => accepted(None),
            (Some(proof), None) if self.journal.is_none() && self.mark > proof.opened => accepted(Some(proof)),
            (Some(found), last) if found.digest == digest => {
                let Some(last) = last.filter(|last| last.number > found.number) else { return accepted(proof) };
                match self.commits_since(db, &found, &last) {
                    Some(missing) => {
                        // A power failure loses at most one commit, which was unacknowledged. Losing more means damage.
                        if last.number > found.number + 1 {
                            self.tell_restored("the latest commits were missing");
                        }
                        Ok(Sound { proof: last, missing })
                    }
                    None => lost("committed changes are missing"),
                }
            }
            // A power failure tears at most one journal record.
            (Some(found), Some(last)) if found.number > last.number + 1 => {
                Err(Closed::Lost("the database is damaged, and its journal is truncated".to_owned()))
            }
            _ => lost("some committed data is missing or damaged"),
        }
    }

    /// Returns the journaled changes that take `db` from stamp `found` to stamp `last`, if their digest matches.
    fn commits_since(&self, db: &sled::Db, found: &Proof, last: &Proof) -> Option<Changes> {
        let missing = self.journal.as_ref()?.since(found.number)?;
        let mut digest = found.digest;
        follow(&mut digest, db, &missing).ok()?;
        (digest == last.digest).then_some(missing)
    }

    /// Rebuilds the store from the journal's `content`, whose stamp is `last`.
    fn restore(
        &self,
        content: &BTreeMap<Vec<u8>, Vec<u8>>,
        last: Proof,
        why: &str,
    ) -> Result<(sled::Db, Sound), OpenError> {
        let aside = sled_files::set_aside(self.folder, last.number).map_err(|error| self.failed(&error))?;
        let db = sled_files::open(self.folder).map_err(|closed| self.refused(closed))?;
        let written = || -> sled::Result<()> {
            let pairs: Vec<_> = content.iter().collect();
            for pairs in pairs.chunks(PAIRS_TOGETHER) {
                let mut batch = sled::Batch::default();
                pairs.iter().for_each(|(key, value)| batch.insert(key.as_slice(), value.as_slice()));
                db.apply_batch(batch)?;
            }
            Ok(())
        };
        if let Err(error) = written() {
            sled_files::close(db);
            return Err(self.damaged(error.to_string()));
        }
        self.tell_restored(&format!("{why}; the damaged files are in {}", aside.display()));
        Ok((db, Sound { proof: last, missing: Changes::new() }))
    }

    fn tell_restored(&self, why: &str) {
        tracing::warn!(
            folder = %self.folder.display(), %why,
            "the store was damaged and has been restored from its journal: nothing is lost; check the disk"
        );
    }

    /// Checks that the store belongs to `node`, applies missing commits, syncs, and starts a new journal.
    fn settle(&self, db: sled::Db, sound: Sound, node: &NodeName) -> Result<Opened, OpenError> {
        let failed = |error: io::Error| self.failed(&error);
        let unwritten = |error: sled::Error| self.damaged(error.to_string());
        let Sound { mut proof, missing: mut changes } = sound;
        let owner = self.check_owner(&db, node)?;
        follow(&mut proof.digest, &db, &owner).map_err(unwritten)?;
        changes.extend(owner);
        proof.number += 1;
        proof.opened = sled_files::mark(self.folder).map_err(failed)?;
        commit(&db, &changes, &proof).map_err(unwritten)?;
        db.flush().map_err(unwritten)?;
        let log = File::open(self.folder.join(LOG)).map_err(failed)?;
        log.sync_all().map_err(failed)?;
        sled_files::sync_names(self.folder).map_err(failed)?;
        let journal = begin_journal(self.folder, &db, &proof).map_err(failed)?;
        Ok(Opened { db, log, proof, journal })
    }

    /// Fails if the store has another format or node name. For a new store, returns the changes that record both.
    fn check_owner(&self, db: &sled::Db, node: &NodeName) -> Result<Changes, OpenError> {
        let folder = self.folder.to_owned();
        let read = |key| db.get(key).map_err(|error: sled::Error| self.damaged(error.to_string()));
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
fn digest_of(db: &sled::Db) -> sled::Result<(Digest, Option<Proof>)> {
    let (mut digest, mut proof) = (Digest::default(), None);
    for pair in db.iter() {
        let (key, value) = pair?;
        if *key == *PROOF_KEY {
            proof = Proof::decode(&value);
        } else {
            digest.add(&key, &value);
        }
    }
    Ok((digest, proof))
}

/// Updates `digest`, the current digest of `db`, to its value after `changes`. Does not modify `db`.
pub(super) fn follow(digest: &mut Digest, db: &sled::Db, changes: &Changes) -> sled::Result<()> {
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
pub(super) fn commit(db: &sled::Db, changes: &Changes, proof: &Proof) -> sled::Result<()> {
    let mut batch = sled::Batch::default();
    for (key, value) in changes {
        match value {
            Some(value) => batch.insert(key.as_slice(), value.as_slice()),
            None => batch.remove(key.as_slice()),
        }
    }
    batch.insert(PROOF_KEY, &proof.encode());
    db.apply_batch(batch)
}

/// Replaces the journal in `folder` with a base copy of `db`, whose stamp is `stamp`.
pub(super) fn begin_journal(folder: &Path, db: &sled::Db, proof: &Proof) -> io::Result<Journal> {
    let pairs = db.iter().filter(|pair| !matches!(pair, Ok((key, _)) if **key == *PROOF_KEY));
    let pairs = pairs.map(|pair| match pair {
        Ok((key, value)) => Ok((key.to_vec(), value.to_vec())),
        Err(error) => Err(io::Error::other(error)),
    });
    Journal::begin(folder, proof, pairs)
}
