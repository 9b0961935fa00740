//! Shares the reason why a VM in a run is blocked between both sites, and flags long stalls.
//!
//! Both markers are suffixes on the stored obstacle's error code, because every release stores and forwards that code.
//! [`shown`] removes them.

use landfall_proto::Refusal;
use landfall_proto::model::{Goal, Progress, RunVm, SiteRun};
use landfall_store::State;

use super::{FOR_EVER, Order, Situation, advance};
use crate::codes;

/// How long an obstacle must last to raise an alert.
const STALL_MINUTES: u64 = 5;
/// Marks an obstacle that was copied from the other site, so that it is not copied back.
const OF_PEER: &str = ".peer";
const STALLED: &str = ".stalled";

fn marked(obstacle: Refusal, mark: &str) -> Refusal {
    Refusal { code: obstacle.code.clone() + mark, ..obstacle }
}

/// Returns a VM's obstacle with the marker suffixes removed from its code.
pub fn shown(progress: &Progress) -> Option<Refusal> {
    let (obstacle, _) = progress.obstacle.clone()?;
    Some(Refusal { code: obstacle.code.trim_end_matches(STALLED).trim_end_matches(OF_PEER).to_owned(), ..obstacle })
}

fn has_mark(progress: &Progress, mark: &str) -> bool {
    progress.obstacle.as_ref().is_some_and(|(obstacle, _)| obstacle.code.contains(mark))
}

/// Returns true if `now` is the same obstacle as `known`. A copy from the peer counts as different from a local one, or
/// both sites would keep the obstacle forever.
pub(super) fn is_same(known: &Refusal, now: &Refusal) -> bool {
    known.code.trim_end_matches(STALLED) == now.code
}

/// Returns the obstacle in the other site's progress, marked as a copy, unless it is itself a copy.
pub(super) fn of_peer(there: &Progress) -> Option<Refusal> {
    shown(there).filter(|_| !has_mark(there, OF_PEER)).map(|obstacle| marked(obstacle, OF_PEER))
}

/// Returns the obstacle of `row` if it is flagged as stalled. If possible, adds how to continue without the VM.
pub fn stalled(state: &State, run: &SiteRun, row: &RunVm) -> Option<Refusal> {
    let mut obstacle = shown(&row.progress).filter(|_| has_mark(&row.progress, STALLED))?;
    if run.goal.has_two_halves() && run.taking_part().count() > 1 && state.refuse_released(run).is_ok() {
        let leaving = state.cap().filter(|_| !run.arrives).unwrap_or(&run.peer);
        let verb = if run.goal == Goal::Move { format!("failover {leaving}") } else { "failback".to_owned() };
        let without = format!(
            "to continue without this VM, run `landfall site cancel` and then `landfall site {verb} --except {}` \
             at {leaving}",
            row.vm
        );
        obstacle.remedy = Some(obstacle.remedy.into_iter().chain([without]).collect::<Vec<_>>().join("; "));
    }
    Some(obstacle)
}

impl Situation<'_> {
    /// Flags a long-lasting obstacle of `row` as stalled if its timeout, `minutes`, is unlimited.
    pub(super) fn flag_stall(&self, row: &RunVm, minutes: u64) -> Option<Order> {
        let (obstacle, since) = row.progress.obstacle.clone()?;
        let is_progress = [codes::RETURNING, codes::UNDO_PENDING, codes::ZEROES_PENDING]
            .contains(&obstacle.code.trim_end_matches(OF_PEER));
        if minutes != FOR_EVER
            || is_progress
            || has_mark(&row.progress, STALLED)
            || !self.has_passed(since, STALL_MINUTES)
        {
            return None;
        }
        advance(row, Progress { obstacle: Some((marked(obstacle, STALLED), since)), ..row.progress.clone() }, None)
    }
}
