//! Implements `cluster rotate-ca`, which replaces the site's certificate authority. Works on any host.

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::authority::ca_fingerprint;
use landfall_proto::id::{NodeName, Position, UnixMillis};
use landfall_store::State;
use landfall_store::state::ROTATION_MOST;
use tokio::time::{Instant, timeout};

use crate::cluster::membership::rotation;
use crate::node::network::rpc;
use crate::node::quorum::confirm;
use crate::node::quorum::no_quorum::no_quorum_error;
use crate::node::quorum::propose::COMMIT_DEADLINE;
use crate::vms::context::AgentContext;
use landfall_api::shapes::cluster::{CaRotation, CaStatus, ClusterRotateCa, ClusterRotation};
use landfall_api::shapes::values::{WaitSeconds, timed_out};

/// How long the leader may take to create a CA, distribute its key and commit it.
const BEGIN_DEADLINE: Duration = Duration::from_secs(20);

/// Starts or finishes a CA rotation. A dry run only reports the effects.
pub async fn rotate(context: &AgentContext, request: ClusterRotateCa) -> Result<ClusterRotation, Refusal> {
    let node = &context.node;
    let state = node.state();
    let cluster = state.cluster.found.as_ref().ok_or_else(no_quorum_error)?.cluster.clone();
    let given_up = if request.finish { early_finish_warnings(&state) } else { Vec::new() };
    let (missed, position) = match (request.finish, request.dry_run) {
        (true, false) => (Vec::new(), rotation::retire(node, &state, true).await?),
        (true, true) if state.trust.ca.rotation.is_none() => return Err(rotation::no_rotation_error()),
        (true, true) => (Vec::new(), state.applied),
        (false, dry_run) => start_rotation(context, dry_run).await?,
    };
    let mut state = node.proposer.wait_applied(position, Instant::now() + COMMIT_DEADLINE).await?;
    if let Some(wait) = request.wait_seconds.filter(|_| !request.dry_run) {
        state = wait_for_rotation(context, position, wait).await?;
    }
    Ok(ClusterRotation { cluster, rotated: !request.dry_run, ca: status(&state), missed, given_up })
}

/// Starts a CA rotation, forwarding the request to the leader if necessary. Returns the hosts that did not receive the
/// new CA's key, and the rotation's log position.
async fn start_rotation(context: &AgentContext, dry_run: bool) -> Result<(Vec<NodeName>, Position), Refusal> {
    let node = &context.node;
    confirm::catch_up(node).await?;
    if node.owner.active_term().is_some() {
        return rotation::rotate_ca(node, &context.identity_files, dry_run).await;
    }
    let target = node.owner_target()?;
    rpc::rotate_ca(dry_run).ask(&node.calls, &target, BEGIN_DEADLINE).await?
}

/// Waits until the rotation that started at log position `position` has finished.
async fn wait_for_rotation(
    context: &AgentContext,
    position: Position,
    wait: WaitSeconds,
) -> Result<Arc<State>, Refusal> {
    let mut states = context.node.consensus.watch_state();
    let is_finished = |state: &Arc<State>| !state.trust.ca.line.rotating || state.trust.ca.line.changed > position;
    if let Ok(Ok(state)) = timeout(wait.duration(), states.wait_for(is_finished)).await {
        return Ok(Arc::clone(&state));
    }
    let missing =
        format!("the rotation is still waiting for {}", context.node.state().site().names_waited_for().join(", "));
    Err(timed_out("the new CA was created, and both CAs are valid", &missing, wait))
}

/// Describes the effect on each host and peer that would be left behind if the rotation finished now.
fn early_finish_warnings(state: &State) -> Vec<String> {
    let (members, peers) = state.site().waits_for().unwrap_or_default();
    let nodes = members.iter().filter_map(|id| state.cluster.members.get(id)).map(|member| {
        format!(
            "{}: the host's certificate is no longer valid, and is replaced automatically when the host is back",
            member.node
        )
    });
    let peers = peers.iter().map(|cap| {
        format!(
            "{cap}: the site switches to the new CA automatically once it is reachable, if it missed at most \
             four rotations"
        )
    });
    nodes.chain(peers).collect()
}

/// Returns the current CA and the progress of any rotation.
pub fn status(state: &State) -> CaStatus {
    let chain = &state.trust.ca.line;
    let rotation =
        state.trust.ca.rotation.as_ref().zip(state.site().waits_for()).map(|(rotation, (members, peers))| {
            let max_duration_ms = u64::try_from(ROTATION_MOST.as_millis()).unwrap_or(u64::MAX);
            let name = |id| state.cluster.members.get(id).map(|member| member.node.clone());
            CaRotation {
                next: ca_fingerprint(chain.newest()).into(),
                begun_at: rotation.begun_at.into(),
                ends_by: UnixMillis(rotation.begun_at.0.saturating_add(max_duration_ms)).into(),
                renewed: rotation.renewed.iter().filter_map(name).collect(),
                waits_for_nodes: members.iter().filter_map(name).collect(),
                followed: rotation.followed.iter().filter(|cap| state.peers.contains(cap)).cloned().collect(),
                waits_for_peers: peers,
            }
        });
    CaStatus { present: ca_fingerprint(chain.present()).into(), rotation }
}
