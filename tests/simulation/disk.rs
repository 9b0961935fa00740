//! A node's disk in memory, which outlives its agent.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use landfall_agent::node::files::storage::Storage;
use landfall_proto::Refusal;
use landfall_proto::id::NodeName;
use landfall_store::files::{Files, MemoryFiles};
use landfall_store::kv::Kv;
use landfall_store::memory_kv::MemoryKv;

/// The sync latency of a server SSD.
const SYNC: Duration = Duration::from_millis(1);

/// A simulated disk. Clones share it.
#[derive(Clone, Debug)]
pub struct SimDisk {
    kv: MemoryKv,
    files: MemoryFiles,
}

impl SimDisk {
    pub fn new() -> Self {
        let kv = MemoryKv::new();
        kv.set_latency(SYNC);
        Self { kv, files: MemoryFiles::new() }
    }

    /// Blocks all writes, or unblocks pending and future ones.
    pub fn hang(&self, hangs: bool) {
        self.kv.hang(hangs);
    }

    /// Sets the latency of each further sync.
    pub fn slow_down(&self, sync: Duration) {
        self.kv.set_latency(sync);
    }

    /// Returns a copy of the durable content.
    pub fn copy(&self) -> DiskCopy {
        DiskCopy(self.kv.durable())
    }

    /// Replaces the content with `copy`.
    pub fn put_back(&self, copy: DiskCopy) {
        self.kv.put_back(copy.0);
    }

    /// Fails the sync after the next `successes`, and then all writes until the power is cut.
    pub fn fail_sync_after(&self, successes: u64) {
        self.kv.fail_sync_after(successes);
    }

    /// Drops pending writes, except for a prefix whose length `draw` selects. Returns the numbers of pending and kept
    /// writes.
    pub fn cut_power(&self, draw: usize) -> (usize, usize) {
        let waited = self.kv.waiting();
        let kept = draw % (waited + 1);
        self.kv.cut_keeping(kept);
        (waited, kept)
    }
}

/// A snapshot of a disk.
pub struct DiskCopy(BTreeMap<Vec<u8>, Vec<u8>>);

impl Storage for SimDisk {
    fn has_store(&self, _folder: &Path) -> bool {
        !self.kv.durable().is_empty()
    }

    fn store(&self, _folder: &Path, _owner: &NodeName) -> Result<Arc<dyn Kv>, Refusal> {
        Ok(Arc::new(self.kv.clone()))
    }

    fn files(&self, _folder: &Path) -> Result<Arc<dyn Files>, Refusal> {
        Ok(Arc::new(self.files.clone()))
    }

    /// Deletes the files instead of archiving them, because no test reads the archive.
    fn set_aside(&self, folder: &Path, names: &[&str], aside: &str) -> Result<PathBuf, Refusal> {
        for name in names {
            self.files.remove(name).unwrap();
            // A sender's files are on the real file system.
            _ = std::fs::remove_dir_all(folder.join(name));
        }
        if names.contains(&"store") && self.has_store(folder) {
            self.kv.put_back(BTreeMap::new());
        }
        Ok(folder.join(aside))
    }
}
