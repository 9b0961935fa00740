//! Reverses replication after a failover.
//!
//! A reversal takes three commits. The recovery site, where the VM runs, records its intent. The primary site converts
//! its record to a replica ([`FailoverStep::Return`]), but only once it has no right to run the VM. Finally the
//! recovery site becomes the primary. Each step is idempotent and names the failover, so late messages from an earlier
//! failover have no effect.

use landfall_proto::id::{Epoch, Fqdn, MemberId, VmId};
use landfall_proto::model::{
    Action, Answer, Failover, FailoverId, FailoverState, FailoverStep, Goal, Outcome, Primary, Return, Side,
};
use landfall_proto::{Class, Code, Refusal, feature};

use crate::state::introduced;
use crate::state::table::check_limit;
use crate::state::vms::errors::{COMPARE_STATUS_REMEDY, vm_error};
use crate::state::vms::facts::Lifetime;
use crate::state::vms::outgoing::primary::new_primary;
use crate::state::vms::phase::Phase;
use crate::state::vms::record::{VmEditor, VmRecord, VmRecords};
use crate::state::vms::replica::placement::new_replica;
use crate::state::vms::values::{InboundStage, SavedSendOptions};
use crate::{codes, limits};

/// Returns advice, valid at either site, on resolving a split brain in favour of site `from`.
pub fn keep_what_runs_at(vm: VmId, from: &Fqdn) -> String {
    let keep = Action::KeepHere.of(vm);
    format!("to keep the VM that is running at {from} and stop the other copy, run {keep} at that site")
}

/// Returns the reason `failover` cannot be reversed yet, if any.
pub fn not_final(failover: &Failover) -> Option<Refusal> {
    match failover.state {
        FailoverState::Reversing | FailoverState::Completed => None,
        // After a planned failover, no other site has a claim to the VM.
        FailoverState::Running if failover.order.is_some() => None,
        FailoverState::Running => Some(vm_error(
            codes::NOT_COMPLETED,
            "the failover is not completed, so a different recovery point could still be chosen",
            format!("run {} first", Action::Complete.of("VM")),
        )),
        FailoverState::Withdrawing | FailoverState::Abandoning => Some(vm_error(
            codes::WITHDRAWN,
            "the failover is being cancelled",
            "wait until replication resumes in the original direction",
        )),
    }
}

/// The error code returned when this site is not the VM's primary site.
pub const NO_PRIMARY: &str = codes::NO_PRIMARY;

impl VmRecord<'_> {
    /// Fails while the old disks of the VM are being converted into a replica.
    pub(crate) fn refuse_returning(self) -> Result<(), Refusal> {
        let vm = self.id;
        match self.returning().is_some() {
            false => Ok(()),
            true => Err(vm_error(
                codes::RETURNING,
                format!("the disks that VM {vm} had before its failover are still being turned into a replica"),
                "wait for the conversion to finish; run `landfall failover status VM` to see the progress",
            )),
        }
    }

    /// Returns true if a failback reverses the replication of the VM without first completing its failover. Completing it
    /// would remove recovery points (invariant R21).
    pub fn keeps_earlier_points(self) -> bool {
        self.site.level >= introduced::SENDING_AHEAD
            && self.runs.run_of(self.id).is_some_and(|(run, _)| run.goal == Goal::Failback)
    }

    fn is_reversed(self, id: FailoverId) -> bool {
        self.primary().is_some() && self.lineage() == Some(id)
    }

    /// Returns true if the VM arrived by failover and is no longer replicated in either direction.
    pub fn is_detached(self) -> bool {
        self.phase() == Phase::Detached
    }

    /// Returns true if failover `id` of a local replica has ended. Peers learn only of committed failovers, so
    /// a missing one was cancelled, provided that this state is at least as new as the peer's request.
    pub fn is_failover_over(self, id: FailoverId) -> bool {
        self.replica().is_some() && self.failover().is_none_or(|failover| failover.id != id)
    }

    /// Returns every reason why this site cannot become the replica site of the VM, which `from` runs as failover `id`.
    /// `parent` is the earlier failover from which that version descends, if any.
    pub fn return_blockers(self, id: FailoverId, parent: Option<FailoverId>, from: &Fqdn) -> Vec<Refusal> {
        let vm = self.id;
        let mut blockers: Vec<Refusal> = self.site.permit(from).err().into_iter().collect();
        // These errors are shown at the other site, so they name this site.
        let here = self.site.name();
        if let Some(failover) = self.failover() {
            blockers.push(self.double_failover_error(failover));
            return blockers;
        }
        let Some(primary) = self.primary() else {
            let message = format!("{here} is not the primary site of VM {vm}");
            let failback = Action::SiteFailback.of(vm);
            let remedy = format!("run {failback} at the site where the VM is running to send its disks back in full");
            blockers.push(vm_error(NO_PRIMARY, message, remedy));
            return blockers;
        };
        let name = &primary.vm.name;
        if primary.to != *from {
            let message = format!("{name} replicates to {}, not to {from}", primary.to);
            let remedy = format!("run `landfall vm disable {vm}` at {here} first");
            blockers.push(vm_error(codes::OTHER_PEER, message, remedy));
        }
        if primary.sender.is_none() {
            let message = format!("no host of {here} has the disks of {name}");
            let remedy = format!(
                "start all hosts and VM services of {here}, or remove hosts that are lost (see `landfall node \
                 list`). If the disks are gone, run `landfall vm disable {vm}` at that site to allow a new \
                 initial replication"
            );
            blockers.push(vm_error(codes::NO_DISKS, message, remedy));
        }
        if self.lineage() != parent {
            let message =
                format!("{here} has a newer or different version of {name} than the one that was failed over");
            blockers.push(vm_error(codes::OTHER_PROMOTION, message, COMPARE_STATUS_REMEDY));
        }
        blockers.extend(self.refuse_other_bar().err());
        if let Err(blocker) = self.check_right_given_up(id, name.as_str(), from) {
            blockers.push(blocker);
        }
        blockers.extend(check_limit(self.vms.replicas.len(), limits::REPLICAS, "replicas").err());
        blockers
    }

    /// Returns the error for a VM that this site has rewound while the other site has also failed it over.
    fn double_failover_error(self, failover: &Failover) -> Refusal {
        let vm = self.id;
        let here = self.site.name();
        let command = match failover.state {
            FailoverState::Running => self.advise_here(Action::Complete),
            _ => self.advise_here(Action::Reverse).wait(),
        };
        let remedy = format!("run {command}, then `landfall status` at that site to see how to choose a version");
        vm_error(
            codes::BRANCHED,
            format!("VM {vm} is also failed over at {here}, so each site has its own version (split brain)"),
            remedy,
        )
    }

    /// Fails unless this site has given up the right to run the VM in favour of failover `id`.
    fn check_right_given_up(self, id: FailoverId, name: &str, from: &Fqdn) -> Result<(), Refusal> {
        let vm = self.id;
        if let Some(departure) = self.departure() {
            if departure.id == id && departure.state.released().is_some() {
                return Ok(());
            }
            let message = format!("another planned failover of {name} is under way");
            let remedy =
                format!("wait for that failover to finish, or cancel it with {}", self.advise_here(Action::Cancel));
            return Err(vm_error(codes::FAILING_OVER, message, remedy));
        }
        match self.rival().filter(|rival| rival.id == id) {
            Some(rival) if rival.yielded => Ok(()),
            Some(rival) if rival.keep == Some(Side::Here) => {
                let message =
                    format!("the split brain of {name} was resolved by keeping the version at {}", self.site.name());
                let remedy = "no reversal is needed; replication continues in the original direction";
                Err(vm_error(codes::KEPT_HERE, message, remedy))
            }
            _ => {
                let message = format!("{} has not handed {name} over", self.site.name());
                Err(vm_error(Code::NotYielded.word(), message, keep_what_runs_at(vm, from)))
            }
        }
    }

    /// Like [`Self::return_blockers`], for a VM whose old copy is on no host and so need not be stopped.
    pub fn empty_return_blockers(self, id: FailoverId, parent: Option<FailoverId>, from: &Fqdn) -> Vec<Refusal> {
        let mut blockers = self.return_blockers(id, parent, from);
        if blockers.iter().any(|blocker| blocker.code == codes::NO_DISKS) {
            blockers.retain(|blocker| blocker.code != codes::NO_DISKS && Code::of(blocker) != Some(Code::NotYielded));
        }
        blockers.extend(self.refuse_unknown().err());
        if !self.departure().is_some() {
            blockers.extend(self.check_obeyed(&FailoverStep::Resolve { id, keep: Side::There }).err());
        }
        blockers
    }
}

impl VmRecords<'_> {
    pub(crate) fn check_detached_limit(self) -> Result<(), Refusal> {
        let detached = self.vms.lineages.keys().filter(|vm| self.vm(**vm).spec().is_none()).count();
        let limit = if self.site.level >= introduced::ORIGINS { limits::ORIGINS } else { limits::DETACHED };
        check_limit(detached, limit, "VMs adopted from other sites")
    }
}

impl VmEditor<'_> {
    /// Deletes the lineage and split-brain records of `vm` when its replication ends or changes direction.
    pub(crate) fn forget_lineage(&mut self, vm: VmId) {
        self.vms.forget(vm, Lifetime::Direction);
        if self.site.level < feature::DESCENT {
            self.vms.replaced.take(&vm);
        }
    }

    /// Begins reversing the replication of `vm`. Applied at the recovery site.
    pub(crate) fn begin_reversal(&mut self, vm: VmId, id: FailoverId) -> Answer {
        if self.vm(vm).is_reversed(id) {
            return Ok(Outcome::Done);
        }
        let failover = self.vm(vm).require_failover(id)?;
        let is_failback = failover.state == FailoverState::Running && self.vm(vm).keeps_earlier_points();
        if let Some(blocker) = not_final(failover).filter(|_| !is_failback) {
            return Err(blocker);
        }
        self.resume_failed_over(vm);
        self.set_failover_state(vm, FailoverState::Reversing)
    }

    /// Makes `vm` a primary at the recovery site, once the other site has created its replica.
    pub(crate) fn finish_reversal(&mut self, vm: VmId, id: FailoverId) -> Answer {
        if self.vm(vm).is_reversed(id) {
            return Ok(Outcome::Done);
        }
        if self.vm(vm).require_failover(id)?.state != FailoverState::Reversing {
            let message = format!("the replication of VM {vm} is not being reversed");
            return Err(vm_error(codes::NOT_REVERSING, message, "see `landfall failover status VM`"));
        }
        let replica = self.vm(vm).require_replica()?.clone();
        check_limit(self.vms.primaries.len(), limits::PRIMARIES, "replicated VMs")?;
        let to = self.vm(vm).destination().unwrap_or(&replica.primary).clone();
        // If the VM left `to` in an earlier failover, that failover is the lineage of the replica at `to`.
        let earlier_lineage = self.vm(vm).old_copy_at(&to).filter(|_| to != replica.primary).map(|old| old.back.id);
        self.retain_old_copy(vm, Some(&to));
        self.vms.gone.take(&vm);
        let limit = self.vm(vm).sending().and_then(|sending| sending.limit);
        let SavedSendOptions { mut excluded, regained, .. } = self.take_send_options(vm);
        let regained = regained.0.filter(|(by, _)| *by == id).map(|(_, disks)| disks).unwrap_or_default();
        // The destination may already have a point with disks that were added since the failover.
        let current_spec =
            self.vm(vm).sending().map(|sending| sending.vm).filter(|spec| spec.disks != replica.vm.disks);
        let spec = current_spec.unwrap_or_else(|| replica.vm.clone()).without(&regained);
        // The other site may have given a new disk the target of an excluded one.
        excluded.retain(|target| spec.disks.iter().all(|disk| disk.target != *target));
        let schedule = (replica.frequency, replica.recovery_points);
        // No formats are recorded: the images are new, so their sender will report them.
        let primary = Primary {
            limit,
            excluded,
            ..new_primary(self.vm_records().with_home_addresses(spec), to, schedule, self.entry.wall)
        };
        self.end_own_points(vm);
        self.vms.forget(vm, Lifetime::Failover);
        self.vms.replicas.take(&vm);
        self.remove_failed_over(vm);
        self.forget_lineage(vm);
        self.deactivate_cascade(vm);
        self.vms.primaries.put(vm, primary);
        self.vms.consents.take(&vm);
        self.record_return(vm);
        let lineage = self.end_rewind(vm, id);
        self.vms.lineages.put(vm, earlier_lineage.unwrap_or(lineage));
        self.reconcile_stops();
        Ok(Outcome::Done)
    }

    /// Ends the replication and keeps the failed-over `vm` at this site. The lineage remains, so that the other site
    /// cannot place a replica of the VM here if it returns.
    pub(crate) fn detach_vm(&mut self, vm: VmId, id: FailoverId) -> Answer {
        if self.vm(vm).is_detached() && self.vm(vm).lineage() == Some(id) {
            return Ok(Outcome::Done);
        }
        if self.vm(vm).require_failover(id)?.state != FailoverState::Completed {
            let message = format!("the failover of VM {vm} has not been made final");
            let remedy = format!("run {} first", self.vm(vm).advise(Action::Complete));
            return Err(vm_error(codes::NOT_COMPLETED, message, remedy));
        }
        self.vm_records().check_detached_limit()?;
        self.retain_old_copy(vm, None);
        self.retain_options(vm);
        self.forget_home(vm);
        self.record_return(vm);
        self.end_own_points(vm);
        self.vms.forget(vm, Lifetime::Failover);
        self.vms.tests.take(&vm);
        self.vms.replicas.take(&vm);
        self.remove_failed_over(vm);
        self.forget_lineage(vm);
        self.vms.lineages.put(vm, id);
        self.leave_cascade(vm);
        self.clean_up_unreplicated(vm);
        Ok(Outcome::Done)
    }

    /// Converts the primary `vm` into a replica on the host that has its disks.
    pub(crate) fn begin_demotion(&mut self, vm: VmId, from: &Fqdn, back: Return, parent: Option<FailoverId>) -> Answer {
        // A retry after a lost response.
        if let Some(replica) = self.vms.replicas.get(&vm)
            && replica.primary == *from
            && self.vm(vm).lineage() == Some(back.id)
        {
            return Ok(Outcome::Epoch(replica.epoch));
        }
        if let Some(blocker) = self.vm(vm).return_blockers(back.id, parent, from).into_iter().next() {
            return Err(blocker);
        }
        self.vm(vm).refuse_torn()?;
        if self
            .vms
            .inbound
            .get(&vm)
            .is_some_and(|inbound| !inbound.content.is_whole() || inbound.stage == InboundStage::Defining)
        {
            let message = "the failback is still writing changes to the VM's disks";
            return Err(Refusal::new(Class::Unreachable, codes::SITE_RUN, message));
        }
        let host = self.vm(vm).require_primary()?.sender.ok_or_else(|| Refusal::not_found("node", "sender"))?;
        let branch = !self.vms.departures.contains(&vm);
        let is_torn = self.site.level >= introduced::TORN_IMPORTS && self.vms.half_restored.contains(&vm);
        self.convert_to_replica(vm, from, back.id, host)?;
        if is_torn {
            // `finish_demotion` must still know that the disks are no state of the VM.
            self.vms.half_restored.put(vm, ());
        }
        self.vms.returns.put(vm, Return { branch, ..back });
        Ok(Outcome::Epoch(Epoch(self.entry.position)))
    }

    /// Converts the primary `vm`, whose disks are gone, into an empty replica on `host`.
    pub(crate) fn demote_without_disks(
        &mut self,
        vm: VmId,
        from: &Fqdn,
        (back, parent): (Return, Option<FailoverId>),
        host: MemberId,
    ) -> Answer {
        if self.vm(vm).require_primary()?.sender.is_some() {
            let message = format!("VM {vm} has reappeared on a host of its original site");
            let remedy = "repeat the command";
            return Err(vm_error(codes::STALE_EPOCH, message, remedy));
        }
        self.vm(vm).empty_return_blockers(back.id, parent, from).into_iter().next().map_or(Ok(()), Err)?;
        self.site.cluster.require_undrained_host(host)?;
        self.convert_to_replica(vm, from, back.id, host).map(|()| Outcome::Epoch(Epoch(self.entry.position)))
    }

    fn convert_to_replica(&mut self, vm: VmId, from: &Fqdn, id: FailoverId, host: MemberId) -> Result<(), Refusal> {
        let permit = self.vm(vm).permit_for(from)?;
        let primary = self.vm(vm).require_primary()?.clone();
        self.save_send_options(&primary);
        self.save_home_adapters(&primary.vm);
        self.prepare_primary_removal(vm, Some(from));
        let schedule = (primary.frequency, primary.recovery_points);
        self.vms.primaries.take(&vm);
        self.vms.departures.take(&vm);
        self.vms.gone.take(&vm);
        self.vms.pending_starts.take(&vm);
        // From now on, the disks are blocked from starting because they are an old copy.
        self.vms.half_restored.take(&vm);
        self.vms.inbound.take(&vm);
        self.record_leaving(vm, id);
        self.deactivate_cascade(vm);
        self.forget_lineage(vm);
        self.vms.replicas.put(vm, new_replica(self.entry, primary.vm, from.clone(), permit, schedule, host));
        self.vms.lineages.put(vm, id);
        Ok(())
    }

    /// Records that the replica host has converted the VM's old disks into a recovery point.
    pub(crate) fn finish_demotion(&mut self, vm: VmId, id: FailoverId) -> Answer {
        if self.vms.returns.get(&vm).is_none_or(|back| back.id != id) {
            return Ok(Outcome::Done);
        }
        self.vms.returns.take(&vm);
        // Half-written disks serve only as the base for the first change set, so no failover may start from them. A
        // rewind has chosen an older point.
        let is_torn = self.site.level >= introduced::TORN_IMPORTS && self.vms.half_restored.take(&vm).is_some();
        let is_startable = !is_torn || self.vm(vm).rewinds_to().is_some();
        if let Some(replica) = self.vms.replicas.edit(&vm) {
            replica.acknowledged |= is_startable;
            replica.in_sync.insert(replica.host);
        }
        self.resume_rewind(vm);
        Ok(Outcome::Done)
    }
}
