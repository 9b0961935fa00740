//! Persists the plan of a restore, so that it survives a crash. `HomeDisks` separately records the write progress.

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Root, UnixMillis, VmId};
use landfall_proto::message::rewind::RestoreRequest;
use landfall_proto::message::rounds::OfferedPoint;
use landfall_proto::model::{DiskSpec, FailoverId, PointName, Round, VmSpec};
use landfall_replica::folder::leftover;
use landfall_replica::home::HomeDisks;
use landfall_replica::image::durable::fault;
use landfall_replica::image::restore::RestoredDisk;
use landfall_replica::image::{IndexFolder, durable};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::planning::DiskMapping;
use super::recovery::remove_restore_files;
use super::{Restore, restore_ended_error};
use crate::decide::failover::own_disks::{DiskAction, Plan};
use crate::decide::replica_host::arrival_times::point_name;
use crate::failover::context::file_uses;
use crate::failover::own_disks::disk_plan::Objections;
use crate::failover::own_disks::restore::Restores;
use crate::node::replication::half_written::restore_dir;
use crate::node::replication::rewind;
use crate::node::replication::rewind::BuiltPoint;
use crate::node::workers::blocking::blocking;

pub(super) const PLAN_FILE: &str = "plan.json";
/// The file in which `HomeDisks` records the write progress.
pub(super) const DISKS_FILE: &str = "disks.json";
/// Subdirectory of the VM's sender folder that holds the restore's hash indexes.
const INDEX_DIR: &str = "restore";
/// Timeout for optional requests to the other site that delay the VM's start.
pub(super) const PEER_DEADLINE: Duration = Duration::from_secs(3);

/// The plan of a restore.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct RestoreRecord {
    pub(super) token: FailoverId,
    pub(super) target: PointName,
    /// The disks to write, in log order, each with its name in the target point.
    pub(super) disks: Vec<(DiskTarget, RestoredDisk)>,
    /// The root hashes of the target's disks. Set if the VM has the same disks, so that the target can be listed again
    /// as the newest recovery point.
    pub(super) relisted: Option<Vec<(DiskTarget, Root)>>,
    /// The number of the undo point, once taken. Only then are the disks' `from` hashes known.
    pub(super) undo: Option<u64>,
    /// The damaged disks, which get new images.
    pub(super) damaged: Objections,
    pub(super) notes: Vec<String>,
}

impl RestoreRecord {
    /// Returns the plan of a restore whose disks are not chosen yet.
    pub(super) fn empty(token: FailoverId, target: PointName, damaged: Objections) -> Self {
        Self { token, target, disks: Vec::new(), relisted: None, undo: None, damaged, notes: Vec::new() }
    }

    /// Performs blocking I/O.
    pub(super) fn save(&self, folder: &std::path::Path) -> Result<(), Refusal> {
        let bytes = serde_json::to_vec(self).map_err(|error| fault("write", folder, &error.into()))?;
        durable::replace(&folder.join(PLAN_FILE), &bytes)
    }

    pub(super) fn new(
        restore: &Restore,
        (target, wanted): &BuiltPoint,
        mapping: &DiskMapping<'_>,
        plan: &Plan,
    ) -> Self {
        let written = plan
            .actions
            .iter()
            .filter(|(_, action)| matches!(action, DiskAction::Written { .. } | DiskAction::New { .. }));
        Self {
            token: restore.token,
            target: point_name(target),
            disks: written.filter_map(|(target, _)| mapping.source_of(target)).collect(),
            relisted: mapping
                .has_same_disks()
                .then(|| wanted.iter().map(|(disk, root)| (disk.target.clone(), *root)).collect()),
            undo: None,
            damaged: mapping.damaged.clone(),
            notes: plan.skipped_disk_notes(),
        }
    }

    pub(super) fn written_disks(&self) -> impl Iterator<Item = &RestoredDisk> {
        self.disks.iter().map(|(_, disk)| disk)
    }

    /// Returns the target point, with its disks under their current names.
    pub(super) fn target_point(&self, vm: &VmSpec, has_all_copies: bool) -> OfferedPoint {
        OfferedPoint {
            round: Round { point: self.target, taken_at: UnixMillis::default() },
            disks: self
                .written_disks()
                .map(|disk| (DiskSpec { target: disk.image.target.clone(), bytes: disk.bytes }, disk.to))
                .collect(),
            vm: vm.clone(),
            was_off: false,
            has_all_copies,
            may_tear: false,
        }
    }
}

/// A restore in progress. It stays in memory between steps, because a released volume would have to be read again.
#[derive(Clone)]
pub(in crate::failover::own_disks) struct RestoreJob {
    pub(super) vm: VmId,
    pub(super) record: RestoreRecord,
    disks: Arc<parking_lot::Mutex<HomeDisks>>,
}

impl RestoreJob {
    /// Locks the restore's disks and runs `work` on a blocking thread.
    pub(super) async fn with_disks<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut HomeDisks, &Self) -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, Refusal> {
        let job = self.clone();
        blocking(move || work(&mut job.disks.lock(), &job)).await
    }
}

impl Restores {
    /// Loads the restore that this host has recorded for `vm`.
    pub(super) async fn open_job(&self, vm: VmId) -> Result<RestoreJob, Refusal> {
        let folder = restore_dir(&self.node, vm);
        let indexes = self.senders.folder_path(vm).join(INDEX_DIR);
        let cached_job = self.disks.write_states.lock().get(&vm).and_then(|write_state| write_state.restore.clone());
        let job = blocking(move || {
            let file = folder.join(PLAN_FILE);
            let read = std::fs::read(&file).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
            let record: RestoreRecord = read.map_err(|error| fault("read", &file, &error))?;
            let disks = match cached_job.filter(|cached_job| cached_job.record.token == record.token) {
                Some(cached_job) => cached_job.disks,
                None => Arc::new(HomeDisks::open(&folder.join(DISKS_FILE), IndexFolder::open(&indexes)?)?.into()),
            };
            Ok(RestoreJob { vm, record, disks })
        })
        .await?;
        self.disks.update_state(vm, |write_state| write_state.restore = Some(job.clone()));
        Ok(job)
    }

    pub(super) async fn current_job(&self, restore: &Restore) -> Result<RestoreJob, Refusal> {
        Some(self.open_job(restore.vm()).await?)
            .filter(|job| job.record.token == restore.token)
            .ok_or_else(restore_ended_error)
    }

    /// Saves the `record` of `restore`, and deletes any files left by another restore.
    pub(super) async fn save_job(&self, restore: &Restore, record: RestoreRecord) -> Result<RestoreJob, Refusal> {
        let vm = restore.vm();
        let is_new = self.current_job(restore).await.is_err();
        let (folder, log) = (restore_dir(&self.node, vm), self.disks.log_path(vm));
        blocking(move || {
            if is_new {
                remove_restore_files(&folder, &log)?;
                std::fs::create_dir(&folder).map_err(|error| fault("create", &folder, &error))?;
                durable::sync_folder(durable::folder_of(&folder))?;
            }
            record.save(&folder)
        })
        .await?;
        self.current_job(restore).await
    }

    /// Deletes the hash indexes of the restore of `vm`, and any new images that were not completed.
    pub(super) async fn close_job(&self, vm: VmId) -> Result<(), Refusal> {
        let Ok(job) = self.open_job(vm).await else { return Ok(()) };
        self.disks.update_state(vm, |write_state| write_state.restore = None);
        let has_unused_images = job
            .with_disks(|disks, _| {
                Ok(disks.holds().is_none() && disks.disks().iter().any(|disk| disk.new_because.is_some()))
            })
            .await?;
        let uses = if has_unused_images { Some(file_uses(&self.node, vm).await) } else { None };
        let indexes = self.senders.folder_path(vm).join(INDEX_DIR);
        job.with_disks(move |disks, _| {
            disks.volumes.release();
            uses.iter().try_for_each(|uses| disks.remove_unused(uses))?;
            leftover::remove(&indexes)
        })
        .await?;
        let state = self.node.state();
        if let Some(primary) = state.vm(vm).primary().filter(|_| state.runs.restore_of(vm).is_none()) {
            // If this fails, the pin expires later.
            _ = timeout(
                PEER_DEADLINE,
                rewind::notify_restore_step(&self.node, primary, RestoreRequest::Postpone(job.record.target)),
            )
            .await;
        }
        Ok(())
    }
}
