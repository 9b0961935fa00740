//! Moves a disk's dirty bitmaps into QEMU's memory while it has internal snapshots, and back into the image afterwards.
//! Also moves those that a front has from an earlier version, or from a host without the QEMU monitor.
//!
//! A moved bitmap keeps its name and contents, so a running VM needs no resync. A possibly incomplete bitmap is dropped
//! instead. Reverting to a snapshot starts a new QEMU without bitmaps, so every revert causes a resync.

use std::collections::BTreeSet;
use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use serde_json::{Value, json};

use super::checkpoints::remove_offline_bitmaps;
use super::marks::{BITMAP_PREFIX, MarkRecord, layers};
use super::memory::{BlockNode, bitmap_granularity, merge_action, query_block_nodes, top_node};
use crate::libvirt::capture::stopped_vm::is_off;
use crate::libvirt::daemon::monitor;
use crate::libvirt::daemon::virsh::{Failure, Virsh};
use crate::libvirt::disks::image::DiskImage;
use crate::libvirt::domain::Domain;
use crate::libvirt::host::{DomainState, Host};
use crate::libvirt::replicas::is_locked;
use crate::retired::REPLICAS_FOLDER;

/// The bytes per bit of a stored bitmap, the same as in bitmaps that libvirt creates.
const STORED_GRANULARITY: u64 = 65_536;

/// Returns true if the disk has *misplaced* bitmaps that can be moved or dropped now: bitmaps that are in the image but
/// belong in QEMU's memory, or the reverse.
pub(in crate::libvirt) fn is_due(host: &Host, domain: &Domain, disk: &DiskImage) -> bool {
    if !host.uses_monitor || !disk.can_store_bitmaps() {
        return false;
    }
    let is_stored = !disk.stored_bitmaps().is_empty();
    match domain.run {
        Some(_) => domain.marks.iter().any(|mark| is_misplaced(mark, disk)) || (disk.in_memory && is_stored),
        // An incomplete bitmap may be in use on another host. The images of a start-blocked VM must not change.
        None => {
            disk.in_memory
                && disk.snapshots > 0
                && is_stored
                && disk.stored_bitmaps().iter().all(|(_, is_complete)| *is_complete)
                && !is_locked(&host.private_dir.join(REPLICAS_FOLDER), domain.id)
        }
    }
}

fn is_misplaced(mark: &MarkRecord, disk: &DiskImage) -> bool {
    let target = disk.image.target.as_str();
    if disk.tracked { mark.in_memory.contains(target) } else { mark.disks.contains_key(target) }
}

/// Moves or drops misplaced bitmaps, and returns true if any disk had some. The caller must hold the VM's lock.
pub(in crate::libvirt) async fn relocate_bitmaps(
    host: &Arc<Host>,
    vm_state: &DomainState,
    disks: &[DiskImage],
) -> Result<bool, Refusal> {
    let vm = vm_state.domain.id;
    let due_disks: Vec<&DiskImage> = disks.iter().filter(|disk| is_due(host, &vm_state.domain, disk)).collect();
    if due_disks.is_empty() {
        return Ok(false);
    }
    if vm_state.domain.run.is_none() {
        return remove_offline_bitmaps(host, due_disks.iter().map(|disk| disk.image.clone()).collect())
            .await
            .map(|()| true);
    }
    // QEMU cannot change bitmaps in inactive images.
    if is_off(vm_state, disks).await {
        return Ok(false);
    }
    let nodes = query_block_nodes(&host.virsh, vm).await?;
    let mut marks = vm_state.domain.marks.clone();
    for disk in due_disks {
        let Some(node) = top_node(&nodes, disk) else { continue };
        // After an external snapshot, the in-memory bitmap is on the backing file's node. Leave it: it records the
        // writes of a later block commit, and is complete again after the pivot.
        if disk.tracked
            && node.bitmaps.iter().all(|bitmap| bitmap.persistent || !bitmap.name.starts_with(BITMAP_PREFIX))
        {
            continue;
        }
        let moved = move_node_bitmaps(&host.virsh, vm, node, disk, &marks).await?;
        marks.iter_mut().filter(|mark| is_misplaced(mark, disk)).for_each(|mark| update_mark(mark, disk, &moved));
    }
    if marks != vm_state.domain.marks {
        host.write_marks(vm, vm_state.persistent, true, &marks).await?;
    }
    Ok(true)
}

/// Moves the misplaced bitmaps that fully cover one of `marks`, and removes the rest. Returns the moved names.
async fn move_node_bitmaps(
    virsh: &Virsh,
    vm: VmId,
    node: &BlockNode,
    disk: &DiskImage,
    marks: &[MarkRecord],
) -> Result<BTreeSet<String>, Failure> {
    let is_complete =
        |mark: &MarkRecord| is_misplaced(mark, disk) && (disk.tracked || mark.layers(disk, false) == Some(1));
    let mut moved = BTreeSet::new();
    for bitmap in
        node.bitmaps.iter().filter(|bitmap| bitmap.name.starts_with(BITMAP_PREFIX) && bitmap.persistent != disk.tracked)
    {
        let name = bitmap.name.as_str();
        if !bitmap.recording || !marks.iter().any(|mark| mark.checkpoint == name && is_complete(mark)) {
            monitor::run_transaction(virsh, vm, vec![remove_action(node, name)]).await?;
            continue;
        }
        // A transaction frees a name only when it commits, so go through a temporary bitmap.
        let temp_name = format!("{name}-passing");
        let memory_granularity = bitmap_granularity(disk.image.bytes);
        let temp_options = json!({ "node": node.name, "name": temp_name, "granularity": memory_granularity });
        monitor::run_transaction(virsh, vm, replace_actions(node, name, &temp_name, temp_options)).await?;
        let granularity = if disk.tracked { STORED_GRANULARITY } else { memory_granularity };
        let final_options =
            json!({ "node": node.name, "name": name, "granularity": granularity, "persistent": disk.tracked });
        monitor::run_transaction(virsh, vm, replace_actions(node, &temp_name, name, final_options)).await?;
        moved.insert(bitmap.name.clone());
    }
    Ok(moved)
}

/// Returns the transaction actions that replace the bitmap `old` with a copy `new`, created with `options`.
fn replace_actions(node: &BlockNode, old: &str, new: &str, options: Value) -> Vec<(&'static str, Value)> {
    vec![("block-dirty-bitmap-add", options), merge_action(&node.name, old, &node.name, new), remove_action(node, old)]
}

fn remove_action(node: &BlockNode, name: &str) -> (&'static str, Value) {
    ("block-dirty-bitmap-remove", json!({ "node": node.name, "name": name }))
}

/// Records the new location of the disk's bitmap in `mark`, or removes the disk if its bitmap was not `moved`.
fn update_mark(mark: &mut MarkRecord, disk: &DiskImage, moved: &BTreeSet<String>) {
    let target = disk.image.target.as_str();
    mark.disks.remove(target);
    mark.in_memory.remove(target);
    match moved.contains(&mark.checkpoint) {
        true if disk.tracked => mark.disks.extend([layers(disk)]),
        true => _ = mark.in_memory.insert(target.to_owned()),
        false => {}
    }
}
