//! Reverses replication on the host that has the old disks of a VM that now runs elsewhere. The disks are imported as a
//! recovery point of the new replica, the VM's definition is archived, and the replica is registered.
//!
//! The operator's files are never deleted: the VM's folder keeps its images, and its `vm.toml` under another name.
//! Images that a failover created here are deleted if a recovery point has their content and no VM uses them. Otherwise
//! they remain as a branch.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::values::Step;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::model::{Command, DiskSpec, FailoverStep, HistoryStep, Replica, Return, TakenIn};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::ReplicaStore;
use landfall_replica::folder::local::Local;
use landfall_replica::image::indirect::{is_indirect, stored_in};
use landfall_replica::image::unchanged::uncache_volumes;
use landfall_replica::image::{FileStamp, Readable, Source};
use landfall_store::State;
use landfall_vm::launching::is_disk_of_guest;
use landfall_vm::service::{Image, STOP_DEADLINE, VmRole, VmState};
use tokio::sync::OwnedMutexGuard;

use crate::codes;
use crate::decide::failover::own_disks::check_measured;
use crate::decide::vms::verb::history_command;
use crate::failover::branches::branch_expiry;
use crate::failover::context::{FailoverContext, SERVICE_DEADLINE, VmTasks, call_within, file_uses};
use crate::failover::failed_over::FailedOverVms;
use crate::failover::hosts::LocalVms;
use crate::failover::own_disks::OwnImages;
use crate::node::workers::blocking::blocking;
use crate::node::{Node, network::peers, replication::assignment, vm_service::vm_locations};
use crate::replica_host::replicas::Replicas;
use crate::replica_host::replicas::inventory::image_sizes::estimate_data_bytes;
use crate::replica_host::replicas::points::disk_identity::newest_disks;
use crate::replica_host::transfer::former_points::fetch_kept_points;
use crate::send::senders::Senders;
use crate::send::source::instant::capture::find_image;
use crate::send::spool::record::SenderRecord;

/// Reverses replication, on the host that a VM has left and on the one that runs it.
pub(in crate::failover) struct Reversals {
    pub(super) node: Node,
    replicas: Replicas,
    pub(super) senders: Senders,
    pub(super) tasks: Arc<VmTasks>,
    local: Arc<LocalVms>,
    disks: Arc<OwnImages>,
    failed_over: Arc<FailedOverVms>,
}

impl Reversals {
    pub(in crate::failover) fn new(
        context: &FailoverContext,
        local: Arc<LocalVms>,
        disks: Arc<OwnImages>,
        failed_over: Arc<FailedOverVms>,
    ) -> Arc<Self> {
        let FailoverContext { node, replicas, senders, tasks } = context.clone();
        Arc::new(Self { node, replicas, senders, tasks, local, disks, failed_over })
    }

    /// Imports the old disks of `vm` into its replica. Idempotent: the disks are read again until the definition is
    /// archived, and by then they are a recovery point.
    pub(in crate::failover) async fn import_old_disks(
        &self,
        vm: VmId,
        back: Return,
        replica: Replica,
    ) -> Result<(), Refusal> {
        self.local.lock(vm, true).await?;
        self.tasks.set_step(vm, Step::Returning, None);
        let service = self.node.vms.service()?;
        let old_copy = self.local.report_as(vm, VmRole::Primary).await?;
        if old_copy.is_some() && self.node.state().vm(vm).rewinds_to().is_none() {
            Box::pin(fetch_kept_points(&self.replicas, &replica)).await?;
        }
        let store = self.replicas.store(&replica).await?;
        let mut guard = store.lock_owned().await;
        // Publish the replica's status now, or `vm list` would wait for the store during hours of disk reads.
        self.replicas.refresh_stats(vm, replica.epoch, &guard);
        if let Some(mut report) = old_copy {
            if report.state != VmState::Stopped && !planted::is(Bug::OldCopyNotStopped) {
                call_within(STOP_DEADLINE, "stop a VM", service.stop(vm)).await?;
                // Wait instead of failing and retrying: a site run would see the error throughout the import, and fail.
                report = self.local.wait_until_stopped(vm).await?;
            }
            vm_locations::refuse_running_elsewhere(&self.node, vm, Duration::ZERO).await?;
            // Wait until every disk's size is known. A failback would not reuse a disk that is omitted here.
            check_measured(&report)?;
            let images = self.disks.without_excluded(vm, report.images.clone()).await?;
            self.commit_allocated_size(&replica, images.clone()).await?;
            guard = self.import_as_point(guard, &replica, back, images).await?;
            // A failback writes the images just read and uses the definition about to be archived, so they must agree.
            if self.local.wait_until_stopped(vm).await?.images.iter().any(|image| !report.images.contains(image)) {
                return Err(Refusal::new(
                    Class::Failed,
                    codes::DISKS_CHANGED,
                    "the VM's disks changed while they were being read",
                )
                .remedy("no action is needed; Landfall reads the disks again"));
            }
            call_within(SERVICE_DEADLINE, "archive a VM's definition", service.retire(vm, back.id)).await?;
        } else if !guard.has_taken(back.id) {
            let message =
                format!("the directory with the original disks of {} is missing on this host", replica.vm.name);
            return Err(Refusal::new(Class::Failed, codes::DISKS_MISSING, message).field("vm").remedy(
                "restore the directory to this host's VM path; or start replication over with `landfall vm \
                 disable` here and `landfall vm enable` at the other site",
            ));
        }
        self.local.share_definition(vm).await?;
        let until = branch_expiry(&self.node);
        let state = self.node.state();
        let (end, point) = blocking(move || {
            // Hold the point before retention prunes it, because a failback will overwrite the images.
            if let Some(mut old) = guard.old_images(back.id) {
                guard.hold_old_point(&mut old, until)?;
            }
            Ok((guard.end_by(back.id)?, imported_point(&state, &guard, back)?))
        })
        .await?;
        self.failed_over.close_failovers(&replica, end, file_uses(&self.node, vm).await).await?;
        // Wait for a fresh report, so that `vm show` does not list the imported disks as in use.
        self.node.vms.wait_until_not_primary(vm).await;
        match point {
            Some(point) => {
                _ = self.node.proposer.commit(history_command(vm, HistoryStep::TakenIn(back.id, point))).await?
            }
            None => _ = self.tasks.commit_step(vm, FailoverStep::Returned { id: back.id }).await?,
        }
        self.announce_import(vm, &replica);
        Ok(())
    }

    /// Reports the finished import in the event log and to the other site.
    fn announce_import(&self, vm: VmId, replica: &Replica) {
        let message = format!(
            "the old disks of {} were imported into its replica at this site, so reverse replication only needs \
             to send the changes",
            replica.vm.name
        );
        self.node.events.record(Happening::info("failover_returned", message).vm(vm).node(&self.node.name));
        // Wake the other site's sender. A lost notification is harmless, because the sender retries.
        if self.node.state().vm(vm).rewound_under().is_none() {
            peers::announce_resumed(&self.node, vm);
        }
    }

    /// Commits the allocated size of `images`. Until then thin disks count at full size, and the storage may seem full.
    async fn commit_allocated_size(&self, replica: &Replica, images: Vec<Image>) -> Result<(), Refusal> {
        if replica.allocated.0.is_some() {
            return Ok(());
        }
        let (vm, epoch, disks) = (replica.vm.id, replica.epoch, old_disks(replica, &images));
        let disk_usage =
            move |disk: &DiskSpec| Ok(estimate_data_bytes(find_image(&images, disk)?).unwrap_or(disk.bytes));
        let bytes = blocking(move || disks.iter().map(disk_usage).sum()).await?;
        self.node.proposer.commit(Command::Measured { vm, epoch, bytes }).await.map(drop)
    }

    async fn import_as_point(
        &self,
        mut store: OwnedMutexGuard<ReplicaStore>,
        replica: &Replica,
        reversal: Return,
        images: Vec<Image>,
    ) -> Result<OwnedMutexGuard<ReplicaStore>, Refusal> {
        let epochs = assignment::local_sender_epochs(&self.node.state(), replica)?;
        let (disks, points) = (old_disks(replica, &images), replica.recovery_points);
        let clock = Arc::clone(&self.node.outside.clock);
        let sender_folder = self.senders.folder_path(replica.vm.id);
        let mut own_images = self.disks.own_images(replica.vm.id, &images);
        let is_read = |image: &&Image| disks.iter().any(|disk| disk.target == image.target);
        let paths: Vec<_> = images.iter().filter(is_read).map(|image| image.path.clone()).collect();
        blocking(move || paths.iter().try_for_each(|path| uncache_volumes(path))).await?;
        let mut exports = BTreeMap::new();
        for image in images.iter().filter(|image| is_indirect(&image.path)) {
            exports.insert(image.target.clone(), self.disks.open_image(replica.vm.id, image, None).await?);
        }
        blocking(move || {
            // Backdate the recovery point, because these disks lack everything that the VM wrote after it left.
            let left_at = SenderRecord::read(&sender_folder).map(|record| record.taken_at(reversal.point.sequence));
            let taken_at = left_at.or_else(|| last_written(&images)).unwrap_or_else(|| clock.wall());
            store.set_recovery_points(points)?;
            let is_whole =
                |image: &Image| disks.iter().any(|disk| disk.target == image.target && disk.bytes == image.bytes);
            own_images.retain(is_whole);
            let whole = images.iter().filter(|image| is_whole(image));
            let stamps: Vec<FileStamp> = whole.filter_map(|image| FileStamp::of(&image.path).ok()?).collect();
            let open = |disk: &DiskSpec| match (find_image(&images, disk)?, exports.get(&disk.target)) {
                (image, Some(export)) => Source::view(export, image.bytes),
                (image, None) => Source::open_at_rest(image),
            };
            let sources = disks.iter().map(open).collect::<Result<Vec<_>, _>>()?;
            let local: Vec<Local<'_>> =
                disks.iter().zip(&sources).map(|(disk, source)| (disk.clone(), source as &dyn Readable)).collect();
            // After an unplanned failover the disks may differ from the failover's point, so they need a new number.
            let sequence = reversal.point.sequence.saturating_add(u64::from(reversal.branch));
            store.take_in(&epochs, &local, (sequence, taken_at), clock.as_ref())?;
            if let Some(imported) = store.manifest().newest().filter(|_| !own_images.is_empty()) {
                store.record_old_images(reversal.id, reversal.point.root, imported.sequence, &own_images)?;
            }
            store.record_taken(reversal.id, reversal.branch, &stamps)?;
            Ok(store)
        })
        .await
    }
}

/// Describes the recovery point imported from the old disks. Performs blocking I/O.
fn imported_point(state: &State, store: &ReplicaStore, reversal: Return) -> Result<Option<TakenIn>, Refusal> {
    let Some(newest) = store.manifest().newest() else { return Ok(None) };
    // If the VM made its own points here, its time at this site counts from the last point before the import.
    let before = store.manifest().points.iter().rev().nth(1).unwrap_or(newest).sequence;
    let first_point = |from: u64| if from > newest.sequence { before } else { from };
    let began_with = state.vm(store.manifest().vm).present_stay().map(|stay| first_point(stay.from));
    let is_abandoned = reversal.branch && newest.root != reversal.point.root;
    Ok(Some(TakenIn { point: newest.sequence, is_abandoned, disks: newest_disks(store, began_with)? }))
}

/// Returns the replica's disks, limited to what the old copy has. The rest is replicated like an added or enlarged
/// disk. For example, a disk that was only hot-plugged is missing after a power failure.
fn old_disks(replica: &Replica, images: &[Image]) -> Vec<DiskSpec> {
    let old = |disk: &DiskSpec| {
        let image = images.iter().find(|image| image.target == disk.target)?;
        Some(DiskSpec { target: disk.target.clone(), bytes: disk.bytes.min(image.bytes) })
    };
    let disks: Vec<DiskSpec> = replica.vm.disks.iter().filter_map(old).collect();
    // Without any disk there is no point to build on; the error then names the first missing one.
    if disks.is_empty() { replica.vm.disks.clone() } else { disks }
}

/// Returns the latest modification time of the guest's image files. Performs blocking I/O.
pub(crate) fn last_written(images: &[Image]) -> Option<UnixMillis> {
    // Ignore metadata disks, which Landfall writes even while the VM is off.
    let guest_images = images.iter().filter(|image| is_disk_of_guest(image.target.as_str()));
    let nanos =
        guest_images.filter_map(|image| Some(FileStamp::of(stored_in(&image.path)).ok()??.mtime_nanos)).max()?;
    u64::try_from(nanos / 1_000_000).ok().map(UnixMillis)
}
