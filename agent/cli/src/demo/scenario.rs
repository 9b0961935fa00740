//! State and helpers shared by all demo steps: the hosts, the output and common API requests.

use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::message::control::PointState;
use serde::de::DeserializeOwned;

use super::nodes::Nodes;
use super::output::Output;
use super::scale::Scale;
use super::until::{step_failed, until};
use super::vms::{self, WORKLOAD, Workload};
use landfall_api::client::route;
use landfall_api::shapes::cluster::BrokerStatus;
use landfall_api::shapes::node::NodeStatus;
use landfall_api::shapes::point::PointStatus;
use landfall_api::shapes::vm::{VmDetail, VmLocation};
use landfall_vm::guest::Region;

/// The client access point of the primary's site.
pub const HOME_CAP: &str = "home.example.com";
/// The client access point of the replica's site.
pub const AWAY_CAP: &str = "away.example.com";
/// The number of recent points of the demo's VM: the newest, plus the four of `--recovery-points`.
pub const RECENT_POINTS: usize = 5;

/// The state that the steps share.
#[derive(Debug)]
pub struct Scenario {
    /// The printer for the steps' headings, commands and results.
    pub output: Rc<Output>,
    /// The hosts.
    pub nodes: Nodes,
    /// The disk sizes, guest write rate and replication interval.
    pub scale: Scale,
    /// The main VM.
    pub workload: Workload,
}

impl Scenario {
    /// Creates the main VM's directory, without starting any process.
    pub fn new(output: Rc<Output>, nodes: Nodes, scale: Scale) -> Result<Self, Refusal> {
        let workload = vms::create_workload(&nodes.node_named("p1")?.vms(), &scale)?;
        Ok(Self { output, nodes, scale, workload })
    }

    /// Prints a command line and runs it at `node`, as a user would.
    pub async fn run<T: DeserializeOwned>(&self, node: &str, words: &[&str]) -> Result<T, Refusal> {
        self.output.command(node, &words.join(" "));
        self.run_quietly(node, words).await
    }

    /// Like [`Scenario::run`], but appends `secret` as an argument and prints `placeholder` instead of it.
    pub async fn run_secret<T: DeserializeOwned>(
        &self,
        node: &str,
        words: &[&str],
        secret: &str,
        placeholder: &str,
    ) -> Result<T, Refusal> {
        self.output.command(node, &format!("{} {placeholder}", words.join(" ")));
        self.run_quietly(node, &[words, &[secret]].concat()).await
    }

    /// Runs a command line without printing it.
    pub async fn run_quietly<T: DeserializeOwned>(&self, node: &str, words: &[&str]) -> Result<T, Refusal> {
        let data = self.nodes.node_named(node)?.command(words).await?;
        serde_json::from_slice(&data)
            .map_err(|error| step_failed(format!("landfall {} gave an unexpected answer: {error}", words.join(" "))))
    }

    /// Prints and runs a command line that must be refused, and returns the refusal.
    pub async fn expect_refusal(&self, node: &str, words: &[&str]) -> Result<Refusal, Refusal> {
        self.output.command(node, &words.join(" "));
        match self.nodes.node_named(node)?.command(words).await {
            Ok(data) => {
                let data = String::from_utf8_lossy(&data).into_owned();
                Err(step_failed(format!("`{}` was not refused; its answer: {data}", words.join(" "))))
            }
            Err(refusal) => Ok(refusal),
        }
    }

    /// Returns the details of `vm` as reported by `node`.
    pub async fn show_vm(&self, node: &str, vm: &str) -> Result<VmDetail, Refusal> {
        self.nodes.node_named(node)?.get(&route(&["vms", vm])).await
    }

    /// Returns the details of the main VM as reported by `node`.
    pub async fn show(&self, node: &str) -> Result<VmDetail, Refusal> {
        self.show_vm(node, WORKLOAD).await
    }

    /// Returns the main VM's replica host as reported by `node`.
    pub async fn locate(&self, node: &str) -> Result<VmLocation, Refusal> {
        self.nodes.node_named(node)?.get(&route(&["vms", WORKLOAD, "location"])).await
    }

    /// Returns the main VM's recovery points as reported by `node`.
    pub async fn points(&self, node: &str) -> Result<Vec<PointStatus>, Refusal> {
        self.nodes.node_named(node)?.get(&route(&["vms", WORKLOAD, "points"])).await
    }

    /// Returns the main VM's recovery points that can be restored.
    pub async fn list_points(&self, node: &str) -> Result<Vec<PointStatus>, Refusal> {
        let points = self.points(node).await?;
        Ok(points.into_iter().filter(|point| point.state == PointState::Listed).collect())
    }

    /// Returns the listed points that the VM's `--recovery-points` retains. Daily and held points are older, and stay
    /// longer than the demo runs.
    pub async fn recent_points(&self, node: &str) -> Result<Vec<PointStatus>, Refusal> {
        let mut points = self.list_points(node).await?;
        Ok(points.split_off(points.len().saturating_sub(RECENT_POINTS)))
    }

    /// Returns the status of all hosts as reported by `node`.
    pub async fn node_list(&self, node: &str) -> Result<Vec<NodeStatus>, Refusal> {
        self.nodes.node_named(node)?.get("/v1/nodes").await
    }

    /// Waits until `node` reports a leader that satisfies `is_wanted`, and returns the leader's name.
    pub async fn owner(
        &self,
        node: &str,
        limit: Duration,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<String, Refusal> {
        until("an owner of the CAP", limit, async || {
            let status: BrokerStatus = self.nodes.node_named(node)?.get("/v1/broker").await?;
            let owner = status.owner.map(|owner| owner.to_string()).ok_or("none")?;
            if is_wanted(&owner) { Ok(owner) } else { Err(format!("still {owner}").into()) }
        })
        .await
    }

    /// Waits until the main VM, as reported by `node`, satisfies `is_wanted`. `what` names the condition in the error.
    pub async fn wait_for_vm(
        &self,
        node: &str,
        what: &str,
        limit: Duration,
        is_wanted: impl Fn(&VmDetail) -> bool,
    ) -> Result<VmDetail, Refusal> {
        until(what, limit, async || {
            let vm = self.show(node).await?;
            if is_wanted(&vm) { Ok(vm) } else { Err(describe_activity(&vm).into()) }
        })
        .await
    }

    /// Waits until the primary host `node` reports a newer recovery point than the one in `after`.
    pub async fn next_point(&self, node: &str, after: &VmDetail, limit: Duration) -> Result<VmDetail, Refusal> {
        let is_newer = |vm: &VmDetail| vm.status.last_point_at > after.status.last_point_at;
        self.wait_for_vm(node, "the next recovery point", limit, is_newer).await
    }

    /// Returns the region that the guest writes on each of its disks.
    pub fn region(&self) -> Region {
        Region { offset: 0, length: self.scale.guest_bytes }
    }

    /// Returns the directory of the main VM's replica on `node`.
    pub fn replica_folder(&self, node: &str) -> Result<PathBuf, Refusal> {
        Ok(self.nodes.node_named(node)?.replicas().join(self.workload.id.to_string()))
    }

    /// Returns the path of the `vm.toml` that registers the replica on `node`.
    pub fn registration(&self, node: &str) -> Result<PathBuf, Refusal> {
        Ok(self.nodes.node_named(node)?.vms().join(self.workload.id.to_string()).join("vm.toml"))
    }
}

/// Describes the state of a VM's sender in one line.
pub fn describe_activity(vm: &VmDetail) -> String {
    let activity = vm.activity.as_deref().unwrap_or("no sender");
    let error = vm.fault.as_ref().map_or(String::new(), |error| format!(": {}", error.message));
    let host = vm.status.primary_host.as_deref().unwrap_or("nobody");
    format!("state {:?}, sent by {host}, {activity}{error}", vm.status.state)
}

/// Returns the first label of a host name.
pub fn short_host_name(host: &str) -> &str {
    host.split('.').next().unwrap_or(host)
}
