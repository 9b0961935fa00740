//! Lists the site's past and current runs.

use landfall_api::shapes::run::RunSummary;
use landfall_proto::model::SiteRun;
use landfall_store::state::downtime::downtime_seconds;
use landfall_store::state::selftest::is_selftest_run;

use crate::decide::site::run::repeated_commands::can_cancel;
use crate::decide::site::run_view::run_status;
use crate::vms::context::AgentContext;

/// Returns all runs but those of self-tests, newest first. The committed state limits the number of runs and their rows.
pub fn list(context: &AgentContext) -> Vec<RunSummary> {
    let state = context.node.state();
    let summarize = |(id, run): (&u64, &SiteRun)| {
        let status = run_status(&state, Some(*id), run, context.monitor.unreachable_since(&run.peer));
        let mut summary = RunSummary::new(*id, status);
        summary.downtime_seconds = downtime_seconds(&state, *id);
        summary.cancellable = can_cancel(&state, run);
        summary
    };
    let mut runs: Vec<RunSummary> =
        state.site.runs.iter().filter(|(_, run)| !is_selftest_run(&state, run)).map(summarize).collect();
    runs.reverse();
    runs
}
