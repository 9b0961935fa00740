//! One node: its folder, its configuration file, its agent and whatever that starts.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use toml::Table;

use super::command::{Answer, CALL_MAX, Failure};
use super::eventually::eventually;
use super::family::Family;
use super::port::PortPair;
use super::spec::NodeSpec;

/// How long an agent may take until its socket answers, or until it is gone after SIGTERM.
const START_MAX: Duration = Duration::from_secs(30);
/// How many lines of a log are shown when a test fails.
const LOG_LINES_SHOWN: usize = 60;

/// A node of a running test.
#[derive(Debug)]
pub struct Node {
    pub(super) spec: NodeSpec,
    binary: Mutex<PathBuf>,
    folder: PathBuf,
    family: Family,
    running: Mutex<Running>,
}

#[derive(Debug)]
struct Running {
    agent: Option<Child>,
    ports: PortPair,
}

impl Node {
    /// Creates a node's folder and configuration file below `folder`, without starting it.
    ///
    /// Its data folder, VM folder, storage location and socket are all inside; socket paths hold 107 bytes, so `folder`
    /// must be short.
    pub(super) fn create(binary: &Path, folder: &Path, mark: &str, spec: NodeSpec) -> Self {
        let folder = folder.join(&spec.name);
        let ports = PortPair::take().expect("two free UDP ports");
        for part in ["data", "vms"] {
            fs::create_dir_all(folder.join(part)).expect("a temporary folder can be written");
        }
        let family = Family::new(&format!("{mark}/{}", spec.name), &folder);
        let running = Mutex::new(Running { agent: None, ports });
        let node = Self { spec, binary: Mutex::new(binary.to_owned()), folder, family, running };
        if !node.config_file().exists() {
            fs::write(node.config_file(), node.config().to_string()).expect("a temporary folder can be written");
            node.create_storage();
        }
        node
    }

    fn create_storage(&self) {
        if !self.spec.has_installed_storage {
            return fs::create_dir_all(self.storage_path()).expect("a temporary folder can be written");
        }
        // The file that it writes is not used, because it has the paths of an installed host.
        let mut command = self.command_within();
        command.args(["config", "new", "--node", self.name(), "--address", "192.0.2.1", "--kind", "libvirt"]);
        command.arg("--storage").arg(self.storage_path()).arg(self.folder.join("unused.toml"));
        let answer = Answer::of(command, CALL_MAX);
        assert_eq!(answer.code, Some(0), "{answer}");
    }

    fn config(&self) -> Table {
        let text = |path: PathBuf| path.to_string_lossy().into_owned();
        let address = self.address();
        let mut config = Table::new();
        config.insert("node".into(), self.spec.name.clone().into());
        config.insert("data_dir".into(), text(self.data_dir()).into());
        config.insert("listen".into(), address.clone().into());
        config.insert("advertise".into(), address.into());
        config.insert("socket".into(), text(self.socket()).into());
        config.insert("witness".into(), self.spec.witness.into());
        if !self.spec.witness {
            let mut service = Table::new();
            service.insert("kind".into(), "directory".into());
            service.insert("path".into(), text(self.vm_path()).into());
            config.insert("vm_service".into(), service.into());
            let mut storage = Table::new();
            storage.insert("name".into(), "default".into());
            storage.insert("path".into(), text(self.storage_path()).into());
            config.insert("storage".into(), vec![toml::Value::from(storage)].into());
        }
        // Each change set is a point, unless the test says otherwise: tests are shorter than an hour.
        let mut testing = Table::new();
        testing.insert("point_interval_ms".into(), 0.into());
        let further = self.spec.config.clone();
        if let Some(own) = further.get("testing").and_then(toml::Value::as_table) {
            testing.extend(own.clone());
        }
        // If a test redirects the control port to a relay or to a closed port, the data port stays unchanged.
        if further.contains_key("advertise") && !further.contains_key("listen") {
            config.insert("data_advertise".into(), self.ports().1.to_string().into());
        }
        config.extend(further);
        config.insert("testing".into(), testing.into());
        config
    }

    /// The node's name.
    pub fn name(&self) -> &str {
        &self.spec.name
    }

    /// Whether it is a witness.
    pub fn is_witness(&self) -> bool {
        self.spec.witness
    }

    /// The folder that contains all files of this node.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// The node's configuration file.
    pub fn config_file(&self) -> PathBuf {
        self.folder.join("node.toml")
    }

    /// The agent's data folder.
    pub fn data_dir(&self) -> PathBuf {
        self.folder.join("data")
    }

    /// The folder that contains one folder per VM.
    pub fn vm_path(&self) -> PathBuf {
        self.folder.join("vms")
    }

    /// The storage location `default`.
    pub fn storage_path(&self) -> PathBuf {
        self.folder.join("replicas")
    }

    /// The local API's socket.
    pub fn socket(&self) -> PathBuf {
        self.folder.join("s")
    }

    /// The address of the control port, as in the node's configuration file.
    pub fn address(&self) -> String {
        self.lock().ports.control().to_string()
    }

    /// The addresses of the control port and of the data port, at which the agent listens and from which it dials.
    pub fn ports(&self) -> (SocketAddr, SocketAddr) {
        let ports = &self.lock().ports;
        (ports.control(), ports.data())
    }

    /// Every process of this node: agent, VM service, guests.
    pub fn family(&self) -> &Family {
        &self.family
    }

    /// The program of this node.
    pub fn program(&self) -> PathBuf {
        self.binary.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the program, as an upgrade does. Running processes keep the old one until they restart.
    pub fn install(&self, program: &Path) {
        *self.binary.lock().unwrap_or_else(PoisonError::into_inner) = program.to_owned();
    }

    /// Starts the agent unless it is running. Returns before it answers: see [`Node::wait_ready`].
    pub fn start(&self) {
        let mut running = self.lock();
        if running.agent.as_mut().is_some_and(|agent| matches!(agent.try_wait(), Ok(None))) {
            return;
        }
        running.ports.release();
        let binary = self.program();
        let mut command = self.command_within();
        command.arg("agent").arg("--config").arg(self.config_file());
        command.envs(self.spec.environment.iter().map(|(name, value)| (name, value)));
        let log = self.open_log();
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("the file handle can be cloned")).stderr(log);
        // Signals to one agent must not reach the test or another node.
        command.process_group(0);
        let agent = command.spawn();
        running.agent = Some(agent.unwrap_or_else(|fault| panic!("{} cannot be started: {fault}", binary.display())));
    }

    /// Starts the agent, and waits until its socket answers.
    pub fn start_and_wait(&self) {
        self.start();
        self.wait_ready();
    }

    /// Waits until the agent's socket answers.
    ///
    /// # Panics
    ///
    /// If the agent exits first, or the deadline passes.
    pub fn wait_ready(&self) {
        eventually(START_MAX, &format!("{} to answer at its socket", self.name()), || {
            if let Some(status) = self.exit_status() {
                panic!("the agent of {} ended with {status}:\n{}", self.name(), self.log_tail());
            }
            UnixStream::connect(self.socket()).map(|_| ())
        });
    }

    /// How the agent ended; `None` while it runs or was not started.
    pub fn exit_status(&self) -> Option<ExitStatus> {
        self.lock().agent.as_mut()?.try_wait().ok()?
    }

    /// The agent's process.
    pub fn agent_id(&self) -> Option<u32> {
        let mut running = self.lock();
        let agent = running.agent.as_mut()?;
        matches!(agent.try_wait(), Ok(None)).then(|| agent.id())
    }

    /// Kills the agent alone (SIGKILL); its VM service and guests keep running.
    pub fn kill_agent(&self) {
        if let Some(mut agent) = self.lock().agent.take() {
            agent.kill().ok();
            agent.wait().ok();
        }
    }

    /// Stops the agent (SIGTERM) and waits until it exits.
    pub fn end_agent(&self) -> ExitStatus {
        self.signal_agent(Signal::TERM);
        eventually(START_MAX, &format!("{} to end", self.name()), || self.exit_status())
    }

    /// Kills and starts the agent, and waits until it answers.
    pub fn restart_agent(&self) {
        self.kill_agent();
        self.start_and_wait();
    }

    /// Stops the agent's process (SIGSTOP) to simulate a hang; VM service and guests keep running.
    pub fn stop_agent(&self) {
        self.signal_agent(Signal::STOP);
    }

    /// Resumes a stopped agent (SIGCONT).
    pub fn continue_agent(&self) {
        self.signal_agent(Signal::CONT);
    }

    /// Simulates a host crash: kills the agent, the VM service and the guests at once. Files remain.
    pub fn lose(&self) {
        self.kill_agent();
        self.family.kill();
    }

    /// Suspends the whole node: agent, VM service and guests.
    pub fn freeze(&self) {
        self.family.signal(Signal::STOP);
    }

    /// Resumes a frozen node.
    pub fn thaw(&self) {
        self.family.signal(Signal::CONT);
    }

    /// The process of the node's VM service.
    pub fn vm_service_id(&self) -> Option<u32> {
        let id = self.family.with_argument("vm-service");
        id.first().copied()
    }

    /// Stops the VM service's process (SIGSTOP) to simulate a hang; agent and guests keep running.
    pub fn stop_vm_service(&self) {
        self.signal_vm_service(Signal::STOP);
    }

    /// Resumes a stopped VM service (SIGCONT).
    pub fn continue_vm_service(&self) {
        self.signal_vm_service(Signal::CONT);
    }

    fn signal_vm_service(&self, signal: Signal) {
        let id = self.vm_service_id().unwrap_or_else(|| panic!("the VM service of {} does not run", self.name()));
        assert!(self.family.signal_one(id, signal), "the VM service of {} is gone", self.name());
    }

    /// Kills (SIGKILL) the processes of this node one of whose arguments is `argument`, and returns how many there
    /// were.
    pub fn kill_with_argument(&self, argument: &str) -> usize {
        let found = self.family.with_argument(argument);
        found.into_iter().filter(|&id| self.family.signal_one(id, Signal::KILL)).count()
    }

    /// The agent's last thousand events, oldest first. Empty if the agent does not answer.
    pub fn events(&self) -> Vec<Value> {
        let answer = self.call(["event", "tail", "--recent", "1000", "--no-follow", "-o", "json"]);
        answer.stdout.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    /// Runs a CLI command against this node, and returns its JSON output (`null` if there is none).
    ///
    /// # Panics
    ///
    /// If the command fails.
    #[track_caller]
    pub fn cli<'a>(&self, arguments: impl IntoIterator<Item = &'a str>) -> Value {
        let answer = self.call(with_json(arguments));
        // Not in a closure, which would hide the caller's line.
        let Ok(printed) = answer.json() else { panic!("at {}: {answer}", self.name()) };
        printed
    }

    /// Pauses `vm` at its replica's site, and waits for its sender: a fully received change set is still applied.
    pub fn pause_replica(&self, vm: &str, primary: &Self) {
        self.cli(["vm", "pause", vm]);
        let is_paused = || primary.cli(["vm", "show", vm])["state"] == "suspended";
        eventually(Duration::from_secs(120), "the sender to see the pause", is_paused);
    }

    /// Runs a CLI command against this node, and returns its JSON output or its error.
    #[track_caller]
    pub fn try_cli<'a>(&self, arguments: impl IntoIterator<Item = &'a str>) -> Result<Value, Failure> {
        self.call(with_json(arguments)).json()
    }

    /// Runs the CLI against this node with exactly these arguments.
    pub fn call<'a>(&self, arguments: impl IntoIterator<Item = &'a str>) -> Answer {
        self.call_within(CALL_MAX, arguments)
    }

    /// Like [`Node::call`], but kills the command after `limit`.
    pub fn call_within<'a>(&self, limit: Duration, arguments: impl IntoIterator<Item = &'a str>) -> Answer {
        let mut command = self.command();
        command.args(arguments);
        Answer::of(command, limit)
    }

    /// Returns the agent's log, across all its restarts.
    pub fn log(&self) -> String {
        fs::read_to_string(self.log_file()).unwrap_or_default()
    }

    /// The end of the log.
    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n")
    }

    fn command(&self) -> Command {
        self.command_of(self.program().as_os_str())
    }

    /// The program, started through [`NodeSpec::within`].
    fn command_within(&self) -> Command {
        let binary = self.program();
        let mut words = self.spec.within.iter().map(AsRef::<OsStr>::as_ref).chain([binary.as_os_str()]);
        let mut command = self.command_of(words.next().unwrap_or_default());
        command.args(words);
        command
    }

    fn command_of(&self, program: &OsStr) -> Command {
        let (name, value) = self.family.variable();
        let mut command = Command::new(program);
        // Disable colours, because tests search and print the log.
        command.env(name, value).env("LANDFALL_SOCKET", self.socket()).env("NO_COLOR", "1").current_dir(&self.folder);
        command
    }

    fn signal_agent(&self, signal: Signal) {
        let agent = self.agent_id().unwrap_or_else(|| panic!("the agent of {} does not run", self.name()));
        let pid = i32::try_from(agent).ok().and_then(Pid::from_raw).expect("a valid PID");
        // The child is not reaped yet, so its PID cannot have been reused.
        kill_process(pid, signal).unwrap_or_else(|fault| panic!("the agent of {}: {fault}", self.name()));
    }

    fn log_file(&self) -> PathBuf {
        self.folder.join("agent.log")
    }

    fn open_log(&self) -> File {
        OpenOptions::new().create(true).append(true).open(self.log_file()).expect("a temporary folder can be written")
    }

    fn lock(&self) -> MutexGuard<'_, Running> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.lose();
    }
}

fn with_json<'a>(arguments: impl IntoIterator<Item = &'a str>) -> impl Iterator<Item = &'a str> {
    arguments.into_iter().chain(["-o", "json"])
}
