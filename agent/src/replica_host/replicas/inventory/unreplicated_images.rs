//! Records the images that a VM left on this node and that no recovery point contains, such as excluded disks.
//!
//! These images are the only copy of their data, so they are never reported as stale.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_replica::image::durable::{self, fault};

fn list_path(data_dir: &Path, vm: VmId) -> PathBuf {
    data_dir.join("unsent").join(vm.to_string())
}

/// Returns the recorded paths of the unreplicated images of `vm`. Performs blocking I/O.
pub fn read(data_dir: &Path, vm: VmId) -> BTreeSet<PathBuf> {
    serde_json::from_slice(&fs::read(list_path(data_dir, vm)).unwrap_or_default()).unwrap_or_default()
}

/// Replaces the recorded paths of the unreplicated images of `vm`. Performs blocking I/O.
pub fn write(data_dir: &Path, vm: VmId, paths: &BTreeSet<PathBuf>) -> Result<(), Refusal> {
    let file = list_path(data_dir, vm);
    if paths.is_empty() {
        return durable::remove(&file);
    }
    let failed = |error| fault("write", &file, &error);
    fs::create_dir_all(durable::folder_of(&file)).map_err(failed)?;
    durable::replace(&file, &serde_json::to_vec(paths).map_err(|error| failed(error.into()))?)
}
