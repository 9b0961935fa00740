//! Dirty bitmaps in QEMU's memory, for disks whose images cannot or must not store them.
//!
//! A bitmap is created before its point-in-time view and never disabled, so it covers a superset of the later writes.
//! It belongs to the disk's top block node. A stop, migration or block copy destroys it, and the disk is then resynced.

use std::collections::{BTreeMap, BTreeSet};

use landfall_proto::id::VmId;
use roxmltree::Document;
use serde::Deserialize;
use serde_json::{Value, json};

use super::marks::{BITMAP_PREFIX, MarkRecord};
use crate::libvirt::daemon::monitor;
use crate::libvirt::daemon::virsh::{ASK, Failure, Trouble, Virsh};
use crate::libvirt::disks::image::DiskImage;
use crate::libvirt::domain::Domain;

/// The bytes per bitmap bit, for disks of up to 1 TiB.
const MIN_GRANULARITY: u64 = 4096;
/// The maximum number of bits in a bitmap, which then takes 32 MiB.
const MAX_BITMAP_BITS: u64 = 1 << 28;

/// The name prefix of the block nodes and jobs that track writes during a shutdown. The disk's target follows.
pub(super) const WITNESS_PREFIX: &str = "lf-last-";

/// A node in QEMU's block graph.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct BlockNode {
    #[serde(rename = "node-name")]
    pub name: String,
    #[serde(rename = "dirty-bitmaps", default)]
    pub bitmaps: Vec<Bitmap>,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct Bitmap {
    #[serde(default)]
    pub name: String,
    /// The number of dirty bytes.
    count: u64,
    pub recording: bool,
    pub persistent: bool,
}

/// The state of a VM's in-memory bitmaps when a point-in-time view was opened.
#[derive(Debug)]
pub(in crate::libvirt) struct MemoryBitmaps {
    vm: VmId,
    nodes: Vec<BlockNode>,
    /// The top node name and the size of each disk that is tracked in memory.
    disks: BTreeMap<String, (String, u64)>,
    /// The name of the bitmaps created for this view, if any.
    new_bitmap: Option<String>,
}

impl MemoryBitmaps {
    /// Queries QEMU if the VM has or had disks tracked in memory. If the query fails, no disk counts as tracked.
    pub(in crate::libvirt) async fn query(
        virsh: &Virsh,
        domain: &Domain,
        disk_images: &[DiskImage],
        uses_monitor: bool,
    ) -> Self {
        let had_bitmaps = uses_monitor && domain.marks.iter().any(|mark| !mark.in_memory.is_empty());
        let mut nodes = Vec::new();
        if had_bitmaps || disk_images.iter().any(|disk| disk.in_memory) {
            match query_block_nodes(virsh, domain.id).await {
                Ok(block_nodes) => nodes = block_nodes,
                Err(failure) => {
                    tracing::warn!(vm = %domain.name, %failure, "cannot query the dirty bitmaps of the VM's raw disks")
                }
            }
        }
        // Such nodes remain only if a service was killed together with its guard process.
        if nodes.iter().any(|node| node.name.starts_with(WITNESS_PREFIX)) {
            drop(cancel_witness_jobs(virsh, domain.id).await);
        }
        let node_entry = |disk: &DiskImage| {
            Some((disk.image.target.to_string(), (top_node(&nodes, disk)?.name.clone(), disk.image.bytes)))
        };
        let disks = disk_images.iter().filter(|disk| disk.in_memory).filter_map(node_entry).collect();
        Self { vm: domain.id, nodes, disks, new_bitmap: None }
    }

    /// Returns an upper bound on the bytes written to `disk` since the mark, or `None` if no bitmap covers that time.
    pub(in crate::libvirt) fn dirty_bytes(&self, disk: &str, since: &MarkRecord) -> Option<u64> {
        let (top, _) = self.disks.get(disk).filter(|_| since.in_memory.contains(disk))?;
        let bitmaps = self.nodes.iter().filter(|node| node.name == *top).flat_map(|node| &node.bitmaps);
        let covers = |bitmap: &&Bitmap| bitmap.name == since.checkpoint && bitmap.recording && !bitmap.persistent;
        bitmaps.filter(covers).map(|bitmap| bitmap.count).next()
    }

    /// Creates the bitmap `name` on each disk. On failure, this view is still valid, but the next cycle resyncs.
    pub(in crate::libvirt) async fn create_bitmaps(&mut self, virsh: &Virsh, name: &str) {
        let add = |(top, bytes): &(String, u64)| {
            ("block-dirty-bitmap-add", json!({ "node": top, "name": name, "granularity": bitmap_granularity(*bytes) }))
        };
        match monitor::run_transaction(virsh, self.vm, self.disks.values().map(add).collect()).await {
            Ok(()) => self.new_bitmap = Some(name.to_owned()),
            Err(failure) => {
                tracing::warn!(vm = %self.vm, %failure, "cannot create dirty bitmaps for the VM's raw disks; the next cycle will resync them")
            }
        }
    }

    /// Returns true if any disk is tracked in memory.
    pub(in crate::libvirt) fn is_used(&self) -> bool {
        !self.disks.is_empty()
    }

    /// Returns the disks for which a new bitmap was created.
    pub(in crate::libvirt) fn tracked_disks(&self) -> BTreeSet<String> {
        self.new_bitmap.iter().flat_map(|_| self.disks.keys().cloned()).collect()
    }

    /// Adds a second NBD export for each disk to the open backup job, with a copy of the bitmap of `since` named
    /// `copy_name`. Returns the export names by disk. The copies and exports are removed with the job.
    pub(in crate::libvirt) async fn export(
        &self,
        virsh: &Virsh,
        since: &MarkRecord,
        copy_name: &str,
    ) -> Result<BTreeMap<String, String>, Failure> {
        let mut exports = BTreeMap::new();
        if self.disks.keys().all(|disk| self.dirty_bytes(disk, since).is_none()) {
            return Ok(exports);
        }
        for (disk, scratch) in scratch_nodes(virsh, self.vm).await? {
            let Some((top, bytes)) = self.disks.get(&disk).filter(|_| self.dirty_bytes(&disk, since).is_some()) else {
                continue;
            };
            let add = json!({ "node": scratch, "name": copy_name, "granularity": bitmap_granularity(*bytes), "disabled": true });
            let copy = vec![("block-dirty-bitmap-add", add), merge_action(top, &since.checkpoint, &scratch, copy_name)];
            monitor::run_transaction(virsh, self.vm, copy).await?;
            let name = format!("{BITMAP_PREFIX}{disk}");
            let export =
                json!({ "type": "nbd", "id": name, "name": name, "node-name": scratch, "bitmaps": [copy_name] });
            monitor::run(virsh, self.vm, "block-export-add", export).await?;
            exports.insert(disk, name);
        }
        Ok(exports)
    }

    /// Starts the jobs that track writes to `disks` during a shutdown, each in a *witness* image (see `last_writes`).
    /// Merges the bitmaps of `marks` into each witness's bitmap `name`.
    pub(super) async fn start_witness_jobs(
        &self,
        virsh: &Virsh,
        disks: impl Iterator<Item = &String>,
        marks: &[MarkRecord],
        name: &str,
    ) -> Result<(), Failure> {
        let mut actions = Vec::new();
        for (disk, (top, _)) in disks.filter_map(|disk| self.disks.get_key_value(disk)) {
            let witness = format!("{WITNESS_PREFIX}{disk}");
            actions.push((
                "blockdev-backup",
                json!({ "job-id": witness, "device": top, "target": witness, "sync": "none" }),
            ));
            actions.extend(marks.iter().map(|mark| merge_action(top, &mark.checkpoint, &witness, name)));
        }
        monitor::run_transaction(virsh, self.vm, actions).await
    }

    /// Returns the node and name of each in-memory Landfall bitmap that no mark in `kept` refers to.
    pub(in crate::libvirt) fn stale_bitmaps(&self, kept: &[MarkRecord]) -> Vec<(&str, &str)> {
        let existing = self.nodes.iter().flat_map(|node| {
            let ours =
                node.bitmaps.iter().filter(|bitmap| !bitmap.persistent && bitmap.name.starts_with(BITMAP_PREFIX));
            ours.map(|bitmap| (node.name.as_str(), bitmap.name.as_str()))
        });
        let created = self
            .new_bitmap
            .iter()
            .flat_map(|name| self.disks.values().map(move |(top, _)| (top.as_str(), name.as_str())));
        existing.chain(created).filter(|(_, name)| kept.iter().all(|kept| kept.checkpoint != *name)).collect()
    }

    /// Removes the stale bitmaps, and returns true on success. Otherwise the next cycle retries.
    pub(in crate::libvirt) async fn remove_stale(&self, virsh: &Virsh, kept: &[MarkRecord]) -> bool {
        let stale = self.stale_bitmaps(kept).into_iter();
        let removals: Vec<_> =
            stale.map(|(node, name)| ("block-dirty-bitmap-remove", json!({ "node": node, "name": name }))).collect();
        removals.is_empty() || monitor::run_transaction(virsh, self.vm, removals).await.is_ok()
    }
}

/// Removes the in-memory bitmaps `name` of `vm`, unless a mark refers to them. Returns only retryable errors.
pub(in crate::libvirt) async fn remove_unmarked_bitmaps(virsh: &Virsh, vm: VmId, name: &str) -> Result<(), Failure> {
    let removed = async {
        let xml = virsh.run(ASK, &["dumpxml", &vm.to_string()]).await?;
        if Domain::parse(&xml).is_ok_and(|domain| domain.marks.iter().any(|mark| mark.checkpoint == name)) {
            return Ok(());
        }
        for node in query_block_nodes(virsh, vm).await? {
            if node.bitmaps.iter().any(|bitmap| bitmap.name == name && !bitmap.persistent) {
                monitor::run(virsh, vm, "block-dirty-bitmap-remove", json!({ "node": node.name, "name": name }))
                    .await?;
            }
        }
        Ok(())
    };
    match removed.await {
        Err(failure @ Failure { trouble: Trouble::NoDaemon | Trouble::Silent, .. }) => Err(failure),
        _ => Ok(()),
    }
}

/// Cancels the jobs that track writes during the shutdown of `vm`. Returns only retryable errors.
pub(in crate::libvirt) async fn cancel_witness_jobs(virsh: &Virsh, vm: VmId) -> Result<(), Failure> {
    let cancellation = async {
        for node in query_block_nodes(virsh, vm).await?.into_iter().filter(|node| node.name.starts_with(WITNESS_PREFIX))
        {
            // Remove the bitmap first, or QEMU would save it as complete while the guest keeps writing.
            let bitmap = json!({ "node": node.name, "name": super::last_writes::WITNESS_BITMAP });
            if let Err(failure @ Failure { trouble: Trouble::NoDaemon | Trouble::Silent, .. }) =
                monitor::run(virsh, vm, "block-dirty-bitmap-remove", bitmap).await
            {
                return Err(failure);
            }
            drop(monitor::run(virsh, vm, "job-cancel", json!({ "id": node.name })).await);
            monitor::run(virsh, vm, "blockdev-del", json!({ "node-name": node.name })).await?;
        }
        Ok(())
    };
    match cancellation.await {
        Err(Failure { trouble: Trouble::NoDomain | Trouble::NotRunning, .. }) => Ok(()),
        cancellation => cancellation,
    }
}

/// Returns the block node that the guest writes to.
pub(super) fn top_node<'a>(nodes: &'a [BlockNode], disk: &DiskImage) -> Option<&'a BlockNode> {
    // Since 10.0, libvirt omits the format node of raw disks.
    let names = ["format", "storage"].map(|part| format!("libvirt-{}-{part}", disk.index.unwrap_or_default()));
    names.iter().find_map(|name| nodes.iter().find(|node| node.name == *name))
}

pub(super) fn merge_action(node: &str, bitmap: &str, into_node: &str, into: &str) -> (&'static str, Value) {
    let from = json!({ "node": node, "name": bitmap });
    ("block-dirty-bitmap-merge", json!({ "node": into_node, "target": into, "bitmaps": [from] }))
}

pub(super) fn bitmap_granularity(bytes: u64) -> u64 {
    bytes.div_ceil(MAX_BITMAP_BITS).next_power_of_two().max(MIN_GRANULARITY)
}

pub(super) async fn query_block_nodes(virsh: &Virsh, vm: VmId) -> Result<Vec<BlockNode>, Failure> {
    let nodes = monitor::run(virsh, vm, "query-named-block-nodes", json!({ "flat": true })).await?;
    serde_json::from_value(nodes).map_err(|error| Failure { trouble: Trouble::Other, said: error.to_string() })
}

/// Returns the scratch node of each disk in the open backup job. That node presents the disk as of the job's start.
async fn scratch_nodes(virsh: &Virsh, vm: VmId) -> Result<BTreeMap<String, String>, Failure> {
    let xml = virsh.run(ASK, &["backup-dumpxml", &vm.to_string()]).await?;
    let job = Document::parse(&xml).map_err(|error| Failure { trouble: Trouble::Other, said: error.to_string() })?;
    let disks = job.descendants().filter(|node| node.has_tag_name("disk") && node.attribute("backup") == Some("yes"));
    let node_names = disks
        .map(|disk| Some((disk.attribute("name")?.to_owned(), format!("libvirt-{}-format", disk.attribute("index")?))));
    let no_index_error =
        || Failure { trouble: Trouble::Other, said: "libvirt's backup XML has no index for a scratch file".to_owned() };
    node_names.collect::<Option<_>>().ok_or_else(no_index_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bitmap_granularity_grows_to_keep_bitmap_within_32_mib() {
        assert_eq!(
            [1 << 20, 1 << 40, (1 << 40) + 512, 64 << 40].map(bitmap_granularity),
            [4096, 4096, 8192, 256 << 10]
        );
    }
}
