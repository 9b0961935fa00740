//! Keeps the record beside each replica on this host up to date.
//!
//! The record is what `storage import` needs to use a folder without the site's state (invariant R24).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::replica_record::ReplicaRecord;
use landfall_replica::folder::layout::MANIFEST;
use landfall_replica::folder::record::{read_record, write_record};
use landfall_store::State;
use tokio::time::Instant;

use super::Inventory;
use crate::decide::replica_host::folder_origin::standing;
use crate::node::workers::Wake;
use crate::node::workers::blocking::blocking;
use crate::replica_host::replicas::stored::{current_record, list_folders, must_take, refuse_foreign};

/// How often a failed write is retried, if no commit comes first.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How often the files are compared with what this host has written, in case a disk was mounted or exchanged.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
struct WorkerState {
    /// The committed state for which all records are written.
    written_for: Option<Arc<State>>,
    checked_at: Option<Instant>,
}

/// Starts the worker that writes the records.
pub fn start(inventory: &Inventory) {
    inventory.node.start_worker("replica-records", Wake::on_commit(RETRY_INTERVAL), inventory, |inventory, worker| {
        Box::pin(update_records(inventory, worker))
    });
}

async fn update_records(inventory: &Inventory, worker: &mut WorkerState) {
    let (node, state) = (&inventory.node, inventory.node.state());
    let is_check_due = worker.checked_at.is_none_or(|at| at.elapsed() >= CHECK_INTERVAL);
    let is_unchanged = worker.written_for.as_ref().is_some_and(|written| written.applied == state.applied);
    // A host that replays the log would write what was true long ago.
    if !node.consensus.has_caught_up() || (is_unchanged && !is_check_due) {
        return;
    }
    let hosted = state.vms.replicas.values().filter(|replica| replica.is_kept_at(node.me));
    let hosted: BTreeSet<VmId> = hosted.map(|replica| replica.vm.id).collect();
    let has_lost_one = inventory.records.lock().keys().any(|vm| !hosted.contains(vm));
    let mut is_complete = true;
    for vm in &hosted {
        if let Err(refusal) = inventory.write_record_of(*vm, is_check_due).await {
            tracing::debug!(%vm, %refusal, "the record beside a replica was not written");
            is_complete = false;
        }
    }
    if is_check_due || has_lost_one {
        inventory.records.lock().retain(|vm, _| hosted.contains(vm));
        let this = inventory.clone();
        let marking = blocking(move || {
            this.mark_stale_folders();
            Ok(())
        });
        drop(marking.await);
        worker.checked_at = Some(Instant::now());
    }
    worker.written_for = is_complete.then_some(state);
}

impl Inventory {
    /// Makes sure that the folder of `vm` has the record of the current committed state.
    pub(crate) async fn save_record(&self, vm: VmId) -> Result<(), Refusal> {
        self.write_record_of(vm, false).await
    }

    async fn write_record_of(&self, vm: VmId, rereads: bool) -> Result<(), Refusal> {
        let lock = Arc::clone(self.records.lock().entry(vm).or_default());
        let mut written = lock.lock().await;
        // Read the state under the lock, so that an older record never replaces a newer one.
        let state = self.node.state();
        let record = current_record(&self.node, &state, vm);
        let Some((replica, record)) = state.vm(vm).replica().zip(record) else { return Ok(()) };
        let wanted = (self.stores.folder(&replica.storage, vm)?, record);
        if !rereads && written.as_ref() == Some(&wanted) {
            return Ok(());
        }
        let (folder, claim_state) = (wanted.0.clone(), Arc::clone(&state));
        if blocking(move || Ok(must_take(&claim_state, &folder, vm))).await? {
            // Opening claims the folder, or refuses it. The new record would hide that this is still to do.
            self.stores.store(replica).await?;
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
        for (vm, folder) in folders.filter(|(vm, _)| state.vms.replicas.get(vm).is_none_or(|own| !own.is_kept_at(me))) {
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
