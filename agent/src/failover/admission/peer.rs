//! Preflight checks between sites: asks the other site whether a VM would start there, and answers such requests.

use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::admission::Admission;
use landfall_proto::message::site::{SiteAnswer, SiteRequest};
use landfall_proto::model::{Peer, Primary, Replica};
use landfall_proto::{Refusal, feature};
use landfall_store::State;

use super::compat::cached_checks::request_legacy_check;
use super::{CACHED_RESULT_TIMEOUT, PREFLIGHT_TIMEOUT, Start};
use crate::decide::failover::admission::{earlier_departures, preflight_pending_error};
use crate::failover::Failover;
use crate::failover::own_disks::encryption::check_plaintext_vm;
use crate::node::answers::count_fitting;
use crate::node::{Node, peers, rpc};

/// Returns a warning if the site `peer` is too old to run preflight checks on request.
pub fn old_version_warning(state: &State, peer: &Fqdn) -> Option<String> {
    let is_older = state.peers.get(peer)?.list.level.0 < feature::ADMISSION;
    is_older.then(|| {
        format!(
            "{peer} runs an older version of Landfall, which cannot check on request whether a VM would start at \
         that site"
        )
    })
}

/// Asks the replica site whether the VM of `primary` would start there. The result is pending if the request fails.
pub async fn request_admission(node: &Node, state: &State, primary: &Primary, overcommit: bool) -> Admission {
    let result = match state.peers.get(&primary.to) {
        None => Err("that site is not paired with this site".to_owned()),
        Some(peer) => match old_version_warning(state, &primary.to) {
            Some(warning) => request_legacy_check(node, peer, primary, warning).await,
            None => request_fresh_check(node, peer, admission_request(state, primary, overcommit)).await,
        },
    };
    result.unwrap_or_else(|why| {
        let mut admission = Admission::default();
        admission.pending = Some(preflight_pending_error(primary.to.as_str(), &why));
        admission
    })
}

pub(super) const NO_RESPONSE_REASON: &str = "it does not answer";

/// Names the VMs that are already on their way, because the other site learns of them only when they are handed over.
fn admission_request(state: &State, primary: &Primary, overcommit: bool) -> SiteRequest {
    let mut earlier = earlier_departures(state, primary);
    if overcommit || earlier.is_empty() || state.level_with(&primary.to) < feature::SUMMED_DEPARTURES {
        return SiteRequest::Admit { form: Form, vm: primary.vm.id, overcommit };
    }
    earlier.truncate(count_fitting(&earlier));
    SiteRequest::AdmitAfter(Form, primary.vm.id, earlier)
}

async fn request_fresh_check(node: &Node, peer: &Peer, request: SiteRequest) -> Result<Admission, String> {
    // Send a cheap request first, to detect an unreachable site without waiting for the preflight timeout.
    _ = peers::ask_peer(node, peer, &rpc::clock()).await.map_err(|_| NO_RESPONSE_REASON)?;
    let request = rpc::site(request);
    let reply = peers::ask_peer_within(node, peer, &request, PREFLIGHT_TIMEOUT + CACHED_RESULT_TIMEOUT)
        .await
        .map_err(|_| NO_RESPONSE_REASON)?;
    let SiteAnswer::Admission(_, mut admission) = reply.map_err(|why| why.message)? else {
        return Err(NO_RESPONSE_REASON.to_owned());
    };
    let refusals = admission.obstacles.iter_mut().chain(&mut admission.pending).map(|why| &mut why.message);
    refusals.chain(&mut admission.warnings).for_each(|text| *text = format!("at {}, {text}", peer.list.cap));
    Ok(admission)
}

/// Returns the replica of `vm` only if `from` is its primary site, so that no site learns about another's VMs.
pub(super) fn authorized_replica<'a>(state: &'a State, from: &Fqdn, vm: VmId) -> Result<&'a Replica, Refusal> {
    let replica = state.replicas.get(&vm).filter(|replica| replica.primary == *from);
    replica.ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))
}

/// Handles a preflight request from the site `from`, which was authenticated by its certificate. The VMs in
/// `earlier` get their memory first, like those that come earlier in a site move.
pub async fn handle_request(
    failover: &Failover,
    from: &Fqdn,
    vm: VmId,
    earlier: &[VmId],
    overcommit: bool,
) -> Result<SiteAnswer, Refusal> {
    let state = failover.node.state();
    let holder = authorized_replica(&state, from, vm)?.holder;
    let ahead = state.replicas.values().filter(|replica| replica.primary == *from && earlier.contains(&replica.vm.id));
    let mut starts: Vec<Start> = ahead.map(|replica| Start::on(replica.holder, replica.vm.id)).collect();
    starts.retain(|start| start.host == holder && start.vm != vm);
    starts.push(Start::on(holder, vm));
    let mut admission = failover.admissions.admit(&starts, overcommit).await.remove(starts.len() - 1);
    if state.site.run_of(vm).is_none_or(|(run, _)| !run.goal.has_two_halves()) {
        admission
            .obstacles
            .extend(check_plaintext_vm(&state, vm, "a planned failover starts the VM from its replica's files").err());
    }
    Ok(SiteAnswer::Admission(Form, admission))
}
