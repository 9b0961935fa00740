//! Shows why a VM of a run waits at both sites, and flags a wait that lasts. Both marks are prefixes of the
//! obstacle's message, because every release stores and forwards that.

use landfall_proto::Refusal;
use landfall_proto::model::{Goal, Progress, RunVm, SiteRun};
use landfall_store::State;

use super::{FOR_EVER, Order, Situation, advance};
use crate::codes;

/// After so many minutes an obstacle raises an alert.
const STALL_MINUTES: u64 = 5;
/// The other site has reported it, so it must not be copied back.
const OF_PEER: &str = "the other site reports: ";
const STALLED: &str = "stalled: ";

fn cause(obstacle: &Refusal) -> &str {
    obstacle.message.strip_prefix(STALLED).unwrap_or(&obstacle.message)
}

fn is_copy(obstacle: &Refusal) -> bool {
    cause(obstacle).starts_with(OF_PEER)
}

fn marked(obstacle: &Refusal, mark: &str) -> Refusal {
    Refusal { message: format!("{mark}{}", cause(obstacle)), ..obstacle.clone() }
}

/// Whether the `known` obstacle still stands. One that is now only a copy must say so, or both sites would keep it for ever.
pub(super) fn is_same(known: &Refusal, now: &Refusal) -> bool {
    known.code == now.code && is_copy(known) == is_copy(now)
}

/// The obstacle that the other site has found itself, if its row is `there`.
pub(super) fn of_peer(there: &Progress) -> Option<Refusal> {
    let (obstacle, _) = there.obstacle.clone().filter(|(obstacle, _)| !is_copy(obstacle))?;
    Some(marked(&obstacle, OF_PEER))
}

/// The obstacle of `row` if it has lasted for minutes. Its remedy also says how to continue without the VM.
pub fn stalled(state: &State, run: &SiteRun, row: &RunVm) -> Option<Refusal> {
    let (mut obstacle, _) =
        row.progress.obstacle.clone().filter(|(obstacle, _)| obstacle.message.starts_with(STALLED))?;
    obstacle.message = cause(&obstacle).to_owned();
    if run.goal.has_two_halves() && run.taking_part().count() > 1 && state.refuse_released(run).is_ok() {
        let leaving = state.cap().filter(|_| !run.arrives).unwrap_or(&run.peer);
        let verb = if run.goal == Goal::Move { format!("failover {leaving}") } else { "failback".to_owned() };
        let without = format!(
            "to continue without it, run `landfall site cancel` and then `landfall site {verb} --except {}` at {leaving}",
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
        let is_progress =
            [codes::RETURNING, codes::UNDO_PENDING, codes::ZEROES_PENDING].contains(&obstacle.code.as_str());
        if minutes != FOR_EVER
            || is_progress
            || obstacle.message.starts_with(STALLED)
            || !self.has_passed(since, STALL_MINUTES)
        {
            return None;
        }
        advance(row, Progress { obstacle: Some((marked(&obstacle, STALLED), since)), ..row.progress.clone() }, None)
    }
}
