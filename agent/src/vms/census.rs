//! Queries the cluster's nodes for their VMs and per-VM statistics, and resolves VM names to IDs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::id::{Fqdn, MemberId, NodeName, VmId};
use landfall_proto::message::control::{Figures, LocalVm, ReplicaFigures};
use landfall_proto::model::{Member, Replica};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use tokio::time::{Instant, sleep};

use crate::codes;
pub(crate) use crate::decide::cluster::member_name;
use crate::decide::vms::selection::{Candidate, owner, select};
use crate::failover::test_vm_id;
use crate::latest::Latest;
use crate::node::network::rpc::Question;
use crate::node::network::targets::control_target;
use crate::node::{Node, members::member_view, network::rpc, vm_service::vm_list};
use crate::vms::context::AgentContext;

/// How long a node may take to report its VM list or a VM's statistics.
const QUERY_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The longer timeout for commands that require the recovery points. Applies while gossip considers the node live.
const POINTS_DEADLINE: Duration = Duration::from_secs(10);
/// How long a restarted host may take to list its VMs. Its VM service must reconnect, and gossip must notice the host.
const RECONNECT_DEADLINE: Duration = Duration::from_secs(6);
/// The pause before a restarted host is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// All VMs on this site's hosts, whether replicated or not. Excludes replicas.
pub(crate) struct VmInventory {
    /// Each VM's host, and that host's report on it.
    pub(crate) vms: BTreeMap<VmId, (NodeName, LocalVm)>,
    /// The hosts that have not listed their VMs.
    pub(crate) unlisted_hosts: Vec<NodeName>,
}

/// Returns the VMs of `member`, or `None` if its agent or VM service does not respond. Does not wait for a node that
/// gossip considers down, so that commands stay fast during an outage.
pub(crate) async fn list_member_vms(node: &Node, member: &Member) -> Option<Vec<LocalVm>> {
    if member.id == node.me {
        return node.vms.vms().map(|_| node.vms.local());
    }
    if node.view.latest().get(&member.id).is_some_and(|status| !status.live) {
        return None;
    }
    vm_list::fetch_from_member(node, member.id, QUERY_TIMEOUT).await
}

/// Sends `member` a request, unless gossip considers it down. Returns the response, or a reason for display.
pub(crate) async fn query_live_member<A>(
    node: &Node,
    member: &Member,
    question: &Question<A>,
    deadline: Duration,
) -> Result<A, String> {
    let no_response = || "does not answer".to_owned();
    if node.view.latest().get(&member.id).is_some_and(|status| !status.live) {
        return Err(no_response());
    }
    let target = control_target(&node.state(), member.id).ok_or_else(no_response)?;
    question.ask(&node.calls, &target, deadline).await.map_err(|_| no_response())?.map_err(|refusal| refusal.message)
}

/// Asks every live node which VMs it has.
pub(crate) async fn collect_inventory(node: &Node) -> VmInventory {
    let state = node.state();
    let queries = state
        .cluster
        .members
        .values()
        .filter(|member| !member.witness)
        .map(|member| async { (member.node.clone(), list_member_vms(node, member).await) });
    let mut local = BTreeMap::new();
    let mut unlisted = Vec::new();
    // A service that cannot list its VMs yet reports an empty list and an error.
    let has_error = node.vms.state().problem().is_some();
    for (name, vms) in join_all(queries).await {
        let Some(vms) = vms.filter(|vms| !(vms.is_empty() && has_error && name == node.name)) else {
            unlisted.push(name);
            continue;
        };
        for vm in vms.into_iter().filter(|vm| !vm.replica) {
            // Prefer the host that runs the VM, since a migration may leave a definition behind.
            if vm.running || !local.contains_key(&vm.vm.id) {
                local.insert(vm.vm.id, (name.clone(), vm));
            }
        }
    }
    VmInventory { vms: local, unlisted_hosts: unlisted }
}

/// Returns the `vms` that exist on no node, or `None` unless every node and its VM service respond.
pub(crate) async fn missing_vms(node: &Node, vms: &[VmId]) -> Option<Vec<VmId>> {
    let state = node.state();
    let mut hosts = member_view::placement_candidates(node, *vms.first()?).into_iter().filter(|host| !host.witness);
    // A service whose VM directory is not mounted reports an empty list.
    if hosts.any(|host| host.vm_service_fault.is_some()) {
        return None;
    }
    let queries =
        state.cluster.members.values().filter(|member| !member.witness).map(|member| list_member_vms(node, member));
    let listed: Vec<Vec<LocalVm>> = join_all(queries).await.into_iter().collect::<Option<_>>()?;
    let present: BTreeSet<VmId> = listed.iter().flatten().map(|local| local.vm.id).collect();
    Some(vms.iter().copied().filter(|vm| !present.contains(vm)).collect())
}

/// Resolves a VM name or UUID to an ID.
///
/// Names are looked up on every node. A VM that was recreated under its old name differs from the replicated VM, which
/// makes the name ambiguous.
pub(crate) async fn resolve(node: &Node, vm: &VmSelector) -> Result<VmId, Refusal> {
    resolve_for(node, vm, None).await
}

/// Like [`resolve`], for a command about the site `peer`, which decides among VMs of the same name.
pub(crate) async fn resolve_for(node: &Node, vm: &VmSelector, peer: Option<&Fqdn>) -> Result<VmId, Refusal> {
    let state = node.state();
    if let Ok(id) = vm.to_string().parse::<VmId>()
        && (state.vm(id).replica().is_some() || state.vm(id).primary().is_some())
    {
        return Ok(id);
    }
    find_vm(&state, &collect_inventory(node).await, vm, peer)
}

/// Returns a function that finds the site that a VM belongs to. A test copy belongs to the site of its original.
pub(crate) fn owners<'a>(state: &'a State) -> impl Fn(VmId) -> Option<&'a Fqdn> {
    let originals: BTreeMap<VmId, VmId> =
        state.failovers().filter_map(|vm| Some((test_vm_id(vm.test()?.id), vm.id))).collect();
    move |vm| owner(state, originals.get(&vm).copied().unwrap_or(vm))
}

fn find_vm(state: &State, inventory: &VmInventory, vm: &VmSelector, peer: Option<&Fqdn>) -> Result<VmId, Refusal> {
    let (committed, owner_of) = (committed_names(state), owners(state));
    let local = inventory.vms.iter().map(|(id, (_, vm))| (*id, vm.vm.name.as_str()));
    let names = committed.iter().map(|(id, name)| (*id, name.as_str())).chain(local);
    let candidates: Vec<Candidate<'_>> = names.map(|(id, name)| Candidate { id, name, site: owner_of(id) }).collect();
    select(state, vm, &candidates, peer, |id| describe_match(state, inventory, id))
}

/// Like [`resolve`], for a VM that only its host knows. A restarted agent answers before its VM service has reconnected,
/// so this waits briefly for hosts that cannot list their VMs.
pub(crate) async fn resolve_unprotected(node: &Node, vm: &VmSelector) -> Result<VmId, Refusal> {
    let deadline = Instant::now() + RECONNECT_DEADLINE;
    loop {
        let inventory = collect_inventory(node).await;
        match (find_vm(&node.state(), &inventory, vm, None), inventory.unlisted_hosts.first()) {
            (Err(refusal), Some(host)) if refusal.class == Class::NotFound => {
                if Instant::now() >= deadline {
                    let message =
                        format!("{}; the VM may be on {host}, whose VMs could not be listed", refusal.message);
                    let remedy = format!("check the name, and check {host} with `landfall node list`");
                    return Err(Refusal { message, ..refusal }.remedy(remedy));
                }
            }
            (result, _) => return result,
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Like [`collect_inventory`], but waits briefly for hosts that cannot list their VMs yet.
pub(crate) async fn collect_full_inventory(node: &Node) -> VmInventory {
    // Other hosts ask their VM service, but this host's list comes from its last report.
    node.vms.wait_for_new_vms().await;
    let deadline = Instant::now() + RECONNECT_DEADLINE;
    loop {
        let inventory = collect_inventory(node).await;
        if inventory.unlisted_hosts.is_empty() || Instant::now() >= deadline {
            return inventory;
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Returns the error for a VM that is missing from the inventory. The caller adds the remedy.
pub(crate) fn not_on_any_host_error(vm: impl Display) -> Refusal {
    Refusal::new(Class::NotFound, codes::NOT_FOUND, format!("VM {vm} was not found on any reachable host of this site"))
        .field("vm")
}

pub(crate) fn not_replicated_error(vm: &VmSelector) -> Refusal {
    Refusal::new(Class::NotFound, codes::NOT_REPLICATED, format!("{vm} is not replicated"))
        .field("vm")
        .remedy("run `landfall vm enable VM --to SITE` to enable replication first")
}

/// Describes a VM so that it can be distinguished from others with the same name.
fn describe_match(state: &State, inventory: &VmInventory, id: VmId) -> String {
    let host = inventory.vms.get(&id).map(|(node, _)| node);
    let description = match (state.vm(id).replica(), state.vm(id).primary(), host) {
        (Some(replica), _, _) => format!("the replica of {}'s VM", replica.primary),
        (None, Some(primary), Some(node)) => format!("on {node}, replicates to {}", primary.to),
        (None, Some(primary), None) => format!("replicates to {}, but no host of this site has it", primary.to),
        (None, None, Some(node)) => format!("on {node}, is not replicated"),
        (None, None, None) => "is no longer at this site".to_owned(),
    };
    format!("{id} {description}")
}

pub(crate) fn committed_names(state: &State) -> BTreeMap<VmId, String> {
    let replicas = state.vms.replicas.iter().map(|(id, replica)| (*id, replica.vm.name.to_string()));
    let primaries = state.vms.primaries.iter().map(|(id, primary)| (*id, primary.vm.name.to_string()));
    replicas.chain(primaries).collect()
}

/// Returns the statistics of `member` for `vm`, or `None` if it does not respond.
pub(crate) async fn fetch_vm_stats(context: &AgentContext, member: MemberId, vm: VmId) -> Option<Figures> {
    let node = &context.node;
    if member == node.me {
        return Some(context.vm_stats(vm).await);
    }
    rpc::figures(vm).try_ask_member(node, member, QUERY_TIMEOUT).await
}

/// Returns the report of `member` on its replica of `vm`, or `None` if it does not respond. A slow node gets more time
/// while gossip considers it live.
pub(crate) async fn fetch_replica_report(context: &AgentContext, member: MemberId, vm: VmId) -> Option<ReplicaFigures> {
    let node = &context.node;
    if member == node.me {
        return context.replicas.stats(vm).await;
    }
    let (question, mut view) = (rpc::figures(vm), node.view.clone());
    let member_down = async {
        sleep(QUERY_TIMEOUT).await;
        _ = view.wait_for(|view| view.get(&member).is_none_or(|status| !status.live)).await;
    };
    tokio::select! {
        biased;
        stats = question.try_ask_member(node, member, POINTS_DEADLINE) => stats?.replica,
        () = member_down => None,
    }
}

/// Returns the replica reports of the responding in-sync nodes, other than the node that receives `replica`.
pub(crate) async fn copy_reports(context: &AgentContext, replica: &Replica) -> Vec<(MemberId, ReplicaFigures)> {
    let all = copy_stats(context, replica).await.into_iter();
    all.filter_map(|(member, stats)| Some((member, stats.replica?))).collect()
}

/// Returns the full statistics of the responding in-sync nodes, other than the node that receives `replica`.
pub(crate) async fn copy_stats(context: &AgentContext, replica: &Replica) -> Vec<(MemberId, Figures)> {
    let view = context.node.view.latest();
    let is_up = |member: MemberId| member == context.node.me || view.get(&member).is_some_and(|status| status.live);
    let others = replica.in_sync.iter().copied().filter(|member| *member != replica.receiver() && is_up(*member));
    let queries =
        others.map(|member| async move { Some((member, fetch_vm_stats(context, member, replica.vm.id).await?)) });
    join_all(queries).await.into_iter().flatten().collect()
}
