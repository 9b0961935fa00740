//! Keeps the record beside each replica on this host up to date, and protects the folders of other installations.
//!
//! The record is what `storage import` needs to use a folder without the site's state (invariant R24).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::internal::ReplicaRecord;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::layout::MANIFEST;
use landfall_replica::folder::leftover::manifest_of;
use landfall_replica::internal::{claim_folder, disown_start, read_record, write_record};
use landfall_store::State;
use landfall_store::internal::{imported, replica_record};
use parking_lot::Mutex;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::Instant;

use crate::codes;
use crate::decide::replica_host::folder_origin::{has_trace, is_foreign, is_own, standing};
use crate::node::Node;
use crate::node::blocking::blocking;
use crate::node::workers::Wake;
use crate::replica_host::replicas::Replicas;
use crate::replica_host::replicas::stored::list_folders;

/// How often a failed write is retried, if no commit comes first.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How often the files are compared with what this host has written, in case a disk was mounted or exchanged.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The record that a folder is known to have.
type Written = Option<(PathBuf, ReplicaRecord)>;

/// The last record of each replica on this host. Each has a lock, so that a hung disk delays only its own replicas.
#[derive(Clone, Debug, Default)]
pub(in crate::replica_host::replicas) struct Records(Arc<Mutex<BTreeMap<VmId, Arc<AsyncMutex<Written>>>>>);

#[derive(Default)]
struct WorkerState {
    /// The committed state for which all records are written.
    written_for: Option<Arc<State>>,
    checked_at: Option<Instant>,
}

/// Returns true if `folder` has points of another installation that were not imported. Performs blocking I/O.
pub(crate) fn is_foreign_folder(state: &State, folder: &Path, vm: VmId) -> bool {
    let record = read_record(folder, vm).ok().flatten().filter(|record| !is_own(state, record));
    record.is_some_and(|record| {
        // An unreadable manifest may hide any number of points.
        let newest = manifest_of(folder, vm).map_or(Some(0), |manifest| manifest.newest().map(|point| point.sequence));
        is_foreign(state, &record, newest)
    })
}

/// Returns true if this installation is known to have written `folder`. Performs blocking I/O.
pub(crate) fn is_own_folder(state: &State, folder: &Path, vm: VmId) -> bool {
    read_record(folder, vm).ok().flatten().map_or_else(|| has_trace(state, vm), |record| is_own(state, &record))
}

/// Fails if `folder` must not be written or replaced, because it is [foreign](is_foreign_folder).
pub(crate) fn refuse_foreign(state: &State, folder: &Path, vm: VmId) -> Result<(), Refusal> {
    if !is_foreign_folder(state, folder, vm) {
        return Ok(());
    }
    let message = format!("{} has recovery points from an earlier installation", quoted(&folder.to_string_lossy()));
    Err(Refusal::new(Class::Failed, codes::NOT_IMPORTED, message).field("storage").remedy(format!(
        "at the replica site, run `landfall storage import {vm}` to use them, or move that directory elsewhere"
    )))
}

/// Prepares the `folder` of a replica before its store is opened, in case another installation wrote it. Performs
/// blocking I/O.
pub(in crate::replica_host::replicas) fn claim(node: &Node, folder: &Path, vm: VmId) -> Result<(), Refusal> {
    let state = node.state();
    let Some(replica) = state.replicas.get(&vm) else { return Ok(()) };
    refuse_foreign(&state, folder, vm)?;
    if !needs_claim(&state, folder, vm) || !folder.join(MANIFEST).exists() {
        return Ok(());
    }
    claim_folder(folder, replica.epoch)?;
    state.running(vm).map_or(Ok(()), |run| disown_start(folder, run.id))?;
    // Under the old record, the next point would look like one of the other installation that was not imported.
    current_record(node, &state, vm).map_or(Ok(()), |record| write_record(folder, &record))
}

fn current_record(node: &Node, state: &State, vm: VmId) -> Option<ReplicaRecord> {
    replica_record(state, vm, node.outside.clock.wall(), node.config.testing.day_ms())
}

fn needs_claim(state: &State, folder: &Path, vm: VmId) -> bool {
    read_record(folder, vm).ok().flatten().map_or(imported(state, vm).is_some(), |record| !is_own(state, &record))
}

/// Starts the worker that writes the records.
pub fn start(replicas: &Replicas) {
    replicas.node().start_worker("replica-records", Wake::on_commit(RETRY_INTERVAL), replicas, |replicas, worker| {
        Box::pin(update_records(replicas, worker))
    });
}

async fn update_records(replicas: &Replicas, worker: &mut WorkerState) {
    let (node, state) = (replicas.node(), replicas.node().state());
    let is_check_due = worker.checked_at.is_none_or(|at| at.elapsed() >= CHECK_INTERVAL);
    let is_unchanged = worker.written_for.as_ref().is_some_and(|written| written.applied == state.applied);
    // A host that replays the log would write what was true long ago.
    if !node.consensus.has_caught_up() || (is_unchanged && !is_check_due) {
        return;
    }
    let hosted = state.replicas.values().filter(|replica| replica.is_kept_at(node.me));
    let hosted: BTreeSet<VmId> = hosted.map(|replica| replica.vm.id).collect();
    let has_lost_one = replicas.records.0.lock().keys().any(|vm| !hosted.contains(vm));
    let mut is_complete = true;
    for vm in &hosted {
        if let Err(refusal) = replicas.write_record_of(*vm, is_check_due).await {
            tracing::debug!(%vm, %refusal, "the record beside a replica was not written");
            is_complete = false;
        }
    }
    if is_check_due || has_lost_one {
        replicas.records.0.lock().retain(|vm, _| hosted.contains(vm));
        let this = replicas.clone();
        let marking = blocking(move || {
            this.mark_stale_folders();
            Ok(())
        });
        drop(marking.await);
        worker.checked_at = Some(Instant::now());
    }
    worker.written_for = is_complete.then_some(state);
}

impl Replicas {
    /// Makes sure that the folder of `vm` has the record of the current committed state.
    pub(crate) async fn save_record(&self, vm: VmId) -> Result<(), Refusal> {
        self.write_record_of(vm, false).await
    }

    async fn write_record_of(&self, vm: VmId, rereads: bool) -> Result<(), Refusal> {
        let lock = Arc::clone(self.records.0.lock().entry(vm).or_default());
        let mut written = lock.lock().await;
        // Read the state under the lock, so that an older record never replaces a newer one.
        let state = self.node.state();
        let record = current_record(&self.node, &state, vm);
        let Some((replica, record)) = state.replicas.get(&vm).zip(record) else { return Ok(()) };
        let wanted = (self.folder(&replica.storage, vm)?, record);
        if !rereads && written.as_ref() == Some(&wanted) {
            return Ok(());
        }
        let (folder, claim_state) = (wanted.0.clone(), Arc::clone(&state));
        if blocking(move || Ok(needs_claim(&claim_state, &folder, vm))).await? {
            // Opening claims the folder, or refuses it. The new record would hide that this is still to do.
            self.store(replica).await?;
        }
        *written = blocking(move || {
            let (folder, record) = &wanted;
            // A folder with only a record would be mistaken for a replica.
            if !folder.join(MANIFEST).exists() {
                return Ok(None);
            }
            // Another disk may have been mounted since the store was opened.
            refuse_foreign(&state, folder, vm)?;
            if read_record(folder, vm).ok().flatten().as_ref() != Some(record) {
                write_record(folder, record)?;
            }
            Ok(Some(wanted))
        })
        .await?;
        Ok(())
    }

    /// Records why each of this installation's folders that is no longer a replica is stale. Performs blocking I/O.
    fn mark_stale_folders(&self) {
        let (state, me) = (self.node.state(), self.node.me);
        let folders = self.node.config.storage.iter().flat_map(|location| list_folders(location).unwrap_or_default());
        for (vm, folder) in folders.filter(|(vm, _)| state.replicas.get(vm).is_none_or(|own| !own.is_kept_at(me))) {
            let Some(record) = read_record(&folder, vm).ok().flatten() else { continue };
            let standing = standing(&state, me, vm, Some(&record));
            if standing != record.standing
                && let Err(refusal) = write_record(&folder, &ReplicaRecord { standing, ..record })
            {
                tracing::debug!(%vm, %refusal, "a replica's folder was not marked as stale");
            }
        }
    }
}
