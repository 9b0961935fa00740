//! Lists the site's past and current runs.

use landfall_api::shapes::run::{RunSelector, RunSummary};
use landfall_proto::Refusal;
use landfall_proto::id::Fqdn;
use landfall_proto::model::SiteRun;
use landfall_store::State;

use crate::decide::site::run_view::run_status;
use crate::site::commands::find_run;
use crate::vms::context::AgentContext;

/// Like [`find_run`], but considers only the runs with `peer`, if one is given.
pub fn find<'a>(
    state: &'a State,
    selector: RunSelector,
    peer: Option<&Fqdn>,
    fits: impl Fn(&SiteRun) -> bool,
) -> Result<(u64, &'a SiteRun), Refusal> {
    let is_with_peer = |run: &SiteRun| peer.is_none_or(|peer| run.peer == *peer);
    let (number, run) = find_run(state, selector, |run| is_with_peer(run) && fits(run))?;
    if !is_with_peer(run) {
        let remedy = "that run is with another site; omit its number or --peer";
        return Err(Refusal::invalid("run", &number.to_string(), remedy));
    }
    Ok((number, run))
}

/// Returns all runs but those of self-tests, newest first. The committed state limits the number of runs and their rows.
pub fn list(context: &AgentContext) -> Vec<RunSummary> {
    let state = context.node.state();
    let summarize = |(id, run): (&u64, &SiteRun)| {
        RunSummary::new(*id, run_status(&state, Some(*id), run, context.monitor.unreachable_since(&run.peer)))
    };
    let mut runs: Vec<RunSummary> =
        state.runs.iter().filter(|(_, run)| !state.vm_records().is_selftest_run(run)).map(summarize).collect();
    runs.reverse();
    runs
}
