//! Whether a site's VMs fit into the memory of the nodes that have their replicas, and on which of them each starts.

use std::collections::BTreeMap;

use landfall_proto::id::{Fqdn, MemberId, VmId};
use landfall_proto::model::Replica;
use landfall_store::State;
use serde::{Deserialize, Serialize};

/// More virtual processors for each thread are slow, but start.
const PROCESSORS_A_THREAD: u32 = 4;

/// What a node has for the VMs of other sites.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// Bytes of memory.
    pub memory: u64,
    /// The threads of its processors.
    pub threads: u32,
}

impl Offer {
    /// Of a node with `total` bytes, of which its running VMs take `own`. A tenth stays for the host.
    pub fn of(total: u64, own: u64, threads: u32) -> Self {
        Self { memory: (total - total / 10).saturating_sub(own), threads }
    }
}

/// The nodes that are up, each with its offer if it makes one. A node without one takes everything.
pub type Offers = BTreeMap<MemberId, Option<Offer>>;

/// Where VMs start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fit {
    /// The node of each VM that fits.
    pub nodes: BTreeMap<VmId, MemberId>,
    /// The VMs that do not.
    pub left_over: Vec<VmId>,
    /// The memory and the processors that the VMs take of each node, with those that are left over at their holders.
    pub taken: BTreeMap<MemberId, (u64, u32)>,
}

impl Fit {
    /// The nodes that would have too many virtual processors, and how many.
    pub fn crowded<'a>(&'a self, offers: &'a Offers) -> impl Iterator<Item = (MemberId, u32)> + 'a {
        self.taken.iter().filter_map(|(member, (_, processors))| {
            let offer = (*offers.get(member)?)?;
            (*processors > offer.threads.saturating_mul(PROCESSORS_A_THREAD)).then_some((*member, *processors))
        })
    }
}

/// The replicas of `peer` in boot order.
pub fn in_order<'a>(state: &'a State, peer: &Fqdn) -> Vec<&'a Replica> {
    let mut replicas: Vec<&Replica> = state.replicas.values().filter(|replica| replica.primary == *peer).collect();
    replicas.sort_by_key(|replica| (state.site.boot(replica.vm.id).order, &replica.vm.name));
    replicas
}

/// The memory of `vm` by the site's plan; 0 if that does not have it.
pub fn memory(state: &State, vm: VmId) -> u64 {
    need(state, vm).0
}

fn need(state: &State, vm: VmId) -> (u64, u32) {
    state.site.plans.get(&vm).map_or((0, 0), |plan| (plan.profile.memory, plan.profile.processors))
}

/// Gives each of `replicas`, in their order, to its holder, or else to its other copy.
pub fn fit<'a>(state: &State, replicas: impl IntoIterator<Item = &'a Replica>, offers: &Offers) -> Fit {
    let (mut fit, mut left_over) = (Fit::default(), Vec::new());
    let take = |fit: &mut Fit, member, (memory, processors): (u64, u32)| {
        let taken = fit.taken.entry(member).or_default();
        *taken = (taken.0.saturating_add(memory), taken.1.saturating_add(processors));
    };
    for replica in replicas {
        let (vm, need) = (replica.vm.id, need(state, replica.vm.id));
        let copies = [&replica.holder].into_iter().chain(&replica.in_sync);
        let mut up = copies.filter(|member| offers.contains_key(member)).peekable();
        let has_room = |member: &&MemberId| {
            let taken = fit.taken.get(member).map_or(0, |taken| taken.0);
            offers[member].is_none_or(|offer| taken.saturating_add(need.0) <= offer.memory)
        };
        // A VM that is failed over has its memory already.
        if state.vm(vm).is_failed_over() || up.peek().is_none() {
            fit.nodes.insert(vm, replica.holder);
        } else if let Some(member) = up.find(has_room) {
            fit.nodes.insert(vm, *member);
            take(&mut fit, *member, need);
        } else {
            fit.left_over.push(vm);
            left_over.push((replica.holder, need));
        }
    }
    left_over.into_iter().for_each(|(holder, need)| take(&mut fit, holder, need));
    fit
}

/// The nodes whose replicas would take all that they offer. A new replica goes elsewhere if it can.
pub fn full(state: &State, offers: &Offers) -> Vec<MemberId> {
    let held = |member| {
        let replicas = state.replicas.values().filter(|replica| replica.holder == member);
        replicas.fold(0_u64, |sum, replica| sum.saturating_add(need(state, replica.vm.id).0))
    };
    let is_full = |member, offer: &Option<Offer>| offer.is_some_and(|offer| held(member) >= offer.memory);
    offers.iter().filter(|(member, offer)| is_full(**member, offer)).map(|(member, _)| *member).collect()
}
