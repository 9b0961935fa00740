//! A cluster of agents on this machine.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use uuid::Uuid;

use super::eventually::eventually;
use super::guardian::Guardian;
use super::node::Node;
use super::spec::{NodeSpec, quick};

/// The minimum number of voters in a cluster that has enough members.
const VOTERS: usize = 3;
/// How long a cluster may take until every member sees every other.
const FORM_MAX: Duration = Duration::from_secs(60);

/// The description from which a cluster is created.
#[derive(Clone, Debug)]
pub struct ClusterBuilder {
    binary: PathBuf,
    name: String,
    cap: String,
    nodes: Vec<NodeSpec>,
    init: Vec<String>,
}

impl ClusterBuilder {
    /// A node that hosts VMs. The first one founds the cluster.
    #[must_use]
    pub fn node(self, name: &str) -> Self {
        self.spec(NodeSpec::new(name))
    }

    /// A witness.
    #[must_use]
    pub fn witness(self, name: &str) -> Self {
        self.spec(NodeSpec::witness(name))
    }

    /// Adds a node with its own configuration or environment.
    #[must_use]
    pub fn spec(mut self, spec: NodeSpec) -> Self {
        self.nodes.push(spec);
        self
    }

    /// Adds each of `specs`, in order.
    #[must_use]
    pub fn specs(mut self, specs: impl IntoIterator<Item = NodeSpec>) -> Self {
        self.nodes.extend(specs);
        self
    }

    /// Adds a [`quick`] node for each of `names`.
    #[must_use]
    pub fn quick_nodes(self, names: &[&str]) -> Self {
        self.specs(names.iter().copied().map(quick))
    }

    /// Replaces the `[testing]` table of every node added so far with the TOML text `testing`.
    #[must_use]
    pub fn with_testing(mut self, testing: &str) -> Self {
        self.nodes = self.nodes.into_iter().map(|spec| spec.with_testing(testing)).collect();
        self
    }

    /// Changes every node named so far.
    #[must_use]
    pub fn each(mut self, change: impl FnMut(&mut NodeSpec)) -> Self {
        self.nodes.iter_mut().for_each(change);
        self
    }

    /// Further arguments of `cluster init`.
    #[must_use]
    pub fn init<'a>(mut self, arguments: impl IntoIterator<Item = &'a str>) -> Self {
        self.init.extend(arguments.into_iter().map(str::to_owned));
        self
    }

    /// Makes the folders and files of the nodes; starts no agent.
    pub fn create(self) -> Cluster {
        let folder = tempfile::Builder::new().prefix("lf-").tempdir().expect("a temporary folder");
        let mut cluster = self.create_in(folder.path().to_owned());
        cluster.temporary = Some(folder);
        cluster
    }

    /// As [`ClusterBuilder::create`], in a `folder` that stays. Nodes that are there already keep their files.
    pub fn create_in(self, folder: PathBuf) -> Cluster {
        let mark = Uuid::new_v4().simple().to_string();
        let guardian = Guardian::watch(&mark).expect("a shell");
        let nodes = self.nodes.into_iter().map(|spec| Node::create(&self.binary, &folder, &mark, spec)).collect();
        Cluster { name: self.name, cap: self.cap, init: self.init, nodes, _guardian: guardian, folder, temporary: None }
    }

    /// Starts every agent and forms the cluster.
    pub fn start(self) -> Cluster {
        let cluster = self.create();
        cluster.start_and_form();
        cluster
    }
}

/// A cluster of a running test. Dropping it kills everything it started and removes its files; if the test has
/// failed, it first shows the end of every log.
#[derive(Debug)]
pub struct Cluster {
    name: String,
    cap: String,
    init: Vec<String>,
    // Dropped in this order: processes, then the guardian, which sweeps once more, then the files.
    nodes: Vec<Node>,
    _guardian: Guardian,
    folder: PathBuf,
    temporary: Option<tempfile::TempDir>,
}

impl Cluster {
    /// Describes the cluster `name` with the client access point `cap`. `binary` is the agent's program, usually
    /// `env!("CARGO_BIN_EXE_landfall")`.
    pub fn of(binary: impl AsRef<Path>, name: &str, cap: &str) -> ClusterBuilder {
        ClusterBuilder {
            binary: binary.as_ref().to_owned(),
            name: name.to_owned(),
            cap: cap.to_owned(),
            nodes: Vec::new(),
            init: Vec::new(),
        }
    }

    /// As [`Cluster::of`], with a client access point derived from `name`: `p.contoso.test` for `P`.
    pub fn named(binary: impl AsRef<Path>, name: &str) -> ClusterBuilder {
        Self::of(binary, name, &format!("{}.contoso.test", name.to_lowercase()))
    }

    /// The cluster's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The client access point's name.
    pub fn cap(&self) -> &str {
        &self.cap
    }

    /// The parent of the nodes' folders.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// The nodes, in the order they were named.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// The nodes that host VMs.
    pub fn data_nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| !node.is_witness())
    }

    /// The node called `name`.
    #[track_caller]
    pub fn node(&self, name: &str) -> &Node {
        self.nodes.iter().find(|node| node.name() == name).unwrap_or_else(|| panic!("no host {name} in {}", self.name))
    }

    /// The node that founds the cluster.
    #[track_caller]
    pub fn first(&self) -> &Node {
        self.data_nodes().next().expect("a site has a host that can run VMs")
    }

    /// Starts every agent that does not run, and waits until all answer.
    pub fn start_agents(&self) {
        self.nodes.iter().for_each(Node::start);
        self.nodes.iter().for_each(Node::wait_ready);
    }

    /// Starts every agent and forms the cluster. For a test that prepares something after [`ClusterBuilder::create`].
    pub fn start_and_form(&self) {
        self.start_agents();
        self.form();
    }

    /// Runs `cluster init` at the first node.
    pub fn init_first(&self) {
        let mut init = vec!["cluster", "init", "--name", &self.name, "--cap", &self.cap];
        init.extend(self.init.iter().map(String::as_str));
        self.first().cli(init);
    }

    /// Runs `cluster init` at the first node and `cluster join` at the others, and waits until the cluster is formed.
    pub fn form(&self) {
        self.init_first();
        let first = self.first();
        for node in self.nodes.iter().filter(|node| node.name() != first.name()) {
            node.join_through(first);
        }
        self.wait_formed();
    }

    /// Waits until every running member has a quorum, lists all nodes of this harness, and three of them vote.
    pub fn wait_formed(&self) {
        for node in self.nodes.iter().filter(|node| node.agent_id().is_some()) {
            eventually(FORM_MAX, &format!("{} to see all of {}", node.name(), self.name), || {
                let status = node.try_cli(["cluster", "status"]).map_err(|failure| failure.to_string())?;
                let listed: Vec<&str> = members(&status).collect();
                let missing: Vec<&str> =
                    self.nodes.iter().map(Node::name).filter(|name| !listed.contains(name)).collect();
                // A member becomes a voter only after it has been up for a while, and until then a failure may cost the
                // quorum. A witness is listed as a witness even before it votes.
                let voting = roles(&status).filter(|role| ["voter", "witness"].contains(role)).count();
                let survives = status["tolerates_losses"].as_u64().unwrap_or_default();
                let voters = self.nodes.len().min(VOTERS);
                let enough = voting >= voters && survives as usize >= (voters - 1) / 2;
                match (status["quorate"].as_bool(), missing.as_slice(), enough) {
                    (Some(true), [], true) => Ok(()),
                    (quorate, missing, _) => Err(format!(
                        "quorate {quorate:?}, not listed {missing:?}, {voting} members vote, {survives} may be lost"
                    )),
                }
            });
        }
    }

    /// Returns the leader according to a node's `broker status`; `None` if there is none, or the node does not answer.
    pub fn owner_seen_by(&self, node: &str) -> Option<String> {
        let status = self.node(node).try_cli(["broker", "status"]).ok()?;
        status["owner"].as_str().map(str::to_owned)
    }
}

impl Node {
    /// Runs `token create` with `options`, and returns the token.
    #[track_caller]
    pub fn create_token(&self, options: &[&str]) -> String {
        let created = self.cli(["token", "create"].into_iter().chain(options.iter().copied()));
        created["token"].as_str().unwrap_or_else(|| panic!("no token in {created}")).to_owned()
    }

    /// Joins the cluster of `member` with a new token.
    #[track_caller]
    pub fn join_through(&self, member: &Self) {
        let options: &[&str] = if self.is_witness() { &["--witness"] } else { &[] };
        let token = member.create_token(options);
        self.cli(["cluster", "join", token.as_str()]);
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in &self.nodes {
                eprintln!("\n=== the end of the log of {} ({})\n{}", node.name(), self.name, node.log_tail());
            }
        }
    }
}

fn roles(status: &Value) -> impl Iterator<Item = &str> {
    status["members"].as_array().into_iter().flatten().filter_map(|member| member["role"].as_str())
}

fn members(status: &Value) -> impl Iterator<Item = &str> {
    status["members"].as_array().into_iter().flatten().filter_map(|member| member["node"].as_str())
}
