//! `vm move --storage`: requests that every copy of a replica moves to another storage location.

use std::sync::Arc;
use std::time::Duration;

use landfall_api::shapes::storage::{VmStorageMove, VmStorageMoved};
use landfall_api::shapes::values::{WaitSeconds, timed_out};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::id::{StorageName, VmId};
use landfall_proto::model::{Replica, StorageStep};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use tokio::time::{Instant, timeout};

use super::relationships::replica_to_move;
use crate::codes;
use crate::node::{Node, members::member_view};
use crate::vms::census::{member_name, resolve};

/// How long to wait until this node has applied the request.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts, repeats or cancels a move, and optionally waits for its end.
pub async fn move_storage(node: &Node, vm: &VmSelector, request: VmStorageMove) -> Result<VmStorageMoved, Refusal> {
    let id = resolve(node, vm).await?;
    let state = node.state();
    let replica = replica_to_move(&state, id, vm)?;
    let name = &replica.vm.name;
    let to = &request.storage;
    let host = member_name(&state, replica.receiver());
    if let Some(other) = request.to.as_ref().filter(|other| **other != host) {
        let message =
            format!("the replica of {name} is on {host}, and cannot change its host and its location at once");
        return Err(Refusal::new(Class::Usage, codes::INVALID_VALUE, message).field("to").remedy(format!(
            "run `landfall vm move {id} --storage {to} --wait`, then `landfall vm move {id} --to {other}`"
        )));
    }
    if replica.storage == *to && state.vm(id).storage_move().is_none() {
        let summary = format!("The replica of {name} is already in the storage location '{to}'. Nothing was moved.");
        return Ok(VmStorageMoved::new(id, true, summary));
    }
    let warnings = check_hosts(node, replica, to)?;
    let (_, position) = node.proposer.commit(StorageStep::Request(to.clone()).command(id)).await?;
    let mut applied = node.proposer.wait_applied(position, Instant::now() + APPLY_TIMEOUT).await?;
    if let Some(wait) = request.wait_seconds {
        applied = wait_for_end(node, id, to, wait).await?;
    }
    let finished = applied.vm(id).storage_move().is_none();
    let summary = match finished {
        true => format!("The replica of {name} is in the storage location '{to}'."),
        false => format!("The replica of {name} is moving to '{to}'. To wait for it, repeat the command with --wait."),
    };
    let mut moved = VmStorageMoved::new(id, finished, summary);
    moved.warnings = warnings;
    if let Some(permit) = state.site().permit(&replica.primary).ok().filter(|permit| permit.storage != *to) {
        moved.warnings.push(format!(
            "New replicas from {0} still go to '{1}'. To change that, run `landfall authorization add {0} \
             --storage {to}`.",
            replica.primary, permit.storage
        ));
    }
    Ok(moved)
}

/// Fails if a host with a copy lacks the location `to` or cannot use it. Returns a warning for each other such host.
fn check_hosts(node: &Node, replica: &Replica, to: &StorageName) -> Result<Vec<String>, Refusal> {
    let mut warnings = Vec::new();
    // A host that has reported no location is down or starting. It checks for itself when it moves its copy.
    for host in member_view::placement_candidates(node, replica.vm.id) {
        let target = host.locations.iter().find(|location| location.name == *to);
        if let Some(target) = target.filter(|_| replica.is_kept_at(host.member) && *to != replica.storage) {
            target.limits.check_usable()?;
            node.state().site().rewind_span().map_or(Ok(()), |_| target.limits.check_rewind(&host.node, to))?;
        }
        if host.locations.is_empty() || target.is_some() {
            continue;
        }
        let message = format!("{} has no storage location '{to}'", host.node);
        if replica.is_kept_at(host.member) && *to != replica.storage {
            let names: Vec<&str> = host.locations.iter().map(|location| location.name.as_str()).collect();
            return Err(Refusal::new(Class::Refused, codes::NO_STORAGE, message).field("storage").remedy(format!(
                "choose one of its locations ({}), or add a [[storage]] section with this name to its configuration \
                 file and restart its agent",
                names.join(", ")
            )));
        }
        warnings.push(format!("{message}, so it cannot take a copy of this replica."));
    }
    Ok(warnings)
}

/// Waits until the replica of `vm` is in `to`, and returns that state. Fails as soon as a host gives up.
async fn wait_for_end(node: &Node, vm: VmId, to: &StorageName, wait: WaitSeconds) -> Result<Arc<State>, Refusal> {
    let mut states = node.consensus.watch_state();
    let ended = states
        .wait_for(|state| state.vm(vm).storage_move().is_none_or(|row| row.to != *to || !row.failures.is_empty()));
    let is_late = timeout(wait.duration(), ended).await.is_err();
    let state = node.state();
    let Some(replica) = state.vm(vm).replica() else { return Err(Refusal::not_found("vm", &vm.to_string())) };
    let row = state.vm(vm).storage_move();
    if row.is_none() && replica.storage == *to {
        return Ok(Arc::clone(&state));
    }
    let failure = match row.and_then(|row| row.failures.first_key_value()) {
        Some((host, why)) => format!("{} has not moved its copy: {why}", member_name(&state, *host)),
        None if is_late => {
            let missing = "not every copy has moved yet; a failover, test, export or unfinished transfer delays that";
            return Err(timed_out("the move has started", missing, wait));
        }
        None => format!("the move to '{to}' was cancelled"),
    };
    Err(Refusal::new(Class::Failed, codes::STORAGE_MOVE_FAILED, failure).remedy(format!(
        "repeat the command to try again, or run `landfall vm move {vm} --storage {}` to keep the replica there",
        replica.storage
    )))
}
