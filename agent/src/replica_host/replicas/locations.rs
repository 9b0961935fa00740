//! Finds the folder of a replica on this node. During a move to another storage location, that is not always in the
//! location that the replica's record names.

use std::path::PathBuf;

use landfall_proto::id::{StorageName, VmId};
use landfall_proto::model::Replica;
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::ReplicaStore;
use landfall_replica::internal::{count_folds, has_arrived};
use landfall_store::internal::storage_move;

use super::Replicas;
use crate::codes;
use crate::node::blocking::blocking;

impl Replicas {
    /// Returns the folder of the replica of `vm`, whose record names `storage`. Fails if this node lacks the location.
    pub fn folder(&self, storage: &StorageName, vm: VmId) -> Result<PathBuf, Refusal> {
        self.folder_in(&self.location(storage, vm), vm)
    }

    /// Returns the location of this node's files of the replica of `vm`, whose record names `storage`.
    pub(crate) fn location(&self, storage: &StorageName, vm: VmId) -> StorageName {
        // Read this first: an entry is removed only after the committed state has it.
        let uncommitted = self.uncommitted_locations.lock().get(&vm).cloned();
        let committed = || storage_move(&self.node.state(), vm)?.locations.get(&self.node.me).cloned();
        uncommitted.or_else(committed).unwrap_or_else(|| storage.clone())
    }

    /// Returns the folder that a replica of `vm` has in the location `storage`, wherever the replica is.
    pub(crate) fn folder_in(&self, storage: &StorageName, vm: VmId) -> Result<PathBuf, Refusal> {
        let location = self.node.config.storage.iter().find(|location| location.name == *storage);
        let location = location.ok_or_else(|| {
            Refusal::new(Class::Failed, codes::NO_STORAGE, format!("this host has no storage location '{storage}'"))
                .field("storage")
                .remedy(
                    "add a [[storage]] section with this name to the host's configuration file, then restart the \
                     agent",
                )
        })?;
        Ok(location.path.join(vm.to_string()))
    }

    /// Uses the files of `vm` in `storage` from now on, without waiting for the site to commit that.
    pub(crate) fn set_location(&self, vm: VmId, storage: StorageName) {
        self.uncommitted_locations.lock().insert(vm, storage);
        self.former_replicas.lock().remove(&vm);
    }

    /// Records that the open `store` of `replica` has switched to the location `storage`.
    pub(crate) fn record_switch(&self, replica: &Replica, storage: StorageName, store: &mut ReplicaStore) {
        self.set_location(replica.vm.id, storage);
        count_folds(store, self.fold_counter.clone());
        self.refresh_stats(replica.vm.id, replica.epoch, store);
    }

    /// Adds to the error `why` about a missing replica that its files are in another location, if they are.
    pub(super) async fn with_found_files(&self, replica: &Replica, why: Refusal) -> Refusal {
        if why.code != codes::REPLICA_MISSING && why.code != codes::NO_STORAGE {
            return why;
        }
        let vm = replica.vm.id;
        let expected = self.folder(&replica.storage, vm).ok();
        let folders = self.candidate_folders(vm);
        let search = move || Ok(folders.into_iter().find(|(_, folder)| has_arrived(expected.as_deref(), folder, vm)));
        let Ok(Some((storage, folder))) = blocking(search).await else { return why };
        let command = format!("`landfall vm move {vm} --storage {storage}`");
        // Some views show only the message, so it names the command too.
        let message = format!("{}, but {} has recovery points, which {command} adopts", why.message, folder.display());
        let remedy =
            format!("if the replica was moved there, run {command}; otherwise mount the file system that has it");
        Refusal { message, ..why }.remedy(remedy)
    }
}
