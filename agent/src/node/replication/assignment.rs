//! Looks up a replica's receiving node and primary site in the committed state, and checks access to the replica.

use landfall_proto::authority::ca_fingerprint;
use landfall_proto::id::{Fingerprint, Fqdn, SenderEpoch, VmId};
use landfall_proto::message::broker::Location;
use landfall_proto::model::Replica;
use landfall_proto::{Class, Code, Refusal};
use landfall_replica::folder::Epochs;
use landfall_store::State;

use crate::codes;

/// Returns the replica of `vm` if `primary` is its primary site or belongs to its trust group.
pub fn replica_visible_to<'a>(state: &'a State, primary: &Fqdn, vm: VmId) -> Result<&'a Replica, Refusal> {
    let not_found = || {
        Refusal::new(Class::NotFound, Code::NoReplica.word(), format!("this site has no replica of {vm} for {primary}"))
            .field("vm")
            .remedy("run `landfall vm disable VM`, then `landfall vm enable VM --to SITE` at the VM's primary site")
    };
    let replica = state.vm(vm).replica().ok_or_else(not_found)?;
    if replica.primary == *primary {
        return Ok(replica);
    }
    // A VM may move between sites of one trust group, so any of them may locate the replica.
    match state.site().permit(primary) {
        Ok(entry) if entry.trust_group == replica.trust_group => Ok(replica),
        _ => Err(not_found()),
    }
}

/// Returns the replica of `vm` if `primary` is its primary site. Other sites in the trust group may only locate it.
pub fn replica_sent_by<'a>(state: &'a State, primary: &Fqdn, vm: VmId) -> Result<&'a Replica, Refusal> {
    let replica = replica_visible_to(state, primary, vm)?;
    if replica.primary == *primary {
        return Ok(replica);
    }
    let message = format!("the replica of {vm} now belongs to another site, not to {primary}");
    Err(Refusal::new(Class::Refused, Code::OtherPrimary.word(), message).field("primary").remedy(format!(
        "run `landfall vm disable {vm}` at {primary}; or, to replicate the VM from {primary} again, run that \
         command at the site that replicates it now"
    )))
}

/// Returns the replica of `vm` if `primary` may read its recovery points. Fails if `primary` is not its primary site,
/// if the replica is stopped, or if a failover is using it.
pub fn replica_readable_by<'a>(state: &'a State, primary: &Fqdn, vm: VmId) -> Result<&'a Replica, Refusal> {
    let replica = replica_sent_by(state, primary, vm)?;
    let why = match &replica.stopped {
        _ if state.vm(vm).is_pinned() || state.runs.awaits_start(vm) || state.vm(vm).must_fork_back() => {
            "is in use by a failover"
        }
        Some(_) => "is stopped",
        None => return Ok(replica),
    };
    Err(Refusal::new(Class::Refused, codes::NOT_REPLICATING, format!("the replica of {} {why}", replica.vm.name))
        .remedy(format!("run `landfall vm show {vm}` to see what to do next")))
}

/// Returns the site that sends to `replica`: its primary site, or the one that forwards the VM from there.
pub(crate) fn sending_site<'a>(state: &'a State, replica: &'a Replica) -> &'a Fqdn {
    state.vm(replica.vm.id).forwarding_site().unwrap_or(&replica.primary)
}

/// Returns the CA fingerprint of the paired site `primary` if `key` belongs to one of its members. The fingerprint
/// distinguishes clusters that have the same name.
pub fn peer_ca_fingerprint(state: &State, primary: &Fqdn, key: &Fingerprint) -> Option<Fingerprint> {
    let peer = state.peers.get(primary).filter(|peer| peer.list.by_key(key).is_some())?;
    Some(ca_fingerprint(&peer.ca))
}

/// Returns the epochs (fencing numbers) to use when this cluster itself sends to `replica`, as for a failed-over VM.
pub fn local_sender_epochs(state: &State, replica: &Replica) -> Result<Epochs, Refusal> {
    let found = state.cluster.found.as_ref().ok_or_else(|| Refusal::not_found("cluster", "of this host"))?;
    Ok(Epochs { assignment: replica.epoch, cluster: ca_fingerprint(&found.ca), sender: SenderEpoch(replica.epoch.0) })
}

/// Returns the location of the node that receives data for `replica`.
pub fn receiver_location(state: &State, replica: &Replica) -> Result<Location, Refusal> {
    let id = replica.receiver();
    let member = state.cluster.members.get(&id).ok_or_else(|| {
        Refusal::new(
            Class::Failed,
            codes::HOLDER_REMOVED,
            format!("the replica host (member {id}) is no longer a member of the site"),
        )
        .remedy("run `landfall doctor` at the replica's site")
    })?;
    Ok(Location {
        node: member.node.clone(),
        member: id,
        data: member.data,
        epoch: replica.epoch,
        position: state.applied,
    })
}

#[cfg(test)]
#[path = "assignment_tests.rs"]
mod tests;
