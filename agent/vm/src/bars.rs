//! The files with which the `libvirt` service blocks the start of a VM. Other processes read them without the service.

use std::path::{Path, PathBuf};
use std::{fs, io};

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_replica::image::durable::fault;

use crate::retired::REPLICAS_FOLDER;
use crate::vm_path::owner::PRIVATE_FOLDER;

/// The error message of the hook that blocks starts, which also identifies its rejections.
pub const BLOCKED_MESSAGE: &str = "another site has the right to run this VM";
/// The directory of start block files, within the replica directory.
pub(crate) const LOCKS_DIR: &str = "locked";

/// Returns the remedy for a start of `vm` that is blocked.
pub fn locked_remedy(vm: VmId) -> String {
    format!("the VM may be running at the other site; see `landfall failover status {vm}`")
}

pub(crate) fn locks_folder(vm_path: &Path) -> PathBuf {
    vm_path.join(PRIVATE_FOLDER).join(REPLICAS_FOLDER).join(LOCKS_DIR)
}

/// Returns true if the service at `vm_path` blocks the start of `vm`, or reserves its images. Performs blocking I/O.
pub fn has_bar(vm_path: &Path, vm: VmId) -> Result<bool, Refusal> {
    let folder = locks_folder(vm_path);
    let prefix = vm.to_string();
    match fs::read_dir(&folder) {
        Ok(files) => Ok(files.flatten().any(|file| file.file_name().to_string_lossy().starts_with(&prefix))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(fault("list", &folder, &error)),
    }
}
