//! Takes a VM back to an older recovery point.
//!
//! A *restore* writes the VM's own images. It is a site run with one VM, whose host commits the progress. The VM cannot
//! start during the steps `Stopping` to `Released`. Replication stops at `Stopped`, so that half-written disks never become
//! a recovery point. `Released` permits the first write and rules out cancelling. Both blocks then remain until the images
//! are complete, even if the run or the replication ends. Meanwhile, no other host may start a VM from the same volumes.
//! If a disk gets a new image, each host must confirm that its definition uses it, even after the replication has ended.
//!
//! A *rewind* restarts a VM that runs at the site which stores its points. It first stops the running version, like the
//! losing side of a split brain: a failover is abandoned, and a primary becomes a replica of its own disks. The log entry
//! that records the stop also begins the new failover, so no other command can intervene.

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, MemberId, VmId};
use landfall_proto::model::{
    Action, Answer, FailoverId, FailoverKind, FailoverState, FailoverStep, Goal, HistoryStep, LaunchImage, Outcome,
    PointName, Progress, Return, Rewind, RunChoices, RunStep, RunVm, Side, TestFailover,
};
use landfall_proto::planted::{self, Bug};

use crate::state::introduced;
use crate::state::runs::stale_run_error;
use crate::state::site::Permit;
use crate::state::table::check_limit;
use crate::state::vms::errors::{unreplicated_error, vm_error};
use crate::state::vms::operation::failover::NewFailover;
use crate::state::vms::record::{VmEditor, VmRecord, Vms};
use crate::state::vms::replica::placement::new_replica;
use crate::state::vms::values::{PendingRewind, VolumeBar};
use crate::{codes, limits};

const IN_SITE_RUN: &str = "is part of a running site failover, failback, drill or restore";

const SITE_RUN_REMEDY: &str = "try again once `landfall site status` shows that the operation has finished";

/// The maximum total bytes of a bar's paths. With `REASON_MAX`, this keeps a row small enough for a snapshot.
const PATHS_MAX: usize = 4 << 10;

const REASON_MAX: usize = 128;

impl Vms {
    /// Returns the new images that the VM definitions on `host` may not use yet.
    pub fn images_to_follow(&self, host: MemberId) -> Vec<(VmId, LaunchImage)> {
        let rows = self.new_images.iter().filter(|((member, ..), _)| *member == host);
        rows.map(|((_, vm, _), image)| (*vm, image.clone())).collect()
    }
}

impl VmRecord<'_> {
    fn restore_has_reached(self, first: RunStep) -> bool {
        let is_past = |row: &RunVm| (first..=RunStep::Released).contains(&row.progress.step);
        self.inbound().is_some()
            || self.is_half_restored()
            || self.runs.restore_of(self.id).is_some_and(|(.., row)| is_past(row))
    }

    /// Returns true if a restore or failback blocks the VM from starting.
    pub(crate) fn is_locked_for_restore(self) -> bool {
        self.restore_has_reached(RunStep::Stopping)
    }

    /// Returns true if a restore or failback is using the disks of the VM, which must then not be replicated.
    pub fn is_being_restored(self) -> bool {
        self.restore_has_reached(RunStep::Stopped) && !planted::is(Bug::HalfRestoredSent)
    }

    /// Checks that a restore of the VM with `choices` can begin.
    pub fn check_restore(self, choices: &RunChoices) -> Result<(), Refusal> {
        let vm = self.id;
        let (primary, record) = (self.require_primary()?, self);
        self.refuse_unknown()?;
        let superseded_restore = self.restore_that_gives_way();
        if superseded_restore.is_none() {
            self.refuse_departing()?;
        }
        self.refuse_branched()?;
        let refused = |code, why: &str, remedy: &str| Err(vm_error(code, format!("{} {why}", primary.vm.name), remedy));
        if self.runs.run_of(vm).is_some() && superseded_restore.is_none() {
            return refused(codes::SITE_RUN, IN_SITE_RUN, SITE_RUN_REMEDY);
        }
        if self.is_half_restored() || self.inbound().is_some() {
            let why = "has disk images that an earlier restore or failback left half written";
            return refused(codes::IMAGE_HALF_WRITTEN, why, "run `landfall doctor` to see the next step");
        }
        if primary.paused.is_some() && !choices.no_undo {
            let why = "has its replication paused, so its current state cannot be saved before the restore";
            let skip = if self.site.level >= introduced::RECOVERY {
                "; or add --no-undo to restore without saving that state"
            } else {
                ""
            };
            let remedy = format!("first resume replication with `landfall vm resume {vm}`{skip}");
            return refused(codes::NOT_REPLICATING, why, &remedy);
        }
        if !record.is_sent() {
            let remedy = format!("run `landfall vm show {vm}` to see why");
            return refused(codes::NOT_REPLICATING, "is not being replicated by any host", &remedy);
        }
        check_limit(self.runs.restores().count(), limits::SITE_RUNS / 4, "concurrent restores")
    }

    /// Returns the restore of the VM that is only waiting for the guest or for a new point. A new restore, such as an
    /// undo, may supersede it.
    pub fn restore_that_gives_way(self) -> Option<u64> {
        let (number, _, row) = self.runs.restore_of(self.id)?;
        (self.site.level >= introduced::RESTORE_ANYWHERE && row.progress.step >= RunStep::Booting).then_some(number)
    }

    /// Checks that the VM, which came here by failover, can be restarted from a local recovery point.
    pub fn refuse_rewind(self) -> Result<(), Refusal> {
        let vm = self.id;
        let refused = |code, why: &str, remedy: &str| Err(vm_error(code, format!("VM {vm} {why}"), remedy));
        if (self.runs.run_of(vm).is_some() && self.failback_run().is_none()) || self.rewinds_to().is_some() {
            return refused(codes::SITE_RUN, IN_SITE_RUN, SITE_RUN_REMEDY);
        }
        let Some(failover) = self.failover() else { return self.refuse_branched() };
        self.check_may_start(failover.id)?;
        // The previous site would mistake the end of this failover for a cancel, and start the VM again.
        if failover.order.is_some() && self.rewound_under().is_none() {
            let remedy = format!(
                "run {} first; if the home site has no disk space for a replica, run {} and restore the VM at that \
                 site",
                self.advise(Action::Reverse).wait(),
                self.advise(Action::SiteFailback)
            );
            let why = "was moved here by a planned failover and is not replicated back yet";
            return refused(codes::FAILED_OVER, why, &remedy);
        }
        Ok(())
    }

    /// Returns true if the VM is a primary or is failed over at this site, rather than only a replica.
    pub fn has_vm_itself(self) -> bool {
        self.primary().is_some() || self.is_failed_over()
    }

    /// Returns the point from which a pending rewind will restart the VM.
    pub fn rewinds_to(self) -> Option<PointName> {
        Some(self.pending_rewind()?.next.as_ref()?.point)
    }

    /// Returns the failover ID (lineage) under which the other site stores its replica, if the VM was rewound here.
    pub fn rewound_under(self) -> Option<FailoverId> {
        self.pending_rewind()?.under
    }
}

impl VmEditor<'_> {
    /// Checks that a restore or rewind of `vm` can begin, and ends the runs that it supersedes.
    pub(crate) fn prepare_restore(&mut self, goal: Goal, vm: VmId, choices: &RunChoices) -> Result<(), Refusal> {
        if goal == Goal::Restore { self.vm(vm).check_restore(choices) } else { self.vm(vm).refuse_rewind() }?;
        self.cancel_failback(vm);
        if let Some(number) = self.vm(vm).restore_that_gives_way() {
            for row in self.runs.by_number.edit(&number).into_iter().flat_map(|run| &mut run.vms) {
                row.progress = row.progress.at(RunStep::Done, self.entry.wall);
            }
            self.end_run(number);
        }
        Ok(())
    }

    /// Marks images as half written if `cluster recover` removed their host mid-restore: it may have begun writing.
    pub(crate) fn mark_lost_restores_torn(&mut self) {
        self.mark_lost_inbound_torn();
        let may_write = |row: &&RunVm| {
            let has_lost_node =
                row.progress.node.as_ref().is_none_or(|node| self.site.cluster.member_named(node).is_none());
            has_lost_node && (RunStep::Stopped..=RunStep::Released).contains(&row.progress.step)
        };
        let vms: Vec<VmId> = self.runs.restores().map(|(.., row)| row).filter(may_write).map(|row| row.vm).collect();
        if self.site.level >= introduced::HALF_RESTORED {
            vms.into_iter().for_each(|vm| self.vms.half_restored.put(vm, ()));
        }
    }

    /// Advances restore `number` from step `from`. Fails unless `by` is the restoring host.
    pub(crate) fn advance_restore(
        &mut self,
        (by, number, from): (MemberId, u64, RunStep),
        progress: &Progress,
    ) -> Result<(), Refusal> {
        let is_on_host =
            |row: &RunVm| row.progress.node.as_ref() == self.site.cluster.members.get(&by).map(|member| &member.node);
        let row = self.runs.restores().find(|(at, _, row)| *at == number && is_on_host(row));
        let vm = row.map(|(.., row)| row.vm).ok_or_else(|| stale_run_error(number))?;
        if progress.step == RunStep::Released {
            self.vm(vm).refuse_branched()?;
        }
        self.advance_run((number, vm, from), progress, None)?;
        match progress.step {
            RunStep::Released if self.site.level >= introduced::HALF_RESTORED => self.vms.half_restored.put(vm, ()),
            RunStep::Starting => {
                self.vms.half_restored.take(&vm);
                self.vms.consents.take(&vm);
            }
            RunStep::Booting => _ = self.vms.pending_starts.take(&vm),
            _ => {}
        }
        Ok(())
    }

    pub(crate) fn apply_history_step(&mut self, vm: VmId, step: &HistoryStep) -> Answer {
        match step {
            HistoryStep::Recover(step) => self.fail_over_from_suspect_site(vm, step),
            HistoryStep::Obey(step) => {
                self.vm(vm).check_obeyed(step).and_then(|()| self.apply_standalone_step(vm, step))
            }
            HistoryStep::Reopen(id) => self.reopen_split_brain(vm, *id),
            HistoryStep::DepartOvercommitted(id) => self
                .apply_standalone_step(vm, &FailoverStep::Depart { id: *id })
                .inspect(|_| self.vms.overcommitted.put(vm, *id)),
            HistoryStep::Test { id, point, node } => self.begin_test_on_host(vm, *id, *point, *node),
            HistoryStep::Rewind(rewind) => self.begin_rewind(vm, rewind),
            HistoryStep::Redirect(to) => self.redirect_replication(vm, to, false),
            HistoryStep::Rehome(to) => self.redirect_replication(vm, to, true),
            HistoryStep::Adopt => self.adopt_vm(vm),
            HistoryStep::ReturnEmpty { back, parent, from, host } => {
                self.demote_without_disks(vm, from, (*back, *parent), *host)
            }
            HistoryStep::MoveIn(point) => self.move_to_original_images(vm, *point),
            HistoryStep::TakenIn(id, taken) => self.finish_disk_import(vm, *id, taken),
            HistoryStep::Stay(step) => self.apply_stay_step(vm, step),
            HistoryStep::Failback(step) => self.apply_failback_step(vm, step).map(|()| Outcome::Done),
            _ => Err(Refusal::invalid("step", "unknown", "upgrade Landfall on this host")),
        }
    }

    pub(crate) fn begin_test_on_host(&mut self, vm: VmId, id: FailoverId, point: PointName, node: MemberId) -> Answer {
        self.vm(vm).spec().ok_or_else(|| unreplicated_error(vm))?;
        self.site.cluster.require_host(node)?;
        self.vm(vm).refuse_tested()?;
        self.vms.tests.put(vm, TestFailover { id, point, node, started_at: self.entry.wall });
        Ok(Outcome::Done)
    }

    pub(crate) fn begin_rewind(&mut self, vm: VmId, rewind: &Rewind) -> Answer {
        self.vm(vm).refuse_unknown()?;
        self.vm(vm).refuse_tested()?;
        let under = match self.vms.failovers.get(&vm).map(|failover| (failover.id, failover.state)) {
            Some((id, state)) => {
                let is_agreed = state == FailoverState::Reversing && self.vm(vm).third_destination().is_none();
                self.cancel_failback(vm);
                self.set_failover_state(vm, FailoverState::Abandoning)?;
                // If `is_agreed`, the other site has agreed to store the replica under failover `id`, and may have.
                self.vm(vm).rewound_under().or(is_agreed.then_some(id))
            }
            None => Some(self.demote_for_rewind(vm, rewind)?),
        };
        self.vms.rewinds.put(vm, PendingRewind { next: Some(rewind.clone()), under });
        Ok(Outcome::Done)
    }

    /// Converts the primary `vm` to a replica, whose host stops the VM and imports its disks. Returns the lineage.
    fn demote_for_rewind(&mut self, vm: VmId, rewind: &Rewind) -> Result<FailoverId, Refusal> {
        let primary = self.vm(vm).require_primary()?.clone();
        let (name, export) =
            (&primary.vm.name, format!("run `landfall point export {vm} DIR --point N` to export the disks"));
        let Some(lineage) = self.vm(vm).lineage().filter(|_| !self.vms.homes.contains(&vm)) else {
            let message = format!(
                "{name} cannot be failed over at its home site, because it would stop using its original disk images"
            );
            return Err(vm_error(codes::AT_HOME, message, format!("fail over at {}; or {export}", primary.to)));
        };
        if primary.sender != Some(rewind.node) {
            let node = self.site.cluster.node_name(rewind.node);
            let message = format!(
                "recovery point {} is stored on {node}, but {name} is on a different host",
                rewind.point.sequence
            );
            return Err(vm_error(codes::OTHER_NODE, message, format!("migrate the VM to {node}; or {export}")));
        }
        self.vm(vm).refuse_departing()?;
        if self.vms.rivals.get(&vm).is_some_and(|rival| rival.keep == Some(Side::There)) {
            self.vm(vm).refuse_branched()?;
        }
        check_limit(self.vms.replicas.len(), limits::REPLICAS, "replicas")?;
        let permit = Permit { storage: rewind.storage.clone(), trust_group: rewind.trust_group.clone() };
        let schedule = (primary.frequency, primary.recovery_points);
        self.save_send_options(&primary);
        self.vms.replicas.put(vm, new_replica(self.entry, primary.vm, primary.to, permit, schedule, rewind.node));
        self.vms.primaries.take(&vm);
        self.vms.pending_starts.take(&vm);
        self.forget_lineage(vm);
        self.vms.lineages.put(vm, lineage);
        self.vms.returns.put(vm, Return { id: rewind.id, point: rewind.point, branch: true });
        self.reconcile_stop(vm);
        Ok(lineage)
    }

    /// Begins the failover of a pending rewind, now that `vm` has stopped and is a replica.
    pub(crate) fn resume_rewind(&mut self, vm: VmId) {
        let Some(Rewind { id, point, loss, .. }) = self.vms.rewinds.edit(&vm).and_then(|pending| pending.next.take())
        else {
            return;
        };
        if self.vm(vm).rewound_under().is_none() {
            self.vms.rewinds.take(&vm);
        }
        let epoch = self.vms.replicas.get(&vm).map(|replica| replica.epoch).unwrap_or_default();
        // If the failover fails, the VM remains a replica and can be failed over normally.
        let new = NewFailover { id, kind: FailoverKind::Unplanned, point, order: None, loss };
        if self.fail_over(vm, epoch, new).is_ok() {
            self.vms.recovered.put(vm, id);
        }
    }

    /// Cancels the pending failover of a rewind, because the host that was to stop `vm` is lost.
    pub(crate) fn drop_rewind(&mut self, vm: VmId) {
        if let Some(rewinding) = self.vms.rewinds.edit(&vm) {
            rewinding.next = None;
        }
    }

    /// Finishes any rewind when failover `id` becomes a primary. Returns the primary's lineage.
    pub(crate) fn end_rewind(&mut self, vm: VmId, id: FailoverId) -> FailoverId {
        let Some(under) = self.vms.rewinds.take(&vm).and_then(|pending| pending.under) else { return id };
        self.vms.recovered.put(vm, under);
        under
    }

    pub(crate) fn record_new_image(&mut self, by: MemberId, vm: VmId, image: &LaunchImage) -> Result<(), Refusal> {
        let others: Vec<MemberId> = self
            .site
            .cluster
            .members
            .values()
            .filter(|member| !member.witness && member.id != by)
            .map(|member| member.id)
            .collect();
        let is_obsolete = |(host, other_vm, target): &(MemberId, VmId, DiskTarget)| {
            !self.site.cluster.members.contains(host) || (*other_vm == vm && *target == image.target)
        };
        let count = self.vms.new_images.keys().filter(|key| !is_obsolete(key)).count() + others.len();
        check_limit(count, limits::NEW_IMAGES, "outdated VM definitions on unreachable hosts")?;
        self.vms.new_images.remove_where(|key, _| is_obsolete(key));
        for host in others {
            self.vms.new_images.put((host, vm, image.target.clone()), image.clone());
        }
        Ok(())
    }

    pub(crate) fn confirm_new_image(&mut self, host: MemberId, vm: VmId, image: &LaunchImage) {
        // Another restore may have replaced the image again.
        self.vms.new_images.take_if(&(host, vm, image.target.clone()), |expected| expected == image);
    }

    pub(crate) fn bar_volumes(
        &mut self,
        (by, vm, left_by): (MemberId, VmId, FailoverId),
        volumes: &[LaunchImage],
    ) -> Result<(), Refusal> {
        if volumes.is_empty() {
            self.vms.volume_bars.take(&vm);
            return Ok(());
        }
        if self.vm(vm).spec().is_none() && !self.vms.half_restored.contains(&vm) {
            return Err(Refusal::not_found("replica", &vm.to_string()));
        }
        if volumes.len() > limits::DISKS || volumes.iter().map(|volume| volume.path.len()).sum::<usize>() > PATHS_MAX {
            return Err(Refusal::invalid("volumes", &volumes.len().to_string(), "give the VM's volumes shorter paths"));
        }
        let existing_bar = self.vms.volume_bars.get(&vm).filter(|bar| bar.left_by == left_by && bar.volumes == volumes);
        // Discard failed responses, so that those hosts are asked again.
        let mut answers = existing_bar.map(|bar| bar.answers.clone()).unwrap_or_default();
        answers.retain(|_, objection| objection.is_none());
        self.vms.volume_bars.put(vm, VolumeBar { by, left_by, volumes: volumes.to_vec(), answers });
        Ok(())
    }

    pub(crate) fn record_bar_answer(
        &mut self,
        member: MemberId,
        vm: VmId,
        volumes: &[LaunchImage],
        why: Option<&Refusal>,
    ) {
        let truncate = |why: &Refusal| {
            let leading_chars = why.message.char_indices().take_while(|(at, _)| *at < REASON_MAX);
            Refusal::new(why.class, "", leading_chars.map(|(_, letter)| letter).collect::<String>())
        };
        let members = self.site.cluster.members.clone();
        if let Some(bar) = self.vms.volume_bars.edit(&vm).filter(|bar| bar.volumes == volumes) {
            bar.answers.insert(member, why.map(truncate));
            bar.answers.retain(|member, _| members.contains(member));
        }
    }
}
