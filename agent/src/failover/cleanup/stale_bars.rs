//! Removes bars (start blocks) on this host that are no longer needed, and reports the rest in `doctor`.
//!
//! | block | needed for as long as |
//! |---|---|
//! | a VM is locked | the VM is replicated |
//! | an image is half written | a failback or restore can still complete the image |
//! | another host is writing a volume | the committed state lists the volume as blocked |
//! | a disk is open for this agent | the VM's failback or restore is in progress |

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::{Action, Command};
use landfall_proto::refusal::quoted;
use landfall_replica::evidence::refuse_used;
use landfall_replica::folder::old_images::{OldImages, has_no_old_images};
use landfall_replica::image::{Image, durable};
use landfall_store::State;
use landfall_vm::instant::Note;
use landfall_vm::service::{Terms, VmRole};
use landfall_vm::site::{HALF_WRITTEN_CODE, Reservation, STRAY_LOCK_CODE};

use crate::failover::cleanup::Cleanup;
use crate::failover::context::file_uses;
use crate::failover::own_disks::volumes::{active_volume_bar, can_still_fail_back};
use crate::node::replication::half_written::is_half_written;
use crate::node::workers::Wake;
use crate::node::workers::blocking::blocking;

/// How often the VM service's start blocks are polled.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Suffix for a half-written image file that will never be completed.
const ABANDONED_SUFFIX: &str = ".half-written";

fn format_paths(images: &[Image]) -> String {
    images.iter().map(|image| quoted(&image.path.to_string_lossy())).collect::<Vec<_>>().join(", ")
}

impl Cleanup {
    /// Starts the worker that reconciles the VM service's start blocks with the committed state.
    pub(in crate::failover) fn start_watching_bars(&self) {
        self.node.start_worker("bars", Wake::every(CHECK_INTERVAL), self, |this, ()| Box::pin(this.reconcile_bars()));
    }

    async fn reconcile_bars(&self) {
        let (Ok(service), Some(vms)) = (self.node.vms.service(), self.node.vms.vms()) else { return };
        let Some(bars) = service.bars().await.ok().filter(|_| self.node.consensus.has_caught_up()) else {
            return;
        };
        let state = self.node.state();
        let mut notes = BTreeMap::from_iter(self.local.overdue_starts(&state).into_iter().map(|note| (note.vm, note)));
        let lost_restores = self.complete_lost_restores(&state, &bars.reserved);
        notes.extend(lost_restores.iter().map(|vm| (*vm, half_restored_note(&state, *vm))));
        let needs_lock = |vm: &VmId| state.vm(*vm).peer().is_some() || lost_restores.contains(vm);
        for vm in bars.locked.into_iter().filter(|vm| !needs_lock(vm)) {
            // This site may have lost the record that another site runs the VM, so an operator must unlock a local VM.
            if vms.iter().any(|report| report.vm.id == vm && report.role == VmRole::Primary) {
                notes.insert(vm, stray_lock_note(vm));
            } else {
                self.tasks.spawn_upkeep(self, vm, |this| async move { this.remove_stale_lock(vm).await });
            }
        }
        let remote_bar = |vm: &VmId| active_volume_bar(&state, *vm).filter(|bar| bar.by != self.node.me);
        for (vm, bar) in state.vms.volume_bars.keys().filter_map(|vm| Some((*vm, remote_bar(vm)?))) {
            let answer = bar.answers.get(&self.node.me);
            if answer.is_none_or(|objection| objection.is_none() && !bars.reserved.contains(&vm)) {
                let volumes = bar.volumes.clone();
                self.tasks.spawn_upkeep(
                    self,
                    vm,
                    |this| async move { this.disks.bar_local_volumes(vm, volumes).await },
                );
            }
        }
        for vm in
            bars.opened.into_iter().filter(|vm| state.runs.run_of(*vm).is_none() && !state.vms.inbound.contains(vm))
        {
            self.tasks.spawn_upkeep(self, vm, |this| async move { this.node.vms.service()?.close_images(vm).await });
        }
        let is_being_restored = |vm: &VmId| state.vm(*vm).is_being_restored() || lost_restores.contains(vm);
        for vm in bars.reserved.into_iter().filter(|vm| remote_bar(vm).is_none() && !is_being_restored(vm)) {
            let Ok(old) = self.disks.old_images(vm).await else { continue };
            if old.is_none() && self.may_have_unread_record(vm).await {
                notes.insert(vm, unread_record_note(vm));
                continue;
            }
            match old.filter(|old| can_still_fail_back(&state, vm, old.left_by)).map(|old| old.unfinished()) {
                Some(_) if state.runs.run_of(vm).is_some_and(|(run, _)| run.goal.has_two_halves()) => {}
                Some(images) if !images.is_empty() => _ = notes.insert(vm, half_written_note(&state, vm, &images)),
                _ => self.tasks.spawn_upkeep(self, vm, |this| async move { this.remove_stale_reservation(vm).await }),
            }
        }
        *self.node.vms.bar_notes.lock() = notes.into_values().chain(self.failed_over.guards.notes()).collect();
    }

    /// Returns the local VMs whose images may be half written by a restore that is no longer in the committed state.
    /// Resumes each restore whose plan is saved on this host, and locks the other VMs.
    fn complete_lost_restores(&self, state: &State, reserved: &[VmId]) -> BTreeSet<VmId> {
        let half_written = reserved.iter().filter(|vm| is_half_written(&self.node, **vm));
        let is_here = |vm: &&VmId| self.node.vms.vm(**vm).is_some_and(|report| report.role == VmRole::Primary);
        let is_lost = |vm: &&VmId| {
            state.runs.restore_of(**vm).is_none()
                && !state.vms.replicas.contains(*vm)
                && !state.vms.inbound.contains(*vm)
        };
        let lost: BTreeSet<VmId> =
            half_written.chain(state.vms.half_restored.keys()).filter(is_here).filter(is_lost).copied().collect();
        for &vm in &lost {
            match self.restores.can_complete_restore(vm) {
                true => self
                    .tasks
                    .spawn_upkeep(self, vm, |this| async move { this.restores.complete_lost_restore(vm).await }),
                false => self.tasks.spawn_upkeep(self, vm, |this| async move { this.local.lock(vm, true).await }),
            }
        }
        lost
    }

    async fn remove_stale_lock(&self, vm: VmId) -> Result<(), Refusal> {
        // The probe brings this node's state up to date.
        self.node.proposer.commit(Command::Probe).await?;
        if self.node.state().vm(vm).peer().is_none() && !self.node.state().vm(vm).is_half_restored() {
            self.restores.set_lock(vm, false).await?;
            let message = format!(
                "VM {vm} is no longer replicated to or from this site, so it is no longer blocked from starting here"
            );
            self.node.events.record(Happening::info("lock_ended", message).vm(vm).node(&self.node.name));
        }
        Ok(())
    }

    /// Returns true if `vm` can still fail back through its replica on this host, and that replica's folder does not
    /// rule out a record of half-written images. The storage may be unmounted, or the record damaged.
    async fn may_have_unread_record(&self, vm: VmId) -> bool {
        let state = self.node.state();
        let can_fail_back = state.vm(vm).left_by().is_some_and(|left_by| can_still_fail_back(&state, vm, left_by));
        let Some(replica) = state.vm(vm).replica().filter(|replica| can_fail_back && replica.host == self.node.me)
        else {
            return false;
        };
        let Ok(folder) = self.replicas.folder(&replica.storage, vm) else { return true };
        blocking(move || Ok(!has_no_old_images(&folder))).await.unwrap_or(true)
    }

    async fn remove_stale_reservation(&self, vm: VmId) -> Result<(), Refusal> {
        self.node.proposer.commit(Command::Probe).await?;
        if self.node.state().vm(vm).is_being_restored() {
            return Ok(());
        }
        let old = self.disks.old_images(vm).await?;
        if old.is_none() && self.may_have_unread_record(vm).await {
            return Ok(());
        }
        if let Some(old) = old.filter(|old| !old.unfinished().is_empty()) {
            if can_still_fail_back(&self.node.state(), vm, old.left_by) {
                return Ok(());
            }
            self.abandon_images(vm, old).await?;
        }
        match active_volume_bar(&self.node.state(), vm) {
            Some(bar) if bar.by != self.node.me => return Ok(()),
            Some(bar) => self.disks.commit_bar(vm, bar.left_by, &[]).await?,
            None => {}
        }
        let empty = Reservation { images: Vec::new(), terms: Terms::default() };
        self.node.vms.service()?.reserve_images(vm, &empty).await
    }

    /// Renames each half-written image file, so that no old VM definition can start from it.
    async fn abandon_images(&self, vm: VmId, old: OldImages) -> Result<(), Refusal> {
        // If the VM is back at this site and uses one of these paths, the file is a new image and must stay.
        let is_home = self.node.state().vm(vm).primary().is_some() || self.node.state().vm(vm).is_failed_over();
        // Fail while the users are unknown. Otherwise every image would keep its name and lose its block.
        let uses = Ok(if is_home { file_uses(&self.node, vm).await? } else { Vec::new() });
        let images = blocking(move || {
            let mut images = old.unfinished();
            images.retain(|image| refuse_used(&image.path, &uses, |_| true).is_ok());
            for image in images.iter_mut().filter(|image| image.path.is_file()) {
                let mut renamed = image.path.clone();
                // An earlier abandoned failback may have taken the first name.
                while renamed.exists() {
                    renamed.as_mut_os_string().push(ABANDONED_SUFFIX);
                }
                durable::rename(&image.path, &renamed)?;
                durable::sync_folder(durable::folder_of(&renamed))?;
                image.path = renamed;
            }
            old.forget().map(|()| images)
        })
        .await?;
        if !images.is_empty() {
            let message = format!(
                "an abandoned failback of VM {vm} left {} half written; do not start any VM from that image",
                format_paths(&images)
            );
            self.node.events.record(Happening::warning("image_abandoned", message).vm(vm).node(&self.node.name));
        }
        Ok(())
    }
}

fn half_written_note(state: &State, vm: VmId, images: &[Image]) -> Note {
    let failback = Action::SiteFailback.bare();
    let remedy = match state.vm(vm).replica() {
        Some(replica) => format!(
            "run {failback} to finish the failback. If the other site is lost, run {} to start the VM from its replica",
            Action::SiteFailover.of(&replica.primary)
        ),
        None => format!(
            "to finish the failback, run `landfall vm enable {vm} --to SITE` and {failback} at the other site; to \
             abandon it, run `landfall vm unbar {vm}`"
        ),
    };
    let message = format!(
        "an unfinished failback left {} half written, so VMs are blocked from starting from that image",
        format_paths(images)
    );
    Note { vm, code: HALF_WRITTEN_CODE.to_owned(), message, remedy }
}

fn unread_record_note(vm: VmId) -> Note {
    Note {
        vm,
        code: HALF_WRITTEN_CODE.to_owned(),
        message: "a failback may have left the VM's old images half written. The file `old-images` in its replica's \
             directory cannot be read, so VMs stay blocked from starting from those images"
            .to_owned(),
        remedy: format!(
            "mount or repair the replica's storage on this host. If the file is lost, run `landfall vm disable {vm}` \
             at this site to lift the block, and do not start a VM from the old images"
        ),
    }
}

fn half_restored_note(state: &State, vm: VmId) -> Note {
    let remedy = match state.vm(vm).rival() {
        Some(rival) => format!("run {} to overwrite the images", Action::SiteFailback.bare().at(&rival.from)),
        None => format!(
            "start the host that ran the restore, if it is down. Otherwise run {} at the other site to start the VM \
             there, or `landfall vm unbar {vm}` on this host to use the images as they are",
            Action::Unplanned.of(vm)
        ),
    };
    Note {
        vm,
        code: HALF_WRITTEN_CODE.to_owned(),
        message: "a restore was interrupted and may have left the VM's disk images half written, so the VM is blocked \
             from starting and is not being replicated"
            .to_owned(),
        remedy,
    }
}

fn stray_lock_note(vm: VmId) -> Note {
    Note {
        vm,
        code: STRAY_LOCK_CODE.to_owned(),
        message:
            "the VM is still blocked from starting here, but this site has no record of it running at another site"
                .to_owned(),
        remedy: format!(
            "make sure that the VM is not running at another site, then run `landfall vm enable {vm} --to SITE` \
             to unblock and replicate it"
        ),
    }
}
