//! Keeps the CAs and keys that this node trusts for TLS in sync with the committed state.

use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::model::{CaLine, Found, MemberList, Peer};
use landfall_proto::planted::{self, Bug};
use landfall_proto::trust::{ClusterTrust, Trust, TrustView};
use landfall_store::State;
use landfall_store::consensus;
use landfall_store::kv::Kv;

use crate::cluster::membership::address_change;
use crate::cluster::membership::enrolment::{Enrolment, IdentityFiles, log_unreadable_error};
use crate::cluster::membership::raft_wire::RaftWire;
use crate::latest::LatestAndUpdate;
use crate::node::Node;

/// Returns the CAs and member list against which certificates of this node's own cluster are validated.
pub fn own_trust(found: &Found, cas: &CaLine, list: MemberList) -> ClusterTrust {
    ClusterTrust { cap: found.cap.clone(), cas: cas.trusted(), list }
}

/// Restores the TLS trust at startup, before any log entry is applied, and returns the saved member list and the state
/// after all local log entries.
///
/// This cluster's members come from the saved list or the enrolment. Paired clusters come from the local log, including
/// uncommitted entries.
pub async fn restore_trust(
    trust: &Trust,
    identity_files: &IdentityFiles,
    enrolment: &Enrolment,
    kv: &Arc<dyn Kv>,
) -> Result<(MemberList, Arc<State>), Refusal> {
    let list = identity_files.members()?.unwrap_or_else(|| enrolment.members.clone());
    let own = own_trust(&enrolment.found, &enrolment.line, list.clone());
    let replayed = consensus::foresee(Arc::clone(kv), enrolment.member).await;
    let state = replayed.map_err(|error| log_unreadable_error(&enrolment.node, &error))?;
    trust.set(TrustView { own: Some(own), peers: peer_trust(&state) });
    Ok((list, state))
}

/// Keeps the TLS trust, the Raft transport and the saved member list in sync with the committed state. A removed member
/// or peer is disconnected as soon as its removal is applied here (invariant R11).
///
/// Waits for the log to catch up first. Until then the applied state may be older than the result of [`restore_trust`],
/// and would make this node trust a removed node again.
pub async fn sync_with_state(node: Node, wire: RaftWire, identity_files: IdentityFiles) {
    if !planted::is(Bug::SnapshotBelieved) {
        node.consensus.caught_up().await;
    }
    let mut states = node.consensus.watch_state();
    let mut applied_list_position = None;
    let mut last_synced: Option<(Arc<State>, CaLine)> = None;
    loop {
        let (state, cas) = (states.latest_and_update(), node.ca_line());
        // Most entries change neither members nor CAs. Skip those, because work in this loop delays replication.
        let is_unchanged = last_synced
            .as_ref()
            .is_some_and(|(previous_state, previous_cas)| *previous_cas == cas && previous_state.shares_lists(&state));
        if !is_unchanged && let (Some(found), Some(list)) = (&state.cluster.found, state.cluster.member_list()) {
            let view = TrustView { own: Some(own_trust(found, &cas, list.clone())), peers: peer_trust(&state) };
            if *node.trust.view() != view {
                node.trust.set(view);
            }
            if applied_list_position != Some(list.position) {
                applied_list_position = Some(list.position);
                wire.set_members(list.clone());
                address_change::prune_redirects(&node, &list);
                if let Err(refusal) = identity_files.save_members(&list) {
                    tracing::warn!(%refusal, "the member list could not be saved");
                }
            }
        }
        last_synced = Some((state, cas));
        if states.changed().await.is_err() {
            return;
        }
    }
}

fn peer_trust(state: &State) -> Vec<ClusterTrust> {
    let trust = |(cap, peer): (&_, &Peer)| ClusterTrust {
        cap: Clone::clone(cap),
        cas: peer.line.trusted(),
        list: peer.list.clone(),
    };
    state.peers.iter().map(trust).collect()
}
