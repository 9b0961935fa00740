//! The VM path: the folder that a VM service works in. Whose it is, what the service remembers there, and the storage
//! locations beside it.

pub(crate) mod durable;
pub(crate) mod location;
pub(crate) mod numbers;
pub(crate) mod owner;
pub(crate) mod settings;
pub(crate) mod sight;

use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_proto::{Class, Refusal};

use crate::codes;

/// How often a service looks at the folders in its VM path.
pub const SCAN_EVERY: Duration = Duration::from_secs(1);

/// Where the VM service of the VM path `path` listens.
pub fn service_socket(path: &Path) -> PathBuf {
    path.join(owner::PRIVATE).join("vm-service.sock")
}

pub(crate) fn unreadable(what: &str, error: &std::io::Error) -> Refusal {
    Refusal::new(Class::Failed, codes::VM_PATH_UNUSABLE, format!("{what}: {error}"))
        .field("vm_service.path")
        .remedy("make that path readable and writable by the VM service")
}

/// A file in the VM path that cannot be written.
pub(crate) fn unusable(file: &Path, error: &dyn std::fmt::Display) -> Refusal {
    Refusal::new(Class::Failed, codes::VM_PATH_UNUSABLE, format!("{}: {error}", file.display()))
        .field("vm_service.path")
        .remedy("check that the directory has free space and is writable by the VM service")
}
