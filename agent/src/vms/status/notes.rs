//! Gathers diagnostic notes from all nodes of this cluster, for `vm show`, `doctor` and plans.

use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use landfall_api::shapes::doctor::Problem;
use landfall_proto::id::{NodeName, VmId};
use landfall_proto::model::Primary;
use landfall_proto::selftest::is_selftest;
use landfall_store::State;
use landfall_vm::instant::Note;

use crate::codes;
use crate::decide::assessment::about_vm;
use crate::decide::operations::doctor::timeout_finding;
use crate::failover::admission::remote_state::{RemoteState, query_remote_state};
use crate::node::{Node, vm_service::notes};
use crate::vms::context::AgentContext;

/// How long a node may take to return its notes.
const QUERY_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The longer timeout for notes in a plan, on which an operator bases a decision.
const PLAN_DEADLINE: Duration = Duration::from_secs(5);

/// The maximum number of concurrent per-VM queries to other sites.
const CONCURRENT_QUERIES: usize = 16;

/// Returns the notes about `vm`, or else all notes except those about self-tests.
pub(crate) async fn collect(node: &Node, vm: Option<VmId>) -> Vec<(NodeName, Note)> {
    let state = node.state();
    let queries =
        state.cluster.members.values().filter(|member| vm.is_none() || !member.witness).map(|member| async move {
            let notes = notes::fetch_from_member(node, member.id, vm, QUERY_TIMEOUT).await;
            let notes = notes.into_iter().filter(|note| vm.is_some() || !is_selftest(note.vm));
            notes.map(|note| (member.node.clone(), note)).collect::<Vec<_>>()
        });
    join_all(queries).await.concat()
}

/// Returns all nodes' notes about `vm`, formatted as one sentence each.
pub(crate) async fn describe_for_vm(node: &Node, vm: VmId) -> Vec<String> {
    let notes = collect(node, Some(vm)).await.into_iter();
    notes.map(|(host, note)| format!("on {host}: {}; {}", note.message, note.remedy)).collect()
}

/// Returns the plan warning that `vm` will lose its snapshots when it leaves its current disks, if it has any.
pub(crate) async fn snapshot_loss_warning(node: &Node, vm: VmId) -> Option<String> {
    let state = node.state();
    let record = state.vm(vm);
    let host = record.failover().map(|failover| failover.host).or_else(|| record.primary()?.sender)?;
    let notes = notes::fetch_from_member(node, host, Some(vm), PLAN_DEADLINE).await;
    notes.into_iter().find(|note| note.code == codes::SNAPSHOTS_END_WITH_MOVE).map(|note| note.message)
}

/// Returns a finding for each VM whose replica site would reject a planned failover, and one if a VM has no answer
/// within `limit`. Does not ask a site that is cut off, which is a problem of its own.
pub(crate) async fn replica_site_findings(context: &AgentContext, state: &State, limit: Duration) -> Vec<Problem> {
    let node = &context.node;
    let is_reachable = |primary: &&Primary| !context.monitor.is_cut_off(&primary.to);
    let is_replicating = |primary: &&Primary| {
        primary.stopped.is_none() && !is_selftest(primary.vm.id) && !state.vm(primary.vm.id).is_leaving_or_branched()
    };
    let queries = state.vms.primaries.values().filter(is_replicating).filter(is_reachable).map(|primary| async move {
        let refusal = match query_remote_state(node, state, primary).await {
            RemoteState::Kept(refusal) => refusal,
            RemoteState::Runs | RemoteState::Off | RemoteState::Untold => return Some(Vec::new()),
            RemoteState::Silent => return None,
        };
        let remedy = refusal.remedy.as_deref().unwrap_or("run `landfall doctor` for details");
        let problem =
            Problem::warning(codes::REPLICA_NOT_STARTABLE, "", refusal.message, format!("at {}: {remedy}", primary.to));
        Some(vec![about_vm(state, primary.vm.id, problem)])
    });
    collect_findings(queries.collect::<Vec<_>>(), limit).await
}

/// Returns the findings of `queries`, and one more if any of them yields `None` or does not finish within `limit`.
async fn collect_findings<F: Future<Output = Option<Vec<Problem>>>>(queries: Vec<F>, limit: Duration) -> Vec<Problem> {
    let count = queries.len();
    let answers: Vec<Vec<Problem>> = stream::iter(queries)
        .buffer_unordered(CONCURRENT_QUERIES)
        .filter_map(std::future::ready)
        .take_until(tokio::time::sleep(limit))
        .collect()
        .await;
    let unknown = (answers.len() < count).then(|| timeout_finding("replicas' hosts"));
    answers.into_iter().flatten().chain(unknown).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn vm_without_an_answer_is_reported_as_unknown_and_hides_no_other_finding() {
        let query = |seconds: u64, answer: Option<Vec<Problem>>| async move {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            answer
        };
        let problem = Problem::warning(codes::REPLICA_NOT_STARTABLE, "db", "no bridge", "add it");
        for (seconds, answer, is_known) in
            [(1, Some(Vec::new()), true), (1, None, false), (60, Some(Vec::new()), false)]
        {
            let queries = vec![query(seconds, answer), query(1, Some(vec![problem.clone()]))];
            let findings = collect_findings(queries, Duration::from_secs(5)).await;
            assert_eq!(findings[0], problem);
            assert_eq!(findings.iter().all(|finding| finding.code != codes::NO_ANSWER), is_known, "{findings:?}");
        }
    }
}
