//! Estimates the disk space that this site needs for arriving VMs: on request of the other site, and for `doctor`.

use landfall_api::shapes::doctor::Problem;
use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::message::site::{MemberAnswer, MemberRequest};
use landfall_proto::message::space::{SpaceNeed, VmLoad};
use landfall_proto::model::Primary;

use super::arrival::target_host;
use super::planned_move::PLAN_TIMEOUT;
use crate::decide::site::space_check;
use crate::node::members::member_view;
use crate::node::network::answers::unexpected_response_error;
use crate::site::ask_node;
use crate::vms::actions::destination::measure_departure;
use crate::vms::context::AgentContext;
use crate::vms::requests::join_bounded;

/// Returns a `doctor` finding if this site lacks the space for VMs that could only fail back through a replica.
pub async fn findings(context: &AgentContext) -> Vec<Problem> {
    let state = context.node.state();
    let ask = async |primary: &Primary| {
        let vm = primary.vm.id;
        let host = primary.sender?;
        let request = ask_node(context, host, MemberRequest::TakesRounds(vm, Vec::new()), PLAN_TIMEOUT / 10);
        let why = request.await.err().filter(|why| !why.is_retryable())?.message;
        let (_, needs) = measure_departure(context, host, vm, &primary.to, PLAN_TIMEOUT / 10).await?;
        Some(space_check::ReplicaFailback { name: primary.vm.name.clone(), why, needs })
    };
    let at_home = state.vms.primaries.values().filter(|primary| state.vm(primary.vm.id).is_home());
    let vms: Vec<_> = join_bounded(at_home.map(ask).collect()).await.into_iter().flatten().collect();
    state.cap().and_then(|site| space_check::failback_space_finding(site, &vms)).into_iter().collect()
}

/// Returns the disk space that this site needs to receive the given VMs from the site `from`.
pub(in crate::site) async fn local_needs(
    context: &AgentContext,
    from: &Fqdn,
    loads: Vec<VmLoad>,
) -> Result<Vec<SpaceNeed>, Refusal> {
    let state = context.node.state();
    state.site().permit(from)?;
    let mut candidates = member_view::placement_candidates(&context.node, VmId(uuid::Uuid::nil()));
    let mut requests = Vec::new();
    for load in loads {
        let vm = state.vm(load.vm);
        // Do not reveal anything about the VMs of a third site.
        if vm.peer().is_some_and(|peer| peer != from) && !state.vm(vm.id).may_claim_branch(from) {
            continue;
        }
        let host = target_host(context, &state, &vm)
            .or_else(|| space_check::assume_host(&state, from, &load, &mut candidates));
        let request = MemberRequest::Arrival(load, from.clone());
        requests.extend(host.map(|host| ask_node(context, host, request, PLAN_TIMEOUT / 4)));
    }
    let mut needs = Vec::new();
    for answer in join_bounded(requests).await {
        let MemberAnswer::Arrival(host_needs) = answer? else { return Err(unexpected_response_error("a host")) };
        needs.extend(host_needs);
    }
    Ok(space_check::merge_by_file_system(needs))
}
