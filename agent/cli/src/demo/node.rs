//! One demo host: its directory, configuration file, agent and VM service.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hyper::Method;
use landfall_proto::{Class, Refusal};
use rustix::process::Signal;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::processes::{self, MARKER_VARIABLE};
use super::until::{io_error, step_failed, until};
use landfall_api::client::{Client, Patience};
use landfall_api::shapes::Failure;
use landfall_api::shapes::event::Event;
use landfall_vm::attach::Remote;
use landfall_vm::directory::service_socket;

/// The timeout for a newly started agent to respond.
const AGENT_START_TIMEOUT: Duration = Duration::from_secs(20);
/// The overall timeout for a command. Each command also has a shorter timeout of its own.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);
/// The number of log lines printed after a failure, and the number of bytes read to find them.
const TAIL_LINES: usize = 8;
const TAIL_BYTES: u64 = 16 * 1024;

/// The per-host options of the configuration file, apart from names, directories and ports.
#[derive(Clone, Debug, Default)]
pub struct NodeRole {
    /// Whether the host is a witness, which only votes.
    pub witness: bool,
    /// The replication interval of the host's VMs, in milliseconds.
    pub interval_ms: Option<u64>,
    /// If true, the host does not notify primaries when a replica moves.
    pub drop_moved_notices: bool,
    /// For a libvirt host, its IP address and the command prefix that enters its namespaces.
    pub host: Option<(String, Vec<String>)>,
}

/// A demo host and its agent process.
#[derive(Debug)]
pub struct Node {
    /// The host's name.
    pub name: String,
    folder: PathBuf,
    program: PathBuf,
    command_prefix: Vec<String>,
    env_marker: String,
    client: Client,
    agent: Mutex<Option<Child>>,
}

/// The content of a VM service's lock file.
#[derive(Deserialize)]
struct LockFile {
    pid: i32,
}

impl Node {
    /// Creates the host's directories and configuration file under `parent`. `ports` is (control, data).
    pub fn create(
        parent: &Path,
        program: &Path,
        name: &str,
        options: &NodeRole,
        ports: (u16, u16),
    ) -> Result<Self, Refusal> {
        let folder = parent.join(name);
        let node = Self {
            name: name.to_owned(),
            program: program.to_owned(),
            command_prefix: options.host.clone().unwrap_or_default().1,
            env_marker: parent.to_string_lossy().into_owned(),
            client: Client::new(folder.join("landfall.sock")),
            folder,
            agent: Mutex::default(),
        };
        for folder in [node.folder.clone(), node.vms(), node.replicas()] {
            fs::create_dir_all(&folder).map_err(|error| io_error(&folder, &error))?;
        }
        let file = node.config_path();
        fs::write(&file, node.config_text(options, ports)).map_err(|error| io_error(&file, &error))?;
        Ok(node)
    }

    fn config_text(&self, options: &NodeRole, (control, data): (u16, u16)) -> String {
        let toml_path = |name: &str| toml::Value::from(self.folder.join(name).to_string_lossy().as_ref()).to_string();
        let mut text = format!("node = \"{}\"\ndata_dir = {}\n", self.name, toml_path("data"));
        let (address, kind) =
            options.host.as_ref().map_or(("127.0.0.1", "directory"), |(address, _)| (address, "libvirt"));
        text += &format!("listen = \"{address}:{control}\"\ndata_listen = \"{address}:{data}\"\n");
        text += &format!("socket = {}\n", toml_path("landfall.sock"));
        if options.witness {
            return text + "witness = true\n";
        }
        text += &format!("[vm_service]\nkind = \"{kind}\"\npath = {}\n", toml_path("vms"));
        text += &format!("[[storage]]\nname = \"default\"\npath = {}\n", toml_path("replicas"));
        // Make every change set a recovery point, since the demo is too short for hourly points.
        text += "[testing]\npoint_interval_ms = 0\nday_ms = 288000\n";
        // Scale minutes down less with libvirt: a failover waits a few of them for a guest, and an emulated guest can
        // take a real minute to boot.
        text += if options.host.is_some() { "minute_ms = 15000\n" } else { "minute_ms = 2000\n" };
        if let Some(interval) = options.interval_ms {
            text += &format!("interval_ms = {interval}\n");
        }
        if options.drop_moved_notices {
            text += "drop_moved_notices = true\n";
        }
        text
    }

    fn config_path(&self) -> PathBuf {
        self.folder.join("node.toml")
    }

    /// Returns the directory of the host's VMs.
    pub fn vms(&self) -> PathBuf {
        self.folder.join("vms")
    }

    /// Returns the directory of the host's replicas.
    pub fn replicas(&self) -> PathBuf {
        self.folder.join("replicas")
    }

    /// Returns a client for the host's agent.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Returns a client for the host's VM service.
    pub fn vm_service(&self) -> Remote {
        Remote::new(service_socket(&self.vms()))
    }

    /// Returns the process ID of the host's VM service.
    pub fn vm_service_pid(&self) -> Result<i32, Refusal> {
        let file = self.vms().join(".landfall").join("lock");
        let text = fs::read(&file).map_err(|error| io_error(&file, &error))?;
        let lock_file: LockFile = serde_json::from_slice(&text)
            .map_err(|error| step_failed(format!("{} does not name a process: {error}", file.display())))?;
        Ok(lock_file.pid)
    }

    /// Sends `signal` to the host's VM service.
    pub fn signal_vm_service(&self, signal: Signal) -> Result<(), Refusal> {
        processes::signal(self.vm_service_pid()?, signal)
    }

    /// Starts the agent, which starts the VM service.
    pub fn start(&self) -> Result<(), Refusal> {
        let log = self.folder.join("agent.log");
        let open = || File::options().create(true).append(true).open(&log).map_err(|error| io_error(&log, &error));
        let words: Vec<&Path> = self.command_prefix.iter().map(Path::new).chain([self.program.as_path()]).collect();
        let mut command = std::process::Command::new(words[0]);
        command.args(&words[1..]);
        command.arg("agent").arg("--config").arg(self.config_path()).env(MARKER_VARIABLE, &self.env_marker);
        command.stdin(Stdio::null()).stdout(open()?).stderr(open()?);
        // Use a separate process group, so that Ctrl-C reaches only the demo, which then stops the agents.
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        let child = command.spawn().map_err(|error| io_error(&self.program, &error))?;
        *self.agent() = Some(child);
        Ok(())
    }

    /// Starts the agent, and waits until it responds.
    pub async fn power_on(&self) -> Result<(), Refusal> {
        self.start()?;
        self.wait_until_ready().await
    }

    /// Waits until the agent responds. Fails if the agent exits first.
    pub async fn wait_until_ready(&self) -> Result<(), Refusal> {
        let exit_status = until(&format!("the agent of {} to answer", self.name), AGENT_START_TIMEOUT, async || {
            if let Some(status) = self.agent().as_mut().and_then(|child| child.try_wait().ok().flatten()) {
                return Ok(Some(status));
            }
            match self.get::<Value>("/v1/cluster").await {
                Err(refusal) if refusal.code == "unreachable" => Err(refusal.into()),
                // Any other error also counts as a response: the agent may not have joined a cluster yet.
                _ => Ok(None),
            }
        })
        .await?;
        match exit_status {
            None => Ok(()),
            Some(status) => {
                Err(step_failed(format!("the agent of {} ended with {status}; see its log below", self.name)))
            }
        }
    }

    /// Kills the agent and its VM service, without a clean shutdown.
    pub fn kill(&self) -> Result<(), Refusal> {
        let vm_service = self.vm_service_pid().ok();
        if let Some(mut child) = self.agent().take() {
            let kill_error =
                |error: std::io::Error| step_failed(format!("the agent of {} cannot be killed: {error}", self.name));
            child.kill().map_err(kill_error)?;
            child.wait().map_err(kill_error)?;
        }
        vm_service.map_or(Ok(()), processes::kill)
    }

    /// Kills the agent, the VM service and all guests of this host.
    pub fn cut_power(&self) -> Result<(), Refusal> {
        self.kill()?;
        let folders = fs::read_dir(self.vms()).into_iter().flatten().flatten();
        folders.flat_map(|folder| processes::pids_working_in(&folder.path())).try_for_each(processes::kill)
    }

    fn agent(&self) -> MutexGuard<'_, Option<Child>> {
        self.agent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs a `landfall` command on this host and returns its JSON output.
    pub async fn command(&self, words: &[&str]) -> Result<Vec<u8>, Refusal> {
        let mut command = tokio::process::Command::new(&self.program);
        command
            .arg("--socket")
            .arg(self.client.socket())
            .args(["-o", "json"])
            .args(words)
            .env(MARKER_VARIABLE, &self.env_marker);
        command.stdin(Stdio::null()).kill_on_drop(true);
        let command_result = tokio::time::timeout(COMMAND_TIMEOUT, command.output()).await;
        let output = command_result
            .map_err(|_| {
                step_failed(format!("landfall {} did not finish within {} s", words[0], COMMAND_TIMEOUT.as_secs()))
            })?
            .map_err(|error| io_error(&self.program, &error))?;
        if output.status.success() {
            return Ok(output.stdout);
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        let failure = stderr.lines().rev().find_map(|line| serde_json::from_str::<Failure>(line).ok());
        Err(failure.map_or_else(
            || Refusal::new(Class::Failed, "demo_failed", format!("landfall {} {}: {stderr}", words[0], output.status)),
            Refusal::from,
        ))
    }

    /// Sends a GET request to the host's local API. Prints nothing, so it can be used for polling.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Refusal> {
        self.client.send(Method::GET, path, None::<&()>, Patience::Quick).await?.shape()
    }

    /// Returns the agent's recent events.
    pub async fn events(&self) -> Result<Vec<Event>, Refusal> {
        let mut feed = self.client.feed("/v1/events?recent=200&follow=false").await?;
        let mut events = Vec::new();
        while let Some(message) = feed.next().await? {
            events.push(message.shape()?);
        }
        Ok(events)
    }

    /// Returns the title and last lines of each of the host's logs.
    pub fn log_tails(&self) -> Vec<(String, Vec<String>)> {
        let logs = [self.folder.join("agent.log"), self.vms().join(".landfall").join("vm-service.log")];
        let kinds = ["agent", "VM service"];
        logs.iter()
            .zip(kinds)
            .filter_map(|(path, kind)| Some((format!("the log of {}'s {kind}", self.name), read_tail(path)?)))
            .collect()
    }
}

/// Returns the last lines of a log, or `None` if the log is empty or missing.
fn read_tail(path: &Path) -> Option<Vec<String>> {
    use std::os::unix::fs::FileExt;
    let file = File::open(path).ok()?;
    let length = file.metadata().ok()?.len();
    let start = length.saturating_sub(TAIL_BYTES);
    let mut bytes = vec![0; usize::try_from(length - start).ok()?];
    file.read_exact_at(&mut bytes, start).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<String> = text.lines().map(str::to_owned).collect();
    let skip_count = lines.len().saturating_sub(TAIL_LINES);
    (!lines.is_empty()).then(|| lines.into_iter().skip(skip_count).collect())
}

/// Returns `count` pairs of distinct ports that were free at the time of the call.
pub fn free_ports(count: usize) -> Result<Vec<(u16, u16)>, Refusal> {
    let bind_error = |error: std::io::Error| step_failed(format!("no free port on 127.0.0.1: {error}"));
    let open = || UdpSocket::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).map_err(bind_error);
    // Keep all sockets open until the end, so that no port is returned twice.
    let sockets = (0..count).map(|_| Ok((open()?, open()?))).collect::<Result<Vec<_>, Refusal>>()?;
    let port = |socket: &UdpSocket| socket.local_addr().map(|address| address.port()).map_err(bind_error);
    sockets.iter().map(|(control, data)| Ok((port(control)?, port(data)?))).collect()
}
