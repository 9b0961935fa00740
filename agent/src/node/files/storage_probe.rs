//! Finds the limits of this node's storage locations: the largest file, missing features, and other hosts' use.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::StorageName;
use landfall_proto::refusal::quoted;
use landfall_replica::image::file_system::probe::{largest_file, missing_features};
use landfall_replica::image::space::{self, FileSystem};
use parking_lot::Mutex;

use crate::decide::replica_host::storage_limits::{OtherWriter, StorageLimits};
use crate::node::Node;
use crate::node::workers::Wake;
use crate::node::workers::blocking::blocking;

/// How often each location is looked at. It may be mounted later, and another host may begin to use it.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The file in which each agent that uses a location writes its name, unless it finds that there.
const USER_FILE: &str = ".landfall-host";

/// The results of probing this node's storage locations.
#[derive(Clone, Debug, Default)]
pub struct ProbedStorage(Arc<Mutex<BTreeMap<StorageName, Location>>>);

#[derive(Clone, Debug, Default)]
struct Location {
    /// The file system whose features are known, and its maximum file size.
    probed: Option<(FileSystem, u64)>,
    limits: StorageLimits,
    other_writer: OtherWriter,
}

impl ProbedStorage {
    /// Returns the limits of `storage`. It has none until it has been probed.
    pub fn limits_of(&self, storage: &StorageName) -> StorageLimits {
        self.0.lock().get(storage).map(|location| location.limits.clone()).unwrap_or_default()
    }

    /// Returns the limits of the locations that have any.
    pub fn limits(&self) -> BTreeMap<StorageName, StorageLimits> {
        let locations = self.0.lock();
        let limited = locations.iter().filter(|(_, location)| !location.limits.is_empty());
        limited.map(|(name, location)| (name.clone(), location.limits.clone())).collect()
    }

    /// Returns the maximum file size at each location.
    pub fn largest_files(&self) -> BTreeMap<StorageName, u64> {
        self.0.lock().iter().filter_map(|(name, location)| Some((name.clone(), location.probed?.1))).collect()
    }
}

/// Keeps [`crate::node::Handles::probed_storage`] current.
pub fn start_worker(node: &Node) {
    node.start_worker("storage-probe", Wake::every(PROBE_INTERVAL), node, |node, ()| Box::pin(probe_all(node)));
}

async fn probe_all(node: &Node) -> Result<(), Refusal> {
    let Some(own_name) = node.state().cap().map(|site| format!("{} of {site}", node.name)) else { return Ok(()) };
    let (config, ProbedStorage(locations)) = (Arc::clone(&node.config), node.probed_storage.clone());
    let probe = move || {
        for storage in &config.storage {
            let mut location = locations.lock().get(&storage.name).cloned().unwrap_or_default();
            location.limits.path = storage.path.display().to_string();
            // The VM service reports a location that is missing or unwritable.
            _ = location.probe_once(&storage.path);
            _ = location.check_other_writer(&storage.path, &own_name);
            locations.lock().insert(storage.name.clone(), location);
        }
        Ok(())
    };
    blocking(probe).await
}

impl Location {
    /// Probes the file system of `path`, unless that has been done. Performs blocking I/O.
    fn probe_once(&mut self, path: &Path) -> Result<(), Refusal> {
        let file_system = space::balance(path)?.file_system;
        if self.probed.is_none_or(|(probed, _)| probed != file_system) {
            self.limits.missing = missing_features(path)?;
            self.probed = Some((file_system, largest_file(path)?));
        }
        Ok(())
    }

    /// Puts `own_name` into the location's user file, and notes whose name was there. Performs blocking I/O.
    fn check_other_writer(&mut self, path: &Path, own_name: &str) -> io::Result<()> {
        let file = path.join(USER_FILE);
        let found = match fs::read(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            content => String::from_utf8_lossy(&content?).into_owned(),
        };
        let is_other = !found.is_empty() && found != own_name;
        let written = if found == own_name { Ok(()) } else { fs::write(&file, own_name) };
        // A name that cannot be replaced, as on a read-only disk, says nothing about the present.
        self.limits.shared_with = self.other_writer.observe((is_other && written.is_ok()).then(|| quoted(&found)));
        written
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_counts_as_shared_only_while_another_host_keeps_using_it() {
        let folder = tempfile::tempdir().unwrap();
        let (mut first, mut second) = (Location::default(), Location::default());
        let look = |location: &mut Location, name: &str| {
            location.check_other_writer(folder.path(), name).unwrap();
            location.limits.shared_with.clone()
        };
        assert_eq!(look(&mut first, "r1"), None);
        assert!((0..20).all(|_| look(&mut second, "r2").is_none()), "a disk that has moved is not shared");
        let rounds: Vec<_> = (0..3).map(|_| [look(&mut first, "r1"), look(&mut second, "r2")]).collect();
        assert_eq!(rounds[2], [Some("'r2'".to_owned()), Some("'r1'".to_owned())]);
        assert_eq!((0..20).map(|_| look(&mut second, "r2")).last(), Some(None));
    }
}
