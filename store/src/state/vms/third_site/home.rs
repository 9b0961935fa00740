//! Home's side of a third site: sets up the cascade, bars the VM for a failover at either replica site, and chooses one
//! version.
//!
//! A failover at the *destination*, the site that Home sends to, is a departure or a rival, as with two sites. One at the
//! other replica site only blocks starts. That site can therefore neither redirect Home nor stop its replication.

use landfall_proto::Refusal;
use landfall_proto::extension::{Cascade, CascadeState, FailoverReport};
use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_proto::model::{
    Action, Divergence, FailoverId, HomeContent, Rival, RunStep, SecondVersion, Side, SiteRun,
};
use landfall_proto::planted::{self, Bug};

use crate::codes;
use crate::state::vms::errors::vm_error;
use crate::state::vms::record::{VmEditor, VmRecord};
use crate::state::vms::third_site::cascade::CascadeRole;
use crate::state::vms::third_site::cascade::remember;
use crate::state::vms::values::Extension;

impl<'a> VmRecord<'a> {
    /// Returns true if this site is the Home of the primary VM, and `site` is a replica site of its cascade but not its
    /// destination.
    pub fn is_other_replica_site(self, site: &Fqdn) -> bool {
        self.cascade_role() == Some(CascadeRole::Home)
            && self.extension().is_some_and(|row| row.cascade.has_replica_site(site))
            && self.primary().is_some_and(|primary| primary.to != *site)
    }

    /// Returns true if `site` was the previous destination of the primary VM.
    pub fn is_moving_from(self, site: &Fqdn) -> bool {
        self.origin().is_some_and(|origin| origin.spare.as_ref() == Some(site))
    }

    /// Returns the failovers of the VM at those replica sites that are not its destination.
    pub fn other_bars(self) -> &'a [Rival] {
        self.extension().map_or(&[], |row| &row.bars)
    }

    /// Returns the ID of the failover at `site` for which Home bars the VM.
    pub fn bar_at(self, site: &Fqdn) -> Option<FailoverId> {
        match self.primary()?.to == *site {
            true => self.rival().map(|rival| rival.id).or(self.departure().map(|departure| departure.id)),
            false => self.other_bars().iter().find(|bar| bar.from == *site).map(|bar| bar.id),
        }
    }

    /// Returns true if Home would record the failover `id`, which `site` reports, as a new bar.
    pub fn is_new_bar(self, site: &Fqdn, id: FailoverId) -> bool {
        let is_known = self.rival().is_some_and(|rival| rival.id == id)
            || self.departure().is_some_and(|departure| departure.id == id)
            || self.bar_at(site) == Some(id);
        let is_over = self.lineage() == Some(id) || self.dropped_branches().is_some_and(|ids| ids.contains(&id));
        self.primary().is_some() && !is_known && !is_over
    }

    /// Returns the error for a request of `site`, which is not the destination of the VM, to replace Home's version.
    pub fn choice_needed_error(self, site: &Fqdn) -> Refusal {
        let (here, name) = (self.site.name(), self.spec().map_or(self.id.to_string(), |spec| spec.name.to_string()));
        let message =
            format!("{here} does not send {name} to {site}, so the version at {site} must first be chosen at {here}");
        vm_error(codes::CHOICE_NEEDED, message, format!("run {} at {here}", Action::SiteResolve.bare().keep(site)))
    }

    /// Fails if the VM is failed over to a replica site that is not its destination.
    pub(crate) fn refuse_other_bar(self) -> Result<(), Refusal> {
        let vm = self.id;
        let Some(Rival { from, .. }) = self.other_bars().first() else { return Ok(()) };
        let (here, home) = (self.site.name(), self.site.cap().unwrap_or(from));
        let message = format!("{from} has its own version of VM {vm} (split brain)");
        let remedy = format!(
            "at {here}, keep the version that is in production with {}, where SITE is {home} or a replica site",
            Action::SiteResolve.bare().keep("SITE")
        );
        Err(vm_error(codes::CHOICE_NEEDED, message, remedy))
    }

    fn refuse_barred(self) -> Result<(), Refusal> {
        self.refuse_unknown()?;
        self.refuse_departing()?;
        self.refuse_branched()
    }

    fn is_overwritten(self) -> bool {
        let before = self.extension().and_then(|row| row.overwritten_before);
        self.inbound().is_some_and(|inbound| inbound.content != HomeContent::Old || before == Some(inbound.id))
    }

    fn unrelated_version_error(self, site: &Fqdn) -> Refusal {
        let vm = self.id;
        let here = self.site.name();
        let message = format!(
            "{site} started VM {vm} from a recovery point that precedes a reversal of its replication, so only a full \
             failback can bring that version to {here}"
        );
        let remedy = format!(
            "shut down the VM's other version; run `landfall vm disable {vm}` at {here} and at the other replica site; \
             then run {}",
            Action::SiteFailback.bare().at(site)
        );
        vm_error(codes::OTHER_PROMOTION, message, remedy)
    }

    /// Fails if the VM has another bar that a choice could settle. Otherwise disabling its replication is the remedy.
    pub(crate) fn refuse_related_bar(self) -> Result<(), Refusal> {
        let is_related = self.other_bars().iter().any(|bar| bar.parent == self.lineage());
        if is_related { self.refuse_other_bar() } else { Ok(()) }
    }

    /// Fails if a failback has overwritten this site's version of the VM, which has not run since.
    pub(crate) fn refuse_overwritten_copy(self) -> Result<(), Refusal> {
        let vm = self.id;
        if !self.is_overwritten() || self.takeover_here().is_some() {
            return Ok(());
        }
        let (to, failback) = (&self.require_primary()?.to, Action::SiteFailback.bare());
        if self.inbound().is_some_and(|inbound| inbound.content == HomeContent::Old) {
            // The disks are consistent, and they are all that is left once the winner is lost too.
            let message =
                format!("an unfinished failback from another site than {to} overwrote the old copy of VM {vm}");
            let remedy = format!(
                "run {failback}; if {to} is lost, run `landfall peer remove {to}` and repeat this command to start \
                 from the data of that unfinished failback"
            );
            let refusal = vm_error(codes::OLD_COPY_OVERWRITTEN, message, remedy);
            return if self.site.peers.contains(to) { Err(refusal) } else { Ok(()) };
        }
        let message = format!(
            "a failback overwrote the old copy of VM {vm} at this site; the previous disks are saved as a branch at {to}"
        );
        let remedy = format!(
            "run {failback} to fail back with the current data, or `landfall failover status {vm}` at the other site \
             to find the branch"
        );
        Err(vm_error(codes::OLD_COPY_OVERWRITTEN, message, remedy))
    }
}

impl VmEditor<'_> {
    pub(crate) fn extend(&mut self, vm: VmId, far: &Fqdn) -> Result<(), Refusal> {
        let near = self.vm(vm).require_primary()?.to.clone();
        let home = self.site.cap().cloned().ok_or_else(|| Refusal::not_found("site", "of this host"))?;
        if near == *far || self.vm(vm).is_selftest() {
            let remedy = format!("name a paired site other than {near}, which already has the VM's replica");
            return Err(Refusal::invalid("extend_to", far.as_str(), &remedy));
        }
        self.site.check_cascade_levels(&near, far)?;
        let previous = self.vm(vm).live_cascade().cloned();
        if previous.as_ref().is_some_and(|cascade| cascade.home == home && cascade.near == near && cascade.far == *far)
        {
            return Ok(());
        }
        self.vm(vm).refuse_barred()?;
        if let Some(old) = previous.iter().map(|cascade| &cascade.far).find(|old| ![&near, far].contains(old))
            && self.site.peers.contains(old)
        {
            let message = format!("VM {vm} is already extended to {old}");
            let remedy = format!("run `landfall vm set {vm} --extend-to off` first");
            return Err(vm_error(codes::ALREADY_EXTENDED, message, remedy));
        }
        let state = if planted::is(Bug::EarlyActivation) { CascadeState::Active } else { CascadeState::Inactive };
        let cascade = Cascade { home, near, far: far.clone(), state };
        let (overruled, known) =
            self.vm(vm).extension().map(|row| (row.overruled.clone(), row.known.clone())).unwrap_or_default();
        self.vms.extensions.put(vm, Extension { overruled, known, ..Extension::new(cascade, self.entry.wall) });
        self.cancel_disable_notice(vm, far);
        previous.iter().for_each(|cascade| self.end_replica_outside_cascade(vm, &cascade.near));
        Ok(())
    }

    /// Tells `site` that its replica of `vm` has ended, unless it is the destination or remains in the cascade.
    fn end_replica_outside_cascade(&mut self, vm: VmId, site: &Fqdn) {
        let is_in_cascade = self.vm(vm).live_cascade().is_some_and(|cascade| cascade.has_replica_site(site));
        if let Some(primary) =
            self.vms.primaries.get(&vm).filter(|primary| primary.to != *site && !is_in_cascade).cloned()
        {
            self.queue_disable_notice(&primary.vm, site);
        }
    }

    pub(crate) fn end_cascade(&mut self, vm: VmId) -> Result<(), Refusal> {
        let near = self.vm(vm).require_primary()?.to.clone();
        self.vm(vm).refuse_barred()?;
        if self.vm(vm).extension().is_none() {
            // The row keeps the protection rule from extending the VM later.
            let sites = self.site.cap().cloned().zip(self.site.peers.extension_rule.clone().filter(|far| *far != near));
            let cascade = sites.map(|(home, far)| Cascade { home, near, far, state: CascadeState::Off });
            self.vms.extensions.set(vm, cascade.map(|cascade| Extension::new(cascade, self.entry.wall)));
        }
        self.release_cascade(vm);
        Ok(())
    }

    /// Switches the cascade of the primary `vm` off, and ends its replica at each site but the destination.
    pub(crate) fn release_cascade(&mut self, vm: VmId) {
        let Some(cascade) =
            self.vm(vm).live_cascade().filter(|cascade| self.site.cap() == Some(&cascade.home)).cloned()
        else {
            return;
        };
        self.leave_cascade(vm);
        [cascade.near, cascade.far].iter().for_each(|site| self.end_replica_outside_cascade(vm, site));
    }

    pub(crate) fn move_destination(&mut self, vm: VmId, to: &Fqdn) -> Result<(), Refusal> {
        let previous = self.vm(vm).require_primary()?.to.clone();
        self.redirect_replication(vm, to, false)?;
        self.end_replica_outside_cascade(vm, &previous);
        let is_to_near = self.vm(vm).live_cascade().is_some_and(|cascade| cascade.near == *to);
        if is_to_near && planted::is(Bug::EarlyActivation) {
            let now = self.entry.wall;
            self.edit_extension(vm)?.set_state(CascadeState::Active, now);
        }
        Ok(())
    }

    pub(crate) fn activate_cascade(&mut self, vm: VmId, relationship: UnixMillis) -> Result<(), Refusal> {
        let (primary, cascade) = (self.vm(vm).require_primary()?, &self.vm(vm).require_extension()?.cascade);
        let is_due = cascade.state == CascadeState::Inactive && self.site.cap() == Some(&cascade.home);
        if is_due && primary.to == cascade.near && primary.created_at == relationship {
            let now = self.entry.wall;
            self.edit_extension(vm)?.set_state(CascadeState::Active, now);
        }
        Ok(())
    }

    /// Bars `vm` for the failover `bar` at the replica site that is not its destination. Its lineage does not matter,
    /// because that site's replica may be out of date.
    pub(crate) fn record_other_bar(&mut self, vm: VmId, bar: &Rival) -> Result<(), Refusal> {
        if !self.vm(vm).is_new_bar(&bar.from, bar.id) {
            return Ok(());
        }
        let new = Rival { since: self.entry.wall, keep: None, yielded: false, ..bar.clone() };
        let bars = &mut self.edit_extension(vm)?.bars;
        bars.retain(|known| known.from != bar.from);
        bars.push(new);
        // A failback would hand over a VM that cannot start here. Ending it leaves the VM running where it is.
        let brings_vm = |run: &SiteRun| run.arrives && run.taking_part().any(|row| row.vm == vm);
        let failback = self.runs.active().find(|(_, run)| run.goal.has_two_halves() && brings_vm(run));
        let failback = failback.filter(|(_, run)| run.taking_part().all(|row| row.progress.step < RunStep::Stopped));
        if let Some(number) = failback.map(|(number, _)| number) {
            self.abort_run(number, self.vm(vm).refuse_other_bar().err().as_ref());
        }
        Ok(())
    }

    /// Updates the row of `vm` for its new rival, the failover `id` at its destination.
    pub(crate) fn note_rival(&mut self, vm: VmId, id: FailoverId) {
        self.note_bar(vm, id);
        let Some(row) = self.vms.extensions.edit(&vm) else { return };
        row.bars.retain(|bar| bar.id != id);
        if row.overruled.contains(&id) {
            // This site's version has been in production since that choice, so a failback must not replace it unasked.
            self.vms.diverged.put(vm, Divergence { id, failed_over_at: None, second: Some(SecondVersion::Chosen) });
        }
    }

    /// Returns true, once, if the unfinished failback of `vm` came from another site, whose points have other numbers.
    /// The failback `next` then takes its place.
    pub(crate) fn take_foreign_rounds(&mut self, vm: VmId, next: FailoverId) -> bool {
        let is_overwritten = self.vm(vm).is_overwritten();
        let Some(row) = self.vms.extensions.edit(&vm).filter(|row| row.has_foreign_rounds) else { return false };
        (row.has_foreign_rounds, row.overwritten_before) = (false, is_overwritten.then_some(next));
        true
    }

    /// Keeps the version of `winner`, or else this site's. The losers need not answer, so their failovers are not
    /// recorded as over: one that returns bars the VM again.
    pub(crate) fn overrule(&mut self, vm: VmId, winner: Option<&(Fqdn, FailoverReport)>) -> Result<(), Refusal> {
        let destination = self.vm(vm).require_primary()?.to.clone();
        self.vm(vm).require_extension()?;
        self.vm(vm).refuse_inbound_run()?;
        self.runs.refuse_restoring(vm)?;
        if let Some((run, _)) = self.runs.run_of(vm).filter(|(run, _)| run.goal.has_two_halves()) {
            self.vm_records().refuse_run(&run.peer, run.goal)?;
        }
        let at_destination = self.vm(vm).bar_at(&destination);
        let kept = winner.map(|(_, report)| report.id);
        let bars = self.vm(vm).other_bars().iter().map(|bar| bar.id).chain(at_destination);
        let losers: Vec<FailoverId> = bars.filter(|id| Some(*id) != kept).collect();
        match winner {
            None => self.keep_own_version(vm)?,
            Some((site, report)) => self.keep_version_of(vm, site, report)?,
        }
        let row = self.edit_extension(vm)?;
        row.bars.clear();
        row.overruled.retain(|id| Some(*id) != kept);
        losers.iter().for_each(|id| remember(&mut row.overruled, *id));
        self.vms.unknown_rights.take(&vm);
        if planted::is(Bug::OverruledDropped) {
            self.vms.dropped.put(vm, losers);
        }
        Ok(())
    }

    fn keep_own_version(&mut self, vm: VmId) -> Result<(), Refusal> {
        if self.vm(vm).is_leaving_or_branched() {
            self.vm(vm).refuse_overwritten_copy()?;
        }
        self.vms.departures.take_if(&vm, |departure| departure.state.released().is_some());
        if self.vms.rivals.take(&vm).is_some() {
            self.forget_rival(vm);
        }
        self.vms.takeovers.take(&vm);
        Ok(())
    }

    fn keep_version_of(&mut self, vm: VmId, site: &Fqdn, report: &FailoverReport) -> Result<(), Refusal> {
        let FailoverReport { id, parent, point } = *report;
        let is_destination = self.vm(vm).require_primary()?.to == *site;
        self.site.peers.require_peer(site)?;
        if self.vm(vm).lineage() != parent {
            return Err(self.vm(vm).unrelated_version_error(site));
        }
        if is_destination && self.vms.departures.get(&vm).is_some_and(|departure| departure.id == id) {
            return Ok(());
        }
        if is_destination && self.vms.rivals.get(&vm).is_some_and(|rival| rival.id == id) {
            return self.resolve_split_brain(vm, id, Side::There).map(drop);
        }
        if !is_destination {
            let has_rounds = self.vms.inbound.contains(&vm);
            self.set_primary_peer(vm, site);
            self.cancel_disable_notice(vm, site);
            self.edit_extension(vm)?.has_foreign_rounds = has_rounds;
        }
        self.vms.departures.take(&vm);
        self.vms.diverged.take(&vm);
        self.vms.dropped.edit(&vm).into_iter().for_each(|ids| ids.retain(|dropped| *dropped != id));
        let keep = Some(Side::There);
        self.vms.rivals.put(vm, Rival { since: self.entry.wall, keep, ..Rival::new(site, id, parent, point) });
        self.clear_inbound_refusal(vm);
        Ok(())
    }
}
