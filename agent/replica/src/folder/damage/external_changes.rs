//! Detects changes that other programs made to a replica's files, before new data is applied on top.
//!
//! Between change sets, every file of a point is read-only, and the store keeps a *stamp* of each: its size, inode and
//! timestamps. If a stamp has changed, the newest point is verified. If it no longer matches its hashes, it is marked
//! as *doubted*, and the next change set must be a resync. Older points are marked as suspect, to be verified
//! soon.
//!
//! A crash can lose the stamps of the store's own last writes. Reading terabytes then would delay a failover by hours,
//! so changes that the store may have made itself only mark the points as suspect.

use landfall_proto::Refusal;

use super::proofs::Proof;
use crate::folder::chains::chain;
use crate::folder::layout::LOGS;
use crate::folder::manifest::PointEntry;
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
        if self.rewriting {
            return Ok(());
        }
        let before = self.proofs.clone();
        // On error, restore the old stamps, so that the files still count as changed next time.
        self.verify_changed_files().inspect_err(|_| self.proofs = before)
    }

    /// Marks the points as suspect whose files an interrupted commit, fold or merge may have changed, and accepts those
    /// changes. Call when the store is opened. Reads no disk data.
    pub(in crate::folder) fn accept_interrupted_work(&mut self) -> Result<(), Refusal> {
        if self.rewriting {
            return Ok(());
        }
        let layout = self.layout().clone();
        let chains = |point: &PointEntry| -> Vec<Vec<String>> {
            point.disks.iter().filter_map(|disk| chain::chain(&layout, &disk.file).ok()).collect()
        };
        // A merge writes to the base below the oldest point's overlays, and a commit may reserve space in a base.
        let is_applying = LOGS.iter().any(|log| layout.path(log).exists());
        let oldest = self.manifest.points.first().map(chains).unwrap_or_default();
        let written = oldest.into_iter().filter(|names| names.len() > 1 || is_applying);
        let bases: Vec<String> = written.filter_map(|mut names| names.pop()).collect();
        let accepted = self.proofs.accept_own_writes(&layout, &self.manifest, &bases)?;
        if accepted.is_empty() {
            return Ok(());
        }
        for point in &self.manifest.points {
            if chains(point).iter().flatten().any(|name| accepted.contains(name)) {
                self.proofs.of_mut(point).suspect = true;
            }
        }
        self.proofs.save_lightly(&layout)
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
                assert!(!has_read, "keeping {keep}, step {step}");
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
    fn a_file_that_changed_while_the_store_was_closed_is_verified_at_once_or_soon() {
        let (_folder, mut primary, store) = setup(&[200_000], 1);
        let base = store.folder().join(&store.manifest().points[0].disks[0].file);
        File::open(&base).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let (mut store, has_read) = reopen(store);
        assert!(has_read, "modified in place");

        primary.stays_every = u64::MAX;
        primary.disks[0].1[0] ^= 1;
        primary.replicate(&mut store).unwrap();
        let overlay = store.folder().join(&store.manifest().points[1].disks[0].file);
        fs::copy(&overlay, base.with_extension("copy")).unwrap();
        fs::rename(base.with_extension("copy"), overlay).unwrap();
        let (mut store, has_read) = reopen(store);
        assert_eq!((has_read, store.suspects()), (false, vec![2]), "replaced, as by a fold");
        primary.replicate(&mut store).unwrap();
        assert_eq!(store.suspects(), [3], "the point that has absorbed it");
        store.set_recovery_points(0).unwrap();
        primary.disks[0].1[0] ^= 1;
        primary.replicate(&mut store).unwrap();
        assert_eq!(store.suspects(), [4], "the point that has overwritten it");
    }
}
