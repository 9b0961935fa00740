//! Runs the operator's hook scripts ("steps") through the VM service and commits their outcomes. Also checks that all
//! hosts have the same scripts.

use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::events::Happening;
use landfall_api::shapes::doctor::Problem;
use landfall_proto::Refusal;
use landfall_proto::id::MemberId;
use landfall_proto::message::site::{MemberAnswer, MemberRequest};
use landfall_proto::model::{Moment, SiteChange, StepFile, StepOutcome};
use landfall_vm::steps::StepCall;
use tokio::time::{Instant, sleep};

use crate::decide::site::hook_scripts;
use crate::node::workers::blocking::blocking;
use crate::node::{Node, members::member_view};
use crate::site::{ask_node, minutes};
use crate::vms::census::member_name;
use crate::vms::context::AgentContext;

/// Time limit for one hook script, in minutes.
const SCRIPT_TIMEOUT_MINUTES: u64 = 5;
/// How long a host may take to list its hook scripts.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause before retrying a script when the VM service did not answer.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Lists the hook scripts installed on this host.
pub(in crate::site) async fn list(node: &Node) -> Vec<StepFile> {
    let Some(folder) = node.vms.hooks_dir.clone() else { return Vec::new() };
    blocking(move || Ok(landfall_vm::steps::list(&folder))).await.unwrap_or_default()
}

/// Runs all hook scripts for `moment` in sequence. If this host dies before their outcomes are committed, the next
/// leader runs them again.
pub(in crate::site) async fn run_all(node: &Node, number: u64, moment: Moment) -> Result<(), Refusal> {
    let state = node.state();
    let Some(run) = state.runs.get(&number).filter(|_| !state.runs.has_stepped(number, moment)) else {
        return Ok(());
    };
    let arguments = [moment.word(), run.goal.word()].map(str::to_owned);
    let input = format!("{}\n", hook_scripts::hook_input(&state, number, run, moment));
    let (files, mut outcomes) = (list(node).await, Vec::new());
    let output_limit = StepOutcome::OUTPUT_MAX / files.len().max(1);
    for StepFile { name, .. } in files {
        let limit = minutes(node, SCRIPT_TIMEOUT_MINUTES);
        let mut outcome =
            run_script(node, StepCall { name, arguments: arguments.clone(), input: input.clone(), limit }).await;
        outcome.shorten(output_limit);
        if let Some(fault) = outcome.fault(moment) {
            node.events.record(Happening::warning("step_failed", fault.message).with("run", &number));
        }
        outcomes.push(outcome);
    }
    node.proposer.commit_change(SiteChange::Steps { run: number, moment, outcomes }).await
}

/// Runs one hook script. Retries for up to a minute while the VM service is unavailable, as during a restart.
async fn run_script(node: &Node, call: StepCall) -> StepOutcome {
    let started = Instant::now();
    loop {
        match async { node.vms.service()?.run_step(&call).await }.await {
            Ok(outcome) => return outcome,
            Err(refusal) if refusal.is_retryable() && started.elapsed() < minutes(node, 1) => sleep(RETRY_PAUSE).await,
            Err(Refusal { message, remedy, .. }) => {
                let output = format!("{message}: {}", remedy.unwrap_or_default());
                return StepOutcome {
                    name: call.name,
                    code: None,
                    millis: started.elapsed().as_millis() as u64,
                    output,
                };
            }
        }
    }
}

/// Returns `doctor` findings about the hook scripts of the hosts that could become the leader.
pub async fn findings(context: &AgentContext) -> Vec<Problem> {
    let state = context.node.state();
    let should_query = |member: MemberId| state.cluster.members.get(&member).is_some_and(|member| !member.witness);
    let query_host = async |member: MemberId| match ask_node(context, member, MemberRequest::Steps, LIST_TIMEOUT).await
    {
        Ok(MemberAnswer::Steps(steps)) => Some((member_name(&state, member), steps)),
        _ => None,
    };
    let live =
        member_view::liveness(&context.node).into_iter().filter(|(member, is_live)| *is_live && should_query(*member));
    let requests: Vec<_> = live.map(|(member, _)| query_host(member)).collect();
    hook_scripts::findings(&Vec::from_iter(join_all(requests).await.into_iter().flatten()))
}
