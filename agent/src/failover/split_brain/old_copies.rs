//! Notifies the sites that still have an old copy of a VM which was adopted here, or is replicated with a third site.
//! Such a site may return after months, and must keep that copy from starting.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::{OldCopy, Peer};
use landfall_store::State;
use tokio::time::Instant;

use crate::node::workers::Wake;
use crate::node::{Node, network::peers, network::rpc};

/// How often an unreachable site is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// How often a site that has answered is notified again: it may have been restored from a backup.
const REPEAT_INTERVAL: Duration = Duration::from_secs(600);
/// How often the site that runs the VM repeats its notice. Shorter, because a lost site that returns also claims the VM
/// until it learns otherwise.
const CLAIM_INTERVAL: Duration = Duration::from_secs(30);

/// A notification to one site about its old copy of one VM.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Notice {
    vm: VmId,
    site: Fqdn,
    /// Whether the VM runs at this site. Sites that merely know of the old copy send notices too.
    runs_here: bool,
}

/// Returns a notice for each old copy at a paired site that may not know of the failover, because it was unplanned.
fn required_notices(state: &State) -> impl Iterator<Item = (Notice, &OldCopy)> {
    let copies = state
        .vm_records()
        .old_copies()
        .filter(|(_, old_copy)| old_copy.back.branch && state.peers.contains(&old_copy.site));
    copies.map(|(vm, old_copy)| {
        let runs_here = state.vm(vm).has_vm_itself() && state.vm(vm).rival().is_none();
        (Notice { vm, site: old_copy.site.clone(), runs_here }, old_copy)
    })
}

/// Starts the worker that sends the notices while this host is the leader.
pub(in crate::failover) fn start(node: &Node) {
    let wake = Wake::after(RETRY_INTERVAL).while_owner().only_if(|state| required_notices(state).next().is_some());
    node.start_worker("old-copies", wake, node, |node, answered| Box::pin(send_due_notices(node, answered)));
}

async fn send_due_notices(node: &Node, answered: &mut BTreeMap<Notice, Instant>) {
    answered.retain(|notice, at| at.elapsed() < if notice.runs_here { CLAIM_INTERVAL } else { REPEAT_INTERVAL });
    let state = node.state();
    let pending: Vec<_> = required_notices(&state).filter(|(notice, _)| !answered.contains_key(notice)).collect();
    let delivered = join_all(state.peers.values().map(|peer| notify_site(node, peer, &pending))).await.concat();
    answered.extend(delivered.into_iter().map(|notice| (notice, Instant::now())));
}

/// Sends `peer` its share of `notices`, and returns those that got a definitive response.
async fn notify_site(node: &Node, peer: &Peer, notices: &[(Notice, &OldCopy)]) -> Vec<Notice> {
    let mut delivered = Vec::new();
    for (notice, old_copy) in notices.iter().filter(|(notice, _)| notice.site == peer.list.cap) {
        let branch = rpc::branch(notice.vm, old_copy.back.id, old_copy.parent, old_copy.back.point);
        let mut answer = peers::ask_peer(node, peer, &branch).await;
        if notice.runs_here && matches!(answer, Ok(Ok(()))) {
            // This dry-run reversal tells the other site which of the notifying sites has the VM.
            let reverse_check = rpc::reverse(notice.vm, old_copy.back, old_copy.parent, true);
            answer = peers::ask_peer(node, peer, &reverse_check).await.map(|reply| reply.map(drop));
        }
        match answer {
            Err(_) => break,
            Ok(Err(refusal)) if refusal.is_retryable() => break,
            Ok(_) => delivered.push(notice.clone()),
        }
    }
    delivered
}
