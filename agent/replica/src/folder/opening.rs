//! Opens a store, which completes the work that a crash interrupted, and destroys it.

use std::path::Path;
use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::refusal::Class;

use super::branches::{Branches, branch, instance};
use super::core::Core;
use super::damage::Verifier;
use super::identity::FolderIdentity;
use super::intake::direct::DirectWrites;
use super::intake::{Intake, Staging};
use super::journal::recording::{Recorder, reconcile_journal};
use super::layout::APPLYING;
use super::merging::MergeQueue;
use super::open_check::{check_acknowledged, list_folder, make_folder};
use super::pins::{Nothing, Wants};
use super::store::ReplicaStore;
use super::{leftover, manifest, replacement};
use crate::codes;
use crate::image::change_set::ChangeSetReader;
use crate::image::durable;

impl ReplicaStore {
    /// Opens or creates the replica of `vm` in `folder`, and completes any interrupted commit and retention. Staged
    /// data remains staged. If the commit fails, as on a full disk, the store still opens: see [`ReplicaStore::fault`].
    pub fn open(folder: &Path, vm: VmId) -> Result<Self, Refusal> {
        Self::open_wanted(folder, vm, Arc::new(Nothing))
    }

    /// Like [`ReplicaStore::open`], but keeps the points that `wants` holds.
    pub fn open_wanted(folder: &Path, vm: VmId, wants: Arc<dyn Wants>) -> Result<Self, Refusal> {
        replacement::settle(folder, vm)?;
        make_folder(folder)?;
        // The folder must be durable before any data is acknowledged, even if the caller created it.
        durable::sync_folder(durable::folder_of(folder))?;
        let core = Core::open(folder, vm, wants)?;
        let mut store = Self {
            intake: Intake { disks_at_once: 1, ..Intake::default() },
            branches: Branches::default(),
            verifier: Verifier::load(core.layout())?,
            merge_queue: MergeQueue::default(),
            recorder: Recorder::default(),
            core,
        };
        store.recover()?;
        Ok(store)
    }

    /// Like [`ReplicaStore::open_wanted`], for a replica that has acknowledged data. See [`check_acknowledged`].
    pub fn open_acknowledged(folder: &Path, vm: VmId, wants: Arc<dyn Wants>) -> Result<Self, Refusal> {
        replacement::settle(folder, vm)?;
        check_acknowledged(folder)?;
        Self::open_wanted(folder, vm, wants)
    }

    fn recover(&mut self) -> Result<(), Refusal> {
        let layout = self.core.shared.layout.clone();
        for name in list_folder(&layout)? {
            if name.ends_with(durable::TEMPORARY) {
                durable::remove(&layout.path(&name))?;
            }
        }
        // Load runs before retention: a run may need a point that has otherwise expired.
        self.branches.runs = instance::load_instances(&self.core.shared)?;
        self.branches.saved = branch::load_branches(&self.core.shared)?;
        reconcile_journal(&self.core)?;
        Staging::resume_commit(&layout, &self.core.manifest)?;
        self.intake.recover_rewrite(&self.core)?;
        self.intake.direct = DirectWrites::load(&self.core)?;
        self.core.load_parts();
        // Check for external changes before applying anything on top of the files.
        if let Err(refusal) = self.accept_interrupted_work().and_then(|()| self.detect_external_changes()) {
            self.intake.fault = Some(refusal);
        }
        let applying = layout.path(APPLYING);
        if applying.exists() {
            // The log was complete and synced before it was renamed, so a read error means damage, not a crash.
            match ChangeSetReader::open(&applying).map(|reader| reader.change_set().cloned()) {
                Ok(Some(set)) => self.intake.applying = Some(set),
                Ok(None) => self.intake.fault = Some(manifest::bad(&applying, "does not identify its recovery point")),
                Err(refusal) => self.intake.fault = Some(refusal),
            }
        }
        if self.intake.applying.is_some()
            && let Err(refusal) = self.complete_commit()
            && self.intake.applying.is_some()
        {
            self.intake.fault = Some(refusal);
        }
        if let Err(refusal) = self.intake.recover_staging(&self.core) {
            self.intake.fault.get_or_insert(refusal);
        }
        if self.intake.fault.is_none()
            && let Err(refusal) = self
                .drop_unusable_parts(&[])
                .and_then(|()| self.verifier.record_stamps(&self.core))
                .and_then(|()| self.apply_retention())
        {
            self.intake.fault = Some(refusal);
        }
        Ok(())
    }

    /// Deletes the replica and all its points. Fails while any point is in use.
    pub fn destroy(self) -> Result<(), Refusal> {
        self.verifier.ensure_not_overwritten()?;
        if self.core.shared.has_pins() || self.branches.saved.values().any(Option::is_some) {
            return Err(Refusal::new(
                Class::Refused,
                codes::POINT_IN_USE,
                "the replica cannot be removed while one of its recovery points is in use",
            )
            .remedy("stop the export, copy or test that is using the recovery point, or wait for it to finish"));
        }
        let aside = leftover::rename_for_removal(self.folder(), self.manifest().vm)?;
        // NFS cannot delete a directory in which a file is open.
        drop(self);
        leftover::remove(&aside).map(drop)
    }
}

/// Returns a handle that can check the directory of `store` while others use the store.
pub fn folder_identity(store: &ReplicaStore) -> FolderIdentity {
    store.core.identity.clone()
}
