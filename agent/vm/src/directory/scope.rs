//! A systemd scope for each VM: whatever happens to the unit that started it, `systemctl kill` included, spares the VM.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

/// How often, and how many times, it is checked whether systemd has moved the process.
const POLL: Duration = Duration::from_millis(10);
const POLLS: u32 = 300;

/// Moves this process into a scope for the VM's run `token`, if systemd runs the machine and this is root.
pub(super) fn enter(token: &str) -> Result<(), String> {
    if !Path::new("/run/systemd/system").exists() || !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let (unit, pid) = (format!("landfall-vm-{token}.scope"), std::process::id());
    // Not `systemd-run`: it would run the VM's command, and nobody would learn that this cannot be run. Units stop in
    // the reverse order, so a VM is signalled only after its guest was asked.
    let call = format!(
        "--timeout=3 call org.freedesktop.systemd1 /org/freedesktop/systemd1 org.freedesktop.systemd1.Manager \
         StartTransientUnit ssa(sv)a(sa(sv)) {unit} fail 5 PIDs au 1 {pid} Slice s machine.slice CollectMode s \
         inactive-or-failed Before as 1 landfall-guests.service After as 1 landfall-vms.service 0"
    );
    let called = Command::new("busctl").args(call.split(' ')).stdin(Stdio::null()).output();
    let called = called.map_err(|error| format!("busctl: {error}"))?;
    if !called.status.success() {
        return Err(String::from_utf8_lossy(&called.stderr).trim().to_owned());
    }
    for _ in 0..POLLS {
        if std::fs::read_to_string("/proc/self/cgroup").is_ok_and(|groups| groups.contains(&unit)) {
            return Ok(());
        }
        std::thread::sleep(POLL);
    }
    Err(format!("systemd has not started {unit}"))
}
