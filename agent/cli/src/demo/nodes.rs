//! The hosts of both demo sites, and the temporary directory that holds their files.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;

use super::node::{Node, NodeRole, free_ports};
use super::output::Output;
use super::processes::Processes;
use super::scale::Scale;
use super::until::{io_error, step_failed};

/// The host that is configured, for testing, not to notify primaries when a replica moves.
pub const NON_NOTIFYING_HOST: &str = "r2";

/// The hosts, their processes and their folder.
#[derive(Debug)]
pub struct Nodes {
    folder: PathBuf,
    processes: Processes,
    nodes: BTreeMap<String, Node>,
}

impl Nodes {
    /// Creates the temporary directory, with no hosts yet.
    pub fn empty() -> Result<Self, Refusal> {
        let id = uuid::Uuid::new_v4().simple().to_string();
        let folder = std::env::temp_dir().join(format!("landfall-demo-{}", &id[..8]));
        fs::DirBuilder::new().mode(0o700).create(&folder).map_err(|error| io_error(&folder, &error))?;
        Ok(Self { processes: Processes::for_folder(&folder), nodes: BTreeMap::new(), folder })
    }

    /// Adds a host and creates its directory and configuration file.
    pub fn add(&mut self, name: &str, options: &NodeRole, ports: (u16, u16)) -> Result<(), Refusal> {
        let program = std::env::current_exe().map_err(|error| io_error(Path::new("/proc/self/exe"), &error))?;
        self.nodes.insert(name.to_owned(), Node::create(&self.folder, &program, name, options, ports)?);
        Ok(())
    }

    /// Creates the directories and configuration files of all hosts, without starting any process.
    pub fn create(scale: &Scale) -> Result<Self, Refusal> {
        let mut nodes = Self::empty()?;
        let sender = NodeRole { interval_ms: scale.interval_ms, ..NodeRole::default() };
        let hosts = [
            ("p1", sender.clone()),
            ("p2", sender.clone()),
            // p3 runs many small VMs that need only one recovery point, so it keeps the default interval.
            ("p3", NodeRole::default()),
            ("p4", sender),
            ("r1", NodeRole::default()),
            (NON_NOTIFYING_HOST, NodeRole { drop_moved_notices: true, ..NodeRole::default() }),
            ("rw", NodeRole { witness: true, ..NodeRole::default() }),
        ];
        for ((name, options), ports) in hosts.iter().zip(free_ports(hosts.len())?) {
            nodes.add(name, options, ports)?;
        }
        Ok(nodes)
    }

    /// Returns the host called `name`.
    pub fn node_named(&self, name: &str) -> Result<&Node, Refusal> {
        self.nodes.get(name).ok_or_else(|| step_failed(format!("the demo has no host {name}")))
    }

    /// Returns the demo's temporary directory.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Prints the last lines of all logs.
    pub fn print_logs(&self, output: &Output) {
        for (title, tail) in self.nodes.values().flat_map(Node::log_tails) {
            output.log(&title, &tail);
        }
    }

    /// Kills all demo processes and removes the temporary directory.
    pub fn remove(&self) -> Result<(), Refusal> {
        self.processes.kill_all()?;
        match fs::remove_dir_all(&self.folder) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(io_error(&self.folder, &error)),
            _ => Ok(()),
        }
    }
}

impl Drop for Nodes {
    /// Cleans up after a panic. Has no effect after [`Nodes::remove`].
    fn drop(&mut self) {
        let _ = self.remove();
    }
}
