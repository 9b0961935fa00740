//! Detects changes that other programs made to a replica's files, before new data is applied on top.
//!
//! Between change sets, every file of a point is read-only, and the store keeps a *stamp* of each: its size, inode and
//! timestamps. If a stamp has changed, the newest point is verified. If it no longer matches its hashes, it is marked
//! as *doubted*, and the next change set must be a resync. Older points are marked as suspect, to be verified
//! soon.
//!
//! A crash can lose the stamps of the store's own last writes. Reading terabytes then would delay a failover by hours.
//! The store therefore announces each change to an existing file, and takes a file without a stamp for one of its own.

use landfall_proto::{Code, Refusal};

use crate::folder::chains::chain;
use crate::folder::damage::proofs::Proof;
use crate::folder::store::ReplicaStore;

impl ReplicaStore {
    /// Updates the file stamps after this store has changed files. If saving fails, the files are verified again later.
    pub(in crate::folder) fn record_stamps(&mut self) -> Result<(), Refusal> {
        let layout = self.layout().clone();
        self.proofs.trim(&self.manifest);
        if !self.proofs.stamp(&layout, &self.manifest)?.is_empty() {
            self.proofs.save_lightly(&layout)?;
        }
        Ok(())
    }

    /// Checks whether another program changed the files of a point, and if so blocks while it verifies the newest
    /// point. [`ReplicaStore::doubt`] reports any mismatch.
    pub(in crate::folder) fn detect_external_changes(&mut self) -> Result<(), Refusal> {
        self.identity.ensure_unchanged()?;
        if self.rewriting {
            return Ok(());
        }
        let before = self.proofs.clone();
        // On error, restore the old stamps, so that the files still count as changed next time.
        self.verify_changed_files().inspect_err(|_| self.proofs = before)
    }

    /// Records that this store is about to write or replace the file `name` of a point.
    pub(in crate::folder) fn announce_write(&mut self, name: &str) -> Result<(), Refusal> {
        if !self.proofs.announce_write(name) {
            return Ok(());
        }
        match self.proofs.save_lightly(self.layout()) {
            // This must not stop the merge that frees space. Without the record, a crash only costs a verification.
            Err(refusal) if Code::of(&refusal) == Some(Code::DiskFull) => Ok(()),
            saved => saved,
        }
    }

    /// Accepts the changes of a commit, fold or merge that a crash has interrupted. Call when the store is opened.
    pub(in crate::folder) fn accept_interrupted_work(&mut self) -> Result<(), Refusal> {
        let layout = self.layout().clone();
        if !self.rewriting && self.proofs.accept_own_writes(&layout, &self.manifest)? {
            self.proofs.save_lightly(&layout)?;
        }
        Ok(())
    }

    /// Accepts metadata-only changes while a test, failover or branch uses the files. libvirt changes the SELinux label
    /// or owner of a VM's whole backing chain on start and stop, which is no reason to verify it.
    pub(in crate::folder) fn accept_relabeling(&mut self) {
        let layout = self.layout().clone();
        if !(self.runs.is_empty() && self.branches.is_empty())
            && self.proofs.accept_relabeling(&layout)
            && let Err(refusal) = self.proofs.save_lightly(&layout)
        {
            tracing::warn!(vm = %self.manifest.vm, %refusal, "failed to save the verification state; the replica's files will be verified again after a restart");
        }
    }

    fn verify_changed_files(&mut self) -> Result<(), Refusal> {
        self.accept_relabeling();
        let layout = self.layout().clone();
        let changed = self.proofs.stamp(&layout, &self.manifest)?;
        if changed.is_empty() {
            return Ok(());
        }
        let newest = self.manifest.newest().cloned();
        for point in self.manifest.points.clone() {
            for disk in &point.disks {
                // A point with a broken chain is verified, then fixed like other damage by `ReplicaStore::repair`.
                let Ok(files) = chain::chain(&layout, &disk.file) else {
                    self.proofs.of_mut(&point).suspect = true;
                    continue;
                };
                let Some(name) = files.iter().find(|name| changed.contains(name)) else { continue };
                if newest.as_ref() != Some(&point) {
                    self.proofs.of_mut(&point).suspect = true;
                } else if !self.manifest.doubted && self.rebuild_index(disk)? != disk.root {
                    let message = format!(
                        "another program modified the replica file {name}, so disk {} no longer matches recovery \
                         point {}",
                        disk.target, point.sequence
                    );
                    tracing::error!(vm = %self.manifest.vm, "{message}");
                    self.doubt = Some(message);
                    self.proofs.of_mut(&point).suspect = true;
                }
            }
        }
        self.proofs.save_lightly(&layout)
    }

    /// Returns true if another program changed a file of any point, or point `sequence` is suspect. Reads no disk data.
    pub fn is_touched(&mut self, sequence: u64) -> bool {
        self.accept_relabeling();
        let changed = self.proofs.clone().stamp(self.layout(), &self.manifest);
        self.suspects().contains(&sequence) || !changed.is_ok_and(|changed| changed.is_empty())
    }

    /// Returns true if the point is listed but has not been verified yet.
    pub fn is_unread(&self, sequence: u64) -> bool {
        let was_examined = |proof: &Proof| proof.verified_at.is_some() || !proof.damage.is_empty();
        self.manifest.point(sequence).is_some_and(|point| !self.proofs.of(point).is_some_and(was_examined))
    }

    /// Returns a description of the external modification that made the newest point unreliable, if any.
    pub fn doubt(&self) -> Option<&str> {
        self.doubt.as_deref().filter(|_| self.manifest.doubted)
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::time::SystemTime;

    use super::*;
    use crate::folder::test_primary::{VM, check_points, setup, stage};
    use crate::image::durable::faults;

    /// Opens the store again, and tells whether that has read a whole disk.
    fn reopen(store: ReplicaStore) -> (ReplicaStore, bool) {
        let folder = store.folder().to_owned();
        drop(store);
        faults::fail_from(None, 0);
        let store = ReplicaStore::open(&folder, VM).unwrap();
        (store, faults::names().contains(&"create index.tmp".to_owned()))
    }

    #[test]
    fn a_crash_at_any_step_of_a_commit_does_not_make_a_failover_wait_for_a_whole_disk() {
        // An overlay with a merge, and a rewrite in place.
        for (keep, stays_every) in [(1, 1), (1, u64::MAX), (0, u64::MAX)] {
            let (_folder, mut primary, mut store) = setup(&[200_000], 2);
            store.set_recovery_points(keep).unwrap();
            for step in 0.. {
                primary.stays_every = 1;
                primary.disks[0].1[70_000] ^= 1;
                primary.replicate(&mut store).unwrap();
                primary.stays_every = stays_every;
                primary.disks[0].1[0] ^= 1;
                let (set, extents) = primary.next_set(store.state().newest);
                stage(&mut store, &set, &extents).unwrap();
                faults::fail_from(Some(step), 5);
                let is_done = store.commit().is_ok() && store.fault().is_none();
                let has_read;
                (store, has_read) = reopen(store);
                let newest = store.manifest().newest().unwrap().sequence;
                assert!(!has_read && !store.is_touched(newest), "keeping {keep}, step {step}");
                if store.state().staged_whole {
                    store.commit().unwrap();
                }
                check_points(&store, &primary.history);
                if is_done {
                    break;
                }
            }
        }
    }

    #[test]
    fn a_file_that_another_program_changed_while_the_store_was_closed_is_verified() {
        let (_folder, _, store) = setup(&[200_000], 1);
        let base = store.folder().join(&store.manifest().points[0].disks[0].file);
        File::open(&base).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let (store, has_read) = reopen(store);
        assert!(has_read, "modified in place");
        fs::copy(&base, base.with_extension("copy")).unwrap();
        fs::rename(base.with_extension("copy"), &base).unwrap();
        let (store, has_read) = reopen(store);
        assert!(has_read, "replaced");
        assert!(!reopen(store).1);
    }

    #[test]
    fn a_suspect_point_passes_its_mark_to_the_point_that_replaces_it() {
        let (_folder, mut primary, mut store) = setup(&[200_000], 1);
        store.set_recovery_points(0).unwrap();
        let first = store.manifest().points[0].clone();
        store.proofs.of_mut(&first).suspect = true;
        primary.disks[0].1[0] ^= 1;
        primary.replicate(&mut store).unwrap();
        assert_eq!(store.suspects(), [2]);
    }
}
