//! Implements `peer invite`, `peer accept` and `peer connect`, which pair and reconnect sites.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::select_ok;
use landfall_api::events::Happening;
use landfall_api::shapes::cluster::ttl;
use landfall_api::shapes::peer::{PeerAccept, PeerInvite, PeerInvited, PeerStatus};
use landfall_proto::alpn::Alpn;
use landfall_proto::endpoint::Endpoint;
use landfall_proto::id::Fingerprint;
use landfall_proto::invitation::{self, Purpose};
use landfall_proto::level::Since;
use landfall_proto::message::join::{Ask, BY_KEY, Invitation, JoinAnswer};
use landfall_proto::model::{Command, External, HostPort, MemberList, TicketKind};
use landfall_proto::{Class, Refusal};
use tokio::time::timeout;

use super::policy::peer_status;
use crate::cluster::membership::address_change::wait_until_announced;
use crate::cluster::membership::join;
use crate::codes;
use crate::node::network::answers::unexpected_response_error;
use crate::node::network::connectivity::{self, AgentPort};
use crate::node::quorum::no_quorum::no_quorum_error;
use crate::node::{Node, network::peers};

/// How long to wait for a new site to raise its format level, or for this host to apply a commit.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The usual `tcp_listen` port, which most firewalls allow.
const USUAL_TCP_PORT: u16 = 443;

/// Creates a pairing code.
pub async fn peer_invite(node: &Node, request: PeerInvite) -> Result<PeerInvited, Refusal> {
    create_code(node, request, TicketKind::Pair).await
}

/// Creates a pairing code that also authorizes the accepting site to replicate here.
pub async fn peer_invite_authorized(node: &Node, request: PeerInvite) -> Result<PeerInvited, Refusal> {
    super::authorization::check_storage(node, &"default".parse()?).map_err(|refusal| {
        refusal.remedy("omit --authorize, and after pairing run `landfall authorization add PEER --storage NAME`")
    })?;
    create_code(node, request, TicketKind::PairAndAuthorize).await
}

async fn create_code(node: &Node, request: PeerInvite, kind: TicketKind) -> Result<PeerInvited, Refusal> {
    let lifetime = Duration::from_secs(ttl(request.ttl_seconds)?);
    wait_until_announced(node).await?;
    let (invitation, ticket) = join::create_invitation(node, kind, lifetime).await?;
    Ok(PeerInvited { code: invitation::to_text(Purpose::Pair, &invitation)?, expires_at: ticket.expires_at.into() })
}

/// Pairs with the site that created the code. `peer connect` passes a code without a ticket (the secret that permits
/// pairing), which reconnects to an existing peer.
pub async fn peer_accept(node: &Node, request: PeerAccept) -> Result<PeerStatus, Refusal> {
    let invitation = invitation::from_text(Purpose::Pair, &request.code)?;
    if node.state().cap() == Some(&invitation.cap) {
        return Err(Refusal::new(
            Class::Refused,
            codes::OWN_CODE,
            "this pairing code was created by this site, which cannot pair with itself",
        )
        .field("code")
        .remedy("run `landfall peer accept CODE` at the other site"));
    }
    wait_until_announced(node).await?;
    let own_record = Box::new(join::own_peer_record(node)?);
    let (JoinAnswer::Paired(mut peer), key) =
        ask_with_tcp_fallback(node.calls.endpoint(Alpn::Join), &invitation, &Ask::Pair { peer: own_record }).await?
    else {
        return Err(unexpected_response_error("the peer"));
    };
    let (cap, given_address) = (peer.list.cap.clone(), manual_address(&invitation));
    if let Some(existing_peer) = node.state().peers.get(&cap) {
        peer.list = peers::with_manual_addresses(peer.list, &existing_peer.list);
    }
    given_address.iter().for_each(|given_address| record_manual_address(&mut peer.list, &key, given_address));
    let peer = peer.known_at(node.state().cluster.level);
    node.proposer.commit(Command::Pair { peer: Box::new(peer.clone()), ticket: None }).await?;
    node.events.record(Happening::info("peer_paired", format!("paired with {cap}")).with("cap", &cap));
    if let Some(given_address) = given_address {
        check_connected(node, &peer.list, &key, &given_address).await?;
    }
    let state = node.state();
    Ok(peer_status(node, state.peers.get(&cap).ok_or_else(no_quorum_error)?))
}

/// Sends a request to the hosts in `invitation`. For `peer connect`, falls back to TCP, which the peer may have enabled
/// since the last contact.
async fn ask_with_tcp_fallback(
    endpoint: &Endpoint,
    invitation: &Invitation,
    ask: &Ask,
) -> Result<(JoinAnswer, Fingerprint), Refusal> {
    let (udp_error, given_address) =
        match (join::request_with_responder(endpoint, invitation, ask).await, manual_address(invitation)) {
            (Err(udp_error), Some(given_address)) if udp_error.class == Class::Unreachable => {
                (udp_error, given_address)
            }
            (answer, _) => return answer,
        };
    let over_tcp = |port| {
        let outside = External { tcp_port: Some(port), ..invitation.outside.0.first().cloned().unwrap_or_default() };
        let invitation = Invitation { outside: Since(vec![outside]), ..invitation.clone() };
        Box::pin(async move { join::request_with_responder(endpoint, &invitation, ask).await })
    };
    let attempts = BTreeSet::from([given_address.port(), USUAL_TCP_PORT]).into_iter().map(over_tcp);
    select_ok(attempts).await.map(|(answer, _)| answer).map_err(|_| udp_error)
}

/// Returns the address that the operator passed to `peer connect`, if any.
fn manual_address(invitation: &Invitation) -> Option<HostPort> {
    let agent = *invitation.agents.first().filter(|_| invitation.ticket == BY_KEY)?;
    Some(invitation.outside_of(agent).address.unwrap_or_else(|| agent.into()))
}

/// Records `given` as the outside address of the host with `key`, unless `given` is already in the list or the host
/// advertises its own outside address.
fn record_manual_address(list: &mut MemberList, key: &Fingerprint, given: &HostPort) {
    let is_listed = given.address().is_some_and(|given| list.dialled().any(|listed| listed == given));
    for member in list.members.iter_mut().filter(|member| member.key == *key && !is_listed) {
        let outside = &mut member.outside.0;
        if outside.address.is_none() || outside.is_given {
            *outside = External { address: Some(given.clone()), is_given: true, ..outside.clone() };
        }
    }
}

/// Fails if the host with `key`, which just answered at `given`, is unreachable at its addresses in `list`.
async fn check_connected(node: &Node, list: &MemberList, key: &Fingerprint, given: &HostPort) -> Result<(), Refusal> {
    let Some(member) = list.by_key(key) else { return Ok(()) };
    let mut changes = node.trust.changes();
    drop(
        timeout(SETTLE_TIMEOUT, changes.wait_for(|_| node.trust.view().peers.iter().any(|peer| peer.list == *list)))
            .await,
    );
    let [control, data] = [Alpn::Control, Alpn::Data].map(|alpn| AgentPort::for_member(&list.cap, member, alpn));
    let (port, why) =
        match tokio::join!(connectivity::test_connection(node, &control), connectivity::test_connection(node, &data)) {
            (Err(why), _) => ("control", why),
            (_, Err(why)) => ("data", why),
            _ => return Ok(()),
        };
    let name = &member.node;
    let message =
        format!("{name} answers at {given}, but its {port} port is unreachable at the advertised address: {why}");
    Err(Refusal::new(Class::Unreachable, codes::UNREACHABLE, message).field("address").remedy(format!(
        "forward UDP port {} to {name} as well, set outside = \"{given}\" in that host's configuration file, \
         restart its agent, and repeat this command",
        given.port().saturating_add(1)
    )))
}
