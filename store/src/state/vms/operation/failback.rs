//! A failback in rounds, each of which copies what the VM wrote during the previous one.
//!
//! At the home site, the VM remains a primary, and its disks are overwritten as in a restore. `Inbound` outlives the
//! failback: the VM can neither start nor replicate until its definition matches its disks again. Operators' consents are
//! stored apart from the failback, because the other site may have to start it.
//!
//! At the recovery site, the VM remains failed over until the home site has its last recovery point. The *hand-back* then
//! ends the failover like a cancel, but without forking the replica: the home site's next change set applies to that point.
//!
//! Without disk space for recovery points, the home site reads the VM's disks directly. The *last images* that the VM
//! leaves here are then newer than every point, and a failover starts from them until the home site has sent a newer one.
//!
//! A VM that was failed over to its home site *moves in*: it switches back to its original images under a new failover.

use landfall_proto::id::{MemberId, VmId};
use landfall_proto::message::rounds::UNSTORED;
use landfall_proto::model::{
    Action, Answer, Consent, FailbackStep, FailoverId, FailoverState, Goal, HomeContent, HomeStep, Outcome, PointName,
    Progress, RunStep, Side, SiteRun, UnknownRight, VmSpec,
};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::state::introduced;
use crate::state::runs::{departure_in, watch_or_cancel};
use crate::state::vms::errors::{failover_changed_error, vm_error};
use crate::state::vms::facts::Lifetime;
use crate::state::vms::record::{VmEditor, VmRecord, VmRecords};
use crate::state::vms::spec::check_vm;
use crate::state::vms::values::{Inbound, InboundStage, InstanceEnd, LastImages, Outbound};

impl VmRecord<'_> {
    /// Returns the host whose disks a failback in rounds would write, if the VM is a primary here and this is its home.
    pub fn inbound_host(self) -> Option<MemberId> {
        let primary = self.primary().filter(|_| self.is_home())?;
        let writer = self.inbound().map(|inbound| inbound.host);
        writer.filter(|host| self.site.cluster.members.contains(host)).or(primary.sender)
    }

    /// Returns the step of the VM in the site run that is writing its disks or starting it from them.
    pub fn inbound_step(self) -> Option<RunStep> {
        let token = self.inbound()?.token;
        self.runs.run_of(self.id).filter(|(run, _)| run.token == token).map(|(_, row)| row.progress.step)
    }

    /// Returns true if the host of the VM should currently fetch failback rounds.
    pub fn fetches_rounds(self) -> bool {
        let is_following = self.inbound().is_some_and(|inbound| inbound.stage == InboundStage::Following);
        is_following && matches!(self.inbound_step(), Some(RunStep::Writing | RunStep::Prepared | RunStep::Stopping))
    }

    /// Returns true if the VM belongs to this site again, so that its host can finish the failback.
    pub fn is_back(self) -> bool {
        self.inbound().is_some_and(|inbound| match inbound.stage {
            InboundStage::Following => {
                let is_awaited = self.inbound_step().is_some_and(|step| step < RunStep::Released);
                inbound.content.is_whole() && !self.is_right_in_doubt() && !is_awaited
            }
            InboundStage::Defining => true,
            InboundStage::Refused => false,
        })
    }

    /// Fails if a failback has left the disks of the VM half written.
    pub fn refuse_torn(self) -> Result<(), Refusal> {
        let vm = self.id;
        let is_torn = |inbound: &&Inbound| {
            inbound.content == HomeContent::Torn
                || (!inbound.content.is_whole() && !self.site.cluster.members.contains(&inbound.host))
        };
        if self.inbound().filter(is_torn).is_none() {
            return Ok(());
        }
        let message = format!("a failback has left the disks of VM {vm} at {} half written", self.site.name());
        Err(Refusal::new(Class::Refused, codes::IMAGE_HALF_WRITTEN, message).remedy(format!(
            "when the other site is reachable and the VM is failed over to it, run {} to finish writing the disks",
            Action::SiteFailback.bare().in_place()
        )))
    }

    /// Fails while a failback is writing the disks of the VM.
    pub(crate) fn refuse_inbound_run(self) -> Result<(), Refusal> {
        let vm = self.id;
        let is_applying_log = |inbound: &Inbound| {
            matches!(inbound.content, HomeContent::Logged(_)) && self.site.cluster.members.contains(&inbound.host)
        };
        if self.inbound_step().is_none() && !self.inbound().is_some_and(is_applying_log) {
            return Ok(());
        }
        Err(Refusal::new(Class::Refused, codes::SITE_RUN, format!("a failback is writing the disks of VM {vm}"))
            .remedy(watch_or_cancel("the failback")))
    }

    /// Allows only one VM at a time to be written in place, so that losing the other site damages at most one.
    fn refuse_second_in_place(self, content: HomeContent) -> Result<(), Refusal> {
        let vm = self.id;
        let is_torn = |vm: &VmId| self.vms.inbound.get(vm).is_some_and(|inbound| inbound.content == HomeContent::Torn);
        let other =
            self.vms.inbound.keys().find(|other| is_torn(other) && self.vm_records().vm(**other).fetches_rounds());
        match other.filter(|_| content == HomeContent::Torn && !is_torn(&vm)) {
            Some(other) => Err(Refusal::new(
                Class::Unreachable,
                codes::SITE_RUN,
                format!("waiting for the failback to finish writing the disks of VM {other}"),
            )),
            None => Ok(()),
        }
    }

    /// Returns true if the failed-over VM can fail back in rounds to the site that it came from.
    pub fn may_leave_in_rounds(self) -> bool {
        let is_open = self.failover().is_some_and(|failover| failover.state != FailoverState::Reversing);
        let is_bound_home = (is_open && self.destination().is_none()) || self.third_destination().is_some();
        is_bound_home
            && self.home() == self.peer()
            && self.makes_own_points()
            && self.rewound_under().is_none()
            && !self.is_right_unknown()
    }

    /// Returns the failback of the VM, unless the VM was handed back or another command superseded the failback.
    pub fn outbound(self) -> Option<Outbound> {
        let outbound = *self.last_outbound()?;
        let is_current = self.running()?.id == outbound.run && self.may_leave_in_rounds();
        (is_current && self.runs.holds_release(self.id)).then_some(outbound)
    }

    /// Returns the failback of the VM if it has reached the step that shuts the VM down.
    pub fn stops_for_failback(self) -> Option<Outbound> {
        self.outbound()
            .filter(|_| self.runs.run_of(self.id).is_some_and(|(_, row)| row.progress.step >= RunStep::Stopping))
    }

    /// Returns the number of the site run that is failing the VM back.
    pub fn failback_run(self) -> Option<u64> {
        let token = self.last_outbound().filter(|_| self.runs.holds_release(self.id))?.token;
        self.runs.active().find(|(_, run)| run.token == token).map(|(number, _)| number)
    }

    /// Fails if a failback has overwritten the old copy of the VM.
    pub fn refuse_overwritten(self) -> Result<(), Refusal> {
        let vm = self.id;
        // After a takeover, the home site has a usable version of the VM again.
        let Some(branch) = self.overwritten_as().filter(|_| !self.taken_over().is_some()) else {
            return Ok(());
        };
        let failback = Action::SiteFailback.bare();
        if *branch == landfall_proto::message::rounds::NO_BRANCH.id {
            let message = format!("a failback discarded the old copy of VM {vm} (its disks from before the failover)");
            let remedy = format!("run {failback} to return the VM to its home site with its current data");
            return Err(vm_error(codes::OLD_COPY_OVERWRITTEN, message, remedy));
        }
        let message = format!(
            "a failback overwrote the old copy of VM {vm} at its home site; the previous disks are saved \
                 here as branch {branch}"
        );
        Err(Refusal::new(Class::Refused, codes::OLD_COPY_OVERWRITTEN, message).field("vm").remedy(format!(
            "run {failback} to fail back with the current data, or `landfall point export {vm} DIR --branch {branch}` \
             to export the old disks"
        )))
    }

    /// Returns true if the failback of the VM reads its disks directly. The VM creates no recovery points meanwhile.
    pub fn serves_disks(self) -> bool {
        self.served_disks().is_some_and(|(token, _)| self.outbound().is_some_and(|outbound| outbound.token == *token))
    }

    /// Returns the last images of the VM if a failover should start from them instead of the replica's `newest` point.
    pub fn images_to_resume(self, newest: u64) -> Option<LastImages> {
        let host = self.replica()?.host;
        self.last_images().filter(|images| images.host == host && newest <= images.newer_than)
    }

    /// Returns true if a failback would move the VM, which is failed over to its home, into its original images.
    pub fn may_move_in(self) -> bool {
        let Some(failover) = self.failover() else { return false };
        let is_open = matches!(failover.state, FailoverState::Running | FailoverState::Completed);
        let has_moved_in = |run: &SiteRun| departure_in(run, self.id) == failover.id;
        self.site.level >= introduced::MOVING_IN
            && is_open
            && failover.order.is_none()
            && !self.runs.values().any(has_moved_in)
    }

    /// Returns the ID of the next failover of the VM, while a site run waits for it to stop and switch images.
    pub fn moves_in_as(self) -> Option<FailoverId> {
        let (run, row) = self.runs.run_of(self.id).filter(|(run, row)| run.is_moving_in(row))?;
        let failover = self.failover().filter(|failover| failover.order.is_none())?;
        let is_open = matches!(failover.state, FailoverState::Running | FailoverState::Completed);
        let is_due = row.progress.step == RunStep::Stopping && row.progress.failover == Some(failover.id);
        (is_open && is_due).then(|| departure_in(run, self.id))
    }

    /// Whether an operator of this site has given `consent` for the return of the VM.
    pub fn has_consent(self, consent: Consent) -> bool {
        self.consents().is_some_and(|consents| consents.contains(&consent))
    }
}

impl VmRecords<'_> {
    /// Returns true if `run` began a failback of `vm` in rounds, even if that was since superseded.
    pub fn leaves_in_rounds(self, run: &SiteRun, vm: VmId) -> bool {
        self.vm(vm).last_outbound().is_some_and(|outbound| outbound.token == run.token)
    }
}

impl VmEditor<'_> {
    /// Abandons the failback of `vm`. Half-written disks remain blocked from starting.
    pub(crate) fn drop_inbound(&mut self, vm: VmId) {
        if self.vms.inbound.take(&vm).is_some_and(|inbound| !inbound.content.is_whole()) {
            self.vms.half_restored.put(vm, ());
        }
    }

    pub(crate) fn begin_inbound(&mut self, run: &SiteRun, vm: VmId) {
        let Some((host, primary)) = self.vm(vm).inbound_host().zip(self.vms.primaries.get(&vm).cloned()) else {
            return;
        };
        let content = if self.vms.half_restored.take(&vm).is_some() { HomeContent::Torn } else { HomeContent::Old };
        let initial =
            Inbound { id: departure_in(run, vm), token: run.token, host, content, stage: InboundStage::Following };
        let mut inbound = self.vms.inbound.get(&vm).copied().unwrap_or(initial);
        if self.vm(vm).refuse_torn().is_err() {
            inbound.content = HomeContent::Torn;
        }
        if self.take_foreign_rounds(vm, initial.id) {
            // The host's record names another site's points and branch, so it must read the disks again.
            let content = if inbound.content.is_whole() { HomeContent::Old } else { HomeContent::Torn };
            inbound = Inbound { content, ..initial };
        }
        self.save_home_adapters(&primary.vm);
        self.vms.inbound.put(vm, Inbound { token: run.token, host, ..inbound });
    }

    /// Lets the failover `run` start `vm` from its last complete round. If the other site returns, this causes a split
    /// brain.
    pub(crate) fn take_over_inbound(&mut self, run: &SiteRun, vm: VmId) {
        let is_usable = self.vm(vm).refuse_torn().is_ok();
        let Some(inbound) = self.vms.inbound.edit(&vm).filter(|_| is_usable) else { return };
        inbound.token = run.token;
        self.clear_inbound_refusal(vm);
        self.vms.rivals.take(&vm);
        if self.site.level >= introduced::TAKEOVERS {
            self.vms.takeovers.put(vm, self.entry.wall);
        }
        // The other site holds the right to run the VM, and must learn that it is contested.
        if self.vms.departures.take(&vm).is_some() || self.vm(vm).is_right_unknown() {
            self.vms
                .unknown_rights
                .put(vm, UnknownRight { since: self.entry.wall, lost_instance: false, decided: Some(Side::Here) });
        }
    }

    /// Leaves the `Refused` stage. Call once a split brain or takeover is recorded, which then decides where `vm` runs.
    pub(crate) fn clear_inbound_refusal(&mut self, vm: VmId) {
        if let Some(inbound) = self.vms.inbound.edit(&vm).filter(|inbound| inbound.stage == InboundStage::Refused) {
            inbound.stage = InboundStage::Following;
        }
    }

    /// Marks disks as half written if `cluster recover` removed their host mid-failback: it may have begun writing.
    pub(crate) fn mark_lost_inbound_torn(&mut self) {
        let is_lost = |(vm, inbound): &(&VmId, &Inbound)| {
            !self.site.cluster.members.contains(&inbound.host) && self.vm(**vm).inbound_step().is_some()
        };
        for vm in self.vms.inbound.iter().filter(is_lost).map(|(vm, _)| *vm).collect::<Vec<_>>() {
            self.vms.inbound.edit(&vm).into_iter().for_each(|inbound| inbound.content = HomeContent::Torn);
        }
    }

    fn apply_home_step(&mut self, vm: VmId, host: MemberId, step: &HomeStep) -> Result<(), Refusal> {
        let record = self.vms.inbound.get(&vm).filter(|_| self.vm(vm).inbound_host() == Some(host));
        let mut inbound = *record.ok_or_else(|| failover_changed_error(vm))?;
        match step {
            HomeStep::Holds(content @ HomeContent::Written(_)) => inbound.content = *content,
            HomeStep::Holds(HomeContent::Torn) if !inbound.content.is_whole() => inbound.content = HomeContent::Torn,
            HomeStep::Holds(content) if self.vm(vm).fetches_rounds() => {
                self.vm(vm).refuse_second_in_place(*content)?;
                inbound.content = *content;
            }
            HomeStep::Define if self.vm(vm).is_back() => inbound.stage = InboundStage::Defining,
            HomeStep::Arrive(spec) if self.vm(vm).is_back() => return self.finish_inbound(vm, spec.as_deref()),
            HomeStep::Refuse(why) if inbound.stage == InboundStage::Defining => {
                inbound.stage =
                    if self.vms.rivals.contains(&vm) { InboundStage::Following } else { InboundStage::Refused };
                self.runs.fail_in_site_run(self.entry, vm, why);
            }
            _ => return Err(failover_changed_error(vm)),
        }
        self.vms.inbound.put(vm, Inbound { host, ..inbound });
        Ok(())
    }

    fn finish_inbound(&mut self, vm: VmId, spec: Option<&VmSpec>) -> Result<(), Refusal> {
        if let Some(spec) = spec.filter(|spec| spec.id == vm) {
            check_vm(spec)?;
            let spec = self.vm_records().with_home_addresses(spec.clone());
            // Otherwise the first replication cycle would drop disks that were added while the VM was away.
            if let Some(primary) = self.vms.primaries.edit(&vm).filter(|primary| primary.vm.disks != spec.disks) {
                primary.vm = spec;
            }
            if let Some(primary) = self.vms.primaries.edit(&vm) {
                // New images may have different formats, and any pause applied only to the old copy.
                primary.formats = Default::default();
                primary.paused = None;
            }
            self.vms.pending_starts.take(&vm);
        }
        self.vms.inbound.take(&vm);
        Ok(())
    }

    pub(crate) fn begin_outbound(&mut self, vm: VmId, token: FailoverId) {
        let run = self.vm(vm).running().map_or(token, |running| running.id);
        self.vms.outbound.put(vm, Outbound { token, run, point: None, is_last: false });
        self.resume_failed_over(vm);
        self.cancel_third_destination(vm);
    }

    pub(crate) fn apply_failback_step(&mut self, vm: VmId, step: &FailbackStep) -> Result<(), Refusal> {
        match *step {
            FailbackStep::Offer { token, point, is_last } => {
                let outbound = if is_last { self.vm(vm).stops_for_failback() } else { self.vm(vm).outbound() };
                let outbound = outbound
                    .filter(|outbound| outbound.token == token && !outbound.is_last)
                    .ok_or_else(|| failover_changed_error(vm))?;
                self.vms.outbound.put(vm, Outbound { point: Some(point), is_last, ..outbound });
            }
            FailbackStep::Overwrite(branch) => {
                self.vm(vm).outbound().ok_or_else(|| failover_changed_error(vm))?;
                self.vms.overwritten.put(vm, branch);
            }
            FailbackStep::Home(host, ref step) => self.apply_home_step(vm, host, step)?,
            _ => return Err(Refusal::invalid("step", "unknown", "upgrade Landfall on this host")),
        }
        Ok(())
    }

    /// Cancels any failback of `vm`, which is about to restart from a recovery point.
    pub(crate) fn cancel_failback(&mut self, vm: VmId) {
        self.vm(vm).failback_run().into_iter().for_each(|number| self.abort_run(number, None));
    }

    /// Ends the failover once the home site has all writes of `vm`. The replica then receives from home again.
    pub(crate) fn hand_back(&mut self, vm: VmId) {
        if let Some(sending) = self.vm(vm).sending()
            && let Some(replica) = self.vms.replicas.edit(&vm).filter(|replica| replica.vm.disks != sending.vm.disks)
        {
            replica.vm = sending.vm;
        }
        self.record_last_images(vm);
        self.end_instance(vm, InstanceEnd::HandedOver, self.entry.wall);
        self.abandon_comparison(vm);
        if !planted::is(Bug::HandBackForksBack) {
            self.vms.forks.take(&vm);
        }
        self.vms.pending_starts.take(&vm);
        self.vms.forget(vm, Lifetime::Failover);
        self.end_forwarding_after_failback(vm);
        self.remove_failed_over(vm);
    }

    pub(crate) fn serve_disks(&mut self, vm: VmId, token: FailoverId, newest: u64) -> Result<(), Refusal> {
        self.vm(vm)
            .outbound()
            .filter(|outbound| outbound.token == token && !outbound.is_last)
            .ok_or_else(|| failover_changed_error(vm))?;
        self.vms.served_disks.put(vm, (token, newest));
        Ok(())
    }

    /// Records the images that `vm` leaves behind when it is handed back, if the failback read its disks directly.
    fn record_last_images(&mut self, vm: VmId) {
        let token = self.vms.outbound.get(&vm).map(|outbound| outbound.token);
        let served = self.vms.served_disks.take(&vm).map(|served| *served).filter(|(served, _)| Some(*served) == token);
        self.vms.last_images.take(&vm);
        if let Some(((_, newer_than), run)) = served.zip(self.vm(vm).running())
            && let Some((base, failover)) = run.point.zip(self.vms.failovers.get(&vm))
        {
            self.vms.last_images.put(
                vm,
                LastImages {
                    branch: run.id,
                    host: failover.host,
                    base,
                    newer_than,
                    at: self.entry.wall,
                    resumed_by: None,
                },
            );
        }
    }

    pub(crate) fn forget_last_images(&mut self, vm: VmId, branch: FailoverId) {
        self.vms.last_images.take_if(&vm, |images| images.branch == branch);
    }

    /// Returns the start point for failover `id`. This is `chosen`, unless the failover wants the newest state and the
    /// last images are newer: then it claims those images and starts from their base point.
    pub(crate) fn resume_last_images(&mut self, vm: VmId, id: FailoverId, chosen: PointName) -> PointName {
        let is_newest = chosen.sequence == UNSTORED
            || self.runs.run_of(vm).is_some_and(|(run, _)| run.goal == Goal::Failover && run.options.before.is_none());
        let images =
            self.vm(vm).images_to_resume(chosen.sequence).filter(|_| is_newest && !planted::is(Bug::LastImagesIgnored));
        let Some(images) = images else { return chosen };
        self.vms.last_images.put(vm, LastImages { resumed_by: Some(id), ..images });
        images.base
    }

    pub(crate) fn move_to_original_images(&mut self, vm: VmId, point: PointName) -> Answer {
        let Some(id) = self.vm(vm).moves_in_as() else {
            let message = format!("no failback is waiting to move VM {vm} back to its original disk images");
            return Err(Refusal::new(Class::Refused, codes::RUN_MOVED_ON, message).remedy("see `landfall site status`"));
        };
        if self.vm(vm).is_recovered() {
            self.vms.recovered.put(vm, id);
        }
        self.continue_stay(vm, point.sequence);
        // The new failover starts the VM.
        self.vms.pending_starts.take(&vm);
        self.forget_restarts(vm);
        if let Some(failover) = self.vms.failovers.edit(&vm) {
            // Make the failover final: the VM's writes are now in `point`, and a cancel would not save them as a
            // branch.
            (failover.id, failover.point, failover.state) = (id, point, FailoverState::Completed);
        }
        let number = self.runs.active().find(|(_, run)| departure_in(run, vm) == id).map(|(number, _)| number);
        let rows = number.and_then(|number| self.runs.by_number.edit(&number)).into_iter().flat_map(|run| &mut run.vms);
        for row in rows.filter(|row| row.vm == vm) {
            row.progress = Progress {
                failover: Some(id),
                point: Some(point),
                ..row.progress.at(RunStep::Released, self.entry.wall)
            };
        }
        Ok(Outcome::Done)
    }

    pub(crate) fn grant_consent(&mut self, vm: VmId, consent: Consent) -> Result<(), Refusal> {
        let record = self.vm(vm);
        let is_away = record.is_leaving_or_branched() || record.replica().is_some() || self.vms.inbound.contains(&vm);
        // A restore may have to replace a damaged image too.
        let may_restore = consent == Consent::Unencrypted && record.primary().is_some() && self.vm(vm).home().is_none();
        if !(may_restore || (record.is_home() && is_away)) {
            let message = format!("VM {vm} is not failed over from {}", self.site.name());
            return Err(Refusal::new(Class::Refused, codes::NO_FAILOVER, message)
                .field("vm")
                .remedy("run the command at the VM's home site, while the VM is failed over to the other site"));
        }
        self.vms.consents.edit_or_default(vm).insert(consent);
        Ok(())
    }
}
