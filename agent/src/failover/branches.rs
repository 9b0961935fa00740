//! Extends `Replicas` to find, delete, export and start from *branches*: saved versions of a VM's disks on this host.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use landfall_api::events::Happening;
use landfall_proto::Refusal;
use landfall_proto::display::format_size;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::model::{Action, FailoverId, Replica};
use landfall_replica::evidence::{Evidence, IN_USE, User, refuse_used};
use landfall_replica::folder::branch::{Branch, described, described_in, remove_from};
use landfall_replica::folder::closing::Host;
use landfall_replica::folder::instance::has_failovers;
use landfall_replica::folder::overwritten::marked_in;
use landfall_replica::folder::removal::VmFolder;
use landfall_store::State;
use landfall_vm::instant::Note;

use crate::codes;
use crate::decide::replica_host::holds::BRANCH_RETENTION_DAYS;
use crate::failover::context::{file_uses, host_facts};
use crate::node::Node;
use crate::node::replication::exports::{self, Export};
use crate::node::workers::blocking::blocking;
use crate::replica_host::replicas::Replicas;
use crate::replica_host::replicas::stored::{is_foreign_folder, size_of};

/// Returns the expiry time for a temporary branch that is created now.
pub(super) fn branch_expiry(node: &Node) -> UnixMillis {
    node.retention_clock.after(BRANCH_RETENTION_DAYS * node.config.testing.day_ms())
}

impl Replicas {
    pub(super) fn folders(&self, vm: VmId) -> Vec<PathBuf> {
        self.locations.candidate_folders(vm).into_iter().map(|(_, folder)| folder).collect()
    }

    pub(super) async fn find_branch(&self, vm: VmId, id: FailoverId) -> Result<Option<Branch>, Refusal> {
        let folders = self.folders(vm);
        blocking(move || Ok(folders.iter().flat_map(|folder| described(folder)).find(|branch| branch.id == id))).await
    }

    /// Returns a branch with its replica. Fails if a VM uses the branch's files, and so might be writing them.
    async fn unused_branch(&self, vm: VmId, id: FailoverId) -> Result<(Branch, Replica, Host), Refusal> {
        let branch = self.find_branch(vm, id).await?.ok_or_else(|| Refusal::not_found("branch", &id.to_string()))?;
        let replica = self.find_replica(vm).await?;
        let host = host_facts(&self.node, file_uses(&self.node, vm).await).await?;
        blocking(move || {
            branch.files.iter().try_for_each(|file| refuse_used(file, &host.uses, |by| matches!(by, User::Vm(..))))?;
            Ok((branch, replica, host))
        })
        .await
    }

    /// Writes the disks of a branch as raw images into `folder`, and returns their paths.
    pub async fn export_branch(&self, vm: VmId, id: FailoverId, folder: PathBuf) -> Result<Vec<String>, Refusal> {
        let _reading = self.read_guard(vm);
        let (branch, _, host) = self.unused_branch(vm, id).await?;
        let to = folder.clone();
        let write = |export: Arc<Export>| {
            blocking(move || {
                export.begin(branch.disks(host.own_disks)?.iter().map(|disk| disk.bytes).sum(), &to)?;
                branch.export_with(host.own_disks, &to, &mut |bytes| export.report_progress(bytes))
            })
        };
        let files = exports::run(&self.node, vm, "point export --branch", &folder, write).await?;
        Ok(files.iter().map(|file| file.to_string_lossy().into_owned()).collect())
    }

    /// Prepares the test or failover `run`, which is about to be committed, to start from the disks of the branch `id`.
    pub async fn begin_from_branch(&self, vm: VmId, id: FailoverId, run: FailoverId) -> Result<(), Refusal> {
        let (branch, replica, host) = self.unused_branch(vm, id).await?;
        let store = self.store(&replica).await?.lock_owned().await;
        blocking(move || store.begin_from(run, &branch, host.own_disks)).await
    }

    /// Deletes a branch from any storage location at an operator's request. Returns true if this host had the branch.
    /// With `dry_run`, nothing is deleted.
    pub async fn drop_branch(&self, vm: VmId, id: FailoverId, dry_run: bool) -> Result<bool, Refusal> {
        let Some(branch) = self.find_branch(vm, id).await? else { return Ok(false) };
        if dry_run {
            return Ok(true);
        }
        let uses = file_uses(&self.node, vm).await;
        let evidence = blocking(move || branch.discarded(&uses)).await.map_err(|why| match why.code.as_str() {
            IN_USE => why.remedy("detach the disk, or run `virsh blockcopy VM DISK FILE --pivot` to move it elsewhere"),
            _ => why,
        })?;
        let was_removed = self.remove_branch(vm, id, evidence).await?;
        if was_removed {
            let message = format!(
                "branch {id} (a saved version of the disks) of VM {vm} was removed with all its data, as requested"
            );
            self.node.events.record(Happening::warning("branch_removed", message).vm(vm).node(&self.node.name));
        }
        Ok(was_removed)
    }

    /// Returns the evidence that permits deleting the `folders` of `vm` with their branches at an operator's request.
    pub(crate) async fn discarded_folders(&self, vm: VmId, folders: Vec<VmFolder>) -> Result<Evidence, Refusal> {
        let uses = file_uses(&self.node, vm).await;
        blocking(move || VmFolder::discarded(&folders, &uses)).await
    }

    pub(super) async fn remove_branch(&self, vm: VmId, id: FailoverId, evidence: Evidence) -> Result<bool, Refusal> {
        let (state, folders) = (self.node.state(), self.folders(vm));
        let replica = state.vm(vm).replica().filter(|replica| replica.is_kept_at(self.node.me));
        let mut store = match replica {
            Some(replica) => Some(self.store(replica).await?.lock_owned().await),
            None => None,
        };
        let (store, was_removed) = blocking(move || {
            let dropped = store.as_mut().map_or(Ok(false), |store| store.drop_branch(id, &evidence))?;
            let was_removed = folders.iter().try_fold(dropped, |was_removed, folder| {
                Ok::<_, Refusal>(was_removed || remove_from(folder, id, &evidence)?)
            })?;
            Ok((store, was_removed))
        })
        .await?;
        if let Some((replica, store)) = replica.zip(store) {
            self.refresh_stats(vm, replica.epoch, &store);
        }
        self.refresh_branch_notes().await?;
        Ok(was_removed)
    }

    /// Updates the notes from which `doctor` lists this host's branches.
    pub(super) async fn refresh_branch_notes(&self) -> Result<(), Refusal> {
        let node = self.node.clone();
        blocking(move || {
            scan_storage(&node);
            Ok(())
        })
        .await
    }
}

/// The result of scanning this host's storage locations.
#[derive(Default)]
pub(super) struct StorageScan {
    pub(super) branches: Vec<(VmId, Branch)>,
    /// The VMs that have failover images.
    pub(super) with_runs: BTreeSet<VmId>,
    /// The VMs whose recovery points have been overwritten by a guest.
    pub(super) overwritten: BTreeSet<VmId>,
}

/// Scans this host's storage for branches, failover images and overwritten recovery points, and updates the notes about
/// branches. Performs blocking I/O.
pub(super) fn scan_storage(node: &Node) -> StorageScan {
    let (state, mut scan) = (&node.state(), StorageScan::default());
    for folder in
        node.config.storage.iter().filter_map(|location| std::fs::read_dir(&location.path).ok()).flatten().flatten()
    {
        let name = folder.file_name().to_string_lossy().into_owned();
        let Some(vm) = name.split('.').next().and_then(|vm| vm.parse::<VmId>().ok()) else { continue };
        if is_foreign_folder(state, &folder.path(), vm) {
            continue;
        }
        scan.branches.extend(described_in(&folder.path()).into_iter().map(|branch| (vm, branch)));
        if name == vm.to_string() {
            scan.with_runs.extend(has_failovers(&folder.path()).then_some(vm));
            scan.overwritten.extend((!marked_in(&folder.path()).is_empty()).then_some(vm));
        }
    }
    let permanent = scan.branches.iter().filter(|(_, branch)| branch.expires_at.is_none());
    *node.vms.branch_notes.lock() = permanent.map(|(vm, branch)| branch_note(state, *vm, branch)).collect();
    scan
}

fn branch_note(state: &State, vm: VmId, Branch { id, folder, .. }: &Branch) -> Note {
    let size = format_size(size_of(folder));
    Note {
        vm,
        code: codes::BRANCH_KEPT.to_owned(),
        message: format!("branch {id} ({size}) may be the only copy of what the VM wrote, and does not expire"),
        remedy: format!("once you no longer need it, run {}", state.vm(vm).advise(Action::Discard).branch(id)),
    }
}
