//! Detects changes that other programs made to a replica's files, before new data is applied on top.
//!
//! Between change sets, every file of a point is read-only, and the store keeps a *stamp* of each: its size, inode and
//! timestamps. If a stamp has changed, the newest point is verified. If it no longer matches its hashes, it is marked
//! as *doubted*, and the next change set must be a resync. Older points are marked as suspect, to be verified
//! soon.
//!
//! A crash can lose the stamps of the store's own last writes. Reading terabytes then would delay a failover by hours.
//! The store therefore announces each change to an existing file, and takes a file without a stamp for one of its own.

use landfall_proto::Refusal;

use crate::folder::chains::chain;
use crate::folder::store::ReplicaStore;

impl ReplicaStore {
    /// Checks whether another program changed the files of a point, and if so blocks while it verifies the newest
    /// point. [`ReplicaStore::doubt`] reports any mismatch.
    pub(in crate::folder) fn detect_external_changes(&mut self) -> Result<(), Refusal> {
        self.core.identity.ensure_unchanged()?;
        if self.intake.rewriting {
            return Ok(());
        }
        let before = self.verifier.proofs.clone();
        // On error, restore the old stamps, so that the files still count as changed next time.
        self.verify_changed_files().inspect_err(|_| self.verifier.proofs = before)
    }

    /// Accepts the changes of a commit, fold or merge that a crash has interrupted. Call when the store is opened.
    pub(in crate::folder) fn accept_interrupted_work(&mut self) -> Result<(), Refusal> {
        let layout = self.layout().clone();
        if !self.intake.rewriting && self.verifier.proofs.accept_own_writes(&layout, &self.core.manifest)? {
            self.verifier.proofs.save_lightly(&layout)?;
        }
        Ok(())
    }

    fn verify_changed_files(&mut self) -> Result<(), Refusal> {
        self.branches.accept_relabeling(&self.core, &mut self.verifier);
        let layout = self.layout().clone();
        let changed = self.verifier.proofs.stamp(&layout, &self.core.manifest)?;
        if changed.is_empty() {
            return Ok(());
        }
        let newest = self.core.manifest.newest().cloned();
        for point in self.core.manifest.points.clone() {
            for disk in &point.disks {
                // A point with a broken chain is verified, then fixed like other damage by `ReplicaStore::repair`.
                let Ok(files) = chain::chain(&layout, &disk.file) else {
                    self.verifier.proofs.of_mut(&point).suspect = true;
                    continue;
                };
                let Some(name) = files.iter().find(|name| changed.contains(name)) else { continue };
                if newest.as_ref() != Some(&point) {
                    self.verifier.proofs.of_mut(&point).suspect = true;
                } else if !self.core.manifest.doubted && self.rebuild_index(disk)? != disk.root {
                    let message = format!(
                        "another program modified the replica file {name}, so disk {} no longer matches recovery \
                         point {}",
                        disk.target, point.sequence
                    );
                    tracing::error!(vm = %self.core.manifest.vm, "{message}");
                    self.verifier.doubt = Some(message);
                    self.verifier.proofs.of_mut(&point).suspect = true;
                }
            }
        }
        self.verifier.proofs.save_lightly(&layout)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::SystemTime;

    use super::*;
    use crate::folder::test_primary::{VM, check_points, set_modified, setup, stage};
    use crate::image::durable::faults;

    /// Reopens the store, and returns whether that read a whole disk.
    fn reopen(store: ReplicaStore) -> (ReplicaStore, bool) {
        let folder = store.folder().to_owned();
        drop(store);
        faults::fail_from(None, 0);
        let store = ReplicaStore::open(&folder, VM).unwrap();
        (store, faults::names().contains(&"create index.tmp".to_owned()))
    }

    #[test]
    fn crash_while_applying_a_change_set_does_not_force_whole_disk_verification_before_failover() {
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
    fn replica_file_changed_by_another_program_is_verified_when_the_replica_is_reopened() {
        let (_folder, _, store) = setup(&[200_000], 1);
        let base = store.folder().join(&store.manifest().points[0].disks[0].file);
        set_modified(&base, SystemTime::UNIX_EPOCH);
        let (store, has_read) = reopen(store);
        assert!(has_read, "modified in place");
        fs::copy(&base, base.with_extension("copy")).unwrap();
        fs::rename(base.with_extension("copy"), &base).unwrap();
        let (store, has_read) = reopen(store);
        assert!(has_read, "replaced");
        assert!(!reopen(store).1);
    }

    #[test]
    fn recovery_point_inherits_suspected_corruption_from_the_one_it_replaces() {
        let (_folder, mut primary, mut store) = setup(&[200_000], 1);
        store.set_recovery_points(0).unwrap();
        let first = store.manifest().points[0].clone();
        store.verifier.proofs.of_mut(&first).suspect = true;
        primary.disks[0].1[0] ^= 1;
        primary.replicate(&mut store).unwrap();
        assert_eq!(store.suspects(), [2]);
    }
}
