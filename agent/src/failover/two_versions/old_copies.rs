//! Notifies the sites that still have an old copy of a VM which was adopted here, or is replicated with a third site.
//! Such a site may return after months, and must keep that copy from starting.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::{OldCopy, Peer};
use landfall_store::State;
use tokio::time::{Instant, sleep};

use crate::node::{Node, peers, question};

/// How often a silent site is tried.
const TRY_INTERVAL: Duration = Duration::from_secs(3);
/// How often a site that has answered is notified again: it may have been restored from a backup.
const REPEAT_INTERVAL: Duration = Duration::from_secs(600);

/// The old copies at paired sites that do not know of their failover by themselves.
fn due(state: &State) -> impl Iterator<Item = (VmId, &OldCopy)> {
    state.old_copies().filter(|(_, old)| old.back.branch && state.peers.contains(&old.site))
}

/// Never ends.
pub(in crate::failover) async fn notify(node: &Node) {
    let mut answered: BTreeMap<(VmId, Fqdn), Instant> = BTreeMap::new();
    loop {
        if node.consensus.watch_state().wait_for(|state| due(state).next().is_some()).await.is_err() {
            std::future::pending::<()>().await;
        }
        node.owning().await;
        answered.retain(|_, at| at.elapsed() < REPEAT_INTERVAL);
        let state = node.state();
        let of_site = |peer| {
            let is_open = |(vm, old): &(VmId, &OldCopy)| !answered.contains_key(&(*vm, old.site.clone()));
            notify_site(node, peer, due(&state).filter(is_open).map(|(vm, old)| (vm, old.clone())).collect())
        };
        let notices: Vec<_> = state.peers.values().map(of_site).collect();
        let done = join_all(notices).await;
        answered.extend(done.into_iter().flatten().map(|key| (key, Instant::now())));
        sleep(TRY_INTERVAL).await;
    }
}

/// Returns those of `all` for which `peer` has given an answer that lasts.
async fn notify_site(node: &Node, peer: &Peer, mut all: Vec<(VmId, OldCopy)>) -> Vec<(VmId, Fqdn)> {
    let mut done = Vec::new();
    all.retain(|(_, old)| old.site == peer.list.cap);
    for (vm, old) in all {
        let notice = question::branch(vm, old.back.id, old.parent, old.back.point);
        match peers::first_answer(node, peer, &notice).await {
            Err(_) => break,
            Ok(Err(refusal)) if refusal.is_retryable() => break,
            Ok(_) => done.push((vm, old.site.clone())),
        }
    }
    done
}
