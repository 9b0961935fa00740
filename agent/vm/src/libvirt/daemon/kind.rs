//! Identifies the libvirt daemon that runs this host's VMs, so that remedies name the right systemd unit.
//!
//! The wrong name does harm: the units conflict, so starting `libvirtd` stops `virtqemud`. The daemon is never asked,
//! because most remedies are needed when it hangs or is stopped. All lookups perform brief blocking I/O.

use std::path::Path;
use std::{fmt, fs};

use rustix::process::Pid;

/// The directory in which systemd links enabled and masked units.
const UNITS_DIR: &str = "etc/systemd/system";

/// The daemon that contains libvirt's QEMU driver. It is displayed as the name of its program and unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::libvirt) enum Daemon {
    /// `virtqemud`, with a separate daemon for each other driver.
    Modular,
    /// `libvirtd`, which contains all drivers.
    Monolithic,
}

impl Daemon {
    /// Returns the daemon of this host.
    pub(in crate::libvirt) fn of_host() -> Self {
        Self::under(Path::new("/"))
    }

    /// Returns the daemon of the host whose file system is at `root`: the one that runs, or else the one that is
    /// enabled, or else the one that is installed. Distributions that install both default to the modular one.
    pub(in crate::libvirt) fn under(root: &Path) -> Self {
        let both = [Self::Modular, Self::Monolithic].into_iter();
        let mut unmasked = both.clone().filter(|daemon| !daemon.is_masked(root));
        both.clone()
            .find(|daemon| daemon.pid(root).is_some())
            .or_else(|| unmasked.clone().find(|daemon| daemon.is_enabled(root)))
            .or_else(|| unmasked.find(|daemon| root.join("usr/sbin").join(daemon.name()).exists()))
            .unwrap_or(Self::Monolithic)
    }

    /// Returns the command that prints the logs of all drivers that Landfall uses.
    pub(in crate::libvirt) fn log_command(self) -> &'static str {
        match self {
            Self::Modular => "journalctl -u virtqemud -u virtnetworkd -u virtstoraged -u virtsecretd -u virtnwfilterd",
            Self::Monolithic => "journalctl -u libvirtd",
        }
    }

    /// Returns the daemon's process ID, if it has a process. The PID file alone may be left over from a crash.
    pub(in crate::libvirt) fn pid(self, root: &Path) -> Option<Pid> {
        let pid: u32 = fs::read_to_string(root.join(format!("run/{self}.pid"))).ok()?.trim().parse().ok()?;
        let program = fs::read_to_string(root.join(format!("proc/{pid}/comm"))).ok()?;
        Pid::from_raw(i32::try_from(pid).ok()?).filter(|_| program.trim() == self.name())
    }

    fn name(self) -> &'static str {
        match self {
            Self::Modular => "virtqemud",
            Self::Monolithic => "libvirtd",
        }
    }

    fn is_enabled(self, root: &Path) -> bool {
        let links = [format!("multi-user.target.wants/{self}.service"), format!("sockets.target.wants/{self}.socket")];
        links.iter().any(|link| root.join(UNITS_DIR).join(link).is_symlink())
    }

    fn is_masked(self, root: &Path) -> bool {
        let unit = root.join(UNITS_DIR).join(format!("{self}.service"));
        fs::read_link(unit).is_ok_and(|target| target == Path::new("/dev/null"))
    }
}

impl fmt::Display for Daemon {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
#[path = "kind_tests.rs"]
mod tests;
