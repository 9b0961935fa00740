//! Reports where each disk's image has come from: its backing chain, and the block copies that libvirt has announced.
//!
//! In a domain's XML, a block copy looks the same as another disk that was attached under the old name. Only libvirt's
//! events tell them apart.

use std::collections::BTreeMap;
use std::path::PathBuf;

use landfall_proto::id::VmId;
use parking_lot::Mutex;

use super::image;
use crate::disk_origin::DiskOrigin;
use crate::libvirt::catalog::Entry;
use crate::libvirt::domain::{Disk, Domain};

/// The number of block copies that are remembered for each VM. The agent looks within seconds.
const COPIES_MAX: usize = 128;

/// The target and the source image of each block copy of the running VMs, oldest first.
#[derive(Debug, Default)]
pub(in crate::libvirt) struct BlockCopies(Mutex<BTreeMap<VmId, Vec<(String, PathBuf)>>>);

impl BlockCopies {
    /// Handles an event of `domain`. A copy is recorded when it is ready, which is before the disk can switch to it.
    pub(in crate::libvirt) fn handle_event(&self, domain: &Domain, kind: &str, details: &str) {
        let starts_or_stops =
            kind == "lifecycle" && ["Started", "Stopped"].iter().any(|word| details.starts_with(word));
        if starts_or_stops || kind == "device-removed" {
            self.0.lock().remove(&domain.id);
        }
        let target = details.strip_prefix("Block Copy for ").and_then(|rest| rest.strip_suffix(" ready"));
        let disk = domain.disks.iter().find(|disk| kind == "block-job-2" && Some(disk.target.as_str()) == target);
        if let Some((disk, path)) = disk.and_then(|disk| Some((disk, image::path(disk).ok()?))) {
            let mut all = self.0.lock();
            let copies = all.entry(domain.id).or_default();
            copies.drain(..copies.len().saturating_sub(COPIES_MAX - 1));
            copies.push((disk.target.clone(), path));
        }
    }

    /// Forgets all copies, because a disk may have been replaced while no events arrived.
    pub(in crate::libvirt) fn forget_all(&self) {
        self.0.lock().clear();
    }

    /// Returns the origin of each disk of `entry` that has a path.
    pub(in crate::libvirt) fn origins(&self, entry: &Entry) -> Vec<DiskOrigin> {
        let copies = self.0.lock().get(&entry.domain.id).cloned().unwrap_or_default();
        let origin = |disk: &Disk| {
            let mut origin = DiskOrigin::new(disk.target.parse().ok()?, image::path(disk).ok()?);
            let inspected = entry.images.iter().flatten().find(|inspected| inspected.image.path == origin.path);
            let layers = inspected.into_iter().flat_map(|inspected| inspected.layers.iter().skip(1));
            origin.backing = layers.map(|layer| layer.path.clone()).collect();
            let own_copies = copies.iter().filter(|(target, _)| *target == disk.target);
            origin.copied_from = own_copies.map(|(_, path)| path.clone()).collect();
            Some(origin)
        };
        entry.domain.disks.iter().filter_map(origin).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_path_of_libvirt_block_copy_is_remembered_until_disk_removal_or_vm_stop() {
        let disk = "<disk type='file'><source file='/old'/><target dev='vdb'/></disk>";
        let xml = format!("<domain><uuid>{}</uuid><devices>{disk}</devices></domain>", uuid::Uuid::from_u128(7));
        let domain = Domain::parse(&xml).unwrap();
        for (kind, details) in [("device-removed", "virtio-disk1"), ("lifecycle", "Stopped Destroyed")] {
            let copies = BlockCopies::default();
            copies.handle_event(&domain, "block-job-2", "Block Commit for vdb ready");
            copies.handle_event(&domain, "block-job-2", "Block Copy for vdb ready");
            copies.handle_event(&domain, "lifecycle", "Resumed Unpaused");
            assert_eq!(copies.0.lock()[&domain.id], [("vdb".to_owned(), PathBuf::from("/old"))]);
            copies.handle_event(&domain, kind, details);
            assert!(copies.0.lock().is_empty());
        }
    }
}
