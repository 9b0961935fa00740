//! Deletes this node's outdated files of replicas that another node has taken over.
//!
//! The `decide` crate determines whether files may be deleted: first from this node's applied state, and again after
//! the grace period, once a quorum has confirmed that state. The files are moved away under the lock of the replica's
//! folder, so nothing can open or replace them in between. The next scan finishes a deletion that a crash interrupted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::Replica;
use landfall_proto::seam::Time;
use landfall_replica::folder::branch::branches_in;
use landfall_replica::folder::instance::has_failovers;
use landfall_replica::folder::leftover::{REMOVED, clear, manifest_of, remove};
use landfall_replica::folder::{Manifest, settle_replacements};
use landfall_vm::service::VmRole;

use crate::decide::replica_host::leftover;
use crate::decide::replica_host::leftover::ReplicaFiles;
use crate::latest::Latest;
use crate::node::quorum::confirm;
use crate::node::workers::Wake;
use crate::node::workers::blocking::blocking;
use crate::replica_host::replicas::stored::is_foreign_folder;
use crate::replica_host::replicas::stores::Stores;

/// The time between scans: a fraction of the grace period, and long enough to read each replica's manifest.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Starts the worker that deletes superseded replica files.
pub fn start(stores: &Arc<Stores>) {
    stores.node().start_worker("leftovers", Wake::every(CHECK_INTERVAL), stores, |stores, superseded| {
        Box::pin(remove_leftovers(stores, superseded))
    });
}

async fn remove_leftovers(stores: &Stores, superseded: &mut BTreeMap<VmId, Time>) -> Result<(), Refusal> {
    let node = stores.node();
    let mut outcome = Ok(());
    for location in &node.config.storage {
        let path = location.path.clone();
        match blocking(move || settle_replacements(&path).and(clear(&path, REMOVED))).await {
            Ok(0) => {}
            Ok(bytes) => tracing::info!(location = %location.name, bytes, "finished removing files"),
            Err(refusal) => outcome = Err(refusal),
        }
    }
    sweep(stores, superseded).await;
    outcome
}

/// Deletes the replica files whose grace period is over. `superseded` tracks when each was first found outdated.
async fn sweep(stores: &Stores, superseded: &mut BTreeMap<VmId, Time>) {
    let node = stores.node();
    let (state, now) = (node.state(), node.outside.clock.now());
    let mut previously_superseded = std::mem::take(superseded);
    for replica in state.vms.replicas.values().filter(|replica| replica.receiver() != node.me) {
        let vm = replica.vm.id;
        let Some((manifest, has_branches)) = inspect_folder(stores, replica).await else { continue };
        if leftover::keep_reason(Some(replica), node.me, file_usage(stores, vm, &manifest, has_branches)).is_some() {
            continue;
        }
        let since = previously_superseded.remove(&vm).unwrap_or(now);
        superseded.insert(vm, since);
        if !leftover::is_grace_over(since, now) {
            continue;
        }
        match delete_if_unused(stores, vm, manifest, has_branches).await {
            Ok(true) => drop(superseded.remove(&vm)),
            Ok(false) => {}
            Err(refusal) => tracing::warn!(%vm, %refusal, "failed to remove outdated replica files"),
        }
    }
}

/// Returns the local manifest of `replica`, and whether its folder contains a branch or a failover's images.
async fn inspect_folder(stores: &Stores, replica: &Replica) -> Option<(Manifest, bool)> {
    let (folder, vm) = (stores.folder(&replica.storage, replica.vm.id).ok()?, replica.vm.id);
    let state = stores.node().state();
    blocking(move || {
        Ok(manifest_of(&folder, vm)
            .filter(|_| !is_foreign_folder(&state, &folder, vm))
            .map(|manifest| (manifest, has_failovers(&folder) || !branches_in(&folder).is_empty())))
    })
    .await
    .ok()
    .flatten()
}

fn file_usage(stores: &Stores, vm: VmId, manifest: &Manifest, has_branches: bool) -> ReplicaFiles {
    let node = stores.node();
    // If the VM service is unreachable, assume that the replica is still registered.
    let is_listed =
        node.vms.vms().is_none_or(|vms| vms.iter().any(|report| report.vm.id == vm && report.role == VmRole::Replica));
    let registered = is_listed || node.registered.latest().contains_key(&vm);
    ReplicaFiles { epoch: manifest.epoch, registered, in_use: stores.has_readers(vm), has_branches }
}

/// Deletes a replica's files if the quorum-confirmed state still allows it. Returns true if they were deleted.
async fn delete_if_unused(stores: &Stores, vm: VmId, manifest: Manifest, has_branches: bool) -> Result<bool, Refusal> {
    let node = stores.node();
    if !confirm::is_current(node).await {
        return Ok(false);
    }
    let state = node.state();
    let replica = state.vm(vm).replica();
    let keep_reason = leftover::keep_reason(replica, node.me, file_usage(stores, vm, &manifest, has_branches));
    let Some(replica) = replica.filter(|_| keep_reason.is_none()) else { return Ok(false) };
    let (epoch, points) = (manifest.epoch, manifest.points.len());
    let folder = stores.folder(&replica.storage, vm)?;
    let Some(trash) = stores.move_for_deletion(vm, folder, manifest).await? else { return Ok(false) };
    let bytes = blocking(move || remove(&trash)).await?;
    let host = state.cluster.members.get(&replica.host).map_or_else(String::new, |member| member.node.to_string());
    let hours = leftover::GRACE_PERIOD.as_secs() / 3600;
    let message = format!(
        "outdated replica files of {} were removed from this host ({points} points, {bytes} bytes, epoch \
         {epoch}) after {hours} hours without changes; the current replica is on {host} (epoch {})",
        replica.vm.name, replica.epoch
    );
    let event = Happening::info("replica_files_removed", message).vm(vm).node(&node.name).with("bytes", &bytes);
    node.events.record(event.with("points", &points).with("epoch", &epoch).with("holder", &host));
    Ok(true)
}
