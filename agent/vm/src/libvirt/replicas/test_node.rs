//! A test fixture that runs a private libvirt daemon in its own namespaces.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::libvirt::daemon::virsh::{ASK, CHANGE, Failure, Virsh};

/// The daemon's startup timeout. It first probes QEMU, which takes tens of seconds on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(90);

/// Starts libvirtd with private directories and interfaces, and without KVM. The shell reaps orphans as PID 1, and
/// exits when its standard input closes. So all processes end with the test, however the test ends.
const INIT_SCRIPT: &str = r#"
set -e
mount --make-rprivate /
for folder in etc/libvirt var/lib/libvirt run/libvirt var/cache/libvirt var/log/libvirt; do
  mkdir -p "/$folder" "$0/$folder"
  mount --bind "$0/$folder" "/$folder"
done
mount -t sysfs sysfs /sys
if [ -e /dev/kvm ]; then
  : >"$0/no-kvm"; mount --bind "$0/no-kvm" /dev/kvm; mount -o remount,bind,ro /dev/kvm
fi
ip link set lo up
ip link add br-dr type bridge
ip link set br-dr up
libvirtd --pid-file "$0/libvirtd.pid" </dev/null &
cat >"$0/input"
"#;

/// A running test host. Dropping it kills all of its processes.
pub(super) struct TestNode {
    process: Child,
    pub(super) folder: TempDir,
    pub(super) virsh: Virsh,
}

impl TestNode {
    /// Starts the host. Prints a skip message and returns `None` if root access or a program is missing.
    pub(super) fn start() -> Option<Self> {
        let is_installed = |program: &str| {
            let path = std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin";
            std::env::split_paths(&path).any(|folder| folder.join(program).exists())
        };
        let programs = ["libvirtd", "virsh", "qemu-system-x86_64", "qemu-img", "unshare", "ip"];
        let missing = programs.into_iter().find(|program| !is_installed(program));
        if missing.is_some() || !rustix::process::geteuid().is_root() {
            let why = missing.map_or_else(|| "root".to_owned(), str::to_owned);
            eprintln!("SKIPPED: nothing is tried in a real libvirt, for which {why} is missing");
            return None;
        }
        let folder = tempfile::tempdir().unwrap();
        // QEMU's user must be able to traverse the directory.
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o711)).unwrap();
        let etc = folder.path().join("etc/libvirt");
        fs::create_dir_all(&etc).unwrap();
        fs::write(etc.join("libvirtd.conf"), "auth_unix_rw=\"none\"\n").unwrap();
        let qemu = "security_driver=\"none\"\nnamespaces=[]\ncgroup_controllers=[]\nstdio_handler=\"file\"\n";
        fs::write(etc.join("qemu.conf"), qemu).unwrap();
        let log = fs::File::create(folder.path().join("log")).unwrap();
        let process = Command::new("unshare")
            .args([
                "--mount",
                "--uts",
                "--net",
                "--pid",
                "--fork",
                "--kill-child",
                "--mount-proc",
                "sh",
                "-c",
                INIT_SCRIPT,
            ])
            .arg(folder.path())
            .stdin(Stdio::piped())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        let socket = folder.path().join("run/libvirt/libvirt-sock");
        let virsh = Virsh::new(format!("qemu:///system?socket={}", socket.display()));
        let mut node = Self { process, folder, virsh };
        let started_at = Instant::now();
        while !socket.exists() {
            let log = fs::read_to_string(node.folder.path().join("log")).unwrap();
            assert!(
                node.process.try_wait().unwrap().is_none() && started_at.elapsed() < START_TIMEOUT,
                "no libvirt: {log}"
            );
            sleep(Duration::from_millis(50));
        }
        Some(node)
    }

    /// Returns the path of the daemon's file system root under `/proc`.
    pub(super) fn root(&self) -> PathBuf {
        let id = self.process.id();
        let children = fs::read_to_string(format!("/proc/{id}/task/{id}/children")).unwrap();
        Path::new("/proc").join(children.trim()).join("root")
    }

    /// Runs a command in the daemon's mount namespace.
    pub(super) fn run_in_namespace(&self, words: &[&str]) {
        let mounts = format!("--mount={}", self.root().with_file_name("ns/mnt").display());
        assert!(Command::new("nsenter").arg(mounts).args(words).status().unwrap().success(), "{words:?}");
    }

    /// Sends SIGHUP to the daemon, like `systemctl reload libvirtd`.
    pub(super) fn reload(&self) {
        let shell = self.root();
        let shell = shell.parent().unwrap();
        let id = shell.file_name().unwrap().to_str().unwrap();
        let children = fs::read_to_string(shell.join("task").join(id).join("children")).unwrap();
        let is_daemon =
            |id: &&str| fs::read_to_string(format!("/proc/{id}/comm")).is_ok_and(|name| name.trim() == "libvirtd");
        let daemon = children.split_whitespace().find(is_daemon).unwrap();
        let daemon = rustix::process::Pid::from_raw(daemon.parse().unwrap()).unwrap();
        rustix::process::kill_process(daemon, rustix::process::Signal::HUP).unwrap();
    }

    pub(super) async fn run(&self, words: &[&str]) -> Result<String, Failure> {
        self.virsh.run(CHANGE, words).await
    }

    /// Returns the persistent XML of a domain.
    pub(super) async fn xml(&self, vm: &str) -> String {
        self.virsh.run(ASK, &["dumpxml", "--inactive", "--security-info", vm]).await.unwrap()
    }

    /// Returns the number of adapters attached to the test bridge.
    pub(super) fn bridge_port_count(&self) -> usize {
        fs::read_dir(self.root().join("sys/class/net/br-dr/brif")).unwrap().count()
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        // Killing PID 1 of the namespace kills all of its processes.
        _ = self.process.kill();
        _ = self.process.wait();
    }
}
