//! Finds out where VMs run by surveying every host of the site.
//!
//! Operators can migrate and start VMs outside Landfall, so no stored record can be trusted for this (R18).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_proto::id::{MemberId, UnixMillis, VmId};
use landfall_proto::model::Member;
use landfall_proto::{Class, Code, Refusal};
use landfall_store::State;
use landfall_vm::service::VmState;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

use super::{Node, member_view, vm_list};
use crate::codes;
use crate::decide::failover::hosts::Sighting;
use crate::gossip::view::Seen;

/// How long a host may take to list its VMs before it counts as unreachable.
const DEADLINE: Duration = Duration::from_millis(1_500);
/// The minimum time between surveys. Concurrent callers share one survey, however many VMs they ask about.
const SPACING: Duration = Duration::from_millis(100);

/// The result of asking every host for its VM list.
#[derive(Debug)]
pub struct Round {
    begun: Instant,
    vms: BTreeMap<VmId, Sighting>,
    /// The hosts whose agent or VM service did not respond.
    pub silent: Vec<MemberId>,
}

impl Round {
    /// Returns the hosts on which `vm` is running or shut off.
    pub fn of(&self, vm: VmId) -> Sighting {
        self.vms.get(&vm).cloned().unwrap_or_default()
    }
}

/// This host's observations of the other hosts and their VMs.
#[derive(Clone, Debug, Default)]
pub struct Sightings {
    last_round: Arc<Mutex<Option<Arc<Round>>>>,
    since_run: Arc<parking_lot::Mutex<BTreeMap<VmId, SinceRun>>>,
    /// The hosts that report their VMs, and when that set last changed.
    reporting: Arc<parking_lot::Mutex<(BTreeSet<MemberId>, UnixMillis)>>,
}

/// Tracks which other hosts could have run a VM since it last ran on this host.
#[derive(Clone, Debug, Default)]
struct SinceRun {
    /// Hosts that cannot have run the VM: they kept reporting and never claimed it. Empty if this agent has not seen
    /// the VM run.
    in_sight: BTreeSet<MemberId>,
    /// A host that may have run the VM, and had it defined when it last responded.
    suspect: Option<MemberId>,
}

/// Returns the live hosts whose VM service is running, according to gossip.
pub fn reporting_hosts(node: &Node) -> BTreeSet<MemberId> {
    let reports = |seen: &Seen| {
        seen.live && !seen.stops && seen.facts.as_ref().is_some_and(|facts| facts.vm_service.state == "running")
    };
    node.view.borrow().iter().filter(|(_, seen)| reports(seen)).map(|(host, _)| *host).collect()
}

/// Returns when a host last started or stopped reporting its VMs, as seen since this agent started.
pub fn last_change_of_hosts(node: &Node) -> UnixMillis {
    node.sightings.reporting.lock().1
}

/// Records the current set of `reporting` hosts, and updates which hosts could have run each local VM unobserved.
pub fn record_hosts_in_sight(node: &Node, state: &State, reporting: &BTreeSet<MemberId>) {
    if node.sightings.reporting.lock().0 != *reporting {
        *node.sightings.reporting.lock() = (reporting.clone(), node.outside.clock.wall());
    }
    let mut since_run = node.sightings.since_run.lock();
    for (vm, known) in since_run.iter_mut() {
        let has_claimed =
            |host: MemberId| state.primaries.get(vm).is_some_and(|primary| primary.rivals.contains(&host));
        known.in_sight.retain(|host| reporting.contains(host) && !has_claimed(*host));
    }
    let Some(reports) = node.vms.vms() else { return };
    for report in reports.iter().filter(|report| report.state == VmState::Running) {
        since_run.insert(report.vm.id, SinceRun { in_sight: reporting.clone(), suspect: None });
    }
    let here: BTreeSet<VmId> = reports.iter().map(|report| report.vm.id).collect();
    since_run.retain(|vm, _| here.contains(vm));
}

/// Returns a survey that started at most `max_age` ago, running a new one if necessary.
pub async fn recent(node: &Node, age: Duration) -> Arc<Round> {
    let asked_at = Instant::now();
    let mut last = node.sightings.last_round.lock().await;
    if let Some(round) = last.as_ref() {
        if round.begun + age > asked_at {
            return Arc::clone(round);
        }
        sleep_until(round.begun + SPACING).await;
    }
    Arc::clone(last.insert(Arc::new(Box::pin(ask(node)).await)))
}

async fn ask(node: &Node) -> Round {
    let (state, live) = (node.state(), member_view::live(node));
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

/// Fails if a survey at most `max_age` old shows `vm` running on another host. Ignores unreachable hosts.
pub async fn refuse_running_elsewhere(node: &Node, vm: VmId, age: Duration) -> Result<(), Refusal> {
    let state = node.state();
    if state.members.values().all(|member| member.witness || member.id == node.me) {
        return Ok(());
    }
    let runs_on = recent(node, age).await.of(vm).runs_on;
    let Some(other) = runs_on.iter().filter(|host| **host != node.me).find_map(|host| state.members.get(host)) else {
        return Ok(());
    };
    let (host, message) = (&other.node, format!("the VM is still running on {}", other.node));
    let remedy =
        format!("no action is needed if the VM is migrating or shutting down; otherwise shut it down on {host}");
    Err(Refusal::new(Class::Failed, codes::STILL_RUNNING, message).field("vm").remedy(remedy))
}

/// Checks a VM that has migrated away from this host. Fails if another host is unreachable or has the VM shut off.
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
        return Err(busy(format!("may be running on {host}, which does not answer"))
            .remedy(format!("start the agent on {host}; if that host has failed, start the VM on another host")));
    }
    let Some(host) = other(&round.of(vm).off_on) else { return Ok(()) };
    Err(busy(format!("may have newer disks on {host}, where it is shut off")).remedy(format!(
        "start the VM on {host}, or remove its old definition on {} with `virsh undefine {vm}`",
        node.name
    )))
}

/// Checks a VM that is off on this host. Fails if another host also defines it and may have run it unobserved.
pub async fn refuse_second_definition(node: &Node, vm: VmId, age: Duration) -> Result<(), Refusal> {
    let state = node.state();
    let known = node.sightings.since_run.lock().get(&vm).cloned().unwrap_or_default();
    let is_unseen = |member: &&Member| !member.witness && member.id != node.me && !known.in_sight.contains(&member.id);
    let unseen: Vec<&Member> = state.members.values().filter(is_unseen).collect();
    if unseen.is_empty() {
        return Ok(());
    }
    let round = recent(node, age).await;
    let has_it = |host: MemberId| {
        round.of(vm).off_on.contains(&host) || (known.suspect == Some(host) && round.silent.contains(&host))
    };
    let other = unseen.into_iter().find(|member| has_it(member.id));
    node.sightings.since_run.lock().entry(vm).or_default().suspect = other.map(|member| member.id);
    let Some(other) = other else { return Ok(()) };
    let message = format!(
        "the VM is off and is defined on both {} and {}, so either host may have the newer disks",
        node.name, other.node
    );
    let remedy = format!(
        "start the VM on the host that ran it last, or run `virsh undefine {vm}` on the host with the older disks"
    );
    Err(Refusal::new(Class::Refused, codes::TWO_DEFINITIONS, message).field("vm").remedy(remedy))
}

/// Checks a VM that is off on this host. Fails if another host is unreachable, since that host may be running it.
pub async fn refuse_unreachable_host(node: &Node, vm: VmId, age: Duration) -> Result<(), Refusal> {
    let state = node.state();
    let mut others =
        state.members.values().filter(|member| !member.witness && member.id != node.me).collect::<Vec<_>>();
    if !others.is_empty() {
        let round = recent(node, age).await;
        others.retain(|member| round.silent.contains(&member.id));
    }
    let Some(Member { node: host, .. }) = others.first() else { return Ok(()) };
    let message = format!(
        "replication is on hold because the VM is off on {} and may be running on {host}, which does not answer",
        node.name
    );
    let remedy = format!(
        "start the agent on {host}. If that host is powered off, run `landfall vm start {vm}` to resume \
         replication; if it is permanently lost, run `landfall node remove {host}`"
    );
    // Use `VmBusy`, so that an agent restart does not raise an alert.
    Err(Refusal::new(Class::Failed, Code::VmBusy.word(), message).field("vm").remedy(remedy))
}

/// Returns a plan warning that names this site's unreachable hosts, if there are any.
pub async fn silence(node: &Node) -> Option<String> {
    let (round, state) = (recent(node, DEADLINE).await, node.state());
    let hosts: Vec<&str> =
        round.silent.iter().filter_map(|host| Some(state.members.get(host)?.node.as_str())).collect();
    let site = state.cap().filter(|_| !hosts.is_empty())?;
    Some(format!(
        "No answer from {} at {site}, where VMs may still be running. When a host comes back, it blocks the \
         failed-over VMs from starting.",
        hosts.join(", ")
    ))
}
