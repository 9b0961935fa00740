//! Creates a failed-over VM's dirty bitmaps before the guest first writes, so that its first cycle is incremental.
//!
//! Other stopped VMs never get a bitmap, because `qemu-img` locks the image and a concurrent start would fail. Raw
//! disks have their bitmaps in QEMU's memory, so a VM that has failed back to a raw disk is started paused.

use std::collections::BTreeMap;
use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_replica::image::{links, qemu};
use parking_lot::Mutex;

use super::marks::{BITMAP_PREFIX, MarkRecord, bases, layers};
use super::memory::MemoryBitmaps;
use super::offline_writes::Stamps;
use crate::aside::blocking;
use crate::instant::Mark;
use crate::libvirt::catalog::Catalog;
use crate::libvirt::daemon::guard::{self, Cleanup};
use crate::libvirt::daemon::virsh::ASK;
use crate::libvirt::disks::image::DiskImage;
use crate::libvirt::host::{DomainState, Host};
use crate::libvirt::replicas::{Replicas, is_locked};
use crate::retired::REPLICAS_FOLDER;
use crate::service::VmRole;

/// The VMs that have failed back to raw disks and have not been started since.
#[derive(Debug, Default)]
pub(in crate::libvirt) struct FirstStarts(Mutex<BTreeMap<VmId, PendingMark>>);

#[derive(Debug)]
struct PendingMark {
    recorded: MarkRecord,
    /// The modification stamps of the disks at the time of the mark.
    stamps: Stamps,
}

/// Creates the bitmaps for `mark` in a stopped, failed-over VM that has no marks. Covers all qcow2 images if the VM has
/// a start block, and otherwise only empty overlays. `run` is the VM's current run number.
pub(in crate::libvirt) async fn create_initial_bitmaps(
    host: &Host,
    vm_state: &DomainState,
    disk_images: Vec<DiskImage>,
    run: u64,
    mark: Mark,
) -> Result<(), Refusal> {
    let domain = &vm_state.domain;
    if domain.role != VmRole::FailedOver || domain.run.is_some() || !domain.marks.is_empty() {
        return Ok(());
    }
    let checkpoint = format!("{BITMAP_PREFIX}{}-{}", host.node, host.numbers.next()?);
    let vm = domain.id;
    let replicas = host.private_dir.join(REPLICAS_FOLDER);
    let images = disk_images.clone();
    let mark_record = blocking(move || {
        let is_empty = |disk: &DiskImage| disk.layers.len() > 1 && links::is_empty(&disk.image.path);
        let is_unwritten = |disk: &&DiskImage| disk.tracked && (is_locked(&replicas, vm) || is_empty(disk));
        let unwritten: Vec<&DiskImage> = images.iter().filter(is_unwritten).collect();
        for disk in &unwritten {
            qemu::change(&["bitmap", "--add", "-f", "qcow2"], &disk.image.path, &checkpoint)?;
        }
        // Check again, to rule out a write just before the bitmap was added.
        let disks = unwritten.into_iter().filter(is_unwritten).map(layers).collect();
        Ok(MarkRecord {
            mark,
            checkpoint,
            disks,
            in_memory: Default::default(),
            bases: bases(&images),
            shared: false,
            stamp: None,
            map: None,
        })
    })
    .await?;
    if !mark_record.disks.is_empty() {
        host.write_marks(vm, vm_state.persistent, false, std::slice::from_ref(&mark_record)).await?;
    }
    if disk_images.iter().any(|disk| disk.in_memory) {
        let stamps = Stamps::collect(host, vm, run, &disk_images).await;
        if stamps.are_known() && is_locked(&host.private_dir.join(REPLICAS_FOLDER), vm) {
            host.first_starts.0.lock().insert(vm, PendingMark { recorded: mark_record, stamps });
        }
    }
    Ok(())
}

/// Starts `vm`. After a failback to raw disks, keeps the guest paused until their bitmaps exist.
pub(in crate::libvirt) async fn start(
    host: &Arc<Host>,
    catalog: &Catalog,
    replicas: &Replicas,
    vm: VmId,
) -> Result<(), Refusal> {
    let is_unstarted = |pending: &PendingMark| {
        catalog.get(vm).is_ok_and(|entry| entry.domain.role == VmRole::FailedOver && entry.run == pending.stamps.run)
    };
    let pending = host.first_starts.0.lock().remove(&vm).filter(is_unstarted);
    let Some(PendingMark { recorded: mark_record, stamps }) = pending else { return replicas.start(vm).await };
    let is_off =
        host.virsh.run(ASK, &["domstate", &vm.to_string()]).await.is_ok_and(|state| state.trim() == "shut off");
    let paused = Cleanup::Paused(vm);
    if !is_off || !stamps.are_unchanged().await || host.guard.arm(&paused).is_err() {
        return replicas.start(vm).await;
    }
    let started = replicas.start_with(vm, &host.guard.guarded_virsh(&host.virsh), &["--paused"]).await;
    if started.is_ok()
        && let Err(refusal) = create_memory_bitmaps(host, vm, mark_record).await
    {
        tracing::warn!(%vm, %refusal, "cannot start change tracking; the VM's first replication cycle will read its raw disks in full");
    }
    guard::run_cleanup(&host.virsh, &paused).await;
    host.guard.disarm(&paused);
    started
}

async fn create_memory_bitmaps(host: &Arc<Host>, vm: VmId, mark_record: MarkRecord) -> Result<(), Refusal> {
    let vm_state = host.query(vm).await?;
    let disks = host.inspect_images(&vm_state.domain).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    let mut memory = MemoryBitmaps::query(&host.virsh, &vm_state.domain, &disks, host.uses_monitor).await;
    memory.create_bitmaps(&host.virsh, &mark_record.checkpoint).await;
    // A VM that was started with its fallback XML is not paused, so writes may have been missed.
    if host.query(vm).await?.state != "paused (user)" {
        return Ok(());
    }
    let mark_record = MarkRecord { in_memory: memory.tracked_disks(), ..mark_record };
    Ok(host.write_marks(vm, vm_state.persistent, true, &[mark_record]).await?)
}
