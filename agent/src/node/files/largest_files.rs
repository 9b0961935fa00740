//! Probes the maximum file size of each of this node's storage locations, for replica placement.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_replica::image::room::largest_file;

use crate::node::Node;
use crate::node::workers::Wake;
use crate::node::workers::blocking::blocking;

/// The probe is repeated because a storage location may be created or mounted later.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);

/// Keeps [`crate::node::Handles::file_size_limits`] current.
pub fn start_worker(node: &Node) {
    node.start_worker("largest-files", Wake::every(PROBE_INTERVAL), node, |node, by_device| {
        Box::pin(probe_limits(node, by_device))
    });
}

/// Probes each file system once, caching the result in `by_device`. A missing location is probed through its nearest
/// existing ancestor. An unwritable location is skipped, since it is reported separately.
async fn probe_limits(node: &Node, by_device: &mut BTreeMap<u64, u64>) -> Result<(), Refusal> {
    let config = Arc::clone(&node.config);
    let largest_files = Arc::clone(&node.file_size_limits);
    let cached = std::mem::take(by_device);
    let task = blocking(move || {
        let mut limits = BTreeMap::new();
        for storage in &config.storage {
            let Some(folder) = storage.path.ancestors().find(|folder| folder.exists()) else { continue };
            let Ok(device) = folder.metadata().map(|folder| folder.dev()) else { continue };
            let Some(largest) = cached.get(&device).copied().or_else(|| largest_file(folder).ok()) else { continue };
            limits.insert(device, largest);
            largest_files.lock().insert(storage.name.clone(), largest);
        }
        Ok(limits)
    });
    *by_device = task.await?;
    Ok(())
}
