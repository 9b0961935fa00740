//! A disk image that a real `qemu-nbd` serves on a Unix socket, as QEMU serves a point-in-time view of a VM.

use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};

/// A running `qemu-nbd`, which is stopped on drop.
pub struct QemuNbd {
    pid: Pid,
    /// Where it listens.
    pub socket: PathBuf,
    /// The export name.
    pub export: String,
}

/// Returns true if `qemu-nbd` and the image tools are installed; otherwise reports the test as skipped.
pub fn has_qemu_nbd(what: &str) -> bool {
    let there = |program| Command::new(program).arg("--version").output().is_ok_and(|output| output.status.success());
    let all = ["qemu-nbd", "qemu-img", "qemu-io"].into_iter().all(there);
    if !all {
        eprintln!("NOT TESTED with qemu-nbd, which is not installed: {what}");
    }
    all
}

/// Runs a QEMU tool and waits for it to exit.
pub fn qemu(program: &str, arguments: &[&str]) {
    let output = Command::new(program).args(arguments).output().unwrap();
    assert!(output.status.success(), "{program} {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
}

impl QemuNbd {
    /// Serves `image` read-only on `socket`, with `bitmap` as the context `qemu:dirty-bitmap:BITMAP`.
    pub fn show(socket: &Path, image: &Path, format: &str, bitmap: Option<&str>) -> Self {
        let (shown, pid) = (|path: &Path| path.to_str().unwrap().to_owned(), socket.with_extension("pid"));
        let (at, noted, image) = (shown(socket), shown(&pid), shown(image));
        let bitmap = bitmap.map(|bitmap| format!("--bitmap={bitmap}"));
        // It daemonizes only once it listens, so there is no need to wait for the socket.
        let mut arguments = vec![
            "--fork",
            "--persistent",
            "--read-only",
            "--shared=4",
            "-x",
            "vda",
            "-f",
            format,
            "--pid-file",
            &noted,
        ];
        arguments.extend(bitmap.as_deref());
        arguments.extend(["-k", &at, &image]);
        qemu("qemu-nbd", &arguments);
        let number = std::fs::read_to_string(&pid).unwrap().trim().parse().unwrap();
        Self { pid: Pid::from_raw(number).unwrap(), socket: socket.to_owned(), export: "vda".to_owned() }
    }
}

impl Drop for QemuNbd {
    fn drop(&mut self) {
        // The test may already have killed it.
        let _ = kill_process(self.pid, Signal::KILL);
        drop(std::fs::remove_file(&self.socket));
    }
}
