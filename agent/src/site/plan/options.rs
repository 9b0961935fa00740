//! Checks the options of a restore or a failback.

use landfall_api::shapes::run::{FailbackStart, RunRequest, RunSelector, RunStatus};
use landfall_proto::id::Fqdn;
use landfall_proto::model::{Action, Goal, RunChoices};
use landfall_proto::{Class, Refusal, feature};
use landfall_store::State;

use crate::codes;
use crate::site::commands;
use crate::vms::context::AgentContext;

/// The warning in a failback plan for `--discard-old-copy`.
pub(in crate::site) const DISCARD_WARNING: &str = "The VMs' original disks at the home site will be overwritten without being saved. Any data on them that was \
     never replicated will be lost.";

/// Returns the command-line flags set in `choices` that discard or redirect data.
fn recovery_flags(choices: &RunChoices) -> Vec<&'static str> {
    let flags = [
        ("--no-undo", choices.no_undo),
        ("--discard-damaged", choices.discard_damaged),
        ("--image-dir", choices.image_dir.is_some()),
        ("--discard-old-copy", choices.discard_old_copy),
        ("--overwrite", !choices.overwrite.0.is_empty()),
    ];
    flags.into_iter().filter_map(|(flag, is_given)| is_given.then_some(flag)).collect()
}

/// Fails if `choices` has an option that a host of this site or of `peer` is too old to support.
pub(in crate::site) fn ensure_supported(state: &State, peer: &Fqdn, choices: &RunChoices) -> Result<(), Refusal> {
    if choices.overwrite.0.is_empty() || state.level_with(peer) >= feature::DESCENT {
        return Ok(());
    }
    let message = format!("--overwrite needs Landfall 0.8.0 on every host of this site and of {peer}");
    Err(Refusal::new(Class::Refused, codes::OLDER_VERSION, message).remedy(
        "upgrade the older hosts, or omit --overwrite; run `landfall node list` at each site to see the versions",
    ))
}

/// Fails if `choices` has an option that the active run `number` was started without.
pub(in crate::site) fn ensure_no_new_options(state: &State, number: u64, choices: &RunChoices) -> Result<(), Refusal> {
    let active_flags =
        state.runs.get(&number).map(|run| recovery_flags(&state.runs.choices_of(run))).unwrap_or_default();
    let Some(flag) = recovery_flags(choices).into_iter().find(|flag| !active_flags.contains(flag)) else {
        return Ok(());
    };
    Err(Refusal::new(
        Class::Refused,
        codes::OTHER_OPTIONS,
        format!("cannot add {flag} to run {number}, which is already under way"),
    )
    .remedy(format!("run {}, and repeat this command", Action::SiteCancel.of(number))))
}

/// Starts a failback with the options in `start`.
pub(crate) async fn begin_failback(
    context: &AgentContext,
    start: FailbackStart,
    by: String,
) -> Result<RunStatus, Refusal> {
    let FailbackStart { run, overcommit, to, with, in_place, discard_old_copy, .. } = start;
    let (overcommit, to, with) = (overcommit || run.overcommit, to.or(run.to), [with, run.with].concat());
    let start = RunRequest { goal: Some(Goal::Failback), overcommit, to, with, ..run };
    let status =
        commands::start_run(context, start, RunChoices { in_place, discard_old_copy, ..RunChoices::default() }, by)
            .await?;
    let state = context.node.state();
    // Enable `--in-place` separately if the run was already in progress.
    match status.id.and_then(|number| state.runs.get(&number)) {
        Some(run) if in_place && !state.runs.choices_of(run).in_place => {
            commands::allow_in_place(context, RunSelector(status.id)).await
        }
        _ => Ok(status),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overwrite_is_refused_on_older_cluster_naming_the_required_version() {
        let state = State::default();
        let peer: Fqdn = "away.example.com".parse().unwrap();
        let mut choices = RunChoices::default();
        choices.overwrite.0.push("vda".parse().unwrap());
        let why = ensure_supported(&state, &peer, &choices).unwrap_err();
        assert!(
            why.code == codes::OLDER_VERSION && why.message.starts_with("--overwrite needs Landfall 0.8.0"),
            "{why}"
        );
        ensure_supported(&state, &peer, &RunChoices { in_place: true, ..RunChoices::default() }).unwrap();
    }
}
