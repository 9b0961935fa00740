//! Checks whether a site's VMs fit into the memory of their replica hosts, and chooses the node on which each starts.

use std::collections::BTreeMap;

use landfall_proto::id::{Fqdn, MemberId, VmId};
use landfall_proto::model::Replica;
use landfall_proto::selftest::is_selftest;
use landfall_store::State;
use serde::{Deserialize, Serialize};

/// Number of vCPUs per hardware thread above which a node counts as overcommitted. VMs still start, but run slowly.
const VCPUS_PER_THREAD_MAX: u32 = 4;

/// The resources that a node can provide to the VMs of other sites.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCapacity {
    /// Bytes of memory.
    pub memory: u64,
    /// Number of hardware threads.
    pub threads: u32,
}

impl NodeCapacity {
    /// Computes the capacity of a node with `total` bytes, of which its running VMs use `used_bytes`. Reserves 10% for
    /// the host.
    pub fn new(total: u64, used_bytes: u64, threads: u32) -> Self {
        Self { memory: (total - total / 10).saturating_sub(used_bytes), threads }
    }
}

/// The capacity of each node that is up. A node that reports none is treated as unlimited.
pub type NodeCapacities = BTreeMap<MemberId, Option<NodeCapacity>>;

/// An assignment of VMs to the nodes on which they start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VmAssignment {
    /// The node of each VM that fits.
    pub nodes: BTreeMap<VmId, MemberId>,
    /// The VMs that fit on no node.
    pub unassigned: Vec<VmId>,
    /// The memory and vCPUs assigned to each node. VMs that do not fit are charged to their replica hosts.
    pub usage: BTreeMap<MemberId, (u64, u32)>,
}

impl VmAssignment {
    /// Returns the nodes that would have too many vCPUs, each with its vCPU count.
    pub fn overcommitted_nodes<'a>(&'a self, offers: &'a NodeCapacities) -> impl Iterator<Item = (MemberId, u32)> + 'a {
        self.usage.iter().filter_map(|(member, (_, processors))| {
            let offer = (*offers.get(member)?)?;
            (*processors > offer.threads.saturating_mul(VCPUS_PER_THREAD_MAX)).then_some((*member, *processors))
        })
    }
}

/// Returns the replicas of `peer` in boot order, except that of a self-test.
pub fn replicas_in_boot_order<'a>(state: &'a State, peer: &Fqdn) -> Vec<&'a Replica> {
    let mut replicas: Vec<&Replica> = state.vms.replicas.values().filter(|replica| replica.primary == *peer).collect();
    replicas.retain(|replica| !is_selftest(replica.vm.id));
    replicas.sort_by_key(|replica| (state.vm(replica.vm.id).boot().order, &replica.vm.name));
    replicas
}

/// Returns the memory size of `vm` from its recorded profile, or 0 if it has none.
pub fn vm_memory(state: &State, vm: VmId) -> u64 {
    vm_resources(state, vm).0
}

fn vm_resources(state: &State, vm: VmId) -> (u64, u32) {
    state.vm(vm).plan().map_or((0, 0), |plan| (plan.profile.memory, plan.profile.processors))
}

/// Assigns each of `replicas`, in order, to its replica host or, if that lacks memory, to a node with a second copy.
pub fn assign_vms<'a>(
    state: &State,
    replicas: impl IntoIterator<Item = &'a Replica>,
    offers: &NodeCapacities,
) -> VmAssignment {
    let (mut assignment, mut left_over) = (VmAssignment::default(), Vec::new());
    let charge = |assignment: &mut VmAssignment, member, (memory, processors): (u64, u32)| {
        let usage = assignment.usage.entry(member).or_default();
        *usage = (usage.0.saturating_add(memory), usage.1.saturating_add(processors));
    };
    for replica in replicas {
        let (vm, need) = (replica.vm.id, vm_resources(state, replica.vm.id));
        let copies = [&replica.host].into_iter().chain(&replica.in_sync);
        let mut live_hosts = copies.filter(|member| offers.contains_key(member)).peekable();
        let has_memory = |member: &&MemberId| {
            let usage = assignment.usage.get(member).map_or(0, |usage| usage.0);
            offers[member].is_none_or(|offer| usage.saturating_add(need.0) <= offer.memory)
        };
        // A VM that is failed over has its memory already.
        if state.vm(vm).is_failed_over() || live_hosts.peek().is_none() {
            assignment.nodes.insert(vm, replica.host);
        } else if let Some(member) = live_hosts.find(has_memory) {
            assignment.nodes.insert(vm, *member);
            charge(&mut assignment, *member, need);
        } else {
            assignment.unassigned.push(vm);
            left_over.push((replica.host, need));
        }
    }
    left_over.into_iter().for_each(|(host, need)| charge(&mut assignment, host, need));
    assignment
}

/// Returns the nodes whose replicas would use all their memory. Placement avoids these nodes if possible.
pub fn full_nodes(state: &State, offers: &NodeCapacities) -> Vec<MemberId> {
    let replica_memory = |member| {
        let replicas = state.vms.replicas.values().filter(|replica| replica.host == member);
        replicas.fold(0_u64, |sum, replica| sum.saturating_add(vm_resources(state, replica.vm.id).0))
    };
    let is_full =
        |member, offer: &Option<NodeCapacity>| offer.is_some_and(|offer| replica_memory(member) >= offer.memory);
    offers.iter().filter(|(member, offer)| is_full(**member, offer)).map(|(member, _)| *member).collect()
}
