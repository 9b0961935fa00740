//! Admits senders, and tells them what the replica has and whether it can accept data.

use landfall_proto::message::control::Point;
use landfall_proto::message::data::Staged;
use landfall_proto::model::DiskSpec;
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Code, Refusal};

use crate::codes;
use crate::folder::chains::chain;
use crate::folder::intake::Staging;
use crate::folder::layout::APPLYING;
use crate::folder::manifest::{self, LAYERS_MAX, PointEntry, SenderSeen};
use crate::folder::store::{Epochs, ReplicaState, ReplicaStore};
use crate::image::tree;

impl ReplicaStore {
    /// Returns the replica's newest point and staging state.
    pub fn state(&self) -> ReplicaState {
        let newest = self.core.top_entry().filter(|_| !self.core.is_top_doubted()).map(PointEntry::tip);
        let staged = self.intake.staging.as_ref().map(Staging::staged);
        let applied = self.intake.applying.as_ref().map(|applying| Staged { tip: applying.tip, extents: 0 });
        ReplicaState {
            comparable: newest.is_none() && (self.core.manifest.doubted || self.has_filling()),
            staged_whole: self.intake.applying.is_some()
                || self.intake.staging.as_ref().is_some_and(Staging::is_complete),
            newest,
            staged: staged.or(applied),
        }
    }

    fn has_filling(&self) -> bool {
        self.core.manifest.filling.iter().any(|disk| self.layout().filling(&disk.target).exists())
    }

    /// Admits a replication session unless its epochs are outdated. Durably records the epochs, the `disks` if the
    /// replica has no point yet, and the `remote` points (those on other nodes) that are newer than any here.
    pub fn admit(&mut self, epochs: &Epochs, disks: &[DiskSpec], remote: &[Point]) -> Result<ReplicaState, Refusal> {
        tree::check_disks(disks)?;
        self.check_epochs(epochs)?;
        self.drop_unusable_parts(disks)?;
        self.intake.session_disks = disks.to_vec();
        let before = self.core.manifest.clone();
        self.core.manifest.epoch = epochs.assignment;
        self.core.manifest.see(epochs.cluster, epochs.sender);
        let is_staged =
            self.intake.applying.is_some() || self.intake.staging.as_ref().is_some_and(Staging::is_complete);
        if self.core.top_entry().is_none() && !is_staged && self.core.manifest.filling != disks {
            self.drop_staged()?;
            self.set_filling_disks(disks)?;
        }
        self.intake.track_disk_renames(&self.core, disks)?;
        self.intake.is_session_stale = false;
        self.core.record_remote_points(remote);
        self.core.save_changes(before)?;
        Ok(self.state())
    }

    /// Fails if the assignment or sender epoch is older than the highest seen, or if the folder was replaced.
    pub(super) fn check_epochs(&self, epochs: &Epochs) -> Result<(), Refusal> {
        self.core.identity.ensure_unchanged()?;
        let stale_error = |code, field, what: &str, received: String, highest: String| {
            let message = format!("the request is out of date because the {what} {received} is older than {highest}");
            Refusal::new(Class::Refused, code, message).field(field)
        };
        if epochs.assignment < self.core.manifest.epoch && !planted::is(Bug::OldAssignmentTaken) {
            let (received, highest) = (epochs.assignment.to_string(), self.core.manifest.epoch.to_string());
            return Err(stale_error(Code::StaleEpoch.word(), "epoch", "assignment epoch", received, highest)
                .remedy("run `landfall vm locate` at the replica site to see which host now receives the replica"));
        }
        let highest = self.core.manifest.seen_of(&epochs.cluster);
        if epochs.sender < highest && !planted::is(Bug::OldSenderTaken) {
            let (received, highest) = (epochs.sender.to_string(), highest.to_string());
            return Err(stale_error(codes::STALE_SENDER, "sender_epoch", "sender epoch", received, highest)
                .remedy("run `landfall vm show` at the primary site to see which host now replicates the VM"));
        }
        Ok(())
    }

    /// Fails unless `epochs` belong to the currently admitted session.
    pub fn check_session(&self, epochs: &Epochs) -> Result<(), Refusal> {
        self.check_epochs(epochs)?;
        let sender = SenderSeen { cluster: epochs.cluster, epoch: epochs.sender };
        if !self.intake.is_session_stale
            && epochs.assignment == self.core.manifest.epoch
            && self.core.manifest.senders.last() == Some(&sender)
        {
            return Ok(());
        }
        Err(Refusal::new(
            Class::Refused,
            codes::NOT_ADMITTED,
            "this replication connection was replaced or never accepted, so the sending host must reconnect",
        ))
    }

    /// Fails if the replica cannot accept new data: it is frozen, has an unapplied log or cannot hold another point.
    pub(in crate::folder) fn ensure_writable(&mut self) -> Result<(), Refusal> {
        let applying = self.layout().path(APPLYING);
        if self.intake.applying.is_none() && applying.exists() {
            // The unapplied log may have been acknowledged, so nothing may replace it.
            return Err(self
                .intake
                .fault
                .clone()
                .unwrap_or_else(|| manifest::bad(&applying, "was not applied and is blocking new changes")));
        }
        self.core.ensure_not_frozen()?;
        if self.intake.staging.is_none() {
            // A disk error may have interrupted this when the change set was dropped.
            self.intake.direct.undo(self.core.layout())?;
        }
        let points_max = self.core.shared.points_max();
        if self.core.manifest.points.len() >= points_max {
            return Err(Refusal::new(
                Class::Failed,
                codes::TOO_MANY_POINTS,
                format!("the replica has reached the limit of {points_max} recovery points, and none can be pruned"),
            )
            .remedy("stop the exports, copies and test failovers that are using old recovery points"));
        }
        // A broken chain cannot take an overlay. Report that before any data is sent.
        self.check_chain_depth().inspect_err(|refusal| self.verifier.suspect_points_on_damage(&self.core, refusal))
    }

    /// Fails if no overlay can be added to the newest point because a chain is broken or too deep.
    fn check_chain_depth(&self) -> Result<(), Refusal> {
        for disk in self.core.top_entry().iter().flat_map(|point| &point.disks) {
            let depth = chain::chain(self.layout(), &disk.file)?.len();
            if depth >= LAYERS_MAX {
                let message = format!(
                    "the replica of disk {} has reached the backing chain limit, with {depth} overlays",
                    disk.target
                );
                return Err(Refusal::new(Class::Failed, codes::TOO_MANY_POINTS, message)
                    .remedy("run `landfall vm show` to see why older recovery points are not being merged"));
            }
        }
        Ok(())
    }
}
