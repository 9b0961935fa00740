//! Detects changes that other programs made to a replica's files, before new data is applied on top.
//!
//! Between change sets, every file of a point is read-only, and the store keeps a *stamp* of each: its size, inode and
//! timestamps. If a stamp has changed, the newest point is verified. If it no longer matches its hashes, it is marked
//! as *doubted*, and the next change set must be a resync. Older points are marked as suspect, to be verified
//! soon.

use landfall_proto::Refusal;

use super::proofs::Proof;
use crate::folder::chains::chain;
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
