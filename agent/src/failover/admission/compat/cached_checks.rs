//! Asks an older site for the results of its periodic checks of a VM, and answers the same request from such a site.

use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::admission::Admission;
use landfall_proto::message::control::ControlAnswer;
use landfall_proto::model::{Peer, Primary};
use tokio::time::timeout;

use crate::failover::admission::CACHED_RESULT_TIMEOUT;
use crate::failover::admission::peer::{NO_RESPONSE_REASON, authorized_replica};
use crate::failover::admission::remote_state::{RemoteState, query_remote_state};
use crate::node::{Node, network::peers, network::rpc, vm_service::notes};

/// Queries an older site, which can only report the results of its periodic background checks.
pub(in crate::failover::admission) async fn request_legacy_check(
    node: &Node,
    peer: &Peer,
    primary: &Primary,
    warning: String,
) -> Result<Admission, String> {
    let mut admission = Admission::default();
    match query_remote_state(node, &node.state(), primary).await {
        RemoteState::Kept(refusal) => admission.obstacles.push(refusal),
        RemoteState::Silent => return Err(NO_RESPONSE_REASON.to_owned()),
        RemoteState::Runs | RemoteState::Off | RemoteState::Untold => {}
    }
    admission.warnings.push(warning);
    let request = rpc::rehearsal(primary.vm.id);
    if let Ok(Ok(Ok(notes))) = timeout(2 * CACHED_RESULT_TIMEOUT, peers::ask_peer(node, peer, &request)).await {
        admission.warnings.extend(notes.iter().map(|note| format!("at {}, {}", primary.to, note.message)));
    }
    Ok(admission)
}

/// Handles an older site's request for notes on how a failover would change its VM.
pub async fn handle_legacy_request(node: &Node, from: &Fqdn, vm: VmId) -> ControlAnswer {
    match authorized_replica(&node.state(), from, vm) {
        Ok(replica) => ControlAnswer::Notes(
            Form,
            notes::fetch_from_member(node, replica.holder, Some(vm), CACHED_RESULT_TIMEOUT).await,
        ),
        Err(refusal) => ControlAnswer::Refused(refusal),
    }
}
