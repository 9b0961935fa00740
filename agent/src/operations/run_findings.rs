//! Records `doctor` findings for the report of each *run*: one failover, move, failback, drill or restore.

use std::time::Duration;

use landfall_api::shapes::run::{RunSelector, RunState};
use landfall_proto::Refusal;
use landfall_proto::model::{SiteChange, SiteRun};

use super::doctor;
use crate::Agent;
use crate::decide::site::run_view::run_state;
use crate::site::commands;
use crate::vms::context::AgentContext;

/// How often the leader checks for a finished run whose findings are not yet recorded.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of findings in a run's report.
const FINDINGS_MAX: usize = 30;
const FINDING_CHARS_MAX: usize = 250;

/// Returns true if `run` has ended.
pub(super) fn has_result(run: &SiteRun) -> bool {
    run_state(run) != RunState::Running
}

/// Records the findings of `doctor` after each run, while this host is the leader. Never returns.
pub async fn record_findings(agent: Agent) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(context) = agent.context().ok().filter(|context| context.node.owner.active_term().is_some()) else {
            continue;
        };
        let state = context.node.state();
        if let Ok((number, _)) =
            commands::find_run(&state, RunSelector(None), |run| has_result(run) && run.findings.is_none())
        {
            drop(Box::pin(record_run_findings(&context, number)).await);
        }
    }
}

/// Runs the checks now, and records their findings for `run`.
pub(super) async fn record_run_findings(context: &AgentContext, run: u64) -> Result<Vec<(String, String)>, Refusal> {
    let report = doctor::run_checks(context, None).await?;
    let truncate = |text: String| text.chars().take(FINDING_CHARS_MAX).collect::<String>();
    let findings = report.causes.into_iter().chain(report.advice).take(FINDINGS_MAX);
    let findings: Vec<_> = findings
        .map(|finding| (truncate(format!("{} ({})", finding.about, finding.code)), truncate(finding.message)))
        .collect();
    // Ignore a failed commit, so that the report is available even without a quorum.
    drop(context.node.proposer.commit_change(SiteChange::Findings(run, findings.clone())).await);
    Ok(findings)
}
