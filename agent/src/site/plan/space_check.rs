//! Checks that the hosts of both sites have enough disk space for a move or failback, before the run is committed.

use std::collections::BTreeMap;
use std::path::Path;

use landfall_api::shapes::doctor::Finding;
use landfall_proto::id::{Fqdn, MemberId, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::room::{RoomNeed, VmLoad};
use landfall_proto::message::site::{MemberAnswer, MemberRequest, RunPlan, SiteAnswer, SiteRequest};
use landfall_proto::model::{Goal, Primary};
use landfall_proto::{Refusal, feature};
use landfall_replica::image::indirect::{network_name, stored_in};
use landfall_store::State;
use landfall_store::internal::choices_of;

use super::arrival::host_for;
use super::planned_move::DEADLINE;
use crate::decide::replica_host::placement::NodeState;
use crate::decide::replica_host::share::size;
use crate::decide::site::fit;
use crate::node::answers::{fits, mismatched};
use crate::node::{member_view, question};
use crate::site::run::batching::in_turns;
use crate::site::{ask_node, ask_peer};
use crate::vms::context::AgentContext;
use crate::vms::status::census::census;

/// Adds disk space shortages to the source site's `plan`, and warns about anything that could not be checked.
pub(in crate::site) async fn check(context: &AgentContext, state: &State, plan: &mut RunPlan) {
    let peer = plan.run.peer.clone();
    let local = census(&context.node).await.local;
    let ask = async |vm: VmId| {
        let host = local.get(&vm).and_then(|(name, _)| Some(state.member_named(name)?.id));
        // A VM that has just failed over may not be reported as running yet, so use the host in its failover record.
        let runs = local.get(&vm).is_some_and(|(_, found)| found.running);
        let host = state.vm(vm).promotion.filter(|_| !runs).map(|promotion| promotion.holder).or(host);
        let host = host.filter(|host| *host == context.node.me || state.level >= feature::ROOM_CHECKS)?;
        ask_node(context, host, MemberRequest::Departure(Form, vm, peer.clone()), DEADLINE / 4).await.ok()
    };
    let mut loads = Vec::new();
    let mut needs = Vec::new();
    for answer in in_turns(plan.run.taking_part().map(|row| ask(row.vm)).collect()).await {
        if let Some(MemberAnswer::Departure(_, load, here)) = answer {
            let in_rounds = plan.run.row(load.vm).is_some_and(|row| plan.run.plans_rounds(row));
            plan.notes.extend(writes_to_volumes(state, &load).map(|note| (load.vm, note)));
            loads.push(VmLoad { in_rounds, ..load });
            needs.extend(here.into_iter().filter(|_| !in_rounds));
        }
    }
    if let unknown @ 1.. = plan.run.taking_part().count() - loads.len() {
        let why = "their hosts are unreachable, or a host of this site runs an older version of Landfall";
        plan.warnings.push(format!("could not check the disk space for {unknown} of the VMs because {why}"));
    }
    let mut shortages = fit::shortages(state.cap().unwrap_or(&peer), needs);
    let may_stay = plan.run.goal == Goal::Move && state.level_with(&peer) >= feature::ROUNDS;
    if let Some(warning) = fit::without_replicas(&peer, &shortages).filter(|_| may_stay) {
        plan.warnings.push(warning);
        plan.run.options.keep = true;
        shortages.clear();
    }
    match needs_at(context, state, &peer, loads).await {
        Ok(needs) => {
            plan.warnings.extend(fit::short_for_log(&peer, &needs));
            shortages.extend(fit::shortages(&peer, needs));
        }
        Err(why) => plan.warnings.push(format!("could not check the free disk space at {peer}: {why}")),
    }
    match fit::refusal(&shortages) {
        Some(refusal) if choices_of(state, &plan.run).overcommit => plan.warnings.push(refusal.message),
        refusal => plan.blockers.extend(refusal),
    }
}

/// Returns a note on how much will be written to the VM's volumes, because Landfall cannot see a thin pool's free
/// space.
fn writes_to_volumes(state: &State, load: &VmLoad) -> Option<String> {
    let images = &state.replicas.get(&load.vm)?.vm.launch.images;
    let is_volume = |path: &Path| network_name(path).is_some() || stored_in(path).starts_with("/dev");
    let on_volumes = load
        .disks
        .iter()
        .filter(|one| images.iter().any(|image| image.target == one.disk.target && is_volume(Path::new(&image.path))));
    let bytes = on_volumes.map(|one| one.written_bytes).reduce(u64::saturating_add)?;
    Some(format!(
        "about {} will be written to the VM's volumes; if they are in a thin pool, make sure that it has this \
         much free space",
        size(bytes)
    ))
}

/// Returns a `doctor` finding if this site lacks the space for VMs that could only fail back through a replica.
pub async fn findings(context: &AgentContext) -> Vec<Finding> {
    let state = context.node.state();
    let ask = async |primary: &Primary| {
        let vm = primary.vm.id;
        let host = primary.sender.filter(|host| *host == context.node.me || state.level >= feature::ROOM_CHECKS)?;
        let why = if state.level_with(&primary.to) >= feature::ROUNDS {
            let asked = ask_node(context, host, MemberRequest::TakesRounds(Form, vm, Vec::new()), DEADLINE / 10);
            asked.await.err().filter(|why| !why.is_retryable())?.message
        } else {
            "a host at one of the sites runs a Landfall version older than 0.5.0".to_owned()
        };
        match ask_node(context, host, MemberRequest::Departure(Form, vm, primary.to.clone()), DEADLINE / 10).await {
            Ok(MemberAnswer::Departure(_, _, needs)) => {
                Some(fit::ByReplica { name: primary.vm.name.clone(), why, needs })
            }
            _ => None,
        }
    };
    let at_home = state.primaries.values().filter(|primary| state.vm(primary.vm.id).is_home);
    let vms: Vec<_> = in_turns(at_home.map(ask).collect()).await.into_iter().flatten().collect();
    state.cap().and_then(|site| fit::no_way_home(site, &vms)).into_iter().collect()
}

async fn needs_at(
    context: &AgentContext,
    state: &State,
    peer: &Fqdn,
    mut loads: Vec<VmLoad>,
) -> Result<Vec<RoomNeed>, String> {
    if state.peers.get(peer).is_none_or(|peer| peer.list.level.0 < feature::ROOM_CHECKS) {
        return Err("that site runs an older version of Landfall".to_owned());
    }
    let mut needs = Vec::new();
    while !loads.is_empty() {
        let count = fits(&loads).max(1);
        let asked = question::site(SiteRequest::Needs(Form, loads.drain(..count).collect()));
        match ask_peer(&context.node, peer, &asked, DEADLINE / 2).await.map_err(|why| why.message)? {
            SiteAnswer::Needs(_, some) => needs.extend(some),
            _ => return Err(mismatched(peer.as_str()).message),
        }
    }
    Ok(needs)
}

/// Returns the disk space that this site needs to receive the given VMs from the site `from`.
pub(in crate::site) async fn needs_here(
    context: &AgentContext,
    from: &Fqdn,
    loads: Vec<VmLoad>,
) -> Result<Vec<RoomNeed>, Refusal> {
    let state = context.node.state();
    let storage = state.permit(from)?.storage;
    let candidates = member_view::candidates(&context.node, VmId(uuid::Uuid::nil()));
    let usable = candidates.iter().filter(|one| one.state == NodeState::Up && !one.drained);
    let mut free: BTreeMap<MemberId, u64> = usable
        .filter_map(|one| Some((one.member, one.rooms.iter().find(|room| room.name == storage)?.free_bytes)))
        .collect();
    let mut asked = Vec::new();
    for load in loads {
        let vm = state.vm(load.vm);
        // Do not reveal anything about the VMs of a third site.
        if vm.peer().is_some_and(|peer| peer != from) && !state.may_claim_branch(vm.id, from) {
            continue;
        }
        // Assume that a VM without a host will be placed on the host with the most free space.
        let host = host_for(context, &state, &vm).or_else(|| {
            let (host, bytes) = free.iter_mut().max_by_key(|(_, bytes)| **bytes)?;
            *bytes = load.disks.iter().map(|disk| disk.data_bytes).fold(*bytes, u64::saturating_sub);
            Some(*host)
        });
        let request = MemberRequest::Arrival(Form, load, from.clone());
        asked.extend(host.map(|host| ask_node(context, host, request, DEADLINE / 4)));
    }
    let mut needs = Vec::new();
    for answer in in_turns(asked).await {
        let MemberAnswer::Arrival(_, some) = answer? else { return Err(mismatched("a host")) };
        needs.extend(some);
    }
    Ok(fit::add_up(needs))
}
