//! Converts a sender's hash index from an older format: one without a region table, which cannot be updated, or the
//! block index of versions before 0.5.0.

use landfall_proto::Refusal;
use landfall_proto::id::DiskTarget;

use crate::image::index_folder::LOG_SUFFIX;
use crate::image::{HashIndex, IndexFolder, durable};

impl IndexFolder {
    /// Rewrites a block `index` of `target` in this folder's form, without reading the disk. Discards pending redo
    /// logs, and deletes the index if it turns out to be damaged.
    pub fn convert(&self, target: &DiskTarget, index: &HashIndex) -> Result<(), Refusal> {
        let mut writer = self.begin(target, index.disk_bytes())?;
        let written = writer.push_index(index).and_then(|()| writer.finish());
        let root = written.inspect_err(|_| _ = durable::remove(&durable::temporary(&self.fuzzy_path(target))))?;
        // Redo logs refer to file offsets, which the conversion invalidates.
        self.remove_where(|name| {
            name.ends_with(LOG_SUFFIX) && name.rsplit_once('-').is_some_and(|(disk, _)| disk == target.as_str())
        })?;
        durable::sync_folder(&self.folder)?;
        match index.root() == Some(root) {
            true => self.keep(target, &root),
            false => durable::remove(&self.fuzzy_path(target)).and_then(|()| durable::remove(index.path())),
        }
    }
}
