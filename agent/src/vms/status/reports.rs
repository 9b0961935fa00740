//! Collects the live reports, from this site's nodes and the other site, that determine a VM's phase and next step.

use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::message::control::ControlAnswer;
use landfall_store::State;
use landfall_store::state::VmRecord;
use tokio::time::timeout;

use crate::codes;
use crate::decide::vms::next_step::{Observed, ReversalStatus};
use crate::decide::vms::view::Reports;
use crate::failover::request_reverse_replica;
use crate::node::{peers, rpc};
use crate::vms::actions::verification::background_percent;
use crate::vms::context::AgentContext;
use crate::vms::peer::release::{answer_is_running, failover_progress};

/// How long the other site may take to check a failback. It queries the VM's former host while `vm list` waits.
const FAILBACK_CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Collects the reports about a VM's failover. Sends no requests during normal operation.
pub(super) async fn collect(context: &AgentContext, state: &State, vm: &VmRecord<'_>) -> Reports {
    let silent_since = vm.peer().and_then(|peer| context.monitor.unreachable_since(peer));
    let run = async {
        let departing = || vm.departure.and(vm.primary)?.sender;
        let member = vm.promotion.map(|promotion| promotion.holder).or_else(departing)?;
        failover_progress(context, state, member, vm.id).await.ok()?
    };
    let reversal = async {
        let promotion = vm.promotion?;
        if !ReversalStatus::is_relevant(vm) {
            let runs_at_home =
                silent_since.is_none() && !promotion.state.is_over() && runs_at_peer(context, state, vm).await;
            return Some((runs_at_home, ReversalStatus::default()));
        }
        // A site still counts as unreachable for a few seconds after it returns, so ask anyway with a short timeout.
        let deadline = if silent_since.is_some() { FAILBACK_CHECK_TIMEOUT / 3 } else { FAILBACK_CHECK_TIMEOUT };
        match timeout(deadline, request_reverse_replica(&context.node, state, vm.id, promotion, true)).await.ok()? {
            Ok(blockers) => Some((
                blockers.iter().any(|blocker| blocker.code == codes::PRIMARY_RUNS),
                ReversalStatus::from_blockers(blockers),
            )),
            Err(refusal) if refusal.class == landfall_proto::Class::Unreachable => None,
            Err(refusal) => Some((false, ReversalStatus::Blocked(refusal))),
        }
    };
    let old_copy_runs = async {
        let Some(rival) = vm.rival.filter(|rival| !rival.yielded) else { return false };
        answer_is_running(context, &rival.from, vm.id).await == ControlAnswer::Runs(Some(true))
    };
    let (run, reversal, verified_percent, runs_here) =
        tokio::join!(run, reversal, background_percent(context, vm), old_copy_runs);
    let (runs_at_home, reversal) = reversal.unwrap_or_default();
    let observed = Observed { reversal, verified_percent, ..Observed::default() };
    Reports { seen: observed, run, silent_since, runs_twice: runs_here || runs_at_home, ..Reports::default() }
}

/// Returns the next step for a VM that is assumed to be down, for use as an error's remedy.
pub(crate) async fn remedy_if_down(context: &AgentContext, vm: VmId) -> Option<String> {
    Some(super::replicated_status(context, vm, true).await?.next?.sentence)
}

/// Returns true if the site that `vm` was failed over from reports that its own copy is running.
async fn runs_at_peer(context: &AgentContext, state: &State, vm: &VmRecord<'_>) -> bool {
    let Some(peer) = vm.peer().and_then(|site| state.peers.get(site)) else { return false };
    let answer = timeout(FAILBACK_CHECK_TIMEOUT / 3, peers::ask_peer(&context.node, peer, &rpc::runs(vm.id))).await;
    matches!(answer, Ok(Ok(Ok(Some(true)))))
}
