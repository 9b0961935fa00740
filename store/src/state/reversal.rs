//! Reverses replication after a failover, and resolves split brains.
//!
//! A reversal takes three commits. The recovery site, where the VM runs, records its intent. The primary site converts
//! its record to a replica ([`FailoverStep::Return`]), but only once it has no right to run the VM. Finally the
//! recovery site becomes the primary. Each step is idempotent and names the promotion, so late messages from an earlier
//! failover have no effect.
//!
//! The primary site records the other site's version (branch) as a [`Rival`]. Two versions conflict if they have the
//! same parent promotion; timestamps are never compared.

use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::{Answer, Goal, Outcome, Primary, Promotion, PromotionId, PromotionState, Rival, Side};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal, feature};

use super::extension::extension;
use super::extension::home::is_other_replica_site;
use super::primary::new_primary;
use super::second_version::diverging_failover;
use super::site::SavedSendOptions;
use super::{Entry, Phase, State};
use crate::state::introduced;
use crate::{codes, limits};

/// Returns advice, valid at either site, on resolving a split brain in favour of site `from`.
pub fn keep_what_runs_at(from: &Fqdn) -> String {
    format!(
        "to keep the VM that is running at {from} and stop the other copy, run `landfall failover resolve VM \
         --keep here` at that site"
    )
}

/// The advice shown when two sites disagree about a VM.
pub(super) const COMPARE_STATUS_REMEDY: &str = "compare `landfall failover status VM` at both sites";

pub(super) fn vm_error(code: &str, message: String, remedy: &str) -> Refusal {
    Refusal::new(Class::Refused, code, message).field("vm").remedy(remedy)
}

impl State {
    /// Returns the failover from which the primary of `vm` descends, or `None` if it was never failed over.
    pub fn lineage(&self, vm: VmId) -> Option<PromotionId> {
        self.lineages.get(&vm).copied()
    }

    /// Deletes the lineage and split-brain records of `vm` when its replication ends or changes direction.
    pub(super) fn forget_lineage(&mut self, vm: VmId) {
        self.lineages.take(&vm);
        self.returns.take(&vm);
        self.rivals.take(&vm);
        self.dropped.take(&vm);
        self.unknown_rights.take(&vm);
        if self.level < feature::DESCENT {
            self.replaced.take(&vm);
        }
        self.site.diverged.take(&vm);
        self.site.takeovers.take(&vm);
    }

    /// Fails while the old disks of `vm` are being converted into a replica.
    pub(super) fn refuse_returning(&self, vm: VmId) -> Result<(), Refusal> {
        match self.returns.contains(&vm) {
            false => Ok(()),
            true => Err(vm_error(
                codes::RETURNING,
                format!("the disks that VM {vm} had before its failover are still being turned into a replica"),
                "wait for the conversion to finish; run `landfall failover status VM` to see the progress",
            )),
        }
    }

    /// Fails if `vm` is in a split brain.
    pub(super) fn refuse_branched(&self, vm: VmId) -> Result<(), Refusal> {
        match self.rivals.get(&vm) {
            None => self.refuse_other_bar(vm),
            Some(rival) => Err(vm_error(
                codes::BRANCHED,
                format!("{} is running its own version of VM {vm} (split brain)", rival.from),
                "choose the version to keep with `landfall failover resolve VM --keep here` or `--keep there`",
            )),
        }
    }

    /// Begins reversing the replication of `vm`. Applied at the recovery site.
    pub(super) fn begin_reversal(&mut self, vm: VmId, id: PromotionId) -> Answer {
        if self.is_reversed(vm, id) {
            return Ok(Outcome::Done);
        }
        let promotion = self.require_promotion(vm, id)?;
        let is_failback = promotion.state == PromotionState::Running && self.keeps_earlier_points(vm);
        if let Some(blocker) = Self::not_final(promotion).filter(|_| !is_failback) {
            return Err(blocker);
        }
        self.resume_failed_over(vm);
        self.set_promotion(vm, PromotionState::Reversing)
    }

    /// Returns true if a failback reverses the replication of `vm` without first completing its failover. Completing it
    /// would remove recovery points (invariant R21).
    pub fn keeps_earlier_points(&self, vm: VmId) -> bool {
        self.level >= introduced::SENDING_AHEAD
            && self.site.run_of(vm).is_some_and(|(run, _)| run.goal == Goal::Failback)
    }

    fn is_reversed(&self, vm: VmId, id: PromotionId) -> bool {
        self.primaries.contains(&vm) && self.lineage(vm) == Some(id)
    }

    /// Makes `vm` a primary at the recovery site, once the other site has created its replica.
    pub(super) fn finish_reversal(&mut self, entry: Entry, vm: VmId, id: PromotionId) -> Answer {
        if self.is_reversed(vm, id) {
            return Ok(Outcome::Done);
        }
        if self.require_promotion(vm, id)?.state != PromotionState::Reversing {
            let message = format!("the replication of VM {vm} is not being reversed");
            return Err(vm_error(codes::NOT_REVERSING, message, "see `landfall failover status VM`"));
        }
        let replica = self.require_replica(vm)?.clone();
        Self::check_limit(self.primaries.len(), limits::PRIMARIES, "replicated VMs")?;
        let to = self.destination(vm).unwrap_or(&replica.primary).clone();
        // If the VM left `to` in an earlier failover, that failover is the lineage of the replica at `to`.
        let earlier_lineage = self.old_copy_at(vm, &to).filter(|_| to != replica.primary).map(|old| old.back.id);
        self.retain_old_copy(vm, Some(&to));
        self.site.gone.take(&vm);
        let limit = self.sending(vm).and_then(|sending| sending.limit);
        let SavedSendOptions { mut excluded, regained, .. } = self.site.take_send_options(vm);
        let regained = regained.0.filter(|(by, _)| *by == id).map(|(_, disks)| disks).unwrap_or_default();
        // The destination may already have a point with disks that were added since the failover.
        let current_spec = self.sending(vm).map(|sending| sending.vm).filter(|spec| spec.disks != replica.vm.disks);
        let spec = current_spec.unwrap_or_else(|| replica.vm.clone()).without(&regained);
        // The other site may have given a new disk the target of an excluded one.
        excluded.retain(|target| spec.disks.iter().all(|disk| disk.target != *target));
        let schedule = (replica.frequency, replica.recovery_points);
        // No formats are recorded: the images are new, so their sender will report them.
        let primary =
            Primary { limit, excluded, ..new_primary(self.with_home_addresses(spec), to, schedule, entry.wall) };
        self.end_own_points(entry, vm);
        self.forget_promotion(vm);
        self.replicas.take(&vm);
        self.remove_failed_over(vm);
        self.forget_lineage(vm);
        self.deactivate_chain(entry, vm);
        self.primaries.put(vm, primary);
        self.site.consents.take(&vm);
        self.record_return(vm);
        let lineage = self.end_rewind(vm, id);
        self.lineages.put(vm, earlier_lineage.unwrap_or(lineage));
        self.reconcile_stops();
        Ok(Outcome::Done)
    }

    /// Ends the replication and keeps the failed-over `vm` at this site. The lineage remains, so that the other site
    /// cannot place a replica of the VM here if it returns.
    pub(super) fn detach_vm(&mut self, entry: Entry, vm: VmId, id: PromotionId) -> Answer {
        if self.is_detached(vm) && self.lineage(vm) == Some(id) {
            return Ok(Outcome::Done);
        }
        if self.require_promotion(vm, id)?.state != PromotionState::Completed {
            let message = format!("the failover of VM {vm} has not been made final");
            return Err(vm_error(codes::NOT_COMPLETED, message, "run `landfall failover complete VM` first"));
        }
        self.check_detached_limit()?;
        self.retain_old_copy(vm, None);
        self.retain_options(vm);
        self.forget_home(vm);
        self.record_return(vm);
        self.end_own_points(entry, vm);
        self.forget_promotion(vm);
        self.tests.take(&vm);
        self.replicas.take(&vm);
        self.remove_failed_over(vm);
        self.forget_lineage(vm);
        self.lineages.put(vm, id);
        self.leave_chain(entry, vm);
        self.clean_up_unreplicated(entry, vm);
        Ok(Outcome::Done)
    }

    pub(super) fn check_detached_limit(&self) -> Result<(), Refusal> {
        let detached = self.lineages.keys().filter(|vm| self.replicated(**vm).is_none()).count();
        let limit = if self.level >= introduced::ORIGINS { limits::ORIGINS } else { limits::DETACHED };
        Self::check_limit(detached, limit, "VMs adopted from other sites")
    }

    /// Returns true if `vm` arrived by failover and is no longer replicated in either direction.
    pub fn is_detached(&self, vm: VmId) -> bool {
        self.vm(vm).phase() == Phase::Detached
    }

    /// Records a split brain at the primary site. Fails unless the parent of `rival` is the VM's lineage.
    pub(super) fn record_rival(&mut self, entry: Entry, vm: VmId, rival: &Rival) -> Answer {
        if is_other_replica_site(self, vm, &rival.from) && !planted::is(Bug::FarRedirectsHome) {
            return self.record_other_bar(entry, vm, rival).map(|()| Outcome::Done);
        }
        if let Some(recorded) = self.rivals.get(&vm).filter(|recorded| recorded.id == rival.id).cloned() {
            // A third site that claims the branch repeats the recorded `since`. A delayed notification does not.
            if rival.since == recorded.since && self.may_claim_branch(vm, &rival.from) {
                self.set_primary_peer(entry, vm, &rival.from);
                self.rivals.put(vm, Rival { from: rival.from.clone(), ..recorded });
            }
            return Ok(Outcome::Done);
        }
        let primary = self.require_primary(vm)?;
        let is_third = self.may_have_branch(vm, &rival.from) || is_other_replica_site(self, vm, &rival.from);
        // Reject a branch that its site has dropped: choosing it would leave the VM with no version.
        let was_dropped = self.dropped.get(&vm).is_some_and(|ids| ids.contains(&rival.id));
        let has_other_history = self.lineage(vm) != rival.parent || self.lineage(vm) == Some(rival.id);
        let is_stale = (primary.to != rival.from && !is_third) || has_other_history || was_dropped;
        if is_stale {
            let message = format!("the two sites disagree about the failover history of {}", primary.vm.name);
            return Err(vm_error(codes::OTHER_PROMOTION, message, COMPARE_STATUS_REMEDY));
        }
        // The split brain must be resolved with the site that runs the branch.
        if is_third && self.level >= introduced::THIRD_SITES {
            self.set_primary_peer(entry, vm, &rival.from);
        } else if is_third {
            self.switch_replica_site(entry, vm, &rival.from);
        }
        if diverging_failover(self, vm).is_none() {
            self.site.diverged.take(&vm);
        }
        let new_rival = Rival { since: entry.wall, keep: None, yielded: false, ..rival.clone() };
        self.rivals.put(vm, new_rival);
        self.note_rival(vm, rival.id);
        self.clear_inbound_refusal(vm);
        Ok(Outcome::Done)
    }

    fn require_rival(&self, vm: VmId, id: PromotionId) -> Result<&Rival, Refusal> {
        self.rivals.get(&vm).filter(|rival| rival.id == id).ok_or_else(|| {
            Refusal::new(Class::NotFound, codes::NO_RIVAL, format!("there is no branch {id} of VM {vm}"))
                .field("vm")
                .remedy(format!("run `landfall failover status {vm}` to list the VM's branches (saved versions)"))
        })
    }

    /// Records at the primary site which version to keep. `Here` is final, because the other site then drops its
    /// branch.
    pub(super) fn resolve_split_brain(&mut self, vm: VmId, id: PromotionId, keep: Side) -> Answer {
        let rival = self.require_rival(vm, id)?;
        if keep == Side::Here {
            self.refuse_overwritten_copy(vm)?;
        }
        let is_resolved = rival.yielded || rival.keep == Some(Side::Here);
        if is_resolved && rival.keep != Some(keep) {
            let message = format!("the split brain of VM {vm} was already resolved in favour of the other version");
            let remedy = format!(
                "this site cannot change that choice; run `landfall failover status {vm}` at {} to see what is still \
                 possible there",
                rival.from
            );
            return Err(vm_error(codes::RESOLVED, message, &remedy));
        }
        if let Some(rival) = self.rivals.edit(&vm) {
            rival.keep = Some(keep);
        }
        Ok(Outcome::Done)
    }

    /// Records that the primary site has stopped `vm` and gives up the right to run it.
    pub(super) fn yield_to_rival(&mut self, vm: VmId, id: PromotionId) -> Answer {
        if self.require_rival(vm, id)?.keep != Some(Side::There) {
            let message = format!("the split brain of VM {vm} has not been resolved in favour of the other site");
            return Err(vm_error(
                codes::NOT_RESOLVED,
                message,
                "run `landfall failover resolve VM --keep there` first",
            ));
        }
        if let Some(rival) = self.rivals.edit(&vm) {
            rival.yielded = true;
        }
        self.site.takeovers.take(&vm);
        Ok(Outcome::Done)
    }

    /// Ends a split brain at the primary site after the other site has dropped its branch. Requests a resync unless
    /// the site has received a failback round.
    pub(super) fn drop_rival(&mut self, entry: Entry, vm: VmId, id: PromotionId) -> Answer {
        if self.rivals.take_if(&vm, |rival| rival.id == id).is_some() {
            let mut dropped = self.dropped.get(&vm).cloned().unwrap_or_default();
            dropped.push(id);
            dropped.drain(..dropped.len().saturating_sub(limits::DROPPED_BRANCHES));
            self.dropped.put(vm, dropped);
            self.forget_rival(entry, vm);
        }
        Ok(Outcome::Done)
    }

    /// Deletes what belonged to the rival of `vm`, and resumes its replication.
    pub(super) fn forget_rival(&mut self, entry: Entry, vm: VmId) {
        self.site.takeovers.take(&vm);
        self.site.diverged.take(&vm);
        self.site.consents.take(&vm);
        // After a failback round the host knows the content of the disks, so no resync is needed.
        let has_round = self.site.inbound.get(&vm).is_some_and(|inbound| inbound.content.round().is_some());
        if let Some(primary) = self.primaries.edit(&vm).filter(|_| !has_round) {
            primary.resync = Some(entry.position);
        }
    }

    /// Abandons an unplanned failover at the recovery site; its writes are saved as a branch. During a reversal only
    /// the other site may decide this, because it may already have become the replica site.
    pub(super) fn abandon_failover(&mut self, vm: VmId, id: PromotionId, decided_there: bool) -> Answer {
        let Some(promotion) = self.promotions.get(&vm).filter(|promotion| promotion.id == id) else {
            if decided_there && extension(self, vm).and_then(|row| row.yielded).is_some_and(|lost| lost.id == id) {
                self.forget_yielded(vm);
            }
            return Ok(Outcome::Done);
        };
        // With a third site, Home may have overruled its departure.
        if promotion.order.is_some() && extension(self, vm).is_none() {
            let message =
                format!("VM {vm} was moved here by a planned failover, so there is no split brain to resolve");
            let remedy = "use `landfall failover cancel VM` or `landfall failover reverse VM` instead";
            return Err(vm_error(codes::NO_BRANCH, message, remedy));
        }
        if promotion.state == PromotionState::Reversing && !decided_there {
            let message = format!("the replication of VM {vm} is being reversed");
            return Err(vm_error(
                codes::REVERSING,
                message,
                "wait for the reversal to finish, then run `landfall failover planned VM`",
            ));
        }
        if !decided_there {
            self.refuse_overwritten(vm)?;
        }
        self.set_promotion(vm, PromotionState::Abandoning)
    }

    /// Returns true if failover `id` of a local replica has ended. Peers learn only of committed failovers, so
    /// a missing one was cancelled, provided that this state is at least as new as the peer's request.
    pub fn is_over(&self, vm: VmId, id: PromotionId) -> bool {
        self.replicas.contains(&vm) && self.promotions.get(&vm).is_none_or(|promotion| promotion.id != id)
    }

    /// Returns the reason `promotion` cannot be reversed yet, if any.
    pub fn not_final(promotion: &Promotion) -> Option<Refusal> {
        match promotion.state {
            PromotionState::Reversing | PromotionState::Completed => None,
            // After a planned failover, no other site has a claim to the VM.
            PromotionState::Running if promotion.order.is_some() => None,
            PromotionState::Running => Some(vm_error(
                codes::NOT_COMPLETED,
                "the failover is not completed, so a different recovery point could still be chosen".to_owned(),
                "run `landfall failover complete VM` first",
            )),
            PromotionState::Withdrawing | PromotionState::Abandoning => Some(vm_error(
                codes::WITHDRAWN,
                "the failover is being cancelled".to_owned(),
                "wait until replication resumes in the original direction",
            )),
        }
    }
}
