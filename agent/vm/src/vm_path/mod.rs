//! The VM path, which is the directory configured as `vm_service.path`. Covers its ownership, the service's state
//! files, and the probes and permissions of the storage locations.

pub(crate) mod access;
pub(crate) mod counter;
pub(crate) mod durable;
pub(crate) mod folder_visibility;
pub(crate) mod location;
pub(crate) mod owner;
pub(crate) mod privacy;
pub(crate) mod settings;

use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_proto::{Class, Refusal};

use crate::codes;

/// How often a service scans the directories under `vm_service.path`.
pub const SCAN_EVERY: Duration = Duration::from_secs(1);

/// Returns the socket path of the VM service whose directory is `path`.
pub fn service_socket(path: &Path) -> PathBuf {
    path.join(owner::PRIVATE_FOLDER).join("vm-service.sock")
}

pub(crate) fn access_error(what: &str, error: &std::io::Error) -> Refusal {
    Refusal::new(Class::Failed, codes::VM_PATH_UNUSABLE, format!("{what}: {error}"))
        .field("vm_service.path")
        .remedy("make that path readable and writable by the VM service")
}

/// Returns the error for a state file under `vm_service.path` that cannot be read or written.
pub(crate) fn state_file_error(file: &Path, error: &dyn std::fmt::Display) -> Refusal {
    Refusal::new(Class::Failed, codes::VM_PATH_UNUSABLE, format!("{}: {error}", file.display()))
        .field("vm_service.path")
        .remedy("check that the directory has free space and is writable by the VM service")
}
