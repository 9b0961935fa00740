//! Simulates hypervisor hosts, each with its own libvirtd and namespaces. The system's libvirtd is not touched.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use landfall_proto::{Class, Refusal};

use crate::demo::processes;
use crate::demo::until::{io_error, step_failed, until};

/// The timeout for libvirtd to start. The first start is slow because it probes QEMU's capabilities.
const LIBVIRTD_START_TIMEOUT: Duration = Duration::from_secs(90);

/// The required programs, and the Debian packages that provide them.
const REQUIRED_PROGRAMS: [(&str, &str); 6] = [
    ("libvirtd", "libvirt-daemon libvirt-daemon-driver-qemu"),
    ("virsh", "libvirt-clients"),
    ("qemu-system-x86_64", "qemu-system-x86"),
    ("qemu-nbd", "qemu-utils"),
    ("ip", "iproute2"),
    ("nsenter", "util-linux"),
];

/// Fails if a required program is missing or namespaces cannot be created.
pub fn check_machine() -> Result<(), Refusal> {
    let missing_error = |message: String| Refusal::new(Class::Failed, "demo_needs", message);
    let is_root = rustix::process::geteuid().is_root();
    let mut folders: Vec<PathBuf> = std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).collect();
    folders.extend((!is_root).then(|| "/usr/sbin".into()));
    let is_missing = |(program, _): &(&str, &str)| !folders.iter().any(|folder| folder.join(program).exists());
    let (programs, packages): (Vec<_>, Vec<_>) = REQUIRED_PROGRAMS.into_iter().filter(is_missing).unzip();
    if !programs.is_empty() {
        return Err(missing_error(format!("this demo needs {}", programs.join(", ")))
            .remedy(format!("on Debian or Ubuntu, run `apt install {}`", packages.join(" "))));
    }
    let unshare_output = Command::new("unshare").args(["--mount", "--uts", "--net", "true"]).output();
    if !unshare_output.is_ok_and(|output| output.status.success()) {
        return Err(missing_error(
            "the demo is not allowed to create namespaces for its hosts on this machine".to_owned(),
        )
        .remedy("run `sudo landfall demo --libvirt` outside a container"));
    }
    Ok(())
}

/// Runs a command and returns its standard output.
pub async fn run(args: &[&str]) -> Result<String, Refusal> {
    let mut command = tokio::process::Command::new(args[0]);
    let output = command.args(&args[1..]).env("LC_ALL", "C").stdin(Stdio::null()).kill_on_drop(true).output().await;
    let output = output.map_err(|error| step_failed(format!("cannot run {}: {error}", args[0])))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(step_failed(text(&output.stderr).replace('\n', "; ")))
    }
}

/// The simulated hosts. Their processes are killed when this value is dropped or the demo dies.
#[derive(Debug)]
pub struct Hosts {
    folder: PathBuf,
    supervisor: Child,
    namespace_pids: BTreeMap<String, u32>,
}

impl Hosts {
    /// Creates one host per name, with addresses starting at 10.77.0.1.
    pub async fn create(folder: PathBuf, names: &[&str]) -> Result<Self, Refusal> {
        fs::create_dir(&folder).map_err(|error| io_error(&folder, &error))?;
        let mut site = Command::new("unshare");
        site.args(["--net", "/bin/sh", "-c", include_str!("site.sh"), "site"]).arg(&folder).stdin(Stdio::piped());
        let mut hosts = Self { supervisor: spawn(&mut site, &folder)?, folder, namespace_pids: BTreeMap::new() };
        hosts.wait_for_file("ready").await?;
        for (name, number) in names.iter().zip(1_u8..) {
            let mut host = Command::new("unshare");
            host.args(["--mount", "--uts", "--net", "/bin/sh", "-c", include_str!("host.sh"), "host"]);
            host.arg(&hosts.folder).arg(name).args([number.to_string(), hosts.supervisor.id().to_string()]);
            host.arg(hosts.folder.join("capabilities")).arg("root").stdin(Stdio::null());
            hosts.namespace_pids.insert((*name).to_owned(), spawn(&mut host, &hosts.folder)?.id());
            hosts.wait_for_file(&format!("{name}/ready")).await?;
        }
        Ok(hosts)
    }

    async fn wait_for_file(&self, file: &str) -> Result<(), Refusal> {
        until("the namespaces of the hosts", Duration::from_secs(20), async || match self.folder.join(file).exists() {
            true => Ok(()),
            false => Err(fs::read_to_string(self.folder.join("log")).unwrap_or_default().into()),
        })
        .await
    }

    /// Returns the `nsenter` prefix that runs a command on `host`.
    pub fn command_prefix(&self, host: &str) -> Vec<String> {
        let pid = self.namespace_pids.get(host).map(ToString::to_string).unwrap_or_default();
        ["nsenter", "--target", &pid, "--mount", "--root", "--uts", "--net"].map(str::to_owned).into()
    }

    /// Runs a command on `host`.
    pub async fn run(&self, host: &str, args: &[&str]) -> Result<String, Refusal> {
        let prefix = self.command_prefix(host);
        run(&prefix.iter().map(String::as_str).chain(args.iter().copied()).collect::<Vec<_>>()).await
    }

    /// Runs `virsh` on `host`.
    pub async fn virsh(&self, host: &str, args: &[&str]) -> Result<String, Refusal> {
        self.run(host, &[&["virsh", "-q", "-c", "qemu:///system"], args].concat()).await
    }

    /// Returns the URI at which other hosts reach the libvirtd of `host`.
    pub fn uri(&self, host: &str) -> String {
        format!("qemu+unix:///system?socket={}/{host}/run/libvirt/libvirt-sock", self.folder.display())
    }

    /// Starts the libvirtd of `host`, and returns once it answers.
    pub async fn power_on(&self, host: &str) -> Result<(), Refusal> {
        let mut daemon = Command::new("nsenter");
        spawn(daemon.args(&self.command_prefix(host)[1..]).arg("libvirtd").stdin(Stdio::null()), &self.folder)?;
        until("libvirtd to answer", LIBVIRTD_START_TIMEOUT, async || Ok(self.virsh(host, &["version"]).await?))
            .await
            .map(drop)
    }

    /// Kills libvirtd and the QEMU processes of `vms` on `host`.
    pub fn cut_power(&self, host: &str, vms: &[&str]) -> Result<(), Refusal> {
        let run = self.folder.join(host).join("run");
        let guests = vms.iter().map(|vm| run.join(format!("libvirt/qemu/{vm}.pid"))).filter(|file| file.exists());
        for file in [run.join("libvirtd.pid")].into_iter().chain(guests) {
            let pid = fs::read_to_string(&file).map_err(|error| io_error(&file, &error))?;
            processes::kill(pid.trim().parse().unwrap_or_default())?;
        }
        // A power cut empties /run. Otherwise the next libvirtd would report that the guests stopped only at its start.
        let guest_states = run.join("libvirt/qemu");
        fs::remove_dir_all(&guest_states).map_err(|error| io_error(&guest_states, &error))
    }
}

/// Spawns `command` in its own process group, so that Ctrl-C reaches only the demo, which then stops the hosts.
fn spawn(command: &mut Command, folder: &Path) -> Result<Child, Refusal> {
    let log = File::options().create(true).append(true).open(folder.join("log"));
    log.and_then(|log| command.stdout(Stdio::null()).stderr(log).process_group(0).spawn())
        .map_err(|error| io_error(folder, &error))
}

impl Drop for Hosts {
    fn drop(&mut self) {
        // `wait` closes the supervisor's standard input, which tells the supervisor to clean up.
        _ = self.supervisor.wait();
    }
}
