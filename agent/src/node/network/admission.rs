//! Authorizes each incoming request by the caller's role, and records rejected requests as events.

use landfall_proto::endpoint::Link;
use landfall_proto::endpoint::close::Close;
use landfall_proto::frame::FrameError;
use landfall_proto::id::VmId;
use landfall_proto::trust::Caller;
use landfall_proto::verb::{Party, Verb};
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use crate::codes;
use crate::decide::failover::own_points::next_destination;
use crate::node::Node;

/// Returns the roles that the committed state gives `caller` in a request about `vm`.
pub fn caller_roles(state: &State, caller: &Caller, vm: Option<VmId>) -> Vec<Party> {
    let member_roles = |witness: bool| vec![if witness { Party::Witness } else { Party::Member }];
    let cap = match caller {
        Caller::Member { member } => return member_roles(member.witness),
        Caller::Stranger { .. } => return vec![Party::Stranger],
        Caller::PeerNode { cap, .. } => cap,
        // The caller may have been added to a member list since it connected. Its connection is rechecked shortly.
        Caller::Unlisted { cap, key, .. } => {
            if let Some(member) = state.cluster.members.values().find(|member| member.key == *key) {
                return member_roles(member.witness);
            }
            match state.peers.get(cap) {
                Some(peer) if peer.list.by_key(key).is_some() => cap,
                _ => return vec![Party::Newcomer],
            }
        }
    };
    let Some(vm) = vm else { return vec![Party::Paired] };
    let (incoming, outgoing) = (state.vm(vm).replica(), state.vm(vm).primary());
    let primary = incoming.is_some_and(|replica| replica.primary == *cap).then_some(Party::Primary);
    let keeper = outgoing.is_some_and(|primary| primary.to == *cap).then_some(Party::Keeper);
    match (primary, keeper) {
        (None, None) if incoming.is_none() && outgoing.is_none() => vec![Party::Paired],
        (None, None) => vec![Party::Outsider],
        (primary, keeper) => primary.into_iter().chain(keeper).collect(),
    }
}

/// Fails and records an event unless `caller` is allowed to perform `verb`.
pub fn authorize(node: &Node, caller: &Caller, verb: Verb, vm: Option<VmId>) -> Result<(), Refusal> {
    let state = node.state();
    let is_involved = |(vm, cap)| match verb {
        Verb::Branch | Verb::Runs | Verb::Rights if state.vm(vm).is_other_replica_site(cap) => true,
        Verb::Branches => {
            state.vm(vm).old_copy_at(cap).is_some()
                || state.vm_records().old_copies().any(|(other, old)| other == vm && old.site == *cap)
        }
        // The site with the old copy keeps asking about the branch, even if the VM now replicates to a third site.
        Verb::Abandon => state.vm(vm).has_vm_itself() && state.vm(vm).old_copy_at(cap).is_some(),
        Verb::Moved | Verb::Resumed if state.vm(vm).forwarding_target() == Some(cap) => true,
        // After a second failover, the VM runs at a third site, to which this site has never replicated it.
        Verb::Branch => state.vm(vm).may_have_branch(cap) || state.vm(vm).may_claim_branch(cap),
        Verb::Return => state.vm(vm).may_claim_branch(cap),
        // The next destination receives recovery points before the reversal makes it the replica site.
        Verb::Resumed => next_destination(&state, vm) == Some(cap),
        _ => false,
    };
    let site = if let Caller::PeerNode { cap, .. } = caller { Some(cap) } else { None };
    if verb.is_allowed(&caller_roles(&state, caller, vm)) || vm.zip(site).is_some_and(is_involved) {
        return Ok(());
    }
    if let Some((vm, cap)) = vm.zip(site).filter(|(vm, cap)| state.vm(*vm).is_other_replica_site(cap)) {
        return Err(state.vm(vm).choice_needed_error(cap));
    }
    let refusal = not_allowed_error(caller, verb)
        .remedy("only hosts of this site, or of the VM's primary or replica site, may send this request");
    node.events.turn_away("request_refused", &caller_name(caller), &refusal);
    Err(refusal)
}

/// Returns the error for a `caller` that may not perform `verb`.
pub fn not_allowed_error(caller: &Caller, verb: Verb) -> Refusal {
    Refusal::new(Class::Refused, codes::NOT_ALLOWED, format!("{} may not {} here", caller_name(caller), verb.what()))
}

/// Returns the caller's name for use in messages.
pub fn caller_name(caller: &Caller) -> String {
    match caller {
        Caller::Member { member } => member.node.to_string(),
        Caller::PeerNode { member, .. } => member.fqdn.to_string(),
        Caller::Unlisted { fqdn, .. } => fqdn.to_string(),
        Caller::Stranger { .. } => "an unknown host".to_owned(),
    }
}

/// Records an event for an invalid or overdue frame. Also closes the connection after a protocol violation.
pub fn report_frame_error(node: &Node, link: &Link, error: &FrameError) {
    if error.breaks_protocol() || matches!(error, FrameError::Late(_)) {
        node.events.turn_away("request_refused", &remote_name(link), &Refusal::from(error));
    }
    if error.breaks_protocol() {
        link.close(Close::Protocol, &error.to_string());
    }
}

/// Returns the remote end's name for messages. Unknown callers are named by address, since anyone can generate keys.
fn remote_name(link: &Link) -> String {
    let caller = link.caller();
    match caller.as_ref() {
        Caller::Stranger { .. } => link.remote().ip().to_canonical().to_string(),
        caller => caller_name(caller),
    }
}
