//! Blocks a VM service right after a chosen `virsh` call, so that a process can be killed at exactly that step.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use landfall_kit::process::{Node, eventually};

use crate::site::Host;
use crate::stage::{LONG, MAIL};

/// A `virsh` wrapper that comes first in the node's PATH. If `virsh` reads commands from its input, the trapped command
/// is removed and run separately. The service then blocks on the reply to the next command.
const VIRSH: &str = r#"#!/bin/bash
here=${0%/*} PATH=${PATH#*:}
is_step() {
  # The trial of a definition comes at any time, and is no step.
  case "$1" in *--autodestroy*) return 1 ;; esac
  word=
  { read -r word <"$here/set"; } 2>/dev/null
  case "$1" in *[\ \"]"${word:-no step}"[\ \"\\]*) ;; *) return 1 ;; esac
}
hold() {
  mv "$here/set" "$here/sprung" 2>/dev/null
  while [ -e "$here/sprung" ]; do sleep 0.05; done
}
if { read -r failing <"$here/failing"; } 2>/dev/null; then
  [ "$4" = "$failing" ] && { echo "error: internal error: client socket is closed" >&2; exit 1; }
  set -- "${@//\"$failing\"/pool-list --type wrong}"
fi
if [ $# = 3 ]; then
  exec 4<&0 5>&1
  exec virsh "$@" < <(while IFS= read -r line <&4; do
    { read -r failing <"$here/failing"; } 2>/dev/null && line=${line//\"$failing\"/pool-list --type wrong}
    if is_step "$line"; then virsh "$@" "$line" >&5; hold; else printf '%s\n' "$line"; fi
  done)
fi
is_step "$*" || exec virsh "$@"
virsh "$@"
code=$?
hold
exit $code
"#;

/// The call returns when this is dropped.
pub struct Trap(PathBuf);

impl Trap {
    /// Must be called before the host's agent starts, because its `virsh` processes are long-lived.
    pub fn install(host: &Host) {
        let folder = host.folder().join("trap");
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join("virsh"), VIRSH).unwrap();
        fs::set_permissions(folder.join("virsh"), fs::Permissions::from_mode(0o755)).unwrap();
    }

    /// Sets a trap for the next call on `host` that contains `word`.
    pub fn set(host: &Host, word: &str) -> Self {
        let folder = host.folder().join("trap");
        fs::write(folder.join("set"), word).unwrap();
        Self(folder.join("sprung"))
    }

    /// Waits until libvirt has executed the call.
    pub fn wait_until_hit(self) -> Self {
        eventually(LONG, "the VM service to reach the step", || self.0.exists());
        self
    }
}

impl Drop for Trap {
    fn drop(&mut self) {
        fs::remove_file(&self.0).ok();
    }
}

/// Until this is dropped, every `virsh` on the host fails a given command, as if the responsible daemon were down.
pub struct Failing(PathBuf);

impl Failing {
    pub fn set(host: &Host, command: &str) -> Self {
        let file = host.folder().join("trap/failing");
        fs::write(&file, format!("{command}\n")).unwrap();
        Self(file)
    }
}

impl Drop for Failing {
    fn drop(&mut self) {
        fs::remove_file(&self.0).ok();
    }
}

/// The process to kill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victim {
    Agent,
    Libvirtd,
    Service,
    Qemu,
    Guard,
    GuardAndService,
}

impl Victim {
    pub const ALL: [Self; 6] =
        [Self::Agent, Self::Libvirtd, Self::Service, Self::Qemu, Self::Guard, Self::GuardAndService];

    /// Kills the process while `trap` blocks the step, and restarts what an init system would restart.
    pub fn kill(self, trap: Trap, node: &Node, host: &Host) {
        match self {
            Self::Agent => node.kill_agent(),
            Self::Libvirtd => host.kill_daemon(),
            Self::Qemu if host.try_virsh(&["domid", MAIL]).is_ok_and(|id| id != "-") => host.kill_qemu(MAIL),
            Self::Qemu | Self::Service => {}
            Self::Guard | Self::GuardAndService => _ = node.kill_with_argument("vm-guard"),
        }
        if matches!(self, Self::Service | Self::GuardAndService) {
            assert!(node.kill_with_argument("vm-service") > 0);
        }
        drop(trap);
        if self == Self::Agent {
            node.start_and_wait();
        } else if self == Self::Libvirtd {
            eventually(LONG, "the service to detect the loss of libvirtd", || {
                node.cli(["node", "list"])[0]["vm_service"] == "degraded"
            });
            host.start_daemon();
            host.wait_ready();
        }
    }
}
