//! Home's side of a third site: sets up the chain, bars the VM for a failover at either replica site, and chooses one
//! version.
//!
//! A failover at the *destination*, the site that Home sends to, is a departure or a rival, as with two sites. One at the
//! other replica site only blocks starts. That site can therefore neither redirect Home nor stop its replication.

use landfall_proto::extension::{Chain, ChainState, FailoverReport};
use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_proto::model::{Divergence, HomeContent, PromotionId, Rival, RunStep, SecondVersion, Side, SiteRun};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};

use super::{ChainRole, Extension, chain_role, extension, live_chain, remember};
use crate::codes;
use crate::state::introduced;
use crate::state::reversal::vm_error;
use crate::state::{Entry, State};

/// Returns true if this site is the Home of the primary `vm`, and `site` is a replica site of its chain but not its
/// destination.
pub fn is_other_replica_site(state: &State, vm: VmId, site: &Fqdn) -> bool {
    chain_role(state, vm) == Some(ChainRole::Home)
        && extension(state, vm).is_some_and(|row| row.chain.has_replica_site(site))
        && state.primaries.get(&vm).is_some_and(|primary| primary.to != *site)
}

/// Returns true if `site` was the previous destination of the primary `vm`.
pub fn is_moving_from(state: &State, vm: VmId, site: &Fqdn) -> bool {
    state.site.origins.get(&vm).is_some_and(|origin| origin.spare.as_ref() == Some(site))
}

/// Returns the failovers of `vm` at those replica sites that are not its destination.
pub fn other_bars(state: &State, vm: VmId) -> &[Rival] {
    extension(state, vm).map_or(&[], |row| &row.bars)
}

/// Returns the ID of the failover at `site` for which Home bars `vm`.
pub fn bar_of(state: &State, vm: VmId, site: &Fqdn) -> Option<PromotionId> {
    let record = state.vm(vm);
    match record.primary?.to == *site {
        true => record.rival.map(|rival| rival.id).or(record.departure.map(|departure| departure.id)),
        false => other_bars(state, vm).iter().find(|bar| bar.from == *site).map(|bar| bar.id),
    }
}

/// Returns true if Home would record the failover `id`, which `site` reports, as a new bar.
pub fn is_new_bar(state: &State, vm: VmId, site: &Fqdn, id: PromotionId) -> bool {
    let record = state.vm(vm);
    let is_known = record.rival.is_some_and(|rival| rival.id == id)
        || record.departure.is_some_and(|departure| departure.id == id)
        || bar_of(state, vm, site) == Some(id);
    let is_over = record.lineage == Some(id) || state.dropped.get(&vm).is_some_and(|ids| ids.contains(&id));
    record.primary.is_some() && !is_known && !is_over
}

/// Returns the error for a request of `site`, which is not the destination of `vm`, to replace Home's version.
pub fn choice_needed_error(state: &State, vm: VmId, site: &Fqdn) -> Refusal {
    let (here, name) = (state.site_name(), state.vm(vm).spec().map_or(vm.to_string(), |spec| spec.name.to_string()));
    let message =
        format!("{here} does not send {name} to {site}, so the version at {site} must first be chosen at {here}");
    vm_error(codes::CHOICE_NEEDED, message, &format!("run `landfall site resolve --keep {site}` at {here}"))
}

/// Fails unless this site and the sites `near` and `far` all support a third site.
pub fn check_chain_levels(state: &State, near: &Fqdn, far: &Fqdn) -> Result<(), Refusal> {
    for site in [near, far] {
        state.require_peer(site).map_err(|why| why.remedy("run `landfall peer list` to see the paired sites"))?;
        if state.level_with(site) < introduced::EXTENSIONS {
            let older = if state.level < introduced::EXTENSIONS { state.cap().unwrap_or(site) } else { site };
            let message = format!("a third site needs Landfall 0.7.0 on every host, but {older} has an older version");
            let remedy = format!("run `landfall cluster status` at {older} to find the older hosts, and upgrade them");
            return Err(Refusal::new(Class::Refused, codes::OLDER_VERSION, message).field("extend_to").remedy(remedy));
        }
    }
    Ok(())
}

impl State {
    /// Fails if `vm` is failed over to a replica site that is not its destination.
    pub(in crate::state) fn refuse_other_bar(&self, vm: VmId) -> Result<(), Refusal> {
        let Some(Rival { from, .. }) = other_bars(self, vm).first() else { return Ok(()) };
        let (here, home) = (self.site_name(), self.cap().unwrap_or(from));
        let message = format!("{from} has its own version of VM {vm} (split brain)");
        let remedy = format!(
            "at {here}, keep the version that is in production with `landfall site resolve --keep SITE`, where SITE is \
             {home} or a replica site"
        );
        Err(vm_error(codes::CHOICE_NEEDED, message, &remedy))
    }

    fn refuse_barred(&self, vm: VmId) -> Result<(), Refusal> {
        self.refuse_unknown(vm)?;
        self.refuse_departing(vm)?;
        self.refuse_branched(vm)
    }

    pub(super) fn extend(&mut self, entry: Entry, vm: VmId, far: &Fqdn) -> Result<(), Refusal> {
        let near = self.require_primary(vm)?.to.clone();
        let home = self.cap().cloned().ok_or_else(|| Refusal::not_found("site", "of this host"))?;
        if near == *far || self.is_selftest(vm) {
            let remedy = format!("name a paired site other than {near}, which already has the VM's replica");
            return Err(Refusal::invalid("extend_to", far.as_str(), &remedy));
        }
        check_chain_levels(self, &near, far)?;
        let previous = live_chain(self, vm).cloned();
        if previous.as_ref().is_some_and(|chain| chain.home == home && chain.near == near && chain.far == *far) {
            return Ok(());
        }
        self.refuse_barred(vm)?;
        if let Some(old) = previous.iter().map(|chain| &chain.far).find(|old| ![&near, far].contains(old))
            && self.peers.contains(old)
        {
            let message = format!("VM {vm} is already extended to {old}");
            let remedy = format!("run `landfall vm set {vm} --extend-to off` first");
            return Err(vm_error(codes::ALREADY_EXTENDED, message, &remedy));
        }
        let state = if planted::is(Bug::EarlyActivation) { ChainState::Active } else { ChainState::Inactive };
        let chain = Chain { home, near, far: far.clone(), state };
        let (overruled, known) =
            extension(self, vm).map(|row| (row.overruled.clone(), row.known.clone())).unwrap_or_default();
        self.site.extensions.put(vm, Extension { overruled, known, ..Extension::new(chain, entry.wall) });
        self.cancel_disable_notice(vm, far);
        previous.iter().for_each(|chain| self.end_replica_outside_chain(entry, vm, &chain.near));
        Ok(())
    }

    /// Tells `site` that its replica of `vm` has ended, unless it is the destination or remains in the chain.
    pub(in crate::state) fn end_replica_outside_chain(&mut self, entry: Entry, vm: VmId, site: &Fqdn) {
        let is_in_chain = live_chain(self, vm).is_some_and(|chain| chain.has_replica_site(site));
        if let Some(primary) = self.primaries.get(&vm).filter(|primary| primary.to != *site && !is_in_chain).cloned() {
            self.queue_disable_notice(entry, &primary.vm, site);
        }
    }

    pub(super) fn end_chain(&mut self, entry: Entry, vm: VmId) -> Result<(), Refusal> {
        let near = self.require_primary(vm)?.to.clone();
        self.refuse_barred(vm)?;
        if extension(self, vm).is_none() {
            // The row keeps the protection rule from extending the VM later.
            let sites = self.cap().cloned().zip(self.site.extension_rule.clone().filter(|far| *far != near));
            let chain = sites.map(|(home, far)| Chain { home, near, far, state: ChainState::Off });
            self.site.extensions.set(vm, chain.map(|chain| Extension::new(chain, entry.wall)));
        }
        self.release_chain(entry, vm);
        Ok(())
    }

    /// Switches the chain of the primary `vm` off, and ends its replica at each site but the destination.
    pub(in crate::state) fn release_chain(&mut self, entry: Entry, vm: VmId) {
        let Some(chain) = live_chain(self, vm).filter(|chain| self.cap() == Some(&chain.home)).cloned() else { return };
        self.leave_chain(entry, vm);
        [chain.near, chain.far].iter().for_each(|site| self.end_replica_outside_chain(entry, vm, site));
    }

    pub(super) fn move_destination(&mut self, entry: Entry, vm: VmId, to: &Fqdn) -> Result<(), Refusal> {
        let previous = self.require_primary(vm)?.to.clone();
        self.redirect_replication(entry, vm, to, false)?;
        self.end_replica_outside_chain(entry, vm, &previous);
        let is_to_near = live_chain(self, vm).is_some_and(|chain| chain.near == *to);
        if is_to_near && planted::is(Bug::EarlyActivation) {
            self.edit_extension(vm)?.set_state(ChainState::Active, entry.wall);
        }
        Ok(())
    }

    pub(super) fn activate_chain(&mut self, entry: Entry, vm: VmId, relationship: UnixMillis) -> Result<(), Refusal> {
        let (primary, chain) = (self.require_primary(vm)?, &self.require_extension(vm)?.chain);
        let is_due = chain.state == ChainState::Inactive && self.cap() == Some(&chain.home);
        if is_due && primary.to == chain.near && primary.created_at == relationship {
            self.edit_extension(vm)?.set_state(ChainState::Active, entry.wall);
        }
        Ok(())
    }

    /// Bars `vm` for the failover `bar` at the replica site that is not its destination. Its lineage does not matter,
    /// because that site's replica may be out of date.
    pub(in crate::state) fn record_other_bar(&mut self, entry: Entry, vm: VmId, bar: &Rival) -> Result<(), Refusal> {
        if !is_new_bar(self, vm, &bar.from, bar.id) {
            return Ok(());
        }
        let bars = &mut self.edit_extension(vm)?.bars;
        bars.retain(|known| known.from != bar.from);
        bars.push(Rival { since: entry.wall, keep: None, yielded: false, ..bar.clone() });
        // A failback would hand over a VM that cannot start here. Ending it leaves the VM running where it is.
        let brings_vm = |run: &SiteRun| run.arrives && run.taking_part().any(|row| row.vm == vm);
        let failback = self.site.active().find(|(_, run)| run.goal.has_two_halves() && brings_vm(run));
        let failback = failback.filter(|(_, run)| run.taking_part().all(|row| row.progress.step < RunStep::Stopped));
        if let Some(number) = failback.map(|(number, _)| number) {
            self.abort_run(entry, number, self.refuse_other_bar(vm).err().as_ref());
        }
        Ok(())
    }

    /// Updates the row of `vm` for its new rival, the failover `id` at its destination.
    pub(in crate::state) fn note_rival(&mut self, vm: VmId, id: PromotionId) {
        self.note_bar(vm, id);
        let Some(row) = self.site.extensions.edit(&vm) else { return };
        row.bars.retain(|bar| bar.id != id);
        if row.overruled.contains(&id) {
            // This site's version has been in production since that choice, so a failback must not replace it unasked.
            self.site.diverged.put(vm, Divergence { id, failed_over_at: None, second: Some(SecondVersion::Chosen) });
        }
    }

    /// Returns true, once, if the unfinished failback of `vm` came from another site, whose points have other numbers.
    /// The failback `next` then takes its place.
    pub(in crate::state) fn take_foreign_rounds(&mut self, vm: VmId, next: PromotionId) -> bool {
        let is_overwritten = self.is_overwritten(vm);
        let Some(row) = self.site.extensions.edit(&vm).filter(|row| row.has_foreign_rounds) else { return false };
        (row.has_foreign_rounds, row.overwritten_before) = (false, is_overwritten.then_some(next));
        true
    }

    fn is_overwritten(&self, vm: VmId) -> bool {
        let before = extension(self, vm).and_then(|row| row.overwritten_before);
        self.site
            .inbound
            .get(&vm)
            .is_some_and(|inbound| inbound.content != HomeContent::Old || before == Some(inbound.id))
    }

    /// Keeps the version of `winner`, or else this site's. The losers need not answer, so their failovers are not
    /// recorded as over: one that returns bars the VM again.
    pub(super) fn overrule(
        &mut self,
        entry: Entry,
        vm: VmId,
        winner: Option<&(Fqdn, FailoverReport)>,
    ) -> Result<(), Refusal> {
        let destination = self.require_primary(vm)?.to.clone();
        self.require_extension(vm)?;
        self.refuse_inbound_run(vm)?;
        self.site.refuse_restoring(vm)?;
        if let Some((run, _)) = self.site.run_of(vm).filter(|(run, _)| run.goal.has_two_halves()) {
            self.refuse_run(&run.peer, run.goal)?;
        }
        let at_destination = bar_of(self, vm, &destination);
        let kept = winner.map(|(_, report)| report.id);
        let bars = other_bars(self, vm).iter().map(|bar| bar.id).chain(at_destination);
        let losers: Vec<PromotionId> = bars.filter(|id| Some(*id) != kept).collect();
        match winner {
            None => self.keep_own_version(entry, vm)?,
            Some((site, report)) => self.keep_version_of(entry, vm, site, report)?,
        }
        let row = self.edit_extension(vm)?;
        row.bars.clear();
        row.overruled.retain(|id| Some(*id) != kept);
        losers.iter().for_each(|id| remember(&mut row.overruled, *id));
        self.unknown_rights.take(&vm);
        if planted::is(Bug::OverruledDropped) {
            self.dropped.put(vm, losers);
        }
        Ok(())
    }

    fn keep_own_version(&mut self, entry: Entry, vm: VmId) -> Result<(), Refusal> {
        if self.vm(vm).is_leaving_or_branched() {
            self.refuse_overwritten_copy(vm)?;
        }
        self.departures.take_if(&vm, |departure| departure.state.released().is_some());
        if self.rivals.take(&vm).is_some() {
            self.forget_rival(entry, vm);
        }
        self.site.takeovers.take(&vm);
        Ok(())
    }

    fn keep_version_of(&mut self, entry: Entry, vm: VmId, site: &Fqdn, report: &FailoverReport) -> Result<(), Refusal> {
        let FailoverReport { id, parent, point } = *report;
        let is_destination = self.require_primary(vm)?.to == *site;
        self.require_peer(site)?;
        if self.lineage(vm) != parent {
            return Err(self.unrelated_version_error(vm, site));
        }
        if is_destination && self.departures.get(&vm).is_some_and(|departure| departure.id == id) {
            return Ok(());
        }
        if is_destination && self.rivals.get(&vm).is_some_and(|rival| rival.id == id) {
            return self.resolve_split_brain(vm, id, Side::There).map(drop);
        }
        if !is_destination {
            let has_rounds = self.site.inbound.contains(&vm);
            self.set_primary_peer(entry, vm, site);
            self.cancel_disable_notice(vm, site);
            self.edit_extension(vm)?.has_foreign_rounds = has_rounds;
        }
        self.departures.take(&vm);
        self.site.diverged.take(&vm);
        self.dropped.edit(&vm).into_iter().for_each(|ids| ids.retain(|dropped| *dropped != id));
        let keep = Some(Side::There);
        self.rivals.put(vm, Rival { id, parent, from: site.clone(), point, since: entry.wall, keep, yielded: false });
        self.clear_inbound_refusal(vm);
        Ok(())
    }

    fn unrelated_version_error(&self, vm: VmId, site: &Fqdn) -> Refusal {
        let here = self.site_name();
        let message = format!(
            "{site} started VM {vm} from a recovery point that precedes a reversal of its replication, so only a full \
             failback can bring that version to {here}"
        );
        let remedy = format!(
            "shut down the VM's other version; run `landfall vm disable {vm}` at {here} and at the other replica site; \
             then run `landfall site failback` at {site}"
        );
        vm_error(codes::OTHER_PROMOTION, message, &remedy)
    }

    /// Fails if `vm` has another bar that a choice could settle. Otherwise disabling its replication is the remedy.
    pub(in crate::state) fn refuse_related_bar(&self, vm: VmId) -> Result<(), Refusal> {
        let is_related = other_bars(self, vm).iter().any(|bar| bar.parent == self.lineage(vm));
        if is_related { self.refuse_other_bar(vm) } else { Ok(()) }
    }

    /// Fails if a failback has overwritten this site's version of `vm`, which has not run since.
    pub(in crate::state) fn refuse_overwritten_copy(&self, vm: VmId) -> Result<(), Refusal> {
        if !self.is_overwritten(vm) || self.site.takeovers.contains(&vm) {
            return Ok(());
        }
        let to = &self.require_primary(vm)?.to;
        if self.site.inbound.get(&vm).is_some_and(|inbound| inbound.content == HomeContent::Old) {
            // The disks are consistent, and they are all that is left once the winner is lost too.
            let message =
                format!("an unfinished failback from another site than {to} overwrote the old copy of VM {vm}");
            let remedy = format!(
                "run `landfall site failback`; if {to} is lost, run `landfall peer remove {to}` and repeat this command to \
                 start from the data of that unfinished failback"
            );
            let refusal = vm_error(codes::OLD_COPY_OVERWRITTEN, message, &remedy);
            return if self.peers.contains(to) { Err(refusal) } else { Ok(()) };
        }
        let message = format!(
            "a failback overwrote the old copy of VM {vm} at this site; the previous disks are saved as a branch at {to}"
        );
        let remedy = format!(
            "run `landfall site failback` to fail back with the current data, or `landfall failover status {vm}` at the \
             other site to find the branch"
        );
        Err(vm_error(codes::OLD_COPY_OVERWRITTEN, message, &remedy))
    }
}
