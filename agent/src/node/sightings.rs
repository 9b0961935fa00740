//! Asks every host of the site which VMs it runs. People migrate and start VMs, so no record says where one runs (R18).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::{Class, Code, Refusal};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

use super::{Node, sight, vm_list};
use crate::decide::failover::hosts::Sighting;

/// How long a host may take to list its VMs. After that it counts as silent.
const DEADLINE: Duration = Duration::from_millis(1_500);
/// The least time between two rounds. All who ask meanwhile share one, however many VMs there are.
const SPACING: Duration = Duration::from_millis(100);

/// What the hosts have answered to one round of questions.
#[derive(Debug)]
pub struct Round {
    begun: Instant,
    vms: BTreeMap<VmId, Sighting>,
    /// The hosts that have not answered, or whose VM service has not.
    pub silent: Vec<MemberId>,
}

impl Round {
    /// What they have said of `vm`.
    pub fn of(&self, vm: VmId) -> Sighting {
        self.vms.get(&vm).cloned().unwrap_or_default()
    }
}

/// The last round.
#[derive(Clone, Debug, Default)]
pub struct Sightings(Arc<Mutex<Option<Arc<Round>>>>);

/// A round that has begun at most `age` ago.
pub async fn recent(node: &Node, age: Duration) -> Arc<Round> {
    let asked_at = Instant::now();
    let mut last = node.sightings.0.lock().await;
    if let Some(round) = last.as_ref() {
        if round.begun + age > asked_at {
            return Arc::clone(round);
        }
        sleep_until(round.begun + SPACING).await;
    }
    Arc::clone(last.insert(Arc::new(Box::pin(ask(node)).await)))
}

async fn ask(node: &Node) -> Round {
    let (state, live) = (node.state(), sight::live(node));
    let mut round = Round { begun: Instant::now(), vms: BTreeMap::new(), silent: Vec::new() };
    let listed = async |host: MemberId| match host {
        _ if host == node.me => (host, node.vms.local_now().await),
        _ if live.get(&host) == Some(&true) => (host, vm_list::of_member(node, host, DEADLINE).await),
        _ => (host, None),
    };
    let hosts = state.members.values().filter(|member| !member.witness).map(|member| member.id);
    for (host, vms) in join_all(hosts.map(listed).collect::<Vec<_>>()).await {
        round.silent.extend(vms.is_none().then_some(host));
        for local in vms.into_iter().flatten().filter(|local| !local.replica) {
            let sighting = round.vms.entry(local.vm.id).or_default();
            if local.running { &mut sighting.runs_on } else { &mut sighting.off_on }.push(host);
        }
    }
    round
}

/// Refuses if another host runs `vm`, by a round that has begun at most `age` ago. A silent host is no obstacle.
pub async fn refuse_running_elsewhere(node: &Node, vm: VmId, age: Duration) -> Result<(), Refusal> {
    let state = node.state();
    if state.members.values().all(|member| member.witness || member.id == node.me) {
        return Ok(());
    }
    let runs_on = recent(node, age).await.of(vm).runs_on;
    let Some(other) = runs_on.iter().filter(|host| **host != node.me).find_map(|host| state.members.get(host)) else {
        return Ok(());
    };
    let (host, message) = (&other.node, format!("the VM runs on {}", other.node));
    let remedy = format!("no action is needed if it is migrating or shutting down; otherwise switch it off on {host}");
    Err(Refusal::new(Class::Failed, "still_running", message).field("vm").remedy(remedy))
}

/// Refuses a VM that has migrated away from this host, unless every other one says that it does not have the VM.
pub async fn refuse_migrated(node: &Node, vm: VmId, age: Duration) -> Result<(), Refusal> {
    let (round, state) = (recent(node, age).await, node.state());
    let other = |hosts: &[MemberId]| {
        hosts.iter().filter(|host| **host != node.me).find_map(|host| Some(&state.members.get(host)?.node))
    };
    let busy = |what: String| {
        let message = format!("the VM has migrated away from {}, and {what}", node.name);
        Refusal::new(Class::Failed, Code::VmBusy.word(), message).field("vm")
    };
    if let Some(host) = other(&round.silent) {
        return Err(busy(format!("may run on {host}, which does not answer"))
            .remedy(format!("start the agent of {host}; if that host is dead, start the VM on another one")));
    }
    let Some(host) = other(&round.of(vm).off_on) else { return Ok(()) };
    Err(busy(format!("may have newer disks on {host}, where it is off"))
        .remedy(format!("start the VM, or remove its old definition on {}: `virsh undefine {vm}`", node.name)))
}

/// What a plan says of the hosts of this site that do not answer.
pub async fn silence(node: &Node) -> Option<String> {
    let (round, state) = (recent(node, DEADLINE).await, node.state());
    let hosts: Vec<&str> =
        round.silent.iter().filter_map(|host| Some(state.members.get(host)?.node.as_str())).collect();
    let site = state.cap().filter(|_| !hosts.is_empty())?;
    Some(format!(
        "No answer from {} at {site}: a VM may run there unseen. A host bars the VMs that have left once it is back.",
        hosts.join(", ")
    ))
}
