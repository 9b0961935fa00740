//! Rotates the cluster's CA.
//!
//! The leader creates the new CA and sends its key to the other issuing nodes. Once the CA is committed, each node gets
//! a certificate from it ([`renewal`]), paired clusters learn of it ([`peers`]), and the leader retires the old CA.
//!
//! An interrupted start is harmless: a distributed key is ignored unless its CA was committed.
//!
//! [`renewal`]: crate::cluster::membership::renewal
//! [`peers`]: crate::node::network::peers

use std::time::Duration;

use futures_util::future::join_all;
use landfall_proto::authority::{Authority, ca_fingerprint};
use landfall_proto::certificate::NodeKey;
use landfall_proto::id::{Fingerprint, MemberId, NodeName, Position, Term};
use landfall_proto::message::control::{CaKey, ControlAnswer};
use landfall_proto::model::{Command, Member, Succession};
use landfall_proto::{Class, Refusal, authority};
use landfall_store::State;

use crate::cluster::membership::enrolment::IdentityFiles;
use crate::codes;
use crate::decide::cluster::rotation::{self as decided, Step};
use crate::node::Node;
use crate::node::network::rpc;
use crate::node::network::rpc::Question;
use crate::node::network::targets::{control_target, issuers};
use crate::node::quorum::no_quorum::no_quorum_error;
use crate::node::workers::Wake;
use landfall_api::events::Happening;

/// How often the leader checks whether a rotation can finish.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The timeout for sending or fetching a CA key. Allows for one synced write.
const KEY_TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts a CA rotation on the leader. Returns the nodes that did not (or, in a dry run, would not) receive the new
/// key, and the log position.
pub async fn rotate_ca(
    node: &Node,
    identity_files: &IdentityFiles,
    dry_run: bool,
) -> Result<(Vec<NodeName>, Position), Refusal> {
    // Serialize rotations: a node that receives two keys concurrently could keep the wrong key.
    let _guard = identity_files.rotation_lock().lock().await;
    let term = node.owner.active_term().ok_or_else(no_quorum_error)?;
    let state = node.state();
    if let Some(refusal) = state.trust.rotation_under_way() {
        return Err(refusal);
    }
    let current_ca = identity_files.authority(state.trust.ca.line.newest())?.ok_or_else(|| {
        Refusal::new(Class::Refused, codes::NO_AUTHORITY, "the site's leader does not have the CA's key")
            .field("node")
            .remedy("run `landfall broker move HOST` to make another host the leader")
    })?;
    let issuers: Vec<Member> = issuers(&state, node.me).cloned().collect();
    if dry_run {
        let missed_nodes = broadcast(node, &state, &issuers, &rpc::probe()).await;
        decided::check_issuers(issuers.len() + 1, &missed_nodes)?;
        return Ok((missed_nodes, state.applied));
    }
    let (outside, clock) = (&node.outside, node.trust.clock(node.outside.clock.clone()));
    let next_ca = Authority::found(current_ca.cap(), outside.random.as_ref(), &clock)?;
    let step = current_ca.warrant(&next_ca, state.applied, outside.random.as_ref(), &clock)?;
    let key = CaKey(next_ca.pkcs8().to_vec());
    identity_files.promote_next_ca_key(state.trust.ca.line.present())?;
    identity_files.save_next_ca_key(&key)?;
    let missed_nodes = broadcast(node, &state, &issuers, &rpc::keep_ca(term, step.clone(), key)).await;
    decided::check_issuers(issuers.len() + 1, &missed_nodes)?;
    let (_, position) = node.proposer.commit(Command::RotateCa(Box::new(step))).await?;
    let message =
        format!("CA rotation started: the new CA {} is replacing {}", next_ca.fingerprint(), current_ca.fingerprint());
    node.events.record(Happening::info("ca_rotation_begun", message).with("ca", &next_ca.fingerprint()));
    Ok((missed_nodes, position))
}

/// Returns the error for an attempt to finish a rotation when none is in progress.
pub fn no_rotation_error() -> Refusal {
    Refusal::new(Class::Refused, codes::NO_ROTATION, "no CA rotation is in progress")
        .field("finish")
        .remedy("to start one, run `landfall cluster rotate-ca` without --finish")
}

/// Sends `question` to all `members` concurrently. Returns the names of the members for which it failed.
async fn broadcast<A>(node: &Node, state: &State, members: &[Member], question: &Question<A>) -> Vec<NodeName> {
    let requests = members.iter().map(|member| async {
        let target = control_target(state, member.id)?;
        let refusal = question
            .ask(&node.calls, &target, KEY_TRANSFER_TIMEOUT)
            .await
            .unwrap_or_else(|error| Err(error.into()))
            .err()?;
        tracing::debug!(node = %member.node, %refusal, "a host failed its step of the CA rotation");
        Some(member.node.clone())
    });
    join_all(requests).await.into_iter().flatten().collect()
}

/// Verifies and saves the key of the next CA, if the sender `from` is the leader and `term` is current.
pub fn handle_new_key(
    node: &Node,
    identity_files: &IdentityFiles,
    from: MemberId,
    term: Term,
    step: &Succession,
    key: &CaKey,
) -> ControlAnswer {
    let try_save = || {
        node.check_term(term)?;
        let state = node.state();
        let is_from_owner = state.cluster.leadership.is_none_or(|leader| leader.term < term || leader.member == from);
        if node.config.witness || !is_from_owner || state.trust.ca.rotation.is_some() {
            let message = "the new CA key was rejected because the sender is not the leader, a rotation is in progress, or \
                 this host is a witness";
            return Err(Refusal::new(Class::Refused, codes::NOT_OWNER, message).field("term"));
        }
        let cap = state.cap().ok_or_else(no_quorum_error)?;
        let now = node.trust.time(node.outside.clock.wall());
        authority::verify(state.trust.ca.line.newest(), step, cap, now)
            .map_err(|error| Refusal::new(Class::Refused, codes::CA_NOT_FOLLOWED, error.to_string()).field("ca"))?;
        Authority::from_parts(&key.0, &step.ca)?;
        identity_files.promote_next_ca_key(state.trust.ca.line.present())?;
        identity_files.save_next_ca_key(key)
    };
    try_save().map_or_else(ControlAnswer::Refused, |()| ControlAnswer::Done)
}

/// Answers another VM host's request for the private key of a trusted CA.
pub fn handle_key_request(node: &Node, identity_files: &IdentityFiles, ca: &Fingerprint) -> ControlAnswer {
    let state = node.state();
    let certificate = state.trust.ca.line.trusted().into_iter().find(|trusted| ca_fingerprint(trusted) == *ca);
    match certificate.map_or(Ok(None), |certificate| identity_files.authority(&certificate)) {
        Ok(Some(authority)) => ControlAnswer::CaKey(CaKey(authority.pkcs8().to_vec())),
        Ok(None) => {
            let message = "this host does not have the key of that CA";
            ControlAnswer::Refused(Refusal::new(Class::Refused, codes::NO_AUTHORITY, message).field("ca"))
        }
        Err(refusal) => ControlAnswer::Refused(refusal),
    }
}

/// Fetches the newest CA's key from another issuer and stores it. Returns the CA, if any issuer has the key.
pub async fn fetch_ca_key(node: &Node, identity_files: &IdentityFiles) -> Result<Option<Authority>, Refusal> {
    let (state, cas) = (node.state(), node.ca_line());
    let question = rpc::ca_key(ca_fingerprint(cas.newest()));
    for member in issuers(&state, node.me) {
        if let Some(key) = question.try_ask_member(node, member.id, KEY_TRANSFER_TIMEOUT).await
            && NodeKey::from_pkcs8(&key.0).is_ok()
            && let Ok(authority) = Authority::from_parts(&key.0, cas.newest())
        {
            identity_files.promote_next_ca_key(cas.present())?;
            identity_files.save_next_ca_key(&key)?;
            identity_files.promote_next_ca_key(cas.present())?;
            return Ok(Some(authority));
        }
    }
    Ok(None)
}

/// Starts the leader's worker that finishes a rotation once all members and peers have switched or run out of time.
pub fn start(node: &Node) {
    let wake = Wake::every(CHECK_INTERVAL).while_owner().only_if(|state| state.trust.ca.rotation.is_some());
    node.start_worker("ca-rotation", wake, node, |node, ()| Box::pin(finish_if_ready(node)));
}

async fn finish_if_ready(node: &Node) -> Result<(), Refusal> {
    let state = node.state();
    if decided::next_step(&state, node.outside.clock.wall()) != Step::Retire {
        return Ok(());
    }
    retire(node, &state, false).await?;
    Ok(())
}

/// Retires the old CA. With `give_up`, does so even if some members or peers have not switched.
pub async fn retire(node: &Node, state: &State, give_up: bool) -> Result<Position, Refusal> {
    let (members, _) = state.site().waits_for().ok_or_else(no_rotation_error)?;
    decided::check_voters(&node.consensus.status().voters, &members)?;
    let ca = ca_fingerprint(state.trust.ca.line.newest());
    let (_, position) = node.proposer.commit(Command::RetireCa { ca, give_up }).await?;
    let names = state.site().names_waited_for();
    let event = match names.is_empty() {
        true => Happening::info("ca_rotated", format!("CA rotation finished; only the CA {ca} is valid from now on")),
        false => {
            let message = format!(
                "CA rotation finished; only the CA {ca} is valid from now on, but {} did not switch to it; run \
                 `landfall doctor` to see which hosts or sites can no longer connect",
                names.join(", ")
            );
            Happening::warning("ca_rotated", message)
        }
    };
    node.events.record(event.with("ca", &ca));
    Ok(position)
}
