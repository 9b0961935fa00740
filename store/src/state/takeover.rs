//! Takeovers: the home site starts a VM during its failback because the other site has become unreachable.
//!
//! If only the link failed, two versions now exist and either may be in production. Only an operator chooses
//! between them. Neither version is stopped, but the other site does not restart its version.

use std::fmt::Display;

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::model::{Goal, PromotionId, Side, SiteRun};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};

use super::State;
use super::forks::failover_changed_error;
use super::run::departure_in;
use super::second_version::second_version;
use crate::codes;
use crate::state::introduced;

/// Returns when this site, the home of `vm`, took it over, or `None` once either version has been given up.
pub fn takeover_here(state: &State, vm: VmId) -> Option<UnixMillis> {
    if state.level >= introduced::TAKEOVERS {
        return state.site.takeovers.get(&vm).copied();
    }
    // Below this level, infer the takeover from the run that started the VM from a failback round.
    let rival = state.rivals.get(&vm).filter(|rival| !rival.yielded)?;
    let (_, run) = state.site.runs_with(&rival.from).find(|(_, run)| run.taking_part().any(|row| row.vm == vm))?;
    let progress = &run.row(vm)?.progress;
    let is_takeover = run.goal == Goal::Failover && progress.failover == Some(departure_in(run, vm));
    (is_takeover && progress.point.is_none_or(|round| round.sequence >= rival.point.sequence)).then_some(run.begun_at)
}

/// The VMs whose takeover by this site is committed.
pub fn takeovers(state: &State) -> impl Iterator<Item = VmId> {
    state.site.takeovers.keys().copied()
}

/// Returns when the home site took over the failed-over `vm`, as reported by that site.
pub fn takeover_at_home(state: &State, vm: VmId) -> Option<UnixMillis> {
    let (run, at) = *state.site.taken_over.get(&vm)?;
    (state.running(vm)?.id == run).then_some(at)
}

/// Whether `vm` has two versions that may both be in production, and no operator has chosen one.
pub fn awaits_choice(state: &State, vm: VmId) -> bool {
    let record = state.vm(vm);
    let is_undecided = record.rival.is_some_and(|rival| rival.keep.is_none())
        || record.promotion.is_some_and(|promotion| !promotion.state.is_over());
    let is_taken_over = takeover_here(state, vm).or(takeover_at_home(state, vm)).is_some();
    is_undecided && (is_taken_over || second_version(state, vm).is_some())
}

/// Returns true if a takeover blocks the failed-over `vm` from starting. The claim of a site that may be compromised
/// is ignored (invariant R17).
pub fn is_barred_by_takeover(state: &State, vm: VmId) -> bool {
    takeover_at_home(state, vm).is_some() && !state.is_recovered(vm)
}

/// Whether a failback of the failed-over `vm` has begun, so that its home could take it over.
pub fn may_be_taken_over(state: &State, vm: VmId) -> bool {
    let Some(promotion) = state.promotions.get(&vm) else { return false };
    let is_vm_failback = |run: &SiteRun| {
        run.goal == Goal::Failback && run.row(vm).is_some() && run.ended_at.is_none_or(|at| at >= promotion.started_at)
    };
    state.site.overwritten.contains(&vm)
        || state.site.taken_over.contains(&vm)
        || state.site.runs.values().any(is_vm_failback)
}

/// Fails if this site took `vm` over: its disks are then a live version, not an old copy. Passes once an operator
/// has chosen the other site's version.
pub fn refuse_takeover(state: &State, vm: VmId) -> Result<(), Refusal> {
    let is_given_up = state.rivals.get(&vm).is_some_and(|rival| rival.keep == Some(Side::There));
    let taken_over = takeover_here(state, vm).filter(|_| !is_given_up && !planted::is(Bug::TakeoverIsOldCopy));
    let Some(primary) = taken_over.and(state.primaries.get(&vm)) else { return Ok(()) };
    let here = state.site_name();
    let message = format!(
        "{} has two versions (split brain), because {here} started it while {} was unreachable",
        primary.vm.name, primary.to
    );
    let remedy = choice_remedy(&here, &primary.to);
    Err(Refusal::new(Class::Refused, codes::TAKEN_OVER, message).field(&vm.to_string()).remedy(remedy))
}

/// Returns the advice for choosing between the versions at two sites. Neither is a default.
pub fn choice_remedy(first: &dyn Display, second: &dyn Display) -> String {
    format!(
        "keep the version that is in production with `landfall site resolve --keep {first}` or `landfall site resolve \
         --keep {second}`, which first shows what each version has done"
    )
}

impl State {
    pub(super) fn record_takeover(
        &mut self,
        vm: VmId,
        run: PromotionId,
        at: Option<UnixMillis>,
    ) -> Result<(), Refusal> {
        self.running(vm).filter(|running| running.id == run).ok_or_else(|| failover_changed_error(vm))?;
        self.site.taken_over.set(vm, at.map(|at| (run, at)));
        Ok(())
    }
}
