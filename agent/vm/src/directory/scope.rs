//! Puts each VM into its own systemd scope, so that stopping or killing the service's unit does not affect the VM.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

/// The interval and number of checks for whether systemd has moved the process into its scope.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const POLLS_MAX: u32 = 300;

/// Moves this process into a new scope named after `token`. Does nothing without systemd or root privileges.
pub(super) fn enter(token: &str) -> Result<(), String> {
    if !Path::new("/run/systemd/system").exists() || !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let (unit, pid) = (format!("landfall-vm-{token}.scope"), std::process::id());
    // `systemd-run` would exec the command itself, and hide exec errors from the launcher. Units stop in reverse order,
    // so at shutdown a VM is signalled only after its guest was asked to power off.
    let call = format!(
        "--timeout=3 call org.freedesktop.systemd1 /org/freedesktop/systemd1 org.freedesktop.systemd1.Manager \
         StartTransientUnit ssa(sv)a(sa(sv)) {unit} fail 5 PIDs au 1 {pid} Slice s machine.slice CollectMode s \
         inactive-or-failed Before as 1 landfall-guests.service After as 1 landfall-vms.service 0"
    );
    let output = Command::new("busctl").args(call.split(' ')).stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("busctl: {error}"))?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).trim().to_owned());
    }
    for _ in 0..POLLS_MAX {
        if std::fs::read_to_string("/proc/self/cgroup").is_ok_and(|groups| groups.contains(&unit)) {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Err(format!("systemd has not started {unit}"))
}
