//! Moves a disk's dirty bitmaps into QEMU's memory while it has internal snapshots, and back into the image afterwards.
//!
//! A moved bitmap keeps its name and contents, so a running VM needs no resync. A possibly incomplete bitmap is dropped
//! instead. Reverting to a snapshot starts a new QEMU without bitmaps, so every revert causes a resync.

use std::collections::BTreeSet;
use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use serde_json::{Value, json};

use super::checkpoints::remove_from_idle;
use super::marks::{OURS, Recorded, layers};
use super::memory::{Node, grain, merge, named_nodes, top_node};
use crate::libvirt::daemon::monitor;
use crate::libvirt::daemon::virsh::{Failure, Virsh};
use crate::libvirt::disks::image::DiskImage;
use crate::libvirt::domain::Domain;
use crate::libvirt::host::{DomainState, Host};
use crate::libvirt::reading::off::is_off;
use crate::libvirt::replicas::is_locked;
use crate::retired::REPLICAS;

/// The bytes per bit of a stored bitmap, the same as in bitmaps that libvirt creates.
const STORED_GRAIN: u64 = 65_536;

/// Returns true if the disk has misplaced bitmaps that can be moved or dropped now.
pub(in crate::libvirt) fn is_due(host: &Host, domain: &Domain, found: &DiskImage) -> bool {
    if !host.uses_monitor || !found.can_store() {
        return false;
    }
    let is_stored = !found.stored().is_empty();
    match domain.run {
        Some(_) => domain.marks.iter().any(|mark| is_misplaced(mark, found)) || (found.in_memory && is_stored),
        // An incomplete bitmap may be in use on another host. The images of a start-blocked VM must not change.
        None => {
            found.in_memory
                && is_stored
                && found.stored().iter().all(|(_, is_complete)| *is_complete)
                && !is_locked(&host.private.join(REPLICAS), domain.id)
        }
    }
}

fn is_misplaced(mark: &Recorded, found: &DiskImage) -> bool {
    let target = found.image.target.as_str();
    if found.tracked { mark.in_memory.contains(target) } else { mark.disks.contains_key(target) }
}

/// Moves or drops misplaced bitmaps, and returns true if any disk was due. The caller must hold the VM's lock.
pub(in crate::libvirt) async fn run(
    host: &Arc<Host>,
    seen: &DomainState,
    found: &[DiskImage],
) -> Result<bool, Refusal> {
    let vm = seen.domain.id;
    let due: Vec<&DiskImage> = found.iter().filter(|found| is_due(host, &seen.domain, found)).collect();
    if due.is_empty() {
        return Ok(false);
    }
    if seen.domain.run.is_none() {
        return remove_from_idle(host, due.iter().map(|found| found.image.clone()).collect()).await.map(|()| true);
    }
    // QEMU cannot change bitmaps in inactive images.
    if is_off(seen, found).await {
        return Ok(false);
    }
    let nodes = named_nodes(&host.virsh, vm).await?;
    let mut marks = seen.domain.marks.clone();
    for found in due {
        let Some(node) = top_node(&nodes, found) else { continue };
        // Below an external snapshot, an in-memory bitmap records the commit, and is complete again after the pivot.
        if found.tracked && node.bitmaps.iter().all(|bitmap| bitmap.persistent || !bitmap.name.starts_with(OURS)) {
            continue;
        }
        let moved = move_all(&host.virsh, vm, node, found, &marks).await?;
        marks.iter_mut().filter(|mark| is_misplaced(mark, found)).for_each(|mark| relabel(mark, found, &moved));
    }
    if marks != seen.domain.marks {
        host.write_marks(vm, seen.persistent, true, &marks).await?;
    }
    Ok(true)
}

/// Moves the misplaced bitmaps that fully cover one of `marks`, and removes the rest. Returns the moved names.
async fn move_all(
    virsh: &Virsh,
    vm: VmId,
    node: &Node,
    found: &DiskImage,
    marks: &[Recorded],
) -> Result<BTreeSet<String>, Failure> {
    let is_whole =
        |mark: &Recorded| is_misplaced(mark, found) && (found.tracked || mark.layers(found, false) == Some(1));
    let mut moved = BTreeSet::new();
    for bitmap in
        node.bitmaps.iter().filter(|bitmap| bitmap.name.starts_with(OURS) && bitmap.persistent != found.tracked)
    {
        let name = bitmap.name.as_str();
        if !bitmap.recording || !marks.iter().any(|mark| mark.checkpoint == name && is_whole(mark)) {
            monitor::together(virsh, vm, vec![removal(node, name)]).await?;
            continue;
        }
        // A transaction frees a name only when it commits, so go through a temporary bitmap.
        let passing = format!("{name}-passing");
        let fine = grain(found.image.bytes);
        let away = json!({ "node": node.name, "name": passing, "granularity": fine });
        monitor::together(virsh, vm, replacement(node, name, &passing, away)).await?;
        let granularity = if found.tracked { STORED_GRAIN } else { fine };
        let back = json!({ "node": node.name, "name": name, "granularity": granularity, "persistent": found.tracked });
        monitor::together(virsh, vm, replacement(node, &passing, name, back)).await?;
        moved.insert(bitmap.name.clone());
    }
    Ok(moved)
}

/// Returns the transaction actions that replace the bitmap `old` with a copy `new`, created with `options`.
fn replacement(node: &Node, old: &str, new: &str, options: Value) -> Vec<(&'static str, Value)> {
    vec![("block-dirty-bitmap-add", options), merge(&node.name, old, &node.name, new), removal(node, old)]
}

fn removal(node: &Node, name: &str) -> (&'static str, Value) {
    ("block-dirty-bitmap-remove", json!({ "node": node.name, "name": name }))
}

/// Records the new location of the disk's bitmap in `mark`, or removes the disk if its bitmap was not `moved`.
fn relabel(mark: &mut Recorded, found: &DiskImage, moved: &BTreeSet<String>) {
    let target = found.image.target.as_str();
    mark.disks.remove(target);
    mark.in_memory.remove(target);
    match moved.contains(&mark.checkpoint) {
        true if found.tracked => mark.disks.extend([layers(found)]),
        true => _ = mark.in_memory.insert(target.to_owned()),
        false => {}
    }
}
