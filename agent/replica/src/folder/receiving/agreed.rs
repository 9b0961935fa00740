//! Keeps the copies of a replica consistent: exposes the staged change set, which may have been acknowledged, and
//! reconciles a second copy with the replica host.

use std::path::PathBuf;

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Epoch};
use landfall_proto::message::data::{ChangeSet, Tip};
use landfall_proto::planted::{self, Bug};
use landfall_proto::refusal::Class;

use crate::codes;
use crate::folder::intake::Staging;
use crate::folder::layout::{Pulse, STAGED};
use crate::folder::manifest::PointEntry;
use crate::folder::store::{Epochs, ReplicaStore};

/// A fully staged change set, and the log from which its extents can be read.
#[derive(Clone, Debug)]
pub struct StagedLog {
    /// The change set.
    pub set: ChangeSet,
    /// The number of extents in the log.
    pub extents: u64,
    /// The path of the sealed redo log.
    pub path: PathBuf,
}

impl ReplicaStore {
    /// Returns the change set that is durably staged but not yet being applied. It may have been acknowledged.
    pub fn staged_log(&self) -> Option<StagedLog> {
        let staging = self.intake.staging.as_ref().filter(|staging| staging.is_complete())?;
        let path = self.layout().path(STAGED);
        Some(StagedLog { set: staging.set.clone(), extents: staging.staged().extents, path })
    }

    /// Returns the tip of the fully staged change set or batch, and how much data it changes, without trimmed ranges and
    /// added disks. Returns `None` during initial replication, and if an earlier process staged it.
    pub fn staged_change(&self) -> Option<(Tip, u64)> {
        let set = &self.intake.staging.as_ref().filter(|staging| staging.is_complete())?.set;
        let newest = self.core.manifest.newest()?;
        let sizes = set.disks.iter().zip(&self.intake.digest.as_ref()?.disk_data_bytes);
        let of_known_disks = sizes.filter(|((disk, _), _)| {
            newest.disk(&disk.target).is_some_and(|old| old.bytes <= disk.bytes)
                || self.intake.renamed_disks.contains_key(&disk.target)
        });
        Some((set.tip, of_known_disks.map(|(_, bytes)| *bytes).sum()))
    }

    /// Returns the original header of the change set that produces `tip`, if its staging has started.
    pub fn begun(&self, tip: Tip) -> Option<&ChangeSet> {
        self.intake.staging.as_ref().map(|staging| &staging.set).filter(|set| set.tip == tip)
    }

    /// Combines the newest known sender with the given `assignment` epoch. Returns `None` if no sender is known.
    pub fn epochs_at(&self, assignment: Epoch) -> Option<Epochs> {
        let seen = self.manifest().senders.last()?;
        Some(Epochs { assignment, cluster: seen.cluster, sender: seen.epoch })
    }

    /// Returns the progress counter of long operations, which tells a waiting sender that the store is not hung.
    pub fn pulse(&self) -> &Pulse {
        &self.layout().pulse
    }

    /// Returns true if a reader has frozen the replica against new points.
    pub fn is_frozen(&self) -> bool {
        self.core.shared.is_frozen()
    }

    /// Cancels all freezes. Copies in progress may then lack the newest point.
    pub fn thaw(&self) {
        self.core.shared.thaw();
    }

    /// Durably records the current assignment and sender epochs. Older epochs are rejected from now on.
    pub fn take_up(&mut self, epochs: &Epochs) -> Result<(), Refusal> {
        self.check_epochs(epochs)?;
        let before = self.core.manifest.clone();
        self.core.manifest.epoch = epochs.assignment;
        self.core.manifest.see(epochs.cluster, epochs.sender);
        self.core.save_changes(before)
    }

    /// Reconciles this copy with the replica host's `epochs`, its `newest` point and its fully `staged` change set.
    ///
    /// A change set staged here is committed if it produces `newest`, and kept if it is `staged`. Any other complete
    /// part (batch) is committed too. Everything else was never acknowledged and is dropped.
    ///
    /// Returns this copy's newest point and staged change set afterwards.
    pub fn agree(
        &mut self,
        epochs: &Epochs,
        newest: Tip,
        staged: Option<Tip>,
    ) -> Result<(Option<Tip>, Option<Tip>), Refusal> {
        self.take_up(epochs)?;
        let local_staged =
            self.intake.staging.as_ref().filter(|staging| staging.is_complete()).map(|staging| staging.set.tip);
        // A part is not a recovery point, so it can be committed without the replica host's confirmation.
        if self.intake.applying.is_some()
            || local_staged.is_some_and(|local_staged| {
                local_staged == newest || (local_staged.is_part() && Some(local_staged) != staged)
            })
        {
            self.commit()?;
        } else if self.intake.staging.is_some()
            && (local_staged.is_none() || local_staged != staged || planted::is(Bug::AgreedSetDropped))
        {
            self.drop_staged()?;
        }
        let local_staged = self.intake.staging.as_ref().map(Staging::staged).map(|staged| staged.tip);
        // Report the point even if it failed verification: a change set based on it is rejected, and a resync follows.
        Ok((self.manifest().newest().map(PointEntry::tip), local_staged))
    }

    /// Commits the fully staged change set, which must produce `tip`. Succeeds if it is already committed.
    pub fn apply(&mut self, tip: Tip) -> Result<(), Refusal> {
        if self.intake.applying.is_none() && self.core.top_entry().is_some_and(|point| point.tip() == tip) {
            return Ok(());
        }
        let staged = self.staged_log().map(|log| log.set.tip);
        if staged != Some(tip) && self.intake.applying.as_ref().map(|set| set.tip) != Some(tip) {
            let message = format!("this host has not received the changes for recovery point {}", tip.sequence);
            return Err(
                Refusal::new(Class::Refused, codes::NOTHING_STAGED, message).remedy("send the change set again")
            );
        }
        self.commit().map(drop)
    }

    /// Returns true if the disk had a different name at the newest point.
    pub fn is_renamed(&self, target: &DiskTarget) -> bool {
        self.intake.renamed_disks.contains_key(target)
    }
}
