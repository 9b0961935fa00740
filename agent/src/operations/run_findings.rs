//! Records `doctor` findings for the report of each *run*: one failover, move, failback, drill or restore.

use std::time::Duration;

use landfall_api::shapes::doctor::Problem;
use landfall_api::shapes::run::{RunSelector, RunState};
use landfall_proto::Refusal;
use landfall_proto::id::Fqdn;
use landfall_proto::model::{SiteChange, SiteRun};
use landfall_store::State;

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

/// Returns the recorded `findings` that a report for `peer` may show. It is handed to that site's owner, so it must not
/// name another site (R27). Findings about this site's hosts and storage can do so.
pub(super) fn findings_for(state: &State, peer: &Fqdn, findings: &[(String, String)]) -> Vec<(String, String)> {
    let (shows_all, prefix) = (!has_other_sites(state, peer), format!("{peer} "));
    findings.iter().filter(|(name, _)| shows_all || name.starts_with(&prefix)).cloned().collect()
}

fn has_other_sites(state: &State, peer: &Fqdn) -> bool {
    state.vm_records().known_sites().iter().any(|site| *site != peer)
}

/// Runs the checks now, and records their findings for `run`.
pub(super) async fn record_run_findings(context: &AgentContext, run: u64) -> Result<Vec<(String, String)>, Refusal> {
    let (report, state) = (doctor::run_checks(context, None).await?, context.node.state());
    let mut findings: Vec<_> = report.causes.into_iter().chain(report.advice).collect();
    if let Some(peer) = state.runs.get(&run).map(|run| &run.peer).filter(|peer| has_other_sites(&state, peer)) {
        findings.retain(|found| {
            found.about == peer.as_str() || (found.peer.as_ref() == Some(peer) && !found.vms.is_empty())
        });
        // `findings_for` recognizes a site's findings by their beginning.
        let of_vms = findings.iter_mut().filter(|found| found.about != peer.as_str());
        of_vms.for_each(|found| found.about = format!("{peer} / {}", found.about));
    }
    let truncate = |text: String| text.chars().take(FINDING_CHARS_MAX).collect::<String>();
    let entry = |Problem { about, code, message, .. }| (truncate(format!("{about} ({code})")), truncate(message));
    let findings: Vec<_> = findings.into_iter().take(FINDINGS_MAX).map(entry).collect();
    // Ignore a failed commit, so that the report is available even without a quorum.
    drop(context.node.proposer.commit_change(SiteChange::Findings(run, findings.clone())).await);
    Ok(findings)
}
