//! The former primary site's side of a reversal: its primary record and old disks become a replica.

use landfall_proto::id::{Epoch, Fqdn, MemberId, VmId};
use landfall_proto::model::{Answer, FailoverStep, Outcome, Promotion, PromotionId, PromotionState, Return, Side};
use landfall_proto::{Class, Code, Refusal};

use super::InboundStage;
use super::replica::new_replica;
use super::reversal::{COMPARE_STATUS_REMEDY, keep_what_runs_at, vm_error};
use super::{Entry, State};
use crate::codes;
use crate::limits;
use crate::state::introduced;

/// The error code returned when this site is not the VM's primary site.
pub const NO_PRIMARY: &str = codes::NO_PRIMARY;

impl State {
    /// Returns every reason why this site cannot become the replica site of `vm`, which `from` runs as failover `id`.
    /// `parent` is the earlier failover from which that version descends, if any.
    pub fn return_blockers(&self, vm: VmId, id: PromotionId, parent: Option<PromotionId>, from: &Fqdn) -> Vec<Refusal> {
        let mut blockers: Vec<Refusal> = self.permit(from).err().into_iter().collect();
        // These errors are shown at the other site, so they name this site.
        let here = self.site_name();
        if let Some(promotion) = self.promotions.get(&vm) {
            blockers.push(self.double_failover_error(vm, promotion));
            return blockers;
        }
        let Some(primary) = self.primaries.get(&vm) else {
            let message = format!("{here} is not the primary site of VM {vm}");
            let remedy = format!(
                "run `landfall site failback {vm}` at the site where the VM is running to send its disks back in \
                 full"
            );
            blockers.push(vm_error(NO_PRIMARY, message, &remedy));
            return blockers;
        };
        let name = &primary.vm.name;
        if primary.to != *from {
            let message = format!("{name} replicates to {}, not to {from}", primary.to);
            let remedy = format!("run `landfall vm disable {vm}` at {here} first");
            blockers.push(vm_error(codes::OTHER_PEER, message, &remedy));
        }
        if primary.sender.is_none() {
            let message = format!("no host of {here} has the disks of {name}");
            let remedy = format!(
                "start all hosts and VM services of {here}, or remove hosts that are lost (see `landfall node \
                 list`). If the disks are gone, run `landfall vm disable {vm}` at that site to allow a new \
                 initial replication"
            );
            blockers.push(vm_error(codes::NO_DISKS, message, &remedy));
        }
        if self.lineage(vm) != parent {
            let message =
                format!("{here} has a newer or different version of {name} than the one that was failed over");
            blockers.push(vm_error(codes::OTHER_PROMOTION, message, COMPARE_STATUS_REMEDY));
        }
        blockers.extend(self.refuse_other_bar(vm).err());
        if let Err(blocker) = self.check_right_given_up(vm, id, name.as_str(), from) {
            blockers.push(blocker);
        }
        blockers.extend(Self::check_limit(self.replicas.len(), limits::REPLICAS, "replicas").err());
        blockers
    }

    /// Returns the error for a VM that this site has rewound while the other site has also failed it over.
    fn double_failover_error(&self, vm: VmId, promotion: &Promotion) -> Refusal {
        let here = self.site_name();
        let command = match promotion.state {
            PromotionState::Running => format!("landfall failover complete {vm}"),
            _ => format!("landfall failover reverse {vm} --wait"),
        };
        let remedy =
            format!("run `{command}` at {here}, then `landfall status` at that site to see how to choose a version");
        vm_error(
            codes::BRANCHED,
            format!("VM {vm} is also failed over at {here}, so each site has its own version (split brain)"),
            &remedy,
        )
    }

    /// Fails unless this site has given up the right to run `vm` in favour of failover `id`.
    fn check_right_given_up(&self, vm: VmId, id: PromotionId, name: &str, from: &Fqdn) -> Result<(), Refusal> {
        if let Some(departure) = self.departures.get(&vm) {
            if departure.id == id && departure.state.released().is_some() {
                return Ok(());
            }
            let here = self.site_name();
            let message = format!("another planned failover of {name} is under way");
            let remedy = format!(
                "wait for that failover to finish, or cancel it with `landfall failover cancel {vm}` at {here}"
            );
            return Err(vm_error(codes::FAILING_OVER, message, &remedy));
        }
        match self.rivals.get(&vm).filter(|rival| rival.id == id) {
            Some(rival) if rival.yielded => Ok(()),
            Some(rival) if rival.keep == Some(Side::Here) => {
                let message =
                    format!("the split brain of {name} was resolved by keeping the version at {}", self.site_name());
                Err(vm_error(
                    codes::KEPT_HERE,
                    message,
                    "no reversal is needed; replication continues in the original direction",
                ))
            }
            _ => {
                let message = format!("{} has not handed {name} over", self.site_name());
                Err(vm_error(Code::NotYielded.word(), message, &keep_what_runs_at(from)))
            }
        }
    }

    /// Converts the primary `vm` into a replica on the host that has its disks.
    pub(super) fn begin_demotion(
        &mut self,
        entry: Entry,
        vm: VmId,
        from: &Fqdn,
        back: Return,
        parent: Option<PromotionId>,
    ) -> Answer {
        // A retry after a lost response.
        if let Some(replica) = self.replicas.get(&vm)
            && replica.primary == *from
            && self.lineage(vm) == Some(back.id)
        {
            return Ok(Outcome::Epoch(replica.epoch));
        }
        if let Some(blocker) = self.return_blockers(vm, back.id, parent, from).into_iter().next() {
            return Err(blocker);
        }
        self.refuse_torn(vm)?;
        if self
            .site
            .inbound
            .get(&vm)
            .is_some_and(|inbound| !inbound.content.is_whole() || inbound.stage == InboundStage::Defining)
        {
            return Err(Refusal::new(
                Class::Unreachable,
                codes::SITE_RUN,
                "the failback is still writing changes to the VM's disks",
            ));
        }
        let holder = self.require_primary(vm)?.sender.ok_or_else(|| Refusal::not_found("node", "sender"))?;
        let branch = !self.departures.contains(&vm);
        let is_torn = self.level >= introduced::TORN_IMPORTS && self.site.half_restored.contains(&vm);
        self.convert_to_replica(entry, vm, from, back.id, holder)?;
        if is_torn {
            // `finish_demotion` must still know that the disks are no state of the VM.
            self.site.half_restored.put(vm, ());
        }
        self.returns.put(vm, Return { branch, ..back });
        Ok(Outcome::Epoch(Epoch(entry.position)))
    }

    /// Like [`State::return_blockers`], for a VM whose old copy is on no host and so need not be stopped.
    pub fn empty_return_blockers(
        &self,
        vm: VmId,
        id: PromotionId,
        parent: Option<PromotionId>,
        from: &Fqdn,
    ) -> Vec<Refusal> {
        let mut blockers = self.return_blockers(vm, id, parent, from);
        if blockers.iter().any(|blocker| blocker.code == codes::NO_DISKS) {
            blockers.retain(|blocker| blocker.code != codes::NO_DISKS && Code::of(blocker) != Some(Code::NotYielded));
        }
        blockers.extend(self.refuse_unknown(vm).err());
        if !self.departures.contains(&vm) {
            blockers.extend(self.check_obeyed(vm, &FailoverStep::Resolve { id, keep: Side::There }).err());
        }
        blockers
    }

    /// Converts the primary `vm`, whose disks are gone, into an empty replica on the host `holder`.
    pub(super) fn demote_without_disks(
        &mut self,
        entry: Entry,
        vm: VmId,
        from: &Fqdn,
        (back, parent): (Return, Option<PromotionId>),
        holder: MemberId,
    ) -> Answer {
        if self.require_primary(vm)?.sender.is_some() {
            return Err(vm_error(
                codes::STALE_EPOCH,
                format!("VM {vm} has reappeared on a host of its original site"),
                "repeat the command",
            ));
        }
        self.empty_return_blockers(vm, back.id, parent, from).into_iter().next().map_or(Ok(()), Err)?;
        self.require_undrained_host(holder)?;
        self.convert_to_replica(entry, vm, from, back.id, holder).map(|()| Outcome::Epoch(Epoch(entry.position)))
    }

    fn convert_to_replica(
        &mut self,
        entry: Entry,
        vm: VmId,
        from: &Fqdn,
        id: PromotionId,
        holder: MemberId,
    ) -> Result<(), Refusal> {
        let permit = super::storage_moves::permit_for(self, from, vm)?;
        let primary = self.require_primary(vm)?.clone();
        self.save_send_options(&primary);
        self.save_home_adapters(&primary.vm);
        self.prepare_primary_removal(entry, vm, Some(from));
        let schedule = (primary.frequency, primary.recovery_points);
        self.primaries.take(&vm);
        self.departures.take(&vm);
        self.site.gone.take(&vm);
        self.site.debts.take(&vm);
        // From now on, the disks are blocked from starting because they are an old copy.
        self.site.half_restored.take(&vm);
        self.site.inbound.take(&vm);
        self.record_leaving(vm, id);
        self.deactivate_chain(entry, vm);
        self.forget_lineage(vm);
        self.replicas.put(vm, new_replica(entry, primary.vm, from.clone(), permit, schedule, holder));
        self.lineages.put(vm, id);
        Ok(())
    }

    /// Records that the replica host has converted the VM's old disks into a recovery point.
    pub(super) fn finish_demotion(&mut self, entry: Entry, vm: VmId, id: PromotionId) -> Answer {
        if self.returns.get(&vm).is_none_or(|back| back.id != id) {
            return Ok(Outcome::Done);
        }
        self.returns.take(&vm);
        // Half-written disks serve only as the base for the first change set, so no failover may start from them. A
        // rewind has chosen an older point.
        let is_torn = self.level >= introduced::TORN_IMPORTS && self.site.half_restored.take(&vm).is_some();
        let is_startable = !is_torn || self.rewinds_to(vm).is_some();
        if let Some(replica) = self.replicas.edit(&vm) {
            replica.acknowledged |= is_startable;
            replica.in_sync.insert(replica.holder);
        }
        self.resume_rewind(entry, vm);
        Ok(Outcome::Done)
    }
}
