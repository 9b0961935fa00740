//! Determines which site has the right to run each VM after `cluster recover`, and answers other sites that ask.
//!
//! The leader keeps asking while a right is unknown, or until the other site has learned of an operator's decision. The
//! responding site commits its answer, so the answer is never older than the question. Committing it also closes the
//! handovers that the asking site began before its last `cluster recover`.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::id::{Fqdn, Position, VmId};
use landfall_proto::message::control::ControlAnswer;
use landfall_proto::model::{Command, FailoverStep, Outcome, Right, Side, UnknownRight};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::VmRecord;
use tokio::time::Instant;

use super::divergence::commit_peer_step;
use crate::codes;
use crate::node::workers::Wake;
use crate::node::{Node, network::peers, network::rpc};

/// How often the other site is queried. Each query costs that site a commit.
const QUERY_INTERVAL: Duration = Duration::from_secs(3);

/// Time limit for one pass over the VMs, after which the next pass starts from fresh state. Each query may time out.
const ROUND_DEADLINE: Duration = Duration::from_secs(30);

/// Starts the worker that resolves unknown rights while this host is the leader.
pub fn start(node: &Node) {
    let wake = Wake::every(QUERY_INTERVAL).while_owner().only_if(|state| unresolved_vms(state).next().is_some());
    node.start_worker("unknown-rights", wake, node, |node, ()| Box::pin(reconcile(node)));
}

/// Returns the VMs whose right to run is unknown, and those taken over here that the other site may also be running.
fn unresolved_vms(state: &State) -> impl Iterator<Item = VmRecord<'_>> {
    let taken_over =
        state.vms.takeovers().map(|vm| state.vm(vm)).filter(|vm| vm.unknown_right().is_none() && vm.rival().is_none());
    state.failovers().filter(|vm| vm.unknown_right().is_some()).chain(taken_over)
}

async fn reconcile(node: &Node) {
    let (started_at, state) = (Instant::now(), node.state());
    let mut offline_sites: Vec<Fqdn> = Vec::new();
    for record in unresolved_vms(&state).collect::<Vec<_>>() {
        let (vm, to) = (record.id, record.peer().filter(|to| !offline_sites.contains(to)).cloned());
        let Some(to) = to else { continue };
        match reconcile_vm(node, &state, vm, record.unknown_right()).await {
            Err(refusal) if refusal.class == Class::Unreachable => offline_sites.push(to),
            Err(refusal) => tracing::debug!(%vm, %refusal, "cannot determine yet which site may run the VM"),
            Ok(()) => {}
        }
        if started_at.elapsed() > ROUND_DEADLINE {
            break;
        }
    }
}

async fn reconcile_vm(
    node: &Node,
    state: &State,
    vm: VmId,
    unknown_right: Option<&UnknownRight>,
) -> Result<(), Refusal> {
    let Some(unknown_right) = unknown_right else {
        let right = query_right(node, state, vm, true).await?;
        return if right == Right::NotTaken {
            commit_peer_step(node, vm, FailoverStep::Learn { right }).await
        } else {
            Ok(())
        };
    };
    let right = query_right(node, state, vm, unknown_right.decided == Some(Side::Here)).await?;
    if !state.vm(vm).is_settled_by(&right) {
        return Ok(());
    }
    commit_peer_step(node, vm, FailoverStep::Learn { right }).await?;
    let here = if node.state().vm(vm).may_run() { "here" } else { "not here" };
    let message = format!("the other site confirmed that the active copy of VM {vm} is {here}");
    node.events.record(Happening::info("right_known", message).vm(vm).node(&node.name));
    Ok(())
}

/// Asks the VM's other site what it has committed about the right to run the VM.
pub async fn query_right(node: &Node, state: &State, vm: VmId, contested: bool) -> Result<Right, Refusal> {
    let to = state.vm(vm).peer().cloned().ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))?;
    let peer = state.peers.get(&to).ok_or_else(|| Refusal::not_found("peer", to.as_str()))?;
    let before = Position::new(state.cluster.incarnation, 0);
    peers::ask_peer(node, peer, &rpc::rights(vm, before, contested)).await?
}

/// Handles a query from the authenticated site `from`, whose current incarnation began at the log position `before`.
pub async fn handle_query(node: &Node, from: &Fqdn, vm: VmId, before: Position, contested: bool) -> ControlAnswer {
    let step = FailoverStep::Account { before, from: from.clone(), contested };
    match node.proposer.commit(Command::Failover { vm, step: Box::new(step) }).await {
        Ok((Outcome::Right(right), _)) => ControlAnswer::Right(right),
        Ok(_) => ControlAnswer::Refused(
            Refusal::new(
                Class::Failed,
                codes::PROTOCOL,
                "internal error: unexpected result while checking which site may run the VM",
            )
            .remedy(Refusal::UPGRADE),
        ),
        Err(refusal) => ControlAnswer::Refused(refusal),
    }
}
