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

use super::marks::{OURS, Recorded, layers};
use super::memory::Memory;
use super::untouched::Stamps;
use crate::aside::blocking;
use crate::instant::Mark;
use crate::libvirt::catalog::Catalog;
use crate::libvirt::daemon::guard::{self, Armed};
use crate::libvirt::daemon::virsh::ASK;
use crate::libvirt::disks::image::DiskImage;
use crate::libvirt::host::{DomainState, Host};
use crate::libvirt::replicas::{Replicas, is_locked};
use crate::retired::REPLICAS;
use crate::service::VmRole;

/// The VMs that have failed back to raw disks and have not been started since.
#[derive(Debug, Default)]
pub(in crate::libvirt) struct Unstarted(Mutex<BTreeMap<VmId, Arrived>>);

#[derive(Debug)]
struct Arrived {
    recorded: Recorded,
    /// The modification stamps of the disks at the time of the mark.
    stamps: Stamps,
}

/// Creates the bitmaps for `mark` in a stopped, failed-over VM that has no marks. Covers all qcow2 images if the VM has
/// a start block, and otherwise only empty overlays.
pub(in crate::libvirt) async fn begin_bitmaps(
    host: &Host,
    seen: &DomainState,
    found: Vec<DiskImage>,
    run: u64,
    mark: Mark,
) -> Result<(), Refusal> {
    let domain = &seen.domain;
    if domain.role != VmRole::FailedOver || domain.run.is_some() || !domain.marks.is_empty() {
        return Ok(());
    }
    let checkpoint = format!("{OURS}{}-{}", host.node, host.numbers.next()?);
    let vm = domain.id;
    let replicas = host.private.join(REPLICAS);
    let images = found.clone();
    let recorded = blocking(move || {
        let is_empty = |found: &DiskImage| found.layers.len() > 1 && links::is_empty(&found.image.path);
        let is_unwritten = |found: &&DiskImage| found.tracked && (is_locked(&replicas, vm) || is_empty(found));
        let unwritten: Vec<&DiskImage> = images.iter().filter(is_unwritten).collect();
        for found in &unwritten {
            qemu::change(&["bitmap", "--add", "-f", "qcow2"], &found.image.path, &checkpoint)?;
        }
        // Check again, to rule out a write just before the bitmap was added.
        let disks = unwritten.into_iter().filter(is_unwritten).map(layers).collect();
        Ok(Recorded { mark, checkpoint, disks, in_memory: Default::default(), shared: false, stamp: None })
    })
    .await?;
    if !recorded.disks.is_empty() {
        host.write_marks(vm, seen.persistent, false, std::slice::from_ref(&recorded)).await?;
    }
    if found.iter().any(|found| found.in_memory) {
        let stamps = Stamps::of(host, vm, run, &found).await;
        if stamps.are_known() && is_locked(&host.private.join(REPLICAS), vm) {
            host.unstarted.0.lock().insert(vm, Arrived { recorded, stamps });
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
    let is_unstarted = |arrived: &Arrived| {
        catalog.get(vm).is_ok_and(|known| known.domain.role == VmRole::FailedOver && known.run == arrived.stamps.run)
    };
    let arrived = host.unstarted.0.lock().remove(&vm).filter(is_unstarted);
    let Some(Arrived { recorded, stamps }) = arrived else { return replicas.start(vm).await };
    let is_off =
        host.virsh.run(ASK, &["domstate", &vm.to_string()]).await.is_ok_and(|state| state.trim() == "shut off");
    let paused = Armed::Paused(vm);
    if !is_off || !stamps.hold().await || host.guard.arm(&paused).is_err() {
        return replicas.start(vm).await;
    }
    let started = replicas.start_with(vm, &host.guard.awaited(&host.virsh), &["--paused"]).await;
    if started.is_ok()
        && let Err(refusal) = begin_in_memory(host, vm, recorded).await
    {
        tracing::warn!(%vm, %refusal, "cannot start change tracking; the VM's first replication cycle will read its raw disks in full");
    }
    guard::end(&host.virsh, &paused).await;
    host.guard.disarm(&paused);
    started
}

async fn begin_in_memory(host: &Arc<Host>, vm: VmId, recorded: Recorded) -> Result<(), Refusal> {
    let seen = host.query(vm).await?;
    let found = host.images(&seen.domain).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    let mut memory = Memory::look(&host.virsh, &seen.domain, &found, host.uses_monitor).await;
    memory.begin(&host.virsh, &recorded.checkpoint).await;
    // A VM that was started with its fallback XML is not paused, so writes may have been missed.
    if host.query(vm).await?.state != "paused (user)" {
        return Ok(());
    }
    let recorded = Recorded { in_memory: memory.begun(), ..recorded };
    Ok(host.write_marks(vm, seen.persistent, true, &[recorded]).await?)
}
