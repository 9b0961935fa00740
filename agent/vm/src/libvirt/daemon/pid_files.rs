//! Tells which VMs run while libvirt's daemon is down. QEMU processes and their PID files outlive the daemon.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use landfall_proto::id::VmId;

/// Where the system daemon keeps a file `NAME.pid` for each running VM.
pub(in crate::libvirt) const FOLDER: &str = "/run/libvirt/qemu";

/// Returns true if a PID file in `folder` names a live QEMU process of `vm`.
pub(in crate::libvirt) fn is_running(folder: &Path, vm: VmId) -> io::Result<bool> {
    let uuid = vm.to_string();
    // The folder is missing until libvirt first starts after a boot.
    for entry in unless_missing(fs::read_dir(folder))?.into_iter().flatten() {
        let path = entry?.path();
        if path.extension().is_none_or(|extension| extension != "pid") {
            continue;
        }
        let text = unless_missing(fs::read_to_string(path))?;
        let Some(pid) = text.and_then(|text| text.trim().parse::<u32>().ok()) else { continue };
        // Without the daemon, nobody removes the file of a QEMU that exits, and its PID may be reused.
        let command = unless_missing(fs::read(format!("/proc/{pid}/cmdline")))?.unwrap_or_default();
        let mut arguments = command.split(|byte| *byte == 0).skip_while(|argument| *argument != b"-uuid");
        if arguments.nth(1) == Some(uuid.as_bytes()) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    result.map(Some).or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(None) } else { Err(error) })
}
