//! Preflight checks between sites: asks the other site whether a VM would start there.

use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::message::admission::Admission;
use landfall_proto::message::site::{SiteAnswer, SiteRequest};
use landfall_proto::model::{Peer, Primary, Replica};
use landfall_store::State;

use super::{CACHED_RESULT_TIMEOUT, PREFLIGHT_TIMEOUT};
use crate::decide::failover::admission::{earlier_departures, preflight_pending_error};
use crate::node::network::answers::{count_fitting, unexpected_response_error};
use crate::node::{Node, network::peers, network::rpc};

/// Asks the replica site whether the VM of `primary` would start there. The result is pending if the request fails.
pub async fn request_admission(node: &Node, state: &State, primary: &Primary, overcommit: bool) -> Admission {
    let result = match state.peers.get(&primary.to) {
        None => Err("that site is not paired with this site".to_owned()),
        Some(peer) => request_fresh_check(node, peer, admission_request(state, primary, overcommit)).await,
    };
    result.unwrap_or_else(|why| {
        let mut admission = Admission::default();
        admission.pending = Some(preflight_pending_error(primary.to.as_str(), &why));
        admission
    })
}

/// Names the VMs that are already on their way, because the other site learns of them only when they are handed over.
fn admission_request(state: &State, primary: &Primary, overcommit: bool) -> SiteRequest {
    let mut earlier = earlier_departures(state, primary);
    if overcommit || earlier.is_empty() {
        return SiteRequest::Admit { vm: primary.vm.id, overcommit };
    }
    earlier.truncate(count_fitting(&earlier));
    SiteRequest::AdmitAfter(primary.vm.id, earlier)
}

async fn request_fresh_check(node: &Node, peer: &Peer, request: SiteRequest) -> Result<Admission, String> {
    // Send a cheap request first, to detect an unreachable site without waiting for the preflight timeout.
    _ = peers::ask_peer(node, peer, &rpc::clock()).await.map_err(|_| "it does not answer")?;
    let request = rpc::site(request);
    let reply = peers::ask_peer_within(node, peer, &request, PREFLIGHT_TIMEOUT + CACHED_RESULT_TIMEOUT)
        .await
        .map_err(|_| "it did not finish the check in time")?;
    let SiteAnswer::Admission(mut admission) = reply.map_err(|why| why.message)? else {
        return Err(unexpected_response_error("it").message);
    };
    let refusals = admission.obstacles.iter_mut().chain(&mut admission.pending).map(|why| &mut why.message);
    refusals.chain(&mut admission.warnings).for_each(|text| *text = format!("at {}, {text}", peer.list.cap));
    Ok(admission)
}

/// Returns the replica of `vm` only if `from` is its primary site, so that no site learns about another's VMs.
pub(in crate::failover) fn authorized_replica<'a>(
    state: &'a State,
    from: &Fqdn,
    vm: VmId,
) -> Result<&'a Replica, Refusal> {
    let replica = state.vm(vm).replica().filter(|replica| replica.primary == *from);
    replica.ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))
}
