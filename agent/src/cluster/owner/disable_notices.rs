//! Retries telling replica sites that a VM is no longer replicated.

use std::collections::BTreeSet;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::client::BrokerClient;
use landfall_proto::id::{Fqdn, Position, VmId};
use landfall_proto::model::Command;

use crate::codes;
use crate::decide::cluster::disable_notice::{self, PeerNotice};
use crate::node::Node;
use crate::node::network::rpc;
use crate::node::workers::Wake;
use landfall_api::events::Happening;

/// How often the leader retries pending notices.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The timeout for one notice. Allows for a leader election in the other cluster.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(20);

/// Starts the leader's worker that delivers pending notices.
pub fn start(node: &Node) {
    let wake = Wake::every(CHECK_INTERVAL).while_owner();
    node.start_worker("farewells", wake, node, |node, ()| Box::pin(notify_peers(node)));
}

async fn notify_peers(node: &Node) {
    let mut unreachable = BTreeSet::new();
    let pending: Vec<(VmId, Fqdn)> = node.state().vms.disable_notices.keys().cloned().collect();
    for (vm, cap) in pending {
        if !unreachable.contains(&cap)
            && !awaits_first_point(node, vm, &cap).await
            && notify_peer(node, vm, &cap).await == PeerNotice::Again
        {
            unreachable.insert(cap);
        }
    }
}

/// Returns true if `vm` has moved from the replica site `cap` to one that is not known to have a new point yet. Until
/// then, a failover still needs the old replica (invariant R21).
async fn awaits_first_point(node: &Node, vm: VmId, cap: &Fqdn) -> bool {
    let state = node.state();
    let Some(primary) = state.vm(vm).primary().filter(|_| state.vm(vm).is_moving_from(cap)) else { return false };
    let Some(sender) = primary.sender else { return true };
    let figures = rpc::figures(vm).try_ask_member(node, sender, CHECK_INTERVAL).await;
    let sending = figures.and_then(|figures| figures.sender).filter(|sending| sending.epoch == primary.sender_epoch);
    sending.and_then(|sending| sending.acknowledged).is_none_or(|point| point.taken_at < primary.created_at)
}

/// Tells the cluster `cap` that `vm` is no longer replicated. Aborts if replication to that cluster is enabled again.
pub(crate) async fn notify_peer(node: &Node, vm: VmId, cap: &Fqdn) -> PeerNotice {
    let state = node.state();
    let (Some(disable_notice), Some(peer)) = (state.vms.disable_notices.get(&(vm, cap.clone())), state.peers.get(cap))
    else {
        return PeerNotice::Ended;
    };
    let broker = BrokerClient::new(node.calls.clone(), cap.clone(), peer.list.dialled().collect());
    let key = (vm, cap.clone());
    let mut states = node.consensus.watch_state();
    let answer = tokio::select! {
        answer = broker.remove(vm, NOTIFY_TIMEOUT) => answer.map(drop),
        _ = states.wait_for(|state| state.vms.disable_notices.get(&key) != Some(disable_notice)) => return PeerNotice::Ended,
    };
    let notice = record_answer(node, vm, cap, disable_notice.at, &answer).await;
    let event = match (notice, &answer) {
        (PeerNotice::Ended, _) => {
            let message = format!(
                "{cap} was notified that {} is no longer replicated, and has ended the replication on its side",
                disable_notice.name
            );
            Happening::info("replica_ended", message)
        }
        (PeerNotice::Kept, Err(refusal)) => {
            let message = format!(
                "{} is no longer replicated, but {cap} did not remove its copy of the VM: {refusal}",
                disable_notice.name
            );
            Happening::warning(codes::REPLICA_LEFT, message)
        }
        _ => {
            tracing::debug!(%vm, %cap, ?answer, "could not notify the other site that replication was disabled; retrying");
            return notice;
        }
    };
    node.events.record(event.vm(vm).with("cap", cap));
    notice
}

/// Clears the pending notice that was committed at log position `at`, unless `answer` calls for a retry. If clearing it
/// fails, the notice is sent again, which is harmless.
pub async fn record_answer(
    node: &Node,
    vm: VmId,
    cap: &Fqdn,
    at: Position,
    answer: &Result<(), Refusal>,
) -> PeerNotice {
    let notice = disable_notice::classify_response(answer);
    let command = Command::HalfEnded { vm, cap: cap.clone(), at };
    if notice != PeerNotice::Again
        && let Err(refusal) = node.proposer.commit(command).await
    {
        tracing::debug!(%vm, %cap, %refusal, "the end of a replication at the other site is not committed yet");
    }
    notice
}
