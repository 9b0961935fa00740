//! Reads a replica host's hash files through their [hash log](super::hash_log). Performs blocking I/O.

use std::path::Path;

use landfall_proto::Refusal;
use landfall_proto::id::Root;

use super::digest::ExtentDigest;
use super::hash_log::{HashFile, HashLog, Patches};
use super::index::{HASH_BYTES, HashIndex, TABLE_OFFSET};
use super::tree::Hash;

impl HashIndex {
    /// Returns the index as of the content `root`, if the log at `log` leads there. Otherwise returns it unchanged.
    pub(crate) fn follow_log(self, log: &Path, file: HashFile, root: Root) -> Result<Self, Refusal> {
        let Some(stored) = self.root().filter(|stored| *stored != root && self.is_thin()) else { return Ok(self) };
        Ok(match HashLog::read(log)?.patches(file, stored, root) {
            Some(patches) => self.patched(patches, root),
            None => self,
        })
    }

    /// Adds to `patches` the block hashes of `change`.
    pub(crate) fn add_patches(&self, change: &ExtentDigest, patches: &mut Patches) {
        patches.0.extend(change.blocks.clone().map(|block| (self.node_offset(block), change.hash(block))));
    }

    /// Durably writes the patches from the log into the file of a block index, in the order of their offsets.
    pub(crate) fn write_back(&self) -> Result<(), Refusal> {
        let patches: Vec<(&u64, &Hash)> = self.patches().0.iter().collect();
        if patches.is_empty() {
            return Ok(());
        }
        let Some(mut stored) = Self::open_writable(self.path())? else { return Ok(()) };
        // A half-written index must not keep its old root, from which the log may also lead to other content.
        stored.set_root(None)?;
        stored.sync()?;
        for run in patches.chunk_by(|(previous, _), (next, _)| *previous + HASH_BYTES == **next) {
            let hashes: Vec<Hash> = run.iter().map(|(_, hash)| **hash).collect();
            stored.patch(run[0].0.saturating_sub(TABLE_OFFSET) / HASH_BYTES, &hashes)?;
        }
        stored.sync()?;
        stored.set_root(self.root())?;
        stored.sync()
    }
}
