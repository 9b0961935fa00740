//! Hypervisor hosts on this machine. Each runs its own libvirtd in separate mount, UTS and network namespaces.
//!
//! libvirt's state is stored in the host's directory, and the system's libvirtd is never used. `site.sh` cleans up when
//! the test ends, even if it is killed.

use std::fs::{self, File, OpenOptions};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use landfall_kit::process::eventually;

const SITE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/agent/cli/src/demo/libvirt/site.sh");
const HOST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/agent/cli/src/demo/libvirt/host.sh");
/// The startup timeout of libvirtd, which probes QEMU's capabilities on its first start.
const START_MAX: Duration = Duration::from_secs(90);

/// The user that QEMU runs as.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Users {
    /// `libvirt-qemu`, which libvirt makes the owner of each running VM's files, as on a stock installation.
    Qemu,
    /// Root, and no file changes its owner. This hides all ownership and permission bugs.
    Root,
}

/// The hosts of a test, which share one network and one directory.
pub struct Site {
    hosts: Vec<Host>,
    warden: Child,
    folder: tempfile::TempDir,
}

/// One host.
pub struct Host {
    name: String,
    number: u8,
    folder: PathBuf,
    holder: Child,
    daemon: Mutex<Option<Child>>,
}

impl Site {
    /// Starts a host for each of `names` and waits until its libvirtd answers.
    pub fn of(names: &[&str], users: Users) -> Self {
        let folder = tempfile::Builder::new().prefix("lf-").tempdir().expect("a temporary folder");
        // QEMU's user must be able to traverse the directory, but not to list it.
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o711)).expect("test directory I/O");
        let mut command = Command::new("unshare");
        command.args(["--net", "/bin/sh", SITE]).arg(folder.path());
        // A separate process group, so that Ctrl-C does not kill the script before it cleans up.
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).process_group(0);
        let mut warden = command.spawn().expect("unshare");
        let mut ready = String::new();
        let told = warden.stdout.take().map(|told| BufReader::new(told).read_line(&mut ready));
        assert!(ready == "ready\n", "no network for the hosts: {told:?}");
        let mut site = Self { hosts: Vec::new(), warden, folder };
        for (name, number) in names.iter().zip(1..) {
            let host = Host::start(site.folder.path(), name, number, site.warden.id(), users);
            site.hosts.push(host);
        }
        for host in &site.hosts {
            host.wait_ready();
        }
        site
    }

    /// The hosts, in the order of their names.
    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// Creates a directory that all hosts share and that QEMU's user can traverse.
    pub fn shared(&self, name: &str) -> PathBuf {
        let folder = self.folder.path().join(name);
        fs::create_dir_all(&folder).expect("test directory I/O");
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o711)).expect("test directory I/O");
        folder
    }

    /// The `vm_service.path` of `host`, which the VM service creates. Its parent has the owner and mode of the package's
    /// `/var/lib/landfall`.
    pub fn vm_service_path(&self, host: &Host) -> PathBuf {
        self.folder.path().join(format!("vms-{}", host.name()))
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for host in &self.hosts {
                eprintln!("\n=== what was logged at {}\n{}", host.name, host.logs());
            }
        }
        drop(self.warden.stdin.take());
        self.warden.wait().ok();
        for host in &mut self.hosts {
            host.holder.wait().ok();
            if let Some(mut daemon) = host.daemon.lock().unwrap_or_else(PoisonError::into_inner).take() {
                daemon.wait().ok();
            }
        }
    }
}

impl Host {
    fn start(site: &Path, name: &str, number: u8, lan: u32, users: Users) -> Self {
        let folder = site.join(name);
        fs::create_dir_all(&folder).expect("test directory I/O");
        // QEMU's capabilities are cached between runs, separately for each user.
        let capabilities = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("libvirt/capabilities-{users:?}"));

        let mut command = Command::new("unshare");
        command.args(["--mount", "--uts", "--net", "/bin/sh", HOST]).arg(site);
        command.args([name, &number.to_string(), &lan.to_string()]).arg(capabilities);
        command.arg(match users {
            Users::Qemu => "libvirt-qemu",
            Users::Root => "root",
        });
        let log = log(&folder.join("host.log"));
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("clone the log handle")).stderr(log);
        let holder = command.process_group(0).spawn().expect("unshare");
        let mut host = Self { name: name.to_owned(), number, folder, holder, daemon: Mutex::new(None) };
        eventually(Duration::from_secs(20), &format!("the namespaces of {name}"), || {
            let ended = host.holder.try_wait().expect("child process");
            assert!(ended.is_none(), "cannot create the namespaces of {name}: {}", host.logs());
            host.folder.join("ready").exists()
        });
        host.start_daemon();
        host
    }

    /// Returns the host name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the host's address on the shared network.
    pub fn address(&self) -> String {
        format!("10.77.0.{}", self.number)
    }

    /// Returns the directory with the host's `run`, and with libvirt's `etc`, `lib`, `cache` and `log`.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// The URI by which another host reaches its libvirt.
    pub fn uri(&self) -> String {
        format!("qemu+unix:///system?socket={}/run/libvirt/libvirt-sock", self.folder.display())
    }

    /// Returns the path of the host's root directory, as seen from outside its mount namespace.
    pub fn root(&self) -> PathBuf {
        format!("/proc/{}/root", self.holder.id()).into()
    }

    /// The UID of its QEMU processes. libvirtd gives this folder to that user when it starts.
    pub fn qemu_uid(&self) -> u32 {
        fs::metadata(self.folder.join("lib/qemu")).expect("libvirtd has started").uid()
    }

    /// Makes QEMU's user the owner of a path that libvirt does not chown, such as a socket's directory.
    pub fn give_to_qemu(&self, path: &Path) {
        chown(path, Some(self.qemu_uid()), None).expect("test file I/O");
    }

    /// Does the same for the external data file of a qcow2 image, if libvirt is too old to know of such files.
    pub fn give_data_file_to_qemu(&self, path: &Path) {
        let schema = fs::read_to_string("/usr/share/libvirt/schemas/domaincommon.rng").unwrap_or_default();
        if !schema.contains("dataStore") {
            self.give_to_qemu(path);
        }
    }

    /// Runs `mount` with `arguments` on `folder`, and gives the new file system the folder's owner and mode.
    #[track_caller]
    pub fn mount_over(&self, folder: &Path, arguments: &[&str]) {
        let covered = fs::metadata(folder).expect("test directory I/O");
        let folder = folder.to_str().expect("a UTF-8 path");
        self.run("mount", &[arguments, &[folder]].concat());
        self.run("chown", &[&format!("{}:{}", covered.uid(), covered.gid()), folder]);
        self.run("chmod", &[&format!("{:o}", covered.mode() & 0o777), folder]);
    }

    /// A command that runs in this host's namespaces.
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(self.nsenter_args()).arg(program).env("LC_ALL", "C").stdin(Stdio::null());
        command
    }

    /// Returns the `nsenter` arguments that enter this host's namespaces. They also set the root directory: if the
    /// tests run in a chroot, entering only the mount namespace would expose the machine's real root.
    pub fn nsenter_args(&self) -> [String; 6] {
        let holder = self.holder.id().to_string();
        ["--target", &holder, "--mount", "--root", "--uts", "--net"].map(str::to_owned)
    }

    /// Runs a program in this host's namespaces, and returns its output.
    #[track_caller]
    pub fn run(&self, program: &str, arguments: &[&str]) -> String {
        outcome(self.command(program).args(arguments))
            .unwrap_or_else(|said| panic!("at {}: {program} {}: {said}", self.name, arguments.join(" ")))
    }

    /// Runs `virsh` on this host, and returns its output or its error message.
    pub fn try_virsh(&self, arguments: &[&str]) -> Result<String, String> {
        outcome(self.command("virsh").args(["-q", "-c", "qemu:///system"]).args(arguments))
    }

    /// Runs `virsh` on this host, and returns its output.
    #[track_caller]
    pub fn virsh(&self, arguments: &[&str]) -> String {
        self.try_virsh(arguments)
            .unwrap_or_else(|said| panic!("at {}: virsh {}: {said}", self.name, arguments.join(" ")))
    }

    /// The lines of `virsh list`, without Landfall's temporary domains for the preflight check and the hook check.
    pub fn try_domains(&self, options: &[&str]) -> Result<Vec<String>, String> {
        let passing = ["landfall-trial", "landfall-hook-proof", "1a9dfa11-000"];
        let listed = self.try_virsh(&[&["list"], options].concat())?;
        let lasting = listed.lines().map(str::trim).filter(|line| !passing.iter().any(|name| line.starts_with(name)));
        Ok(lasting.filter(|line| !line.is_empty()).map(str::to_owned).collect())
    }

    /// As [`Host::try_domains`], but panics if libvirtd does not answer.
    #[track_caller]
    pub fn domains(&self, options: &[&str]) -> Vec<String> {
        self.try_domains(options).unwrap()
    }

    /// Runs `virsh`, and asserts that it fails with this message.
    #[track_caller]
    pub fn refuses(&self, arguments: &[&str], words: &str) {
        match self.try_virsh(arguments) {
            Ok(told) => panic!("at {}: virsh {} was not refused: {told}", self.name, arguments.join(" ")),
            Err(said) => assert!(said.contains(words), "{said:?} does not say {words:?}"),
        }
    }

    /// Starts libvirtd; returns before it answers.
    pub fn start_daemon(&self) {
        self.start_daemon_with(&[]);
    }

    /// As [`Host::start_daemon`], with these variables in its environment.
    pub fn start_daemon_with(&self, environment: &[(&str, &str)]) {
        let log = log(&self.folder.join("libvirtd.log"));
        let mut command = self.command("libvirtd");
        command.envs(environment.iter().copied());
        command.args(["--pid-file", "/run/libvirtd.pid"]).process_group(0);
        command.stdout(log.try_clone().expect("clone the log handle")).stderr(log);
        *self.daemon() = Some(command.spawn().expect("nsenter"));
    }

    /// Waits until libvirtd answers.
    pub fn wait_ready(&self) {
        eventually(START_MAX, &format!("the libvirtd of {} to answer", self.name), || self.try_virsh(&["uri"]));
    }

    /// Kills libvirtd. Its VMs keep running.
    pub fn kill_daemon(&self) {
        let mut daemon = self.daemon().take().expect("a libvirtd");
        daemon.kill().expect("child process");
        daemon.wait().expect("child process");
    }

    /// Restarts libvirtd as systemd does: it finishes the calls that it has begun.
    pub fn restart_daemon(&self) {
        let mut daemon = self.daemon().take().expect("a libvirtd");
        self.signal("TERM", &daemon.id().to_string());
        daemon.wait().expect("child process");
        self.start_daemon();
        self.wait_ready();
    }

    /// Makes libvirtd reload its hooks.
    pub fn reload_daemon(&self) {
        let daemon = self.daemon().as_ref().map(Child::id).expect("a libvirtd");
        self.signal("HUP", &daemon.to_string());
    }

    /// Kills a VM's QEMU process, as a crash or a power cut would, unless it has already exited.
    pub fn kill_qemu(&self, vm: &str) {
        let (run, file) = (self.virsh(&["domid", vm]), self.folder.join(format!("run/libvirt/qemu/{vm}.pid")));
        if let Ok(process) = fs::read_to_string(file) {
            outcome(Command::new("/bin/sh").args(["-c", "kill -s KILL \"$0\"", process.trim()])).ok();
        }
        // Do not wait until the VM is off: a failover restarts it. libvirt may first wait 30 s for a job that locks the
        // VM.
        eventually(START_MAX, &format!("the run {run} of {vm} to end"), || {
            run == "-" || self.try_virsh(&["domid", vm]).as_ref() != Ok(&run)
        });
    }

    /// Uses the shell's builtin `kill`, which every machine has.
    #[track_caller]
    fn signal(&self, signal: &str, process: &str) {
        self.run("/bin/sh", &["-c", "kill -s \"$0\" \"$1\"", signal, process]);
    }

    /// Returns the last lines of the host, libvirtd and QEMU logs.
    fn logs(&self) -> String {
        let guests =
            fs::read_dir(self.folder.join("log/qemu")).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut all = String::new();
        for path in ["host.log", "libvirtd.log"].map(|name| self.folder.join(name)).into_iter().chain(guests) {
            let text = fs::read(&path).unwrap_or_default();
            let text = String::from_utf8_lossy(&text);
            let lines: Vec<&str> = text.lines().collect();
            all += &format!("--- {}\n{}\n", path.display(), lines[lines.len().saturating_sub(15)..].join("\n"));
        }
        all
    }

    fn daemon(&self) -> std::sync::MutexGuard<'_, Option<Child>> {
        self.daemon.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs a command, and returns its output or its error message.
pub fn outcome(command: &mut Command) -> Result<String, String> {
    let done = command.output().map_err(|fault| fault.to_string())?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if done.status.success() { Ok(text(&done.stdout)) } else { Err(text(&[done.stdout, done.stderr].concat())) }
}

fn log(path: &Path) -> File {
    OpenOptions::new().create(true).append(true).open(path).expect("test directory I/O")
}
