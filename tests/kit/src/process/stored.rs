//! The disks of sites that a released program has written, for tests that this version continues from them.
//!
//! An archive has one ext4 image for each site. Hosts store absolute paths, addresses and inode numbers, so a test runs in
//! namespaces of its own, in which each image is mounted at the same place as when it was written.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::spec::NodeSpec;
use crate::power::{rerun, role};
use crate::say_skipped;

/// Where the disks are mounted. The directory itself is not stored.
pub const MOUNTS: &str = "/mnt";
/// The names of the two disks.
const DISKS: [&str; 2] = ["p", "r"];
/// Imitates a new boot, mounts the images in `$0`, and runs the other arguments. `discard` keeps deleted files out of an
/// archive.
const ENTER: &str = r#"set -e
ip link set lo up
mount -t tmpfs none /mnt
cat /proc/sys/kernel/random/uuid >/mnt/boot
mount --bind /mnt/boot /proc/sys/kernel/random/boot_id
for disk in "$0"/*; do mount --mkdir -o loop,discard "$disk" "/mnt/${disk##*/}"; done
"$@"
umount --lazy /mnt/*/ && sync"#;

/// A test of the sites in an archive.
#[derive(Clone, Copy, Debug)]
pub struct Stored<'a> {
    /// The full name of the test. Its last part names the archive in `tests/versions/stored`.
    pub test: &'a str,
    /// The commit of the release that has written the archive.
    pub release: &'a str,
}

impl Stored<'_> {
    /// Runs `check` on a copy of the disks.
    ///
    /// If there is no archive and `LANDFALL_STORE` is set, `store` first fills empty disks with the program that
    /// `tests/versions/build` has built. An archive is never replaced.
    pub fn run(self, store: impl FnOnce(&Path), check: impl FnOnce()) {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        match role().as_deref() {
            Some("store") => return store(&root.join(format!("target/released/landfall-{}", self.release))),
            Some(_) => return check(),
            None => {}
        }
        let has_loop_devices = File::options().write(true).open("/dev/loop-control").is_ok();
        if !has_loop_devices || !succeeds(Command::new("unshare").args(["--mount", "--net", "--time", "ip", "link"])) {
            return say_skipped(self.test, "it needs root, namespaces and loop devices");
        }
        let name = self.test.rsplit(':').next().unwrap_or_default();
        let archive = root.join(format!("tests/versions/stored/{name}.tar.gz"));
        if !archive.exists() && std::env::var_os("LANDFALL_STORE").is_some() {
            self.store(&archive);
        }
        let disks = tempfile::tempdir().expect("a temporary folder");
        assert!(succeeds(Command::new("tar").arg("-xzf").arg(&archive).current_dir(&disks)), "{}", archive.display());
        self.enter(disks.path(), "check");
    }

    fn store(self, archive: &Path) {
        let disks = tempfile::tempdir().expect("a temporary folder");
        for disk in DISKS {
            let options = "-q -b 4096 -m 0 -N 4000 -I 256 -O ^has_journal,^resize_inode,sparse_super2";
            assert!(succeeds(
                Command::new("mkfs.ext4").args(options.split(' ')).args([disk, "8G"]).current_dir(&disks)
            ));
        }
        self.enter(disks.path(), "store");
        assert!(succeeds(Command::new("tar").arg("-czSf").arg(archive).args(DISKS).current_dir(&disks)));
    }

    fn enter(self, disks: &Path, role: &str) {
        let test = rerun(self.test, role);
        let mut command = Command::new("unshare");
        let uptime = rustix::time::clock_gettime(rustix::time::ClockId::Boottime).tv_sec;
        command.args(["--time", "--boottime", &(1 - uptime).to_string()]);
        command.args(["--mount-proc", "--net", "--pid", "--kill-child", "/bin/sh", "-c", ENTER]).arg(disks);
        command.arg(test.get_program()).args(test.get_args());
        command.envs(test.get_envs().filter_map(|(name, value)| Some((name, value?))));
        let output = command.output().expect("unshare");
        let [printed, errors] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        assert!(output.status.success() && printed.contains(" 1 passed"), "{role}: {printed}{errors}");
    }
}

fn succeeds(command: &mut Command) -> bool {
    command.output().is_ok_and(|output| output.status.success())
}

/// Returns the directory of the site whose disk is `name`: `p` or `r`.
pub fn stored_folder(name: &str) -> PathBuf {
    Path::new(MOUNTS).join(name)
}

impl NodeSpec {
    /// Sets the node's clock back by two months. Its certificates have then expired by the first run of a test, as they
    /// have in any later one.
    #[must_use]
    pub fn two_months_ago(mut self) -> Self {
        let clock = [
            ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1"),
            ("FAKETIME", "-60d"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
            ("NO_FAKE_STAT", "1"),
        ];
        self.environment.extend(clock.map(|(name, value)| (name.to_owned(), value.to_owned())));
        self
    }
}
