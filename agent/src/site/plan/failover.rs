//! Gathers what only the plan of a site failover or drill depends on.

use landfall_proto::message::site::RunPlan;
use landfall_proto::model::{Goal, RunVm, SiteRun};
use landfall_store::State;

use crate::decide::plan::Request;
use crate::decide::plan::site::{self, Selection};
use crate::failover::admission::Start;
use crate::node::members::member_view;
use crate::site::report::free_space;
use crate::vms::actions::failover::facts;
use crate::vms::context::AgentContext;

/// Builds the plan for `run`, which is an unplanned failover or a drill.
pub(in crate::site) async fn plan_failover(
    context: &AgentContext,
    run: &SiteRun,
    selection: &Selection,
    overcommit: bool,
    dry_run: bool,
) -> RunPlan {
    let (node, state, request) = (&context.node, context.node.state(), Request::Site(run, selection));
    let mut facts = Box::pin(facts::ask_hosts(context, &state, request)).await;
    Box::pin(facts::ask_other_sites(context, request, &mut facts, !dry_run)).await;
    facts.warnings.extend(low_space_warnings(context).await);
    let mut plan = site::run_plan(run, selection, &facts, &member_view::capacity_offers(node), overcommit);
    if dry_run && run.goal == Goal::Failover {
        // Skip the memory check, which was done when the hosts were chosen.
        plan.notes.extend(context.failover.admissions.cached_warnings(&planned_starts(&state, &plan.run), true).await);
    }
    plan
}

/// Returns a VM and host pair for each participating VM of `run` that has been assigned a host.
pub(in crate::site) fn planned_starts(state: &State, run: &SiteRun) -> Vec<Start> {
    let start = |row: &RunVm| Some(Start::on(state.cluster.member_named(row.progress.node.as_ref()?)?.id, row.vm));
    run.taking_part().filter_map(start).collect()
}

/// Returns warnings about low disk space. Low space is not a blocker: a VM with little space is better than no VM.
pub(in crate::site) async fn low_space_warnings(context: &AgentContext) -> Vec<String> {
    free_space::findings(context)
        .await
        .into_iter()
        .map(|finding| format!("{}: {}", finding.message, finding.remedy))
        .collect()
}
