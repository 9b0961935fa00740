//! Released methods of hash indexes that the sender no longer calls, because it updates an index through a redo log.

use std::ops::Range;

use landfall_proto::Refusal;
use landfall_proto::id::DiskTarget;

use crate::image::durable::fault;
use crate::image::index::{BUFFER_BYTES, UNKNOWN};
use crate::image::index_folder::INDEX_SUFFIX;
use crate::image::{BLOCK_BYTES, Hash, HashIndex, IndexFolder};

impl HashIndex {
    /// Marks the byte `range` as unknown, so that the next scan reports it as changed.
    pub fn forget(&mut self, range: &Range<u64>) -> Result<(), Refusal> {
        let (mut block, end) =
            (range.start / self.node_bytes(), range.end.div_ceil(self.node_bytes()).min(self.count()));
        while block < end {
            let count = (end - block).min((BUFFER_BYTES / size_of::<Hash>()) as u64);
            self.patch(block, &vec![UNKNOWN; count as usize])?;
            block += count;
        }
        Ok(())
    }
}

impl IndexFolder {
    /// Returns any block index of `target` for a disk of `disk_bytes`, regardless of its root.
    pub fn any(&self, target: &DiskTarget, disk_bytes: u64) -> Result<Option<HashIndex>, Refusal> {
        let list_error = |error| fault("list", &self.folder, &error);
        let prefix = format!("{target}-");
        for entry in std::fs::read_dir(&self.folder).map_err(list_error)? {
            let path = entry.map_err(list_error)?.path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            if !name.starts_with(&prefix) || !name.ends_with(INDEX_SUFFIX) {
                continue;
            }
            let fits = |index: &HashIndex| index.disk_bytes() == disk_bytes && index.node_bytes() == BLOCK_BYTES;
            if let Some(index) = HashIndex::open(&path)?.filter(fits) {
                return Ok(Some(index));
            }
        }
        Ok(None)
    }
}
