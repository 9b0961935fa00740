//! Finds the folder of a replica on this node. During a move to another storage location, that is not always in the
//! location that the replica's record names.

use std::collections::BTreeMap;
use std::path::PathBuf;

use landfall_proto::id::{Epoch, StorageName, VmId};
use landfall_proto::model::Replica;
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::leftover::manifest_of;
use landfall_replica::folder::relocation::has_arrived;
use landfall_store::State;
use parking_lot::Mutex;

use crate::codes;
use crate::decide::replica_host::former_replica::placeholder_replica;
use crate::node::Node;
use crate::node::workers::blocking::blocking;

/// Where this node has the files of each current or former replica.
pub struct Locations {
    node: Node,
    /// The new storage location of each replica that has moved on this node, until the site has committed it.
    pub(crate) uncommitted: Mutex<BTreeMap<VmId, StorageName>>,
    /// The storage location and last epoch of each former replica whose recovery points are still on this node.
    former_replicas: Mutex<BTreeMap<VmId, (StorageName, Epoch)>>,
}

impl Locations {
    pub(super) fn new(node: Node) -> Self {
        Self { node, uncommitted: Mutex::default(), former_replicas: Mutex::default() }
    }

    /// Returns the folder of the replica of `vm`, whose record names `storage`. Fails if this node lacks the location.
    pub fn folder(&self, storage: &StorageName, vm: VmId) -> Result<PathBuf, Refusal> {
        self.folder_in(&self.location(storage, vm), vm)
    }

    /// Returns the location of this node's files of the replica of `vm`, whose record names `storage`.
    pub(crate) fn location(&self, storage: &StorageName, vm: VmId) -> StorageName {
        // Read this first: an entry is removed only after the committed state has it.
        let uncommitted = self.uncommitted.lock().get(&vm).cloned();
        let committed = || self.node.state().vm(vm).storage_move()?.locations.get(&self.node.me).cloned();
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
        self.uncommitted.lock().insert(vm, storage);
        self.former_replicas.lock().remove(&vm);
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

    /// Returns the path of the replica folder of `vm` at each storage location, whether or not it exists.
    pub(crate) fn candidate_folders(&self, vm: VmId) -> Vec<(StorageName, PathBuf)> {
        self.node
            .config
            .storage
            .iter()
            .map(|location| (location.name.clone(), location.path.join(vm.to_string())))
            .collect()
    }

    /// Returns the replica of `vm`, or a synthetic record if this node only has the points of a former replica.
    pub(crate) async fn find_replica(&self, vm: VmId) -> Result<Replica, Refusal> {
        let state = self.node.state();
        if let Some(replica) = self.cached_replica(&state, vm) {
            return Ok(replica);
        }
        let folders = self.candidate_folders(vm);
        let newest_copy = blocking(move || {
            let listed = folders.into_iter().filter_map(|(storage, folder)| Some((storage, manifest_of(&folder, vm)?)));
            let with_points = listed.filter(|(_, manifest)| !manifest.points.is_empty());
            Ok(with_points.map(|(storage, manifest)| (storage, manifest.epoch)).max_by_key(|(_, epoch)| *epoch))
        });
        let newest_copy = newest_copy.await?;
        self.former_replicas.lock().extend(newest_copy.map(|newest_copy| (vm, newest_copy)));
        self.cached_replica(&state, vm).ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))
    }

    /// Like `find_replica`, but uses only the committed state and the cache, without scanning the disks.
    pub(crate) fn cached_replica(&self, state: &State, vm: VmId) -> Option<Replica> {
        state.vm(vm).replica().cloned().or_else(|| {
            let (storage, epoch) = self.former_replicas.lock().get(&vm).cloned()?;
            placeholder_replica(state, vm, self.node.me, storage, epoch)
        })
    }

    /// Returns the folders that may contain test failover images of the VMs that match `filter`, including VMs that
    /// have moved to this site.
    pub(crate) fn test_folders(&self, state: &State, filter: impl Fn(VmId) -> bool) -> Vec<(VmId, PathBuf)> {
        let vm_folders = |vm: VmId| {
            let location = state.vm(vm).replica().map(|replica| self.location(&replica.storage, vm));
            let mut folders = self.candidate_folders(vm);
            folders.retain(|(storage, _)| location.as_ref().is_none_or(|location| location == storage));
            folders.into_iter().map(move |(_, folder)| (vm, folder))
        };
        let moved = state.vms.lineages.keys().filter(|vm| !state.vms.replicas.contains(vm));
        state.vms.replicas.keys().chain(moved).copied().filter(|vm| filter(*vm)).flat_map(vm_folders).collect()
    }

    /// Forgets the VM's former replica if `replica` uses another storage location. Returns true in that case, and the
    /// caller must close the former replica's store.
    pub(super) fn forget_former_if_moved(&self, replica: &Replica) -> bool {
        let mut former = self.former_replicas.lock();
        let has_moved = former.get(&replica.vm.id).is_some_and(|(storage, _)| *storage != replica.storage);
        has_moved && former.remove(&replica.vm.id).is_some()
    }

    pub(super) fn is_former(&self, vm: VmId) -> bool {
        self.former_replicas.lock().contains_key(&vm)
    }

    pub(super) fn forget_former(&self, vm: VmId) {
        self.former_replicas.lock().remove(&vm);
    }
}
