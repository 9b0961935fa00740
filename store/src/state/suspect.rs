//! Protects recovered VMs from a *suspect* site, one that may be compromised.
//!
//! A site is suspect if a VM was failed over from it with `--force` or from an older point. It cannot stop, replace or
//! take that VM until a local operator hands the VM over or ends the failover.

use landfall_proto::id::VmId;
use landfall_proto::model::{Answer, FailoverStep, Goal, Outcome, PromotionId, Right, Side, SiteRun};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};

use super::extension::home::other_bars;
use super::second_version::second_version;
use super::{Entry, State};
use crate::codes;

/// The error code for a request from a suspect site.
pub const ONLY_FROM_AWAY: &str = codes::ONLY_FROM_AWAY;

/// The VMs that `run` has recovered from a suspect site, with their failovers.
fn recovered_by(run: &SiteRun) -> impl Iterator<Item = (VmId, PromotionId)> {
    let is_recovery = run.goal == Goal::Failover && (run.options.force || run.options.before.is_some());
    run.vms.iter().filter(move |_| is_recovery).filter_map(|row| Some((row.vm, row.progress.failover?)))
}

impl State {
    /// Returns the ID of the failover that brought `vm` to this site.
    fn arrival_failover(&self, vm: VmId) -> Option<PromotionId> {
        let vm = self.vm(vm);
        vm.promotion.map(|promotion| promotion.id).or(vm.primary.and(vm.lineage))
    }

    /// Returns true if `vm` was failed over to this site from a site that may be compromised.
    pub fn is_recovered(&self, vm: VmId) -> bool {
        let Some(id) = self.arrival_failover(vm).filter(|_| !planted::is(Bug::SuspectSiteObeyed)) else { return false };
        self.site.recovered.get(&vm) == Some(&id)
            || self.site.runs.values().flat_map(recovered_by).any(|recovered| recovered == (vm, id))
    }

    /// Rejects the peer's request if `vm` was recovered from it. The error suggests running `command` here instead.
    pub fn refuse_suspect(&self, vm: VmId, command: &str) -> Result<(), Refusal> {
        let record = self.vm(vm);
        let Some((spec, peer)) = record.spec().zip(record.peer()).filter(|_| self.is_recovered(vm)) else {
            return Ok(());
        };
        let here = self.site_name();
        let message = format!(
            "{} was failed over to {here} with --force or from an older point, so {peer} may be compromised",
            spec.name
        );
        Err(Refusal::new(Class::Refused, ONLY_FROM_AWAY, message).remedy(format!("run `landfall {command}` at {here}")))
    }

    /// Rejects a suspect site's attempt to resolve a split brain in its own favour.
    pub fn refuse_suspect_choice(&self, vm: VmId) -> Result<(), Refusal> {
        self.refuse_suspect(vm, &format!("failover resolve {vm} --keep there"))
    }

    /// Fails if a suspect site requests a step that would stop `vm` here. All other steps that a peer can request
    /// already require a local decision.
    pub fn check_obeyed(&self, vm: VmId, step: &FailoverStep) -> Result<(), Refusal> {
        let record = self.vm(vm);
        let stops_vm = match step {
            FailoverStep::Abandon { .. } => true,
            FailoverStep::Resolve { keep, .. } => record.rival.is_none_or(|rival| rival.keep != Some(*keep)),
            // After `cluster recover`, the peer could falsely claim that the VM was handed to it.
            FailoverStep::Learn { right: Right::Taken { .. } } => {
                record.departure.is_none() && record.unknown_right.is_some_and(|right| right.decided.is_none())
            }
            _ => false,
        };
        if stops_vm { self.refuse_suspect_choice(vm) } else { Ok(()) }
    }

    /// Returns true if no host may start the primary `vm`. A suspect site may never drop its branch, so that branch
    /// blocks the start only until an operator chooses the local version.
    pub fn is_locked(&self, vm: VmId) -> bool {
        let record = self.vm(vm);
        let is_disputed = record.is_right_unknown() || (record.rival.is_some() && !self.overrules_rival(vm));
        let is_disputed = is_disputed || !other_bars(self, vm).is_empty();
        record.departure.is_some() || is_disputed || self.site.is_locked_for_restore(vm)
    }

    /// Returns true if an operator chose the local `vm` over the branch of a suspect site, or if it was a second
    /// version, as after a takeover.
    pub(super) fn overrules_rival(&self, vm: VmId) -> bool {
        self.rivals.get(&vm).is_some_and(|rival| rival.keep == Some(Side::Here))
            && (self.is_recovered(vm) || self.site.takeovers.contains(&vm) || second_version(self, vm).is_some())
    }

    pub(super) fn fail_over_from_suspect_site(&mut self, entry: Entry, vm: VmId, step: &FailoverStep) -> Answer {
        let outcome = self.apply_standalone_step(entry, vm, step)?;
        if let FailoverStep::Promote { id, .. } = step {
            self.site.recovered.put(vm, *id);
        }
        Ok(outcome)
    }

    /// Keeps protecting the VMs that `run` recovered, after the run is pruned from the history.
    pub(super) fn retain_recovered(&mut self, run: &SiteRun) {
        let current: Vec<_> = recovered_by(run).filter(|(vm, id)| self.arrival_failover(*vm) == Some(*id)).collect();
        current.into_iter().for_each(|(vm, id)| self.site.recovered.put(vm, id));
    }

    /// Withdraws the choice to keep the local version, after the other site has permanently refused to drop branch
    /// `id`. This is safe because no earlier request can still take effect at that site.
    pub(super) fn reopen_split_brain(&mut self, vm: VmId, id: PromotionId) -> Answer {
        if !self.is_recovered(vm)
            && let Some(rival) = self.rivals.edit(&vm).filter(|rival| rival.id == id)
        {
            rival.keep.take_if(|keep| *keep == Side::Here);
        }
        Ok(Outcome::Done)
    }
}
