//! Provides the leaf hashes of a point's disk, and rebuilds them from its data if they are lost or damaged.
//!
//! Rebuilt hashes get a file of their own, because other points may share the damaged file and its log. They are kept
//! only if the data has the disk's root hash. All functions perform blocking I/O.

use std::path::Path;
use std::time::Duration;

use landfall_proto::{Class, Code, Refusal};

use super::export::PinnedPoint;
use super::read_back::{BadLeaf, ReadProgress, compute_root, open_leaves, open_valid_leaves, with_rebuilt_leaves};
use crate::folder::manifest::DiskEntry;
use crate::image::durable;
use crate::image::index::leaves::{LeafWriter, PAGE_LEAVES};
use crate::image::index::{HashIndex, UNKNOWN};
use crate::image::source::pieces::Piece;
use crate::image::tree::{self, Hash};

/// How long a reader waits for another one's rebuild. That can take hours, and each retry would occupy a thread.
const REBUILD_WAIT: Duration = Duration::from_secs(10);

impl PinnedPoint {
    /// Opens the leaf hashes of `disk` without verifying them. Reads the whole disk if they are lost.
    pub(in crate::folder) fn leaf_hashes(&self, disk: &DiskEntry) -> Result<HashIndex, Refusal> {
        open_leaves(self.layout(), disk)
            .ok()
            .flatten()
            .map_or_else(|| self.rebuild_leaf_hashes(disk, &mut |_, _| Ok(())), Ok)
    }

    /// Opens leaf hashes that match the root hash of `disk`. Reads the whole disk if there are none.
    pub(in crate::folder) fn valid_leaf_hashes(&self, disk: &DiskEntry) -> Result<HashIndex, Refusal> {
        open_valid_leaves(self.layout(), disk).map_or_else(|| self.rebuild_leaf_hashes(disk, &mut |_, _| Ok(())), Ok)
    }

    /// Rebuilds the leaf hashes of `disk`. Success proves that its data is intact. Other rebuilds wait meanwhile.
    pub(in crate::folder) fn rebuild_leaf_hashes(
        &self,
        disk: &DiskEntry,
        progress: ReadProgress<'_>,
    ) -> Result<HashIndex, Refusal> {
        let Some(_guard) = self.shared().rebuild_lock.try_lock_for(REBUILD_WAIT) else {
            let message = "the replica's damaged block hashes are being rebuilt from its data";
            return Err(Refusal::new(Class::Failed, Code::ReplicaInUse.word(), message)
                .remedy("this can take a while for large disks; Landfall retries automatically"));
        };
        let rebuilt = with_rebuilt_leaves(disk);
        if let Some(leaves) = open_valid_leaves(self.layout(), &rebuilt) {
            return Ok(leaves);
        }
        let point = self.entry().sequence;
        tracing::warn!(vm = %self.vm(), point, disk = %disk.target, "rebuilding damaged block hashes from the disk's data");
        let path = self.layout().path(&rebuilt.leaves);
        self.write_leaf_hashes(disk, &path, progress)
            .inspect_err(|_| _ = durable::remove(&durable::temporary(&path)))?;
        open_valid_leaves(self.layout(), &rebuilt)
            .ok_or_else(|| self.damaged_error(disk, 0..disk.bytes, "the block hashes are lost"))
    }

    /// Hashes the data of `disk` into a new file at `path`. Fails unless the data has the disk's root hash.
    fn write_leaf_hashes(&self, disk: &DiskEntry, path: &Path, progress: ReadProgress<'_>) -> Result<(), Refusal> {
        let content = self.open_disk(disk)?;
        // With this file gone, the writer has no spare to recycle.
        durable::remove(path)?;
        let mut writer = LeafWriter::create(path, disk.bytes, path)?;
        let mut page: Vec<Hash> = Vec::new();
        let mut on_piece = |piece: &Piece<'_>, unreadable: Vec<BadLeaf>| -> Result<(), Refusal> {
            if let Some((range, why)) = unreadable.into_iter().next() {
                return Err(self.damaged_error(disk, range, &why));
            }
            for leaf in piece.leaves() {
                page.push(leaf.data.map_or(UNKNOWN, |data| tree::data_hash(disk.bytes, leaf.offset, data)));
                if page.len() as u64 == PAGE_LEAVES {
                    writer.write(&mut page)?;
                    page.clear();
                }
            }
            progress(piece.offset + piece.length, piece.data.map_or(0, |data| data.len() as u64))
        };
        if compute_root(&content, &mut on_piece)? != Some(disk.root.0) {
            let why = "the data does not match the disk's checksum, and the block hashes are lost";
            return Err(self.damaged_error(disk, 0..disk.bytes, why));
        }
        if !page.is_empty() {
            writer.write(&mut page)?;
        }
        writer.finish().map(drop)
    }
}
