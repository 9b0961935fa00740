//! Lists the site's past and current runs.

use landfall_api::shapes::run::RunSummary;
use landfall_proto::model::SiteRun;

use crate::decide::site::run_view::run_status;
use crate::vms::context::AgentContext;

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
