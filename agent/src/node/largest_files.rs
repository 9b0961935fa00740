//! Probes the maximum file size of each of this node's storage locations, for replica placement.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_replica::image::room::largest_file;

use crate::node::Node;
use crate::node::blocking::blocking;
use crate::node::workers::Wake;

/// The probe is repeated because a storage location may be created or mounted later.
const INTERVAL: Duration = Duration::from_secs(60);

/// Keeps [`super::Handles::largest_files`] current.
pub fn start_worker(node: &Node) {
    node.start_worker("largest-files", Wake::every(INTERVAL), node, |node, by_device| Box::pin(probe(node, by_device)));
}

/// Probes each file system once, caching the result in `by_device`. A missing location is probed through its nearest
/// existing ancestor. An unwritable location is skipped, since it is reported separately.
async fn probe(node: &Node, by_device: &mut BTreeMap<u64, u64>) -> Result<(), Refusal> {
    let config = Arc::clone(&node.config);
    let largest_files = Arc::clone(&node.largest_files);
    let known = std::mem::take(by_device);
    let probing = blocking(move || {
        let mut found = BTreeMap::new();
        for storage in &config.storage {
            let Some(folder) = storage.path.ancestors().find(|folder| folder.exists()) else { continue };
            let Ok(device) = folder.metadata().map(|folder| folder.dev()) else { continue };
            let Some(largest) = known.get(&device).copied().or_else(|| largest_file(folder).ok()) else { continue };
            found.insert(device, largest);
            largest_files.lock().insert(storage.name.clone(), largest);
        }
        Ok(found)
    });
    *by_device = probing.await?;
    Ok(())
}
