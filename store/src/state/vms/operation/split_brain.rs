//! Split brain: two sites have a version of the VM, and only an operator chooses between them.
//!
//! The primary site records the other site's version (branch) as a [`Rival`]. Two versions conflict if they have the same
//! parent failover; timestamps are never compared. The version that was left behind is usually an old copy. It may be in
//! production in two cases, which block whatever would replace it:
//!
//! - A *second version* has kept running. Its site judges that from the records of its hosts, and the other site copies the
//!   verdict.
//! - In a *takeover*, the home site has started the VM during its failback, because the other site was unreachable. Neither
//!   version is stopped, but the other site does not restart its own.
//!
//! A site is *suspect*, and may be compromised, if a VM was failed over from it with `--force` or from an older point. It
//! cannot stop, replace or take that VM until a local operator hands the VM over or ends the failover.

use std::fmt::Display;

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::model::{
    Action, Advice, Answer, Divergence, FailoverId, FailoverState, FailoverStep, Goal, Outcome, Right, Rival,
    SecondVersion, Side, SiteRun,
};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};

use crate::state::introduced;

use crate::state::vms::errors::{COMPARE_STATUS_REMEDY, failover_changed_error, vm_error};
use crate::state::vms::record::{VmEditor, VmRecord, Vms};
use crate::{codes, limits};

/// Returns the advice for choosing between the versions at two sites. Neither is a default.
pub fn choice_remedy(first: &dyn Display, second: &dyn Display) -> String {
    let [first, second] = [first, second].map(|site| Action::SiteResolve.bare().keep(site));
    format!(
        "keep the version that is in production with {first} or {second}, which first shows what each version has done"
    )
}

/// The error code for a request from a suspect site.
pub const ONLY_FROM_AWAY: &str = codes::ONLY_FROM_AWAY;

/// The VMs that `run` has recovered from a suspect site, with their failovers.
fn recovered_by(run: &SiteRun) -> impl Iterator<Item = (VmId, FailoverId)> {
    let is_recovery = run.goal == Goal::Failover && (run.options.force || run.options.before.is_some());
    run.vms.iter().filter(move |_| is_recovery).filter_map(|row| Some((row.vm, row.progress.failover?)))
}

impl Vms {
    /// The VMs whose takeover by this site is committed.
    pub fn takeovers(&self) -> impl Iterator<Item = VmId> {
        self.takeovers.keys().copied()
    }
}

impl<'a> VmRecord<'a> {
    /// Fails if the VM is in a split brain.
    pub(crate) fn refuse_branched(self) -> Result<(), Refusal> {
        let vm = self.id;
        match self.rival() {
            None => self.refuse_other_bar(),
            Some(rival) => Err(vm_error(
                codes::BRANCHED,
                format!("{} is running its own version of VM {vm} (split brain)", rival.from),
                format!("choose the version to keep with {} or `--keep there`", self.advise(Action::KeepHere)),
            )),
        }
    }

    fn require_rival(self, id: FailoverId) -> Result<&'a Rival, Refusal> {
        let vm = self.id;
        self.rival().filter(|rival| rival.id == id).ok_or_else(|| {
            Refusal::new(Class::NotFound, codes::NO_RIVAL, format!("there is no branch {id} of VM {vm}"))
                .field("vm")
                .remedy(format!("run `landfall failover status {vm}` to list the VM's branches (saved versions)"))
        })
    }

    /// Returns the ID of the unplanned failover that has split the VM into two versions, unless this site gave its own up.
    pub fn diverging_failover(self) -> Option<FailoverId> {
        match self.rival() {
            Some(rival) => (rival.keep != Some(Side::There)).then_some(rival.id),
            None => self.failover().filter(|own| own.is_active_branch()).map(|own| own.id),
        }
    }

    /// Returns what is known about the version of the VM that its current unplanned failover left behind.
    pub fn divergence(self) -> Option<Divergence> {
        let id = self.diverging_failover()?;
        let row = *self.last_divergence()?;
        match row.id == id {
            true => Some(row),
            // The other site may have failed the VM over again. That does not undo what the VM has done here.
            false => self.rival().is_some().then_some(Divergence { id, failed_over_at: None, ..row }),
        }
    }

    /// Returns when another site failed the VM over, by this site's clock, even after this site has given its version up.
    pub fn failed_over_at(self) -> Option<UnixMillis> {
        let rival = self.rival()?;
        self.last_divergence().filter(|row| row.id == rival.id)?.failed_over_at
    }

    /// Returns why the version of the VM that a failover left behind may be in production, until that version is given up.
    pub fn second_version(self) -> Option<SecondVersion> {
        self.divergence()?.second
    }

    /// Returns when the home site took over the failed-over VM, as reported by that site.
    pub fn takeover_at_home(self) -> Option<UnixMillis> {
        let (run, at) = *self.taken_over()?;
        (self.running()?.id == run).then_some(at)
    }

    /// Whether the VM has two versions that may both be in production, and no operator has chosen one.
    pub fn awaits_choice(self) -> bool {
        let is_undecided = self.rival().is_some_and(|rival| rival.keep.is_none())
            || self.failover().is_some_and(|failover| !failover.state.is_over());
        let is_taken_over = self.takeover_here().or(self.takeover_at_home()).is_some();
        is_undecided && (is_taken_over || self.second_version().is_some())
    }

    /// Returns true if a takeover blocks the failed-over VM from starting. The claim of a site that may be compromised
    /// is ignored (invariant R17).
    pub fn is_barred_by_takeover(self) -> bool {
        self.takeover_at_home().is_some() && !self.is_recovered()
    }

    /// Whether a failback of the failed-over VM has begun, so that its home could take it over.
    pub fn may_be_taken_over(self) -> bool {
        let Some(failover) = self.failover() else { return false };
        let is_vm_failback = |run: &SiteRun| {
            run.goal == Goal::Failback
                && run.row(self.id).is_some()
                && run.ended_at.is_none_or(|at| at >= failover.started_at)
        };
        self.overwritten_as().is_some() || self.taken_over().is_some() || self.runs.values().any(is_vm_failback)
    }

    /// Fails if this site took the VM over: its disks are then a live version, not an old copy. Passes once an operator
    /// has chosen the other site's version.
    pub fn refuse_takeover(self) -> Result<(), Refusal> {
        let is_given_up = self.rival().is_some_and(|rival| rival.keep == Some(Side::There));
        let taken_over = self.takeover_here().filter(|_| !is_given_up && !planted::is(Bug::TakeoverIsOldCopy));
        let Some(primary) = taken_over.and(self.primary()) else { return Ok(()) };
        let here = self.site.name();
        let message = format!(
            "{} has two versions (split brain), because {here} started it while {} was unreachable",
            primary.vm.name, primary.to
        );
        let remedy = choice_remedy(&here, &primary.to);
        Err(Refusal::new(Class::Refused, codes::TAKEN_OVER, message).field(&self.id.to_string()).remedy(remedy))
    }

    /// Returns the ID of the failover that brought the VM to this site.
    fn arrival_failover(self) -> Option<FailoverId> {
        self.failover().map(|failover| failover.id).or(self.primary().and(self.lineage()))
    }

    /// Returns true if the VM was failed over to this site from a site that may be compromised.
    pub fn is_recovered(self) -> bool {
        let Some(id) = self.arrival_failover().filter(|_| !planted::is(Bug::SuspectSiteObeyed)) else { return false };
        self.recovered_by() == Some(&id)
            || self.runs.values().flat_map(recovered_by).any(|recovered| recovered == (self.id, id))
    }

    /// Rejects the peer's request if the VM was recovered from it. The error suggests running `advice` here instead.
    pub fn refuse_suspect(self, advice: Advice) -> Result<(), Refusal> {
        let Some((spec, peer)) = self.spec().zip(self.peer()).filter(|_| self.is_recovered()) else {
            return Ok(());
        };
        let here = self.site.name();
        let message = format!(
            "{} was failed over to {here} with --force or from an older point, so {peer} may be compromised",
            spec.name
        );
        let advice = Advice { site: self.site.cap().cloned(), ..advice };
        Err(Refusal::new(Class::Refused, ONLY_FROM_AWAY, message).remedy(format!("run {advice}")))
    }

    /// Rejects a suspect site's attempt to resolve a split brain in its own favour.
    pub fn refuse_suspect_choice(self) -> Result<(), Refusal> {
        if self.is_recovered() { self.refuse_suspect(self.advise(Action::KeepThere)) } else { Ok(()) }
    }

    /// Fails if a suspect site requests a step that would stop the VM here. All other steps that a peer can request
    /// already require a local decision.
    pub fn check_obeyed(self, step: &FailoverStep) -> Result<(), Refusal> {
        let stops_vm = match step {
            FailoverStep::Abandon { .. } => true,
            FailoverStep::Resolve { keep, .. } => self.rival().is_none_or(|rival| rival.keep != Some(*keep)),
            // After `cluster recover`, the peer could falsely claim that the VM was handed to it.
            FailoverStep::Learn { right: Right::Taken { .. } } => {
                self.departure().is_none() && self.unknown_right().is_some_and(|right| right.decided.is_none())
            }
            _ => false,
        };
        if stops_vm { self.refuse_suspect_choice() } else { Ok(()) }
    }

    /// Returns true if no host may start the primary VM. A suspect site may never drop its branch, so that branch
    /// blocks the start only until an operator chooses the local version.
    pub fn is_locked(self) -> bool {
        let is_disputed = self.is_right_unknown() || (self.rival().is_some() && !self.overrules_rival());
        let is_disputed = is_disputed || !self.other_bars().is_empty();
        self.departure().is_some() || is_disputed || self.is_locked_for_restore()
    }

    /// Returns true if an operator chose the local VM over the branch of a suspect site, or if it was a second
    /// version, as after a takeover.
    pub(crate) fn overrules_rival(self) -> bool {
        self.rival().is_some_and(|rival| rival.keep == Some(Side::Here))
            && (self.is_recovered() || self.takeover_here().is_some() || self.second_version().is_some())
    }
}

impl VmEditor<'_> {
    /// Records a split brain at the primary site. Fails unless the parent of `rival` is the VM's lineage.
    pub(crate) fn record_rival(&mut self, vm: VmId, rival: &Rival) -> Answer {
        if self.vm(vm).is_other_replica_site(&rival.from) && !planted::is(Bug::FarRedirectsHome) {
            return self.record_other_bar(vm, rival).map(|()| Outcome::Done);
        }
        if let Some(recorded) = self.vms.rivals.get(&vm).filter(|recorded| recorded.id == rival.id).cloned() {
            // A third site that claims the branch repeats the recorded `since`. A delayed notification does not.
            if rival.since == recorded.since && self.vm(vm).may_claim_branch(&rival.from) {
                self.set_primary_peer(vm, &rival.from);
                self.vms.rivals.put(vm, Rival { from: rival.from.clone(), ..recorded });
            }
            return Ok(Outcome::Done);
        }
        let primary = self.vm(vm).require_primary()?;
        let is_third = self.vm(vm).may_have_branch(&rival.from) || self.vm(vm).is_other_replica_site(&rival.from);
        // Reject a branch that its site has dropped: choosing it would leave the VM with no version.
        let was_dropped = self.vms.dropped.get(&vm).is_some_and(|ids| ids.contains(&rival.id));
        let has_other_history = self.vm(vm).lineage() != rival.parent || self.vm(vm).lineage() == Some(rival.id);
        let is_stale = (primary.to != rival.from && !is_third) || has_other_history || was_dropped;
        if is_stale {
            let message = format!("the two sites disagree about the failover history of {}", primary.vm.name);
            return Err(vm_error(codes::OTHER_PROMOTION, message, COMPARE_STATUS_REMEDY));
        }
        // The split brain must be resolved with the site that runs the branch.
        if is_third && self.site.level >= introduced::THIRD_SITES {
            self.set_primary_peer(vm, &rival.from);
        } else if is_third {
            self.switch_replica_site(vm, &rival.from);
        }
        if self.vm(vm).diverging_failover().is_none() {
            self.vms.diverged.take(&vm);
        }
        let new_rival = Rival { since: self.entry.wall, keep: None, yielded: false, ..rival.clone() };
        self.vms.rivals.put(vm, new_rival);
        self.note_rival(vm, rival.id);
        self.clear_inbound_refusal(vm);
        Ok(Outcome::Done)
    }

    /// Records at the primary site which version to keep. `Here` is final, because the other site then drops its
    /// branch.
    pub(crate) fn resolve_split_brain(&mut self, vm: VmId, id: FailoverId, keep: Side) -> Answer {
        let rival = self.vm(vm).require_rival(id)?;
        if keep == Side::Here {
            self.vm(vm).refuse_overwritten_copy()?;
        }
        let is_resolved = rival.yielded || rival.keep == Some(Side::Here);
        if is_resolved && rival.keep != Some(keep) {
            let message = format!("the split brain of VM {vm} was already resolved in favour of the other version");
            let remedy = format!(
                "this site cannot change that choice; run `landfall failover status {vm}` at {} to see what is still \
                 possible there",
                rival.from
            );
            return Err(vm_error(codes::RESOLVED, message, remedy));
        }
        if let Some(rival) = self.vms.rivals.edit(&vm) {
            rival.keep = Some(keep);
        }
        Ok(Outcome::Done)
    }

    /// Records that the primary site has stopped `vm` and gives up the right to run it.
    pub(crate) fn yield_to_rival(&mut self, vm: VmId, id: FailoverId) -> Answer {
        if self.vm(vm).require_rival(id)?.keep != Some(Side::There) {
            let message = format!("the split brain of VM {vm} has not been resolved in favour of the other site");
            let remedy = format!("run {} first", self.vm(vm).advise(Action::KeepThere));
            return Err(vm_error(codes::NOT_RESOLVED, message, remedy));
        }
        if let Some(rival) = self.vms.rivals.edit(&vm) {
            rival.yielded = true;
        }
        self.vms.takeovers.take(&vm);
        Ok(Outcome::Done)
    }

    /// Ends a split brain at the primary site after the other site has dropped its branch. Requests a resync unless
    /// the site has received a failback round.
    pub(crate) fn drop_rival(&mut self, vm: VmId, id: FailoverId) -> Answer {
        if self.vms.rivals.take_if(&vm, |rival| rival.id == id).is_some() {
            let dropped = self.vms.dropped.edit_or_default(vm);
            dropped.push(id);
            dropped.drain(..dropped.len().saturating_sub(limits::DROPPED_BRANCHES));

            self.forget_rival(vm);
        }
        Ok(Outcome::Done)
    }

    /// Deletes what belonged to the rival of `vm`, and resumes its replication.
    pub(crate) fn forget_rival(&mut self, vm: VmId) {
        self.vms.takeovers.take(&vm);
        self.vms.diverged.take(&vm);
        self.vms.consents.take(&vm);
        // After a failback round the host knows the content of the disks, so no resync is needed.
        let has_round = self.vms.inbound.get(&vm).is_some_and(|inbound| inbound.content.round().is_some());
        if let Some(primary) = self.vms.primaries.edit(&vm).filter(|_| !has_round) {
            primary.resync = Some(self.entry.position);
        }
    }

    /// Abandons an unplanned failover at the recovery site; its writes are saved as a branch. During a reversal only
    /// the other site may decide this, because it may already have become the replica site.
    pub(crate) fn abandon_failover(&mut self, vm: VmId, id: FailoverId, decided_there: bool) -> Answer {
        let Some(failover) = self.vms.failovers.get(&vm).filter(|failover| failover.id == id) else {
            if decided_there && self.vm(vm).extension().and_then(|row| row.yielded).is_some_and(|lost| lost.id == id) {
                self.forget_yielded(vm);
            }
            return Ok(Outcome::Done);
        };
        // With a third site, Home may have overruled its departure.
        if failover.order.is_some() && self.vm(vm).extension().is_none() {
            let message =
                format!("VM {vm} was moved here by a planned failover, so there is no split brain to resolve");
            let [cancel, reverse] = [Action::Cancel, Action::Reverse].map(|action| self.vm(vm).advise(action));
            return Err(vm_error(codes::NO_BRANCH, message, format!("use {cancel} or {reverse} instead")));
        }
        if failover.state == FailoverState::Reversing && !decided_there {
            let message = format!("the replication of VM {vm} is being reversed");
            let remedy = format!("wait for the reversal to finish, then run {}", self.vm(vm).advise(Action::Planned));
            return Err(vm_error(codes::REVERSING, message, remedy));
        }
        if !decided_there {
            self.vm(vm).refuse_overwritten()?;
        }
        self.set_failover_state(vm, FailoverState::Abandoning)
    }

    /// Ignores a report about an earlier failover. At the site that the VM left, a report only adds knowledge, because a
    /// host with the evidence may be lost later.
    pub(crate) fn record_divergence(&mut self, vm: VmId, mut report: Divergence) {
        if self.vm(vm).diverging_failover() != Some(report.id) {
            return;
        }
        if let Some(known) = self.vm(vm).divergence().filter(|_| self.vms.rivals.contains(&vm)) {
            report.failed_over_at = known.failed_over_at.or(report.failed_over_at);
            report.second = match (known.second, report.second) {
                (Some(SecondVersion::Chosen), _) | (_, None) => known.second,
                // Which version has run longer can change.
                (Some(SecondVersion::RanShorter(_)), new) | (_, new @ Some(SecondVersion::RanShorter(_))) => new,
                (old, new) => old.or(new),
            };
        }
        self.vms.diverged.put(vm, report);
    }

    pub(crate) fn record_takeover(&mut self, vm: VmId, run: FailoverId, at: Option<UnixMillis>) -> Result<(), Refusal> {
        self.vm(vm).running().filter(|running| running.id == run).ok_or_else(|| failover_changed_error(vm))?;
        self.vms.taken_over.set(vm, at.map(|at| (run, at)));
        Ok(())
    }

    pub(crate) fn fail_over_from_suspect_site(&mut self, vm: VmId, step: &FailoverStep) -> Answer {
        let outcome = self.apply_standalone_step(vm, step)?;
        if let FailoverStep::Unplanned { id, .. } = step {
            self.vms.recovered.put(vm, *id);
        }
        Ok(outcome)
    }

    /// Keeps protecting the VMs that `run` recovered, after the run is pruned from the history.
    pub(crate) fn retain_recovered(&mut self, run: &SiteRun) {
        let current: Vec<_> =
            recovered_by(run).filter(|(vm, id)| self.vm(*vm).arrival_failover() == Some(*id)).collect();
        current.into_iter().for_each(|(vm, id)| self.vms.recovered.put(vm, id));
    }

    /// Withdraws the choice to keep the local version, after the other site has permanently refused to drop branch
    /// `id`. This is safe because no earlier request can still take effect at that site.
    pub(crate) fn reopen_split_brain(&mut self, vm: VmId, id: FailoverId) -> Answer {
        if !self.vm(vm).is_recovered()
            && let Some(rival) = self.vms.rivals.edit(&vm).filter(|rival| rival.id == id)
        {
            rival.keep.take_if(|keep| *keep == Side::Here);
        }
        Ok(Outcome::Done)
    }
}
