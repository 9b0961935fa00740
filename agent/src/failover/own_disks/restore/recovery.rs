//! Recovers interrupted restores, and cleans up after finished ones.

use std::path::Path;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::{Command, FailoverId, RunStep, SiteChange};
use landfall_replica::folder::leftover;
use landfall_replica::image::durable;
use landfall_replica::image::restore::late_log;
use landfall_store::State;

use super::first_format::FIRST_PLAN_FILE;
use super::record::{DISKS_FILE, PLAN_FILE};
use crate::failover::own_disks::restore::Restores;
use crate::failover::own_disks::rounds::record_name;
use crate::node::replication::half_written::{WRITING_MARKER, half_written_error, is_half_written, restore_dir};
use crate::node::workers::blocking::blocking;

/// Deletes a restore's files. The log is deleted first and durably, so that the next restore cannot mistake it for its
/// own. Performs blocking I/O.
pub(super) fn remove_restore_files(folder: &Path, log: &Path) -> Result<(), Refusal> {
    if log.exists() {
        durable::remove(&late_log(log))?;
        durable::remove(log)?;
        durable::sync_folder(durable::folder_of(log))?;
    }
    leftover::remove(folder).map(drop)
}

impl Restores {
    /// Signals the restore to the guest through a new VM generation ID, and clears the half-written marker.
    pub(super) async fn end_writing(&self, vm: VmId, token: FailoverId) -> Result<(), Refusal> {
        let generation = uuid::Builder::from_random_bytes(token.0.to_be_bytes()).into_uuid();
        let service = self.node.vms.service()?;
        service.close_images(vm).await?;
        service.set_generation(vm, generation).await?;
        let folder = restore_dir(&self.node, vm);
        blocking(move || durable::remove(&folder.join(WRITING_MARKER)).and_then(|()| durable::sync_folder(&folder)))
            .await
    }

    fn has_record(&self, vm: VmId) -> bool {
        [FIRST_PLAN_FILE, PLAN_FILE].iter().any(|name| restore_dir(&self.node, vm).join(name).exists())
    }

    /// Returns true if this host has a valid saved plan of a restore of `vm`. The plan is invalid once the site has
    /// lifted the start block, as `vm unbar` can while this host is down, because the VM may have written its images
    /// since. While the VM is failed over, the plan waits for a failback to discard it, or for the failover to end.
    pub(in crate::failover) fn can_complete_restore(&self, vm: VmId) -> bool {
        let state = self.node.state();
        state.vm(vm).is_half_restored() && state.vm(vm).rival().is_none() && self.has_record(vm)
    }

    /// Finishes a restore that is gone from the committed state, for example after `cluster recover`. Half-written
    /// images cannot be rolled back.
    pub(in crate::failover) async fn complete_lost_restore(&self, vm: VmId) -> Result<(), Refusal> {
        self.node.proposer.commit(Command::Probe).await?;
        let state = self.node.state();
        if state.runs.restore_of(vm).is_some() || state.vm(vm).replica().is_some() || state.vm(vm).inbound().is_some() {
            return Ok(());
        }
        if is_half_written(&self.node, vm) {
            if !self.can_complete_restore(vm) {
                return Ok(());
            }
            self.local.wait_until_stopped(vm).await?;
            self.write_saved_plan(vm, None).await?;
        }
        if state.vm(vm).is_half_restored() {
            self.node.proposer.commit_change(SiteChange::Unbar(vm)).await?;
        }
        self.clear_restore(vm).await
    }

    /// Discards a restore that a failover has ended, before a failback reuses its log file and overwrites its images.
    /// The half-written marker stays until the failback has completed the images.
    pub(in crate::failover) async fn yield_to_failback(&self, vm: VmId) -> Result<(), Refusal> {
        if !self.has_record(vm) {
            return Ok(());
        }
        self.close_job(vm).await?;
        let (folder, log) = (restore_dir(&self.node, vm), self.disks.log_path(vm));
        let failback_record = self.node.state().vm(vm).inbound().map(|inbound| record_name(inbound.id));
        blocking(move || {
            // Under an older version, the failback may have begun its own log already.
            if failback_record.is_none_or(|name| !folder.join(name).exists()) {
                durable::remove(&late_log(&log))?;
                durable::remove(&log)?;
            }
            [PLAN_FILE, FIRST_PLAN_FILE, DISKS_FILE].iter().try_for_each(|name| durable::remove(&folder.join(name)))?;
            durable::sync_folder(&folder)
        })
        .await
    }

    /// Clears the half-written marker of `vm`, because an operator has abandoned its restore.
    pub(crate) async fn abandon_restore(&self, vm: VmId) -> Result<(), Refusal> {
        let folder = restore_dir(&self.node, vm);
        blocking(move || durable::remove(&folder.join(WRITING_MARKER))).await
    }

    /// Returns true if a restore ended before it locked `vm` and left files behind. Unlocking the VM again deletes
    /// them.
    pub(in crate::failover) fn has_leftover_log(&self, state: &State, vm: VmId) -> bool {
        let is_over = state.runs.restore_of(vm).is_none() && !state.vm(vm).is_being_restored();
        is_over && state.vm(vm).primary().is_some() && self.has_record(vm)
    }

    /// Releases a restore's images and deletes its files. Must run before `vm` is unlocked, which can start it.
    pub(in crate::failover) async fn clear_restore(&self, vm: VmId) -> Result<(), Refusal> {
        let folder = restore_dir(&self.node, vm);
        let state = self.node.state();
        // A restarted agent unlocks the VM even while a restore is prefetching. Keep that restore's log.
        let is_prefetching = state.runs.restore_of(vm).is_some_and(|(.., row)| row.progress.step == RunStep::Waiting);
        if !folder.exists() || is_prefetching {
            return Ok(());
        }
        // If the VM has left this site, its old disks are blocked by other means.
        if is_half_written(&self.node, vm) && !state.vm(vm).replica().is_some() {
            return Err(half_written_error(vm));
        }
        self.close_job(vm).await?;
        if state.vm(vm).primary().is_some() {
            self.disks.release_images(vm).await?;
        }
        let log = self.disks.log_path(vm);
        blocking(move || remove_restore_files(&folder, &log)).await
    }
}
