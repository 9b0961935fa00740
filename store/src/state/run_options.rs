//! The options of a site run. Runs from older versions have only a `force` flag, whose meaning depends on the goal.

use landfall_proto::model::{Goal, RunChoices, SiteRun};

use super::State;

/// Returns the options committed with `run`, or `None` if it began below level 8 or has ended.
pub fn committed_choices<'a>(state: &'a State, run: &SiteRun) -> Option<&'a RunChoices> {
    state.site.choices.get(&state.site.half(&run.peer, run.token)?.0)
}

/// Returns the effective options of `run`, whichever version began it.
pub fn choices_of(state: &State, run: &SiteRun) -> RunChoices {
    let mut choices = committed_choices(state, run).cloned().unwrap_or_else(|| with_force(run, RunChoices::default()));
    // The older API sets this option separately, after the run has begun.
    choices.in_place |= state.site.in_place.contains(&run.token);
    choices
}

/// Adds to `choices` the option that the `force` flag of `run` implies. Requests and older sites still use that flag.
pub fn with_force(run: &SiteRun, mut choices: RunChoices) -> RunChoices {
    *match run.goal {
        Goal::Restore => &mut choices.in_place,
        goal if goal.has_two_halves() => &mut choices.overcommit,
        _ => &mut choices.may_run_twice,
    } |= run.options.force;
    choices
}
