//! A site from which a VM was recovered with `--force` or from an older point may be compromised. It cannot stop,
//! replace or take that VM. The suspicion ends when an operator here hands the VM over, or ends its failover.

use landfall_proto::id::VmId;
use landfall_proto::model::{Answer, FailoverStep, Goal, Outcome, PromotionId, Right, Side, SiteRun};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};

use super::{Entry, State};
use crate::codes;

/// The code with which a suspect site is refused.
pub const ONLY_FROM_AWAY: &str = codes::ONLY_FROM_AWAY;

/// The VMs that `run` has recovered from a suspect site, with their failovers.
fn recovered_by(run: &SiteRun) -> impl Iterator<Item = (VmId, PromotionId)> {
    let is_recovery = run.goal == Goal::Failover && (run.options.force || run.options.before.is_some());
    run.vms.iter().filter(move |_| is_recovery).filter_map(|row| Some((row.vm, row.progress.failover?)))
}

impl State {
    /// The failover under which `vm` is at this site.
    fn here_under(&self, vm: VmId) -> Option<PromotionId> {
        let vm = self.vm(vm);
        vm.promotion.map(|promotion| promotion.id).or(vm.primary.and(vm.lineage))
    }

    /// Whether `vm` is here since it was recovered from a site that may be compromised.
    pub fn is_recovered(&self, vm: VmId) -> bool {
        let Some(id) = self.here_under(vm).filter(|_| !planted::is(Bug::SuspectSiteObeyed)) else { return false };
        self.site.recovered.get(&vm) == Some(&id)
            || self.site.runs.values().flat_map(recovered_by).any(|one| one == (vm, id))
    }

    /// Refuses the other site if `vm` was recovered from it. `command` does here what that site wants.
    pub fn refuse_suspect(&self, vm: VmId, command: &str) -> Result<(), Refusal> {
        let record = self.vm(vm);
        let Some((spec, peer)) = record.spec().zip(record.peer()).filter(|_| self.is_recovered(vm)) else {
            return Ok(());
        };
        let here = self.named();
        let message = format!(
            "{} was failed over to {here} with --force or from an older point, so {peer} may be compromised",
            spec.name
        );
        Err(Refusal::new(Class::Refused, ONLY_FROM_AWAY, message).remedy(format!("run `landfall {command}` at {here}")))
    }

    /// Refuses the other site's choice of its own branch, if that site is suspect.
    pub fn refuse_suspect_choice(&self, vm: VmId) -> Result<(), Refusal> {
        self.refuse_suspect(vm, &format!("failover resolve {vm} --keep there"))
    }

    /// Refuses a step that a suspect site asks for and that would end the VM here. The other steps that a site can ask
    /// for need a decision of this one first.
    pub fn check_obeyed(&self, vm: VmId, step: &FailoverStep) -> Result<(), Refusal> {
        let record = self.vm(vm);
        let ends_it = match step {
            FailoverStep::Abandon { .. } => true,
            FailoverStep::Resolve { keep, .. } => record.rival.is_none_or(|rival| rival.keep != Some(*keep)),
            // After `cluster recover`, it claims to have been handed the VM.
            FailoverStep::Learn { right: Right::Taken { .. } } => {
                record.departure.is_none() && record.unknown_right.is_some_and(|mark| mark.decided.is_none())
            }
            _ => false,
        };
        if ends_it { self.refuse_suspect_choice(vm) } else { Ok(()) }
    }

    /// Whether no node may start the primary of `vm`. A suspect site's branch bars that only until an operator has
    /// chosen this one, because that site may never drop it.
    pub fn is_locked(&self, vm: VmId) -> bool {
        let record = self.vm(vm);
        let is_disputed = record.is_right_unknown() || (record.rival.is_some() && !self.overrules(vm));
        record.departure.is_some() || is_disputed || self.site.is_locked_for_restore(vm)
    }

    /// Whether an operator has chosen this site's `vm` over a branch of a site that is suspect, or that has failed before.
    pub(super) fn overrules(&self, vm: VmId) -> bool {
        self.rivals.get(&vm).is_some_and(|rival| rival.keep == Some(Side::Here))
            && (self.is_recovered(vm) || self.site.takeovers.contains(&vm))
    }

    pub(super) fn recover_vm(&mut self, entry: Entry, vm: VmId, step: &FailoverStep) -> Answer {
        let outcome = self.single_failover(entry, vm, step)?;
        if let FailoverStep::Promote { id, .. } = step {
            self.site.recovered.put(vm, *id);
        }
        Ok(outcome)
    }

    /// The run leaves its table, but its VMs stay guarded.
    pub(super) fn retain_recovered(&mut self, run: &SiteRun) {
        let standing: Vec<_> = recovered_by(run).filter(|(vm, id)| self.here_under(*vm) == Some(*id)).collect();
        standing.into_iter().for_each(|(vm, id)| self.site.recovered.put(vm, id));
    }

    /// The other site refuses for good to drop the branch `id`, so no earlier request can still take effect there.
    pub(super) fn reopen(&mut self, vm: VmId, id: PromotionId) -> Answer {
        if !self.is_recovered(vm)
            && let Some(rival) = self.rivals.edit(&vm).filter(|rival| rival.id == id)
        {
            rival.keep.take_if(|keep| *keep == Side::Here);
        }
        Ok(Outcome::Done)
    }
}
