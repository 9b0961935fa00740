//! Keeps VMs from writing into the recovery points that back their disks, as a backup script's `blockcommit` would.
//!
//! The agent holds QEMU's image locks on those files, which stops even root. The locks last only while the agent runs,
//! so this module also detects a VM that has taken over a point's file, and lets the VM keep it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, VmId};
use landfall_replica::folder::instance::below_instances;
use landfall_replica::folder::overwritten::marked_in;
use landfall_replica::image::{durable, links};
use landfall_vm::instant::Note;
use landfall_vm::qemu_locks::refuse_writers;
use landfall_vm::service::VmReport;
use parking_lot::Mutex;

use crate::codes;
use crate::failover::context::file_uses;
use crate::failover::failed_over::FailedOverVms;
use crate::node::workers::Wake;
use crate::node::workers::blocking::blocking;

/// How often the images of this host's VMs are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// Write protection for the recovery points that back VMs on this host.
#[derive(Clone, Default)]
pub(in crate::failover) struct PointGuards {
    /// The locked files of each replica.
    locked: Arc<Mutex<BTreeMap<VmId, Vec<File>>>>,
    /// A warning for each replica that a VM has written into.
    overwritten: Arc<Mutex<BTreeMap<VmId, Note>>>,
}

impl PointGuards {
    pub(in crate::failover) fn notes(&self) -> Vec<Note> {
        self.overwritten.lock().values().cloned().collect()
    }
}

/// Returns the VM whose replica folder contains `path`, judging by the path alone.
fn replica_from_path(path: &Path) -> Option<VmId> {
    path.iter().rev().find_map(|part| part.to_str()?.parse().ok())
}

impl FailedOverVms {
    /// Locks the backing files of all failovers and tests of `vm`, and releases its other locks.
    pub(super) async fn lock_backing_files(&self, vm: VmId) -> Result<(), Refusal> {
        let folders = self.replicas.folders(vm);
        let locked = Arc::clone(&self.guards.locked);
        blocking(move || {
            let mut locked = locked.lock();
            let files = BTreeSet::from_iter(folders.iter().flat_map(|folder| below_instances(folder)));
            let files: Vec<File> = files.iter().filter_map(|file| refuse_writers(file)).collect();
            _ = if files.is_empty() { locked.remove(&vm) } else { locked.insert(vm, files) };
            Ok(())
        })
        .await
    }

    /// Refreshes the locks of the VMs in `with_runs` and of those already guarded. For the replicas in
    /// `with_overwrites`, reclaims overwritten files that no VM uses any more.
    pub(super) async fn sweep_guards(&self, with_runs: &BTreeSet<VmId>, with_overwrites: &BTreeSet<VmId>) {
        let guarded: BTreeSet<VmId> = self.guards.locked.lock().keys().copied().collect();
        for vm in guarded.union(with_runs) {
            _ = self.lock_backing_files(*vm).await;
        }
        self.guards.overwritten.lock().retain(|vm, _| with_overwrites.contains(vm));
        for vm in with_overwrites {
            if let Err(refusal) = self.reclaim_overwritten_files(*vm).await {
                tracing::debug!(%vm, %refusal, "a file of a replica still belongs to QEMU's user");
            }
        }
    }

    async fn reclaim_overwritten_files(&self, vm: VmId) -> Result<(), Refusal> {
        let uses = file_uses(&self.node, vm).await;
        // While the failover lasts, the VM would restart from the overwritten file.
        let is_over = !self.node.state().vm(vm).is_failed_over();
        let _reading = self.replicas.read_guard(vm);
        let replica = self.replicas.find_replica(vm).await?;
        let mut store = self.replicas.store(&replica).await?.lock_owned().await;
        self.guards.overwritten.lock().insert(vm, overwritten_note(vm, &store.overwritten_points()));
        let store = blocking(move || if is_over { store.reclaim(&uses).map(|()| store) } else { Ok(store) }).await?;
        if is_over {
            self.guards.overwritten.lock().remove(&vm);
        }
        if self.node.state().vm(vm).replica().is_some() {
            self.replicas.refresh_stats(vm, replica.epoch, &store);
        }
        Ok(())
    }

    /// Starts the worker that detects VMs writing into recovery points.
    pub(in crate::failover) fn start_watching_points(&self) {
        self.node
            .start_worker("point-guards", Wake::every(CHECK_INTERVAL), self, |this, ()| Box::pin(this.check_points()));
    }

    async fn check_points(&self) -> Result<(), Refusal> {
        let Some(reports) = self.node.vms.vms() else { return Ok(()) };
        self.mark_overwritten_points(&reports).await
    }

    /// Marks a recovery point's file as overwritten if a VM in `reports` uses it as its active image.
    pub(super) async fn mark_overwritten_points(&self, reports: &[VmReport]) -> Result<(), Refusal> {
        let images = reports.iter().flat_map(|report| report.images.iter().map(|image| (report.vm.id, image)));
        let may_be_point = |path: &Path| {
            let is_beside_run = |folder: &Path| folder.ends_with("images") && !folder.iter().any(|part| part == "..");
            replica_from_path(path).filter(|_| !is_beside_run(durable::folder_of(path)))
        };
        let mut suspects = Vec::new();
        for (used_by, image) in images {
            suspects.extend(
                may_be_point(&image.path)
                    .map(|replica_vm| (replica_vm, used_by, image.clone(), self.replicas.folders(replica_vm))),
            );
        }
        if suspects.is_empty() {
            return Ok(());
        }
        let overwritten_files = blocking(move || {
            let overwritten = suspects.into_iter().filter_map(|(replica_vm, used_by, image, folders)| {
                let folder = links::identity(durable::folder_of(&image.path))?;
                let folder = folders.iter().find(|candidate| links::identity(candidate) == Some(folder))?;
                let name = image.path.file_name()?.to_str()?.to_owned();
                (!marked_in(folder).contains(&name)).then_some((replica_vm, used_by, image.target, name))
            });
            Ok(Vec::from_iter(overwritten))
        });
        for (vm, used_by, target, name) in overwritten_files.await? {
            self.mark_overwritten_file(vm, used_by, target, name).await?;
        }
        Ok(())
    }

    /// Marks the file `name` in the replica of `vm`, which `used_by` (that VM or its test copy) uses as disk `target`.
    async fn mark_overwritten_file(
        &self,
        vm: VmId,
        used_by: VmId,
        target: DiskTarget,
        name: String,
    ) -> Result<(), Refusal> {
        let _reading = self.replicas.read_guard(vm);
        let replica = self.replicas.find_replica(vm).await?;
        let failover = self.node.state().vm(vm).running().filter(|_| used_by == vm).map(|running| running.id);
        let mut store = self.replicas.store(&replica).await?.lock_owned().await;
        let store = blocking(move || {
            let linked = failover.map_or(Ok(()), |id| store.link_into_instance(id, &target, &name));
            store.mark_overwritten(&name).and(linked).map(|()| store)
        })
        .await?;
        if self.node.state().vm(vm).replica().is_some() {
            self.replicas.refresh_stats(vm, replica.epoch, &store);
        }
        let note = overwritten_note(vm, &store.overwritten_points());
        let message = format!("{}: {}; {}", replica.vm.name, note.message, note.remedy);
        self.node.events.record(Happening::warning("points_overwritten", message).vm(vm).node(&self.node.name));
        self.guards.overwritten.lock().insert(vm, note);
        self.lock_backing_files(vm).await
    }
}

fn overwritten_note(vm: VmId, points: &[u64]) -> Note {
    let points: Vec<String> = points.iter().map(u64::to_string).collect();
    Note {
        vm,
        code: codes::POINTS_OVERWRITTEN.to_owned(),
        message: format!(
            "a block commit merged the VM's disk into the replica's files, so recovery points {} and the rewind \
             points after them are lost on this host",
            points.join(", ")
        ),
        remedy: "the VM's current data is safe, and any copy of the replica on another host still has the points. \
             From now on, run `virsh blockcommit` with --shallow so that it commits only its own snapshot"
            .to_owned(),
    }
}
