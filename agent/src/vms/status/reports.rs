//! Collects the live reports, from this site's nodes and the other site, that determine a VM's phase and next step.

use std::time::Duration;

use landfall_proto::id::{MemberId, SenderEpoch, VmId};
use landfall_proto::message::control::ControlAnswer;
use landfall_proto::model::{Failover, Replica};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::{Phase, VmRecord};
use tokio::time::timeout;

use crate::codes;
use crate::decide::failover::peer_vm::PeerVmState;
use crate::decide::vms::namesake::Namesake;
use crate::decide::vms::next_step::Observed;
use crate::decide::vms::reason::Verdict;
use crate::decide::vms::reversal_status::{ReversalStatus, find_dispute, needs_choice};
use crate::decide::vms::view::Reports;
use crate::failover::request_reverse_replica;
use crate::node::{Node, members::member_view, network::peer_contact, network::peers, vm_service::vm_locations};
use crate::vms::context::AgentContext;
use crate::vms::peer::release::{answer_is_running, failover_progress};
use crate::vms::status::verification::background_percent;

/// How long the other site may take to check a failback. It queries the VM's former host while `vm list` waits.
const FAILBACK_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// How old the list of VMs in which a namesake is sought may be. All VMs of one `vm list` share that list.
const SURVEY_MAX_AGE: Duration = Duration::from_secs(2);
/// How long a status waits for that list.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);

/// Collects the reports about a VM's failover. Sends no requests during normal operation.
pub(super) async fn collect(context: &AgentContext, state: &State, vm: &VmRecord<'_>) -> Reports {
    let silent_since = vm.peer().and_then(|peer| context.monitor.unreachable_since(peer));
    // Otherwise the failover command would wait for the dead site once more, just to print its result.
    let peer = vm.peer().filter(|peer| !peer_contact::was_just_silent(&context.node, peer));
    let run = async {
        let departing = || vm.departure().and(vm.primary())?.sender;
        let member = vm.failover().map(|failover| failover.host).or_else(departing)?;
        failover_progress(context, state, member, vm.id).await.ok()?
    };
    let reversal = async {
        let failover = peer.and(vm.failover())?;
        // A site still counts as unreachable for a few seconds after it returns, so ask anyway with a short timeout.
        let may_answer = silent_since.is_none() || ReversalStatus::is_relevant(vm);
        let deadline = if silent_since.is_some() { FAILBACK_CHECK_TIMEOUT / 3 } else { FAILBACK_CHECK_TIMEOUT };
        let request = may_answer.then(|| request_reverse_replica(&context.node, state, vm.id, failover, true));
        timeout(deadline, request.filter(|_| !failover.state.is_over())?).await.ok()
    };
    let runs_at_home = async {
        let home = peer.filter(|_| silent_since.is_none() && vm.failover().is_some_and(Failover::is_active_branch))?;
        timeout(FAILBACK_CHECK_TIMEOUT / 3, peers::query_vm_state(&context.node, home, vm.id)).await.ok()
    };
    let old_copy_runs = async {
        let Some(rival) = vm.rival().filter(|rival| !rival.yielded) else { return false };
        answer_is_running(context, &rival.from, vm.id).await == ControlAnswer::Runs(Some(true))
    };
    let suspicion = async {
        let is_away = vm.rival().is_some() || (vm.is_home() && vm.phase() == Phase::Receiving);
        let peer = peer.filter(|_| is_away && silent_since.is_none())?;
        timeout(FAILBACK_CHECK_TIMEOUT / 3, peers::refuse_if_suspected(&context.node, peer, vm.id)).await.ok()?.err()
    };
    let namesake = unreplicated_namesake(&context.node, state, vm);
    let (run, reversal, runs_at_home, verified_percent, runs_here, namesake, suspicion) =
        tokio::join!(run, reversal, runs_at_home, background_percent(context, vm), old_copy_runs, namesake, suspicion);
    let is_accepted = vm.peer().is_some_and(|peer| context.monitor.refusal_of(peer).is_none());
    let dispute = reversal.as_ref().filter(|_| is_accepted && vm.failover().is_some_and(Failover::is_active_branch));
    let needs_choice = needs_choice(state, vm.id, reversal.as_ref());
    let dispute = dispute.and_then(find_dispute).filter(|_| !needs_choice);
    let reversal = match reversal.filter(|_| ReversalStatus::is_relevant(vm)) {
        Some(Ok(blockers)) => ReversalStatus::from_blockers(blockers),
        Some(Err(refusal)) if refusal.class != Class::Unreachable => ReversalStatus::Blocked(refusal),
        _ => ReversalStatus::Silent,
    };
    let observed =
        Observed { reversal, dispute, verified_percent, namesake, needs_choice, suspicion, ..Observed::default() };
    let runs_twice = runs_here || runs_at_home == Some(PeerVmState::Running);
    Reports { seen: observed, run, silent_since, runs_twice, ..Reports::default() }
}

/// Returns an unreplicated VM of this site that has the name of the primary `vm`, if `vm` has lost its host.
async fn unreplicated_namesake(node: &Node, state: &State, vm: &VmRecord<'_>) -> Option<Namesake> {
    let primary = vm.primary().filter(|_| matches!(vm.phase(), Phase::Sending))?;
    let is_up = |host: MemberId| host == node.me || member_view::liveness(node).get(&host) == Some(&true);
    if primary.sender_epoch == SenderEpoch::default() || primary.sender.is_some_and(is_up) {
        return None;
    }
    let survey = timeout(SURVEY_TIMEOUT, vm_locations::recent_survey(node, SURVEY_MAX_AGE)).await.ok()?;
    let is_unreplicated = |other: &VmId| state.vm(*other).peer().is_none();
    survey.named(&primary.vm.name).into_iter().find(is_unreplicated).map(Namesake::Unreplicated)
}

/// Returns the error with which the primary site refuses questions about `replica`. That site is asked only if the
/// replica's points are late, which would otherwise suggest a failover.
pub(super) async fn primary_refusal(context: &AgentContext, replica: &Replica, verdict: &Verdict) -> Option<Refusal> {
    if context.monitor.is_cut_off(&replica.primary) {
        return context.monitor.refusal_of(&replica.primary);
    }
    verdict.details.iter().find(|detail| detail.code == codes::POINT_LATE)?;
    let query = peers::query_vm_state(&context.node, &replica.primary, replica.vm.id);
    match timeout(FAILBACK_CHECK_TIMEOUT / 3, query).await {
        Ok(PeerVmState::Refused(why)) => Some(why),
        _ => None,
    }
}

/// Returns the next step for a VM that is assumed to be down, for use as an error's remedy.
pub(crate) async fn remedy_if_down(context: &AgentContext, vm: VmId) -> Option<String> {
    Some(super::replicated_status(context, vm, true).await?.next?.sentence)
}
