//! Noticing that somebody else changed a replica's files, before anything is built upon them.
//!
//! Between applications every file of a point is read-only, and this store knows how each looked when it last had to do
//! with it. One that looks otherwise is read: where the newest content is still what it should be nothing follows, else
//! it is in doubt and the next change set is compared. Older points are marked, to be read back soon.

use landfall_proto::Refusal;

use super::proofs::Proof;
use crate::folder::chains::chain;
use crate::folder::store::ReplicaStore;

impl ReplicaStore {
    /// Takes in how the files look after this store changed them. What cannot be written down is read again later.
    pub(in crate::folder) fn record_stamps(&mut self) -> Result<(), Refusal> {
        let layout = self.layout().clone();
        self.proofs.trim(&self.manifest);
        if !self.proofs.stamp(&layout, &self.manifest)?.is_empty() {
            self.proofs.save_lightly(&layout)?;
        }
        Ok(())
    }

    /// Looks whether somebody else changed the files of a point. Blocks for as long as reading the newest content takes
    /// where they did. What was found wrong is told by [`ReplicaStore::doubt`].
    pub(in crate::folder) fn check_untouched(&mut self) -> Result<(), Refusal> {
        if self.rewriting {
            return Ok(());
        }
        let before = self.proofs.clone();
        // What could not be looked at is looked at the next time: it still counts as changed.
        self.check_files().inspect_err(|_| self.proofs = before)
    }

    /// libvirt gives every file under a VM another SELinux label or owner when it starts and stops that VM. So while a
    /// test or a failover stands on the files, that alone is no reason to read them.
    pub(in crate::folder) fn accept_labels(&mut self) {
        let layout = self.layout().clone();
        if !(self.runs.is_empty() && self.branches.is_empty())
            && self.proofs.accept_labels(&layout)
            && let Err(refusal) = self.proofs.save_lightly(&layout)
        {
            tracing::warn!(vm = %self.manifest.vm, %refusal, "failed to save the verification state; the replica's files will be verified again after a restart");
        }
    }

    fn check_files(&mut self) -> Result<(), Refusal> {
        self.accept_labels();
        let layout = self.layout().clone();
        let changed = self.proofs.stamp(&layout, &self.manifest)?;
        if changed.is_empty() {
            return Ok(());
        }
        let newest = self.manifest.newest().cloned();
        for point in self.manifest.points.clone() {
            for disk in &point.disks {
                // One that cannot be followed is read back, as whatever is damaged: `ReplicaStore::repair`.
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

    /// Whether another program has changed any file of a point, or the point `sequence` is in doubt. Reads no content.
    pub fn is_touched(&mut self, sequence: u64) -> bool {
        self.accept_labels();
        let changed = self.proofs.clone().stamp(self.layout(), &self.manifest);
        self.suspects().contains(&sequence) || !changed.is_ok_and(|changed| changed.is_empty())
    }

    /// Whether a listed point has yet to be read back.
    pub fn is_unread(&self, sequence: u64) -> bool {
        let is_read = |proof: &Proof| proof.verified_at.is_some() || !proof.damage.is_empty();
        self.manifest.point(sequence).is_some_and(|point| !self.proofs.of(point).is_some_and(is_read))
    }

    /// Why the newest content is in doubt, where somebody else changed it.
    pub fn doubt(&self) -> Option<&str> {
        self.doubt.as_deref().filter(|_| self.manifest.doubted)
    }
}
