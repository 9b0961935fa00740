//! Finds out where VMs run by surveying every host of the site.
//!
//! Operators can migrate and start VMs outside Landfall, so no stored record can be trusted for this (invariant R18).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_proto::id::{MemberId, UnixMillis, VmId, VmName};
use landfall_proto::message::site::{MemberAnswer, MemberRequest};
use landfall_proto::model::Member;
use landfall_proto::{Class, Code, Refusal};
use landfall_store::State;
use landfall_vm::service::VmState;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until, timeout};

use super::vm_list;
use crate::codes;
use crate::decide::failover::hosts::ObservedHosts;
use crate::gossip::view::MemberStatus;
use crate::latest::Latest;
use crate::node::Node;
use crate::node::members::member_view;
use crate::node::network::rpc;

/// How long a host may take to list its VMs before it counts as unreachable.
const LIST_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a host without a list may take to answer about one VM. With the survey, that fits another site's deadline.
const UNLISTED_TIMEOUT: Duration = Duration::from_millis(700);
/// The minimum time between surveys. Concurrent callers share one survey, however many VMs they ask about.
const SURVEY_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The result of asking every host for its VM list.
#[derive(Debug)]
pub struct HostSurvey {
    started_at: Instant,
    vms: BTreeMap<VmId, ObservedHosts>,
    names: BTreeMap<VmId, VmName>,
    /// The hosts whose agent or VM service did not respond.
    pub unreachable: Vec<MemberId>,
}

impl HostSurvey {
    /// Returns the hosts on which `vm` is running or shut off.
    pub fn locate(&self, vm: VmId) -> ObservedHosts {
        self.vms.get(&vm).cloned().unwrap_or_default()
    }

    /// Returns the VMs that are called `name`.
    pub fn named(&self, name: &VmName) -> Vec<VmId> {
        self.names.iter().filter(|(_, other)| *other == name).map(|(vm, _)| *vm).collect()
    }
}

/// This host's observations of the other hosts and their VMs.
#[derive(Clone, Debug, Default)]
pub struct VmObservations {
    last_survey: Arc<Mutex<Option<Arc<HostSurvey>>>>,
    since_run: Arc<parking_lot::Mutex<BTreeMap<VmId, HostsSinceRun>>>,
    /// The hosts that report their VMs, and when that set last changed.
    reporting: Arc<parking_lot::Mutex<(BTreeSet<MemberId>, UnixMillis)>>,
}

/// Tracks which other hosts could have run a VM since it last ran on this host.
#[derive(Clone, Debug, Default)]
struct HostsSinceRun {
    /// Hosts that cannot have run the VM: they kept reporting and never claimed to be its sender. Empty if this agent
    /// has not seen the VM run.
    ruled_out: BTreeSet<MemberId>,
    /// A host that may have run the VM, and had it defined when it last responded.
    suspect: Option<MemberId>,
}

/// Returns the live hosts whose VM service is running, according to gossip.
pub fn reporting_hosts(node: &Node) -> BTreeSet<MemberId> {
    let is_reporting = |status: &MemberStatus| {
        status.live
            && !status.is_stopping
            && status.facts.as_ref().is_some_and(|facts| facts.vm_service.state == "running")
    };
    node.view.latest().iter().filter(|(_, status)| is_reporting(status)).map(|(host, _)| *host).collect()
}

/// Returns when a host last started or stopped reporting its VMs, as seen since this agent started.
pub fn last_change_of_hosts(node: &Node) -> UnixMillis {
    node.vm_lists.reporting.lock().1
}

/// Records the current set of `reporting` hosts, and updates which hosts could have run each local VM unobserved.
pub fn record_reporting_hosts(node: &Node, state: &State, reporting: &BTreeSet<MemberId>) {
    if node.vm_lists.reporting.lock().0 != *reporting {
        *node.vm_lists.reporting.lock() = (reporting.clone(), node.outside.clock.wall());
    }
    let mut since_run = node.vm_lists.since_run.lock();
    for (vm, observed) in since_run.iter_mut() {
        let has_claimed =
            |host: MemberId| state.vms.primaries.get(vm).is_some_and(|primary| primary.rivals.contains(&host));
        observed.ruled_out.retain(|host| reporting.contains(host) && !has_claimed(*host));
    }
    let Some(reports) = node.vms.vms() else { return };
    for report in reports.iter().filter(|report| report.state == VmState::Running) {
        since_run.insert(report.vm.id, HostsSinceRun { ruled_out: reporting.clone(), suspect: None });
    }
    let local_vms: BTreeSet<VmId> = reports.iter().map(|report| report.vm.id).collect();
    since_run.retain(|vm, _| local_vms.contains(vm));
}

/// Returns a survey that started at most `max_age` ago, running a new one if necessary.
pub async fn recent_survey(node: &Node, max_age: Duration) -> Arc<HostSurvey> {
    let asked_at = Instant::now();
    let mut last = node.vm_lists.last_survey.lock().await;
    if let Some(survey) = last.as_ref() {
        if survey.started_at + max_age > asked_at {
            return Arc::clone(survey);
        }
        sleep_until(survey.started_at + SURVEY_INTERVAL_MIN).await;
    }
    Arc::clone(last.insert(Arc::new(Box::pin(survey_hosts(node)).await)))
}

async fn survey_hosts(node: &Node) -> HostSurvey {
    let (state, live) = (node.state(), member_view::liveness(node));
    let mut survey = HostSurvey {
        started_at: Instant::now(),
        vms: BTreeMap::new(),
        names: BTreeMap::new(),
        unreachable: Vec::new(),
    };
    let list_vms = async |host: MemberId| match host {
        _ if host == node.me => (host, node.vms.query_local_vms().await),
        _ if live.get(&host) == Some(&true) => (host, vm_list::fetch_from_member(node, host, LIST_TIMEOUT).await),
        _ => (host, None),
    };
    let hosts = state.cluster.members.values().filter(|member| !member.witness).map(|member| member.id);
    for (host, vms) in join_all(hosts.map(list_vms).collect::<Vec<_>>()).await {
        survey.unreachable.extend(vms.is_none().then_some(host));
        for local in vms.into_iter().flatten().filter(|local| !local.replica) {
            survey.names.insert(local.vm.id, local.vm.name.clone());
            let vm_hosts = survey.vms.entry(local.vm.id).or_default();
            if local.running { &mut vm_hosts.runs_on } else { &mut vm_hosts.off_on }.push(host);
        }
    }
    survey
}

/// Returns where `vm` runs, and the hosts that have said nothing about it. A live host that cannot list its VMs, as
/// while libvirt is down, is asked about this one.
pub async fn observe(node: &Node, vm: VmId, max_age: Duration) -> (ObservedHosts, Vec<MemberId>) {
    let (survey, live) = (recent_survey(node, max_age).await, member_view::liveness(node));
    let question = rpc::member(MemberRequest::LastRun(vm));
    let is_running = async |host: MemberId| {
        if host == node.me {
            return timeout(UNLISTED_TIMEOUT, node.vms.service().ok()?.is_running(vm)).await.ok()?.ok();
        }
        live.get(&host).filter(|is_live| **is_live)?;
        match question.try_ask_member(node, host, UNLISTED_TIMEOUT).await? {
            MemberAnswer::LastRun { is_running, .. } => Some(is_running),
            _ => None,
        }
    };
    let answers = join_all(survey.unreachable.iter().copied().map(is_running).collect::<Vec<_>>()).await;
    let (mut hosts, mut silent) = (survey.locate(vm), Vec::new());
    for (host, answer) in survey.unreachable.iter().zip(answers) {
        match answer {
            Some(true) => hosts.runs_on.push(*host),
            Some(false) => hosts.off_on.push(*host),
            None => silent.push(*host),
        }
    }
    (hosts, silent)
}

/// Fails if a survey at most `max_age` old shows `vm` running on another host. Ignores unreachable hosts.
pub async fn refuse_running_elsewhere(node: &Node, vm: VmId, max_age: Duration) -> Result<(), Refusal> {
    let state = node.state();
    if state.cluster.members.values().all(|member| member.witness || member.id == node.me) {
        return Ok(());
    }
    let runs_on = recent_survey(node, max_age).await.locate(vm).runs_on;
    let Some(other) = runs_on.iter().filter(|host| **host != node.me).find_map(|host| state.cluster.members.get(host))
    else {
        return Ok(());
    };
    let (host, message) = (&other.node, format!("the VM is still running on {}", other.node));
    let remedy =
        format!("no action is needed if the VM is migrating or shutting down; otherwise shut it down on {host}");
    Err(Refusal::new(Class::Failed, codes::STILL_RUNNING, message).field("vm").remedy(remedy))
}

/// Checks a VM that has migrated away from this host. Fails if another host is unreachable or has the VM shut off.
pub async fn refuse_migrated(node: &Node, vm: VmId, max_age: Duration) -> Result<(), Refusal> {
    let (survey, state) = (recent_survey(node, max_age).await, node.state());
    let other_host = |hosts: &[MemberId]| {
        hosts.iter().filter(|host| **host != node.me).find_map(|host| Some(&state.cluster.members.get(host)?.node))
    };
    let busy_error = |reason: String| {
        let message = format!("the VM has migrated away from {}, and {reason}", node.name);
        Refusal::new(Class::Failed, Code::VmBusy.word(), message).field("vm")
    };
    if let Some(host) = other_host(&survey.unreachable) {
        return Err(busy_error(format!("may be running on {host}, which does not answer"))
            .remedy(format!("start the agent on {host}; if that host has failed, start the VM on another host")));
    }
    let Some(host) = other_host(&survey.locate(vm).off_on) else { return Ok(()) };
    Err(busy_error(format!("may have newer disks on {host}, where it is shut off")).remedy(format!(
        "start the VM on {host}, or remove its old definition on {} with `virsh undefine {vm}`",
        node.name
    )))
}

/// Checks a VM that is off on this host. Fails if another host also defines it and may have run it unobserved.
pub async fn refuse_second_definition(node: &Node, vm: VmId, max_age: Duration) -> Result<(), Refusal> {
    let state = node.state();
    let observed = node.vm_lists.since_run.lock().get(&vm).cloned().unwrap_or_default();
    let may_have_run_vm =
        |member: &&Member| !member.witness && member.id != node.me && !observed.ruled_out.contains(&member.id);
    let suspects: Vec<&Member> = state.cluster.members.values().filter(may_have_run_vm).collect();
    if suspects.is_empty() {
        return Ok(());
    }
    let survey = recent_survey(node, max_age).await;
    let defines_vm = |host: MemberId| {
        survey.locate(vm).off_on.contains(&host)
            || (observed.suspect == Some(host) && survey.unreachable.contains(&host))
    };
    let other = suspects.into_iter().find(|member| defines_vm(member.id));
    node.vm_lists.since_run.lock().entry(vm).or_default().suspect = other.map(|member| member.id);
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
pub async fn refuse_unreachable_host(node: &Node, vm: VmId, max_age: Duration) -> Result<(), Refusal> {
    let state = node.state();
    let mut others =
        state.cluster.members.values().filter(|member| !member.witness && member.id != node.me).collect::<Vec<_>>();
    if !others.is_empty() {
        let survey = recent_survey(node, max_age).await;
        others.retain(|member| survey.unreachable.contains(&member.id));
    }
    let Some(Member { node: host, .. }) = others.first() else { return Ok(()) };
    let message = format!(
        "replication is on hold because the VM is off on {} and may be running on {host}, which does not answer",
        node.name
    );
    let remedy = format!(
        "start the agent on {host}. If that host is powered off, run `landfall vm start {vm} --force` to resume \
         replication; if it is permanently lost, run `landfall node remove {host}`"
    );
    // Use `VmBusy`, so that an agent restart does not raise an alert.
    Err(Refusal::new(Class::Failed, Code::VmBusy.word(), message).field("vm").remedy(remedy))
}

/// Returns a plan warning that names this site's unreachable hosts, if there are any.
pub async fn unreachable_hosts_warning(node: &Node) -> Option<String> {
    let (survey, state) = (recent_survey(node, LIST_TIMEOUT).await, node.state());
    let hosts: Vec<&str> =
        survey.unreachable.iter().filter_map(|host| Some(state.cluster.members.get(host)?.node.as_str())).collect();
    let site = state.cap().filter(|_| !hosts.is_empty())?;
    Some(format!(
        "No answer from {} at {site}, where VMs may still be running. When a host comes back, it blocks the \
         failed-over VMs from starting.",
        hosts.join(", ")
    ))
}
