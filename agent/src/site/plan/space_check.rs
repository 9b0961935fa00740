//! Checks that the hosts of both sites have enough disk space for a move or failback, before the run is committed.

use std::path::Path;

use landfall_api::shapes::doctor::Finding;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::room::{RoomNeed, VmLoad};
use landfall_proto::message::site::{MemberAnswer, MemberRequest, RunPlan, SiteAnswer, SiteRequest};
use landfall_proto::model::{Goal, Primary};
use landfall_proto::{Refusal, feature};
use landfall_replica::image::indirect::{network_name, stored_in};
use landfall_store::State;
use landfall_store::internal::choices_of;

use super::arrival::target_host;
use super::planned_move::PLAN_TIMEOUT;
use crate::decide::replica_host::quota::format_size;
use crate::decide::site::space_check;
use crate::node::network::answers::{count_fitting, unexpected_response_error};
use crate::node::{members::member_view, network::rpc};
use crate::site::run::batching::join_bounded;
use crate::site::{ask_node, ask_peer};
use crate::vms::context::AgentContext;
use crate::vms::status::census::collect_inventory;

/// Adds disk space shortages to the source site's `plan`, and warns about anything that could not be checked.
pub(in crate::site) async fn check_plan(context: &AgentContext, state: &State, plan: &mut RunPlan) {
    let peer = plan.run.peer.clone();
    let local = collect_inventory(&context.node).await.vms;
    let ask = async |vm: VmId| {
        let host = local.get(&vm).and_then(|(name, _)| Some(state.member_named(name)?.id));
        // A VM that has just failed over may not be reported as running yet, so use the host in its failover record.
        let is_running = local.get(&vm).is_some_and(|(_, local_vm)| local_vm.running);
        let host = state.vm(vm).promotion.filter(|_| !is_running).map(|promotion| promotion.holder).or(host);
        let host = host.filter(|host| *host == context.node.me || state.level >= feature::ROOM_CHECKS)?;
        ask_node(context, host, MemberRequest::Departure(Form, vm, peer.clone()), PLAN_TIMEOUT / 4).await.ok()
    };
    let mut loads = Vec::new();
    let mut needs = Vec::new();
    for answer in join_bounded(plan.run.taking_part().map(|row| ask(row.vm)).collect()).await {
        if let Some(MemberAnswer::Departure(_, load, host_needs)) = answer {
            let in_rounds = plan.run.row(load.vm).is_some_and(|row| plan.run.plans_rounds(row));
            plan.notes.extend(volume_write_note(state, &load).map(|note| (load.vm, note)));
            loads.push(VmLoad { in_rounds, ..load });
            needs.extend(host_needs.into_iter().filter(|_| !in_rounds));
        }
    }
    if let unchecked_count @ 1.. = plan.run.taking_part().count() - loads.len() {
        let why = "their hosts are unreachable, or a host of this site runs an older version of Landfall";
        plan.warnings.push(format!("could not check the disk space for {unchecked_count} of the VMs because {why}"));
    }
    let mut shortages = space_check::shortages(state.cap().unwrap_or(&peer), needs);
    let can_skip_replicas = plan.run.goal == Goal::Move && state.level_with(&peer) >= feature::ROUNDS;
    if let Some(warning) = space_check::no_reverse_replicas_note(&peer, &shortages).filter(|_| can_skip_replicas) {
        plan.warnings.push(warning);
        plan.run.options.keep = true;
        shortages.clear();
    }
    match fetch_peer_needs(context, state, &peer, loads).await {
        Ok(needs) => {
            plan.warnings.extend(space_check::log_space_warning(&peer, &needs));
            shortages.extend(space_check::shortages(&peer, needs));
        }
        Err(why) => plan.warnings.push(format!("could not check the free disk space at {peer}: {why}")),
    }
    match space_check::no_space_error(&shortages) {
        Some(refusal) if choices_of(state, &plan.run).overcommit => plan.warnings.push(refusal.message),
        refusal => plan.blockers.extend(refusal),
    }
}

/// Returns a note on how much will be written to the VM's volumes, because Landfall cannot see a thin pool's free
/// space.
fn volume_write_note(state: &State, load: &VmLoad) -> Option<String> {
    let images = &state.replicas.get(&load.vm)?.vm.launch.images;
    let is_volume = |path: &Path| network_name(path).is_some() || stored_in(path).starts_with("/dev");
    let on_volumes = load.disks.iter().filter(|usage| {
        images.iter().any(|image| image.target == usage.disk.target && is_volume(Path::new(&image.path)))
    });
    let bytes = on_volumes.map(|usage| usage.written_bytes).reduce(u64::saturating_add)?;
    Some(format!(
        "about {} will be written to the VM's volumes; if they are in a thin pool, make sure that it has this \
         much free space",
        format_size(bytes)
    ))
}

/// Returns a `doctor` finding if this site lacks the space for VMs that could only fail back through a replica.
pub async fn findings(context: &AgentContext) -> Vec<Finding> {
    let state = context.node.state();
    let ask = async |primary: &Primary| {
        let vm = primary.vm.id;
        let host = primary.sender.filter(|host| *host == context.node.me || state.level >= feature::ROOM_CHECKS)?;
        let why = if state.level_with(&primary.to) >= feature::ROUNDS {
            let request = ask_node(context, host, MemberRequest::TakesRounds(Form, vm, Vec::new()), PLAN_TIMEOUT / 10);
            request.await.err().filter(|why| !why.is_retryable())?.message
        } else {
            "a host at one of the sites runs a Landfall version older than 0.5.0".to_owned()
        };
        match ask_node(context, host, MemberRequest::Departure(Form, vm, primary.to.clone()), PLAN_TIMEOUT / 10).await {
            Ok(MemberAnswer::Departure(_, _, needs)) => {
                Some(space_check::ReplicaFailback { name: primary.vm.name.clone(), why, needs })
            }
            _ => None,
        }
    };
    let at_home = state.primaries.values().filter(|primary| state.vm(primary.vm.id).is_home);
    let vms: Vec<_> = join_bounded(at_home.map(ask).collect()).await.into_iter().flatten().collect();
    state.cap().and_then(|site| space_check::failback_space_finding(site, &vms)).into_iter().collect()
}

async fn fetch_peer_needs(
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
        let count = count_fitting(&loads).max(1);
        let request = rpc::site(SiteRequest::Needs(Form, loads.drain(..count).collect()));
        match ask_peer(&context.node, peer, &request, PLAN_TIMEOUT / 2).await.map_err(|why| why.message)? {
            SiteAnswer::Needs(_, batch) => needs.extend(batch),
            _ => return Err(unexpected_response_error(peer.as_str()).message),
        }
    }
    Ok(needs)
}

/// Returns the disk space that this site needs to receive the given VMs from the site `from`.
pub(in crate::site) async fn local_needs(
    context: &AgentContext,
    from: &Fqdn,
    loads: Vec<VmLoad>,
) -> Result<Vec<RoomNeed>, Refusal> {
    let state = context.node.state();
    state.permit(from)?;
    let mut candidates = member_view::placement_candidates(&context.node, VmId(uuid::Uuid::nil()));
    let mut requests = Vec::new();
    for load in loads {
        let vm = state.vm(load.vm);
        // Do not reveal anything about the VMs of a third site.
        if vm.peer().is_some_and(|peer| peer != from) && !state.may_claim_branch(vm.id, from) {
            continue;
        }
        let host = target_host(context, &state, &vm)
            .or_else(|| space_check::assume_host(&state, from, &load, &mut candidates));
        let request = MemberRequest::Arrival(Form, load, from.clone());
        requests.extend(host.map(|host| ask_node(context, host, request, PLAN_TIMEOUT / 4)));
    }
    let mut needs = Vec::new();
    for answer in join_bounded(requests).await {
        let MemberAnswer::Arrival(_, host_needs) = answer? else { return Err(unexpected_response_error("a host")) };
        needs.extend(host_needs);
    }
    Ok(space_check::merge_by_file_system(needs))
}
