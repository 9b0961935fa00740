//! Records the reason why a VM in a run is blocked, shares it between both sites, and flags long stalls.
//!
//! Both markers are suffixes on the stored obstacle's error code, because every release stores and forwards that code.
//! [`plain_obstacle`] removes them.

use landfall_proto::model::{Goal, Progress, RunVm, SiteRun};
use landfall_proto::{Code, Refusal};
use landfall_store::State;

use super::{NO_TIMEOUT, RunAction, RunContext, advance};
use crate::codes;

/// How long an obstacle must last to raise an alert.
const STALL_MINUTES: u64 = 5;
/// Marks an obstacle that was copied from the other site, so that it is not copied back.
const PEER_SUFFIX: &str = ".peer";
const STALLED_SUFFIX: &str = ".stalled";

fn with_suffix(obstacle: Refusal, suffix: &str) -> Refusal {
    Refusal { code: obstacle.code.clone() + suffix, ..obstacle }
}

/// Returns a VM's obstacle with the marker suffixes removed from its code.
pub fn plain_obstacle(progress: &Progress) -> Option<Refusal> {
    let (obstacle, _) = progress.obstacle.clone()?;
    Some(Refusal {
        code: obstacle.code.trim_end_matches(STALLED_SUFFIX).trim_end_matches(PEER_SUFFIX).to_owned(),
        ..obstacle
    })
}

/// Returns a VM's obstacle for display. A failback itself makes the home site hand the VM over, so that wait needs no
/// remedy unless it stalls.
pub fn shown_obstacle(state: &State, run: &SiteRun, row: &RunVm) -> Option<Refusal> {
    stalled_obstacle(state, run, row).or_else(|| {
        let mut obstacle = plain_obstacle(&row.progress)?;
        if run.goal == Goal::Failback && obstacle.code == Code::NotYielded.word() {
            obstacle.remedy = None;
        }
        Some(obstacle)
    })
}

fn has_suffix(progress: &Progress, suffix: &str) -> bool {
    progress.obstacle.as_ref().is_some_and(|(obstacle, _)| obstacle.code.contains(suffix))
}

/// Returns true if `current` is the same obstacle as `recorded`. An obstacle copied from the other site counts as
/// different from a local one. Otherwise both sites would keep it forever.
pub(super) fn is_same(recorded: &Refusal, current: &Refusal) -> bool {
    recorded.code.trim_end_matches(STALLED_SUFFIX) == current.code
}

/// Returns the obstacle in the other site's progress, marked as a copy, unless it is itself a copy.
pub(super) fn peer_obstacle(remote: &Progress) -> Option<Refusal> {
    plain_obstacle(remote)
        .filter(|_| !has_suffix(remote, PEER_SUFFIX))
        .map(|obstacle| with_suffix(obstacle, PEER_SUFFIX))
}

/// Returns the obstacle of `row` if it is flagged as stalled. If possible, adds how to continue without the VM.
pub fn stalled_obstacle(state: &State, run: &SiteRun, row: &RunVm) -> Option<Refusal> {
    let mut obstacle = plain_obstacle(&row.progress).filter(|_| has_suffix(&row.progress, STALLED_SUFFIX))?;
    if run.goal.has_two_halves() && run.taking_part().count() > 1 && state.refuse_released(run).is_ok() {
        let source_site = state.cap().filter(|_| !run.arrives).unwrap_or(&run.peer);
        let verb = if run.goal == Goal::Move { format!("failover {source_site}") } else { "failback".to_owned() };
        let skip_hint = format!(
            "to continue without this VM, run `landfall site cancel` and then `landfall site {verb} --except {}` \
             at {source_site}",
            row.vm
        );
        obstacle.remedy = Some(obstacle.remedy.into_iter().chain([skip_hint]).collect::<Vec<_>>().join("; "));
    }
    Some(obstacle)
}

impl RunContext<'_> {
    /// Records an obstacle that blocks a VM, and fails the VM once the obstacle has lasted for `minutes`.
    pub(super) fn block_on(&self, row: &RunVm, obstacle: &Refusal, minutes: u64) -> Option<RunAction> {
        match &row.progress.obstacle {
            Some((recorded, since)) if is_same(recorded, obstacle) => self
                .fail(row, obstacle.clone())
                .filter(|_| self.has_passed(*since, minutes))
                .or_else(|| self.flag_stall(row, minutes)),
            _ => advance(row, Progress { obstacle: Some((obstacle.clone(), self.now)), ..row.progress.clone() }, None),
        }
    }

    /// Calls [`RunContext::block_on`] if there is an error. Otherwise clears the VM's obstacle.
    pub(super) fn update_obstacle(&self, row: &RunVm, fault: Option<&Refusal>, minutes: u64) -> Option<RunAction> {
        match fault {
            Some(fault) => self.block_on(row, fault, minutes),
            None => advance(row, Progress { obstacle: None, ..row.progress.clone() }, None),
        }
    }

    /// Flags a long-lasting obstacle of `row` as stalled if its timeout, `minutes`, is unlimited.
    pub(super) fn flag_stall(&self, row: &RunVm, minutes: u64) -> Option<RunAction> {
        let (obstacle, since) = row.progress.obstacle.clone()?;
        let is_progress = [codes::RETURNING, codes::UNDO_PENDING, codes::ZEROES_PENDING]
            .contains(&obstacle.code.trim_end_matches(PEER_SUFFIX));
        if minutes != NO_TIMEOUT
            || is_progress
            || has_suffix(&row.progress, STALLED_SUFFIX)
            || !self.has_passed(since, STALL_MINUTES)
        {
            return None;
        }
        advance(
            row,
            Progress { obstacle: Some((with_suffix(obstacle, STALLED_SUFFIX), since)), ..row.progress.clone() },
            None,
        )
    }
}
