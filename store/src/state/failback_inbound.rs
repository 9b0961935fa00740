//! The home site's side of a failback in rounds. Each round copies what the VM wrote during the previous one.
//!
//! The VM remains a primary here, and its disks are overwritten as in a restore. `Inbound` outlives the failback: the
//! VM can neither start nor replicate until its definition matches its disks again.

use landfall_proto::id::{MemberId, UnixMillis, VmId};
use landfall_proto::model::{
    Goal, HomeContent, HomeStep, PromotionId, Replica, RunStep, Side, SiteRun, UnknownRight, VmSpec,
};
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use super::forks::failover_changed_error;
use super::replica::new_replica;
use super::run::{departure_in, stale_run_error};
use super::vm::check_vm;
use super::{Entry, SiteState, State};
use crate::codes;
use crate::state::introduced;

/// The stage of a failback at the VM's home site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum InboundStage {
    /// The disks receive rounds from the other site whenever a failback is running.
    Following,
    /// The host is replacing the VM's definition. This stage cannot be cancelled.
    Defining,
    /// The VM failed to start here. It remains blocked, so that the other site can start it again.
    Refused,
}

/// The home site's record of a VM whose disks a failback is writing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Inbound {
    /// The ID of the host's local record of the disks. It does not change when the failback is retried.
    pub id: PromotionId,
    /// The token (the ID that both sites share) of the latest site run that used the disks.
    pub token: PromotionId,
    /// The host that writes the disks.
    pub host: MemberId,
    /// The current content of the disks.
    pub content: HomeContent,
    /// The stage of the failback.
    pub stage: InboundStage,
}

impl SiteState {
    /// Abandons the failback of `vm`. Half-written disks remain blocked from starting.
    pub(super) fn drop_inbound(&mut self, vm: VmId) {
        if self.inbound.take(&vm).is_some_and(|inbound| !inbound.content.is_whole()) {
            self.half_restored.put(vm, ());
        }
    }
}

impl State {
    /// Returns the host whose disks a failback in rounds would write, if `vm` is a primary here and this is its home.
    pub fn inbound_host(&self, vm: VmId) -> Option<MemberId> {
        let primary = self.primaries.get(&vm).filter(|_| self.homes.contains(&vm))?;
        let writer = self.site.inbound.get(&vm).map(|inbound| inbound.host);
        writer.filter(|host| self.members.contains(host)).or(primary.sender)
    }

    /// Returns the step of `vm` in the site run that is writing its disks or starting it from them.
    pub fn inbound_step(&self, vm: VmId) -> Option<RunStep> {
        let token = self.site.inbound.get(&vm)?.token;
        self.site.run_of(vm).filter(|(run, _)| run.token == token).map(|(_, row)| row.progress.step)
    }

    /// Returns true if the host of `vm` should currently fetch failback rounds.
    pub fn fetches_rounds(&self, vm: VmId) -> bool {
        let is_following = self.site.inbound.get(&vm).is_some_and(|inbound| inbound.stage == InboundStage::Following);
        is_following && matches!(self.inbound_step(vm), Some(RunStep::Writing | RunStep::Prepared | RunStep::Stopping))
    }

    /// Returns true if `vm` belongs to this site again, so that its host can finish the failback.
    pub fn is_back(&self, vm: VmId) -> bool {
        self.site.inbound.get(&vm).is_some_and(|inbound| match inbound.stage {
            InboundStage::Following => {
                let is_awaited = self.inbound_step(vm).is_some_and(|step| step < RunStep::Released);
                inbound.content.is_whole() && !self.vm(vm).is_locked() && !is_awaited
            }
            InboundStage::Defining => true,
            InboundStage::Refused => false,
        })
    }

    /// Builds the replica record that the VM would have here, from which its limits and addresses are derived.
    pub fn as_replica(&self, spec: VmSpec, host: MemberId) -> Result<Replica, Refusal> {
        check_vm(&spec)?;
        let primary = self.require_primary(spec.id)?;
        let entry = self.entry(self.applied, UnixMillis(0));
        let schedule = (primary.frequency, primary.recovery_points);
        let permit = super::storage_moves::permit_for(self, &primary.to, spec.id)?;
        Ok(new_replica(entry, spec, primary.to.clone(), permit, schedule, host))
    }

    /// Fails if a failback has left the disks of `vm` half written.
    pub fn refuse_torn(&self, vm: VmId) -> Result<(), Refusal> {
        let is_torn = |inbound: &&Inbound| {
            inbound.content == HomeContent::Torn
                || (!inbound.content.is_whole() && !self.members.contains(&inbound.host))
        };
        if self.site.inbound.get(&vm).filter(is_torn).is_none() {
            return Ok(());
        }
        let message = format!("a failback has left the disks of VM {vm} at {} half written", self.site_name());
        Err(Refusal::new(Class::Refused, codes::IMAGE_HALF_WRITTEN, message).remedy(
            "when the other site is reachable and the VM is failed over to it, run `landfall site failback \
                 --in-place` to finish writing the disks",
        ))
    }

    /// Fails while a failback is writing the disks of `vm`.
    pub(super) fn refuse_inbound_run(&self, vm: VmId) -> Result<(), Refusal> {
        let is_applying_log = |inbound: &Inbound| {
            matches!(inbound.content, HomeContent::Logged(_)) && self.members.contains(&inbound.host)
        };
        if self.inbound_step(vm).is_none() && !self.site.inbound.get(&vm).is_some_and(is_applying_log) {
            return Ok(());
        }
        Err(Refusal::new(Class::Refused, codes::SITE_RUN, format!("a failback is writing the disks of VM {vm}"))
            .remedy("run `landfall site status` to see the progress, or `landfall site cancel` to cancel the failback"))
    }

    pub(super) fn begin_inbound(&mut self, run: &SiteRun, vm: VmId) {
        let Some((host, primary)) = self.inbound_host(vm).zip(self.primaries.get(&vm).cloned()) else { return };
        let content = if self.site.half_restored.take(&vm).is_some() { HomeContent::Torn } else { HomeContent::Old };
        let initial =
            Inbound { id: departure_in(run, vm), token: run.token, host, content, stage: InboundStage::Following };
        let mut inbound = self.site.inbound.get(&vm).copied().unwrap_or(initial);
        if self.refuse_torn(vm).is_err() {
            inbound.content = HomeContent::Torn;
        }
        if self.take_foreign_rounds(vm, initial.id) {
            // The host's record names another site's points and branch, so it must read the disks again.
            let content = if inbound.content.is_whole() { HomeContent::Old } else { HomeContent::Torn };
            inbound = Inbound { content, ..initial };
        }
        self.save_home_adapters(&primary.vm);
        self.site.inbound.put(vm, Inbound { token: run.token, host, ..inbound });
    }

    /// Lets the failover `run` start `vm` from its last complete round. If the other site returns, this causes a split
    /// brain.
    pub(super) fn take_over_inbound(&mut self, entry: Entry, run: &SiteRun, vm: VmId) {
        let is_usable = self.refuse_torn(vm).is_ok();
        let Some(inbound) = self.site.inbound.edit(&vm).filter(|_| is_usable) else { return };
        inbound.token = run.token;
        self.clear_inbound_refusal(vm);
        self.rivals.take(&vm);
        if self.level >= introduced::TAKEOVERS {
            self.site.takeovers.put(vm, entry.wall);
        }
        // The other site holds the right to run the VM, and must learn that it is contested.
        if self.departures.take(&vm).is_some() || self.is_right_unknown(vm) {
            self.unknown_rights.put(vm, UnknownRight { since: entry.wall, lost_run: false, decided: Some(Side::Here) });
        }
    }

    /// Leaves the `Refused` stage. Call once a split brain or takeover is recorded, which then decides where `vm` runs.
    pub(super) fn clear_inbound_refusal(&mut self, vm: VmId) {
        if let Some(inbound) = self.site.inbound.edit(&vm).filter(|inbound| inbound.stage == InboundStage::Refused) {
            inbound.stage = InboundStage::Following;
        }
    }

    /// Marks disks as half written if `cluster recover` removed their host mid-failback: it may have begun writing.
    pub(super) fn mark_lost_inbound_torn(&mut self) {
        let is_lost = |(vm, inbound): &(&VmId, &Inbound)| {
            !self.members.contains(&inbound.host) && self.inbound_step(**vm).is_some()
        };
        for vm in self.site.inbound.iter().filter(is_lost).map(|(vm, _)| *vm).collect::<Vec<_>>() {
            self.site.inbound.edit(&vm).into_iter().for_each(|inbound| inbound.content = HomeContent::Torn);
        }
    }

    pub(super) fn allow_in_place(&mut self, number: u64) -> Result<(), Refusal> {
        let run = self.site.runs.get(&number).ok_or_else(|| stale_run_error(number))?;
        if !matches!(run.goal, Goal::Failback) {
            return Err(Refusal::invalid("run", &number.to_string(), "name a failback"));
        }
        if run.ended_at.is_none() {
            self.site.in_place.put(run.token, ());
        }
        Ok(())
    }

    pub(super) fn apply_home_step(
        &mut self,
        entry: Entry,
        vm: VmId,
        host: MemberId,
        step: &HomeStep,
    ) -> Result<(), Refusal> {
        let record = self.site.inbound.get(&vm).filter(|_| self.inbound_host(vm) == Some(host));
        let mut inbound = *record.ok_or_else(|| failover_changed_error(vm))?;
        match step {
            HomeStep::Holds(content @ HomeContent::Written(_)) => inbound.content = *content,
            HomeStep::Holds(HomeContent::Torn) if !inbound.content.is_whole() => inbound.content = HomeContent::Torn,
            HomeStep::Holds(content) if self.fetches_rounds(vm) => {
                self.refuse_second_in_place(vm, *content)?;
                inbound.content = *content;
            }
            HomeStep::Define if self.is_back(vm) => inbound.stage = InboundStage::Defining,
            HomeStep::Arrive(spec) if self.is_back(vm) => return self.finish_inbound(vm, spec.as_deref()),
            HomeStep::Refuse(why) if inbound.stage == InboundStage::Defining => {
                inbound.stage = if self.rivals.contains(&vm) { InboundStage::Following } else { InboundStage::Refused };
                self.fail_in_site_run(entry, vm, why);
            }
            _ => return Err(failover_changed_error(vm)),
        }
        self.site.inbound.put(vm, Inbound { host, ..inbound });
        Ok(())
    }

    /// Allows only one VM at a time to be written in place, so that losing the other site damages at most one.
    fn refuse_second_in_place(&self, vm: VmId, content: HomeContent) -> Result<(), Refusal> {
        let is_torn = |vm: &VmId| self.site.inbound.get(vm).is_some_and(|inbound| inbound.content == HomeContent::Torn);
        let other = self.site.inbound.keys().find(|other| is_torn(other) && self.fetches_rounds(**other));
        match other.filter(|_| content == HomeContent::Torn && !is_torn(&vm)) {
            Some(other) => Err(Refusal::new(
                Class::Unreachable,
                codes::SITE_RUN,
                format!("waiting for the failback to finish writing the disks of VM {other}"),
            )),
            None => Ok(()),
        }
    }

    fn finish_inbound(&mut self, vm: VmId, spec: Option<&VmSpec>) -> Result<(), Refusal> {
        if let Some(spec) = spec.filter(|spec| spec.id == vm) {
            check_vm(spec)?;
            let spec = self.with_home_addresses(spec.clone());
            // Otherwise the first replication cycle would drop disks that were added while the VM was away.
            if let Some(primary) = self.primaries.edit(&vm).filter(|primary| primary.vm.disks != spec.disks) {
                primary.vm = spec;
            }
            if let Some(primary) = self.primaries.edit(&vm) {
                // New images may have different formats, and any pause applied only to the old copy.
                primary.formats = Default::default();
                primary.paused = None;
            }
            self.site.debts.take(&vm);
        }
        self.site.inbound.take(&vm);
        Ok(())
    }
}
