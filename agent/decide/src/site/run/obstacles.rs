//! Shows why a VM of a run waits at both sites, and flags a wait that lasts. Both marks are suffixes of the
//! stored obstacle's code, because every release stores and forwards that. [`shown`] removes them.

use landfall_proto::Refusal;
use landfall_proto::model::{Goal, Progress, RunVm, SiteRun};
use landfall_store::State;

use super::{FOR_EVER, Order, Situation, advance};
use crate::codes;

/// After so many minutes an obstacle raises an alert.
const STALL_MINUTES: u64 = 5;
/// The other site has reported it, so it must not be copied back.
const OF_PEER: &str = ".peer";
const STALLED: &str = ".stalled";

fn marked(obstacle: Refusal, mark: &str) -> Refusal {
    Refusal { code: obstacle.code.clone() + mark, ..obstacle }
}

/// The obstacle of a row, without its marks.
pub fn shown(progress: &Progress) -> Option<Refusal> {
    let (obstacle, _) = progress.obstacle.clone()?;
    Some(Refusal { code: obstacle.code.trim_end_matches(STALLED).trim_end_matches(OF_PEER).to_owned(), ..obstacle })
}

fn has_mark(progress: &Progress, mark: &str) -> bool {
    progress.obstacle.as_ref().is_some_and(|(obstacle, _)| obstacle.code.contains(mark))
}

/// Whether the `known` obstacle still stands. One that is now only a copy must say so, or both sites would keep it for ever.
pub(super) fn is_same(known: &Refusal, now: &Refusal) -> bool {
    known.code.trim_end_matches(STALLED) == now.code
}

/// The obstacle that the other site has found itself, if its row is `there`.
pub(super) fn of_peer(there: &Progress) -> Option<Refusal> {
    shown(there).filter(|_| !has_mark(there, OF_PEER)).map(|obstacle| marked(obstacle, OF_PEER))
}

/// The obstacle of `row` if it has lasted for minutes. Its remedy also says how to continue without the VM.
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
    /// Flags the obstacle of `row`, for which the run would wait so many `minutes`.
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
