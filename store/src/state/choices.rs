//! The options of a run. Older runs have a single flag, `force`, whose meaning depends on their goal.

use landfall_proto::internal::RunChoices;
use landfall_proto::model::{Goal, SiteRun};

use super::State;

/// The options that were committed with `run`. `None` if it began below level 8, or has ended.
pub fn committed_choices<'a>(state: &'a State, run: &SiteRun) -> Option<&'a RunChoices> {
    state.site.choices.get(&state.site.half(&run.peer, run.token)?.0)
}

/// What `run` may do, whichever version began it.
pub fn choices_of(state: &State, run: &SiteRun) -> RunChoices {
    let mut choices = committed_choices(state, run).cloned().unwrap_or_else(|| with_force(run, RunChoices::default()));
    // The released route adds this one to a run that has begun.
    choices.in_place |= state.site.in_place.contains(&run.token);
    choices
}

/// `choices` with what the flag `force` of `run` stands for. Requests and older sites still use that flag.
pub fn with_force(run: &SiteRun, mut choices: RunChoices) -> RunChoices {
    *match run.goal {
        Goal::Restore => &mut choices.in_place,
        goal if goal.has_two_halves() => &mut choices.overcommit,
        _ => &mut choices.may_run_twice,
    } |= run.options.force;
    choices
}
