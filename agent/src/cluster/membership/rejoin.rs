//! Readmits known nodes by their key, without a join token, over `landfall-join/1`.
//!
//! A member whose certificate expired, or whose CA was retired while it was off, gets a new certificate from any VM
//! host. It authenticates with its key alone, which permits no other request. No protocol therefore has to accept an
//! expired certificate, not even consensus: renewal needs no quorum, and a leader cannot be elected without a VM host
//! anyway. A removed member is rejected because its key is not in the member list.
//!
//! Both sides exchange their current addresses, so nodes can find each other even if all of them have moved.

use landfall_proto::alpn::Alpn;
use landfall_proto::authority::ca_fingerprint;
use landfall_proto::calls::redirects::NodeAddresses;
use landfall_proto::certificate;
use landfall_proto::id::Fingerprint;
use landfall_proto::message::join::{Ask, Invitation, JoinAnswer, Welcome};
use landfall_proto::model::{MemberList, Peer};
use landfall_proto::trust::TrustView;
use landfall_proto::{Class, Refusal};

use crate::cluster::membership::enrolment::IdentityFiles;
use crate::cluster::membership::trust_view::own_trust;
use crate::cluster::membership::{address_change, join, renewal};
use crate::codes;
use crate::node::Node;
use crate::node::network::answers::unexpected_response_error;
use crate::node::network::peers;
use crate::node::quorum::no_quorum::no_quorum_error;

/// Handles a join request from a node that has authenticated with `key`.
pub async fn handle_request(
    node: &Node,
    identity_files: &IdentityFiles,
    key: &Fingerprint,
    ask: Ask,
) -> Result<JoinAnswer, Refusal> {
    match ask {
        Ask::Member { public_key, control, data, .. } if certificate::fingerprint(&public_key) == *key => {
            let welcome = readmit(node, identity_files, key, &public_key, NodeAddresses { control, data })?;
            Ok(JoinAnswer::Member(Box::new(welcome)))
        }
        Ask::Member { .. } => Err(not_a_member_error()),
        Ask::Pair { peer } => exchange_member_lists(node, key, *peer).await,
    }
}

/// Builds the `Welcome` for a rejoining member. Uses the member list of the TLS trust view, because the applied state
/// may be out of date in a cluster without a quorum.
fn readmit(
    node: &Node,
    identity_files: &IdentityFiles,
    key: &Fingerprint,
    public_key: &[u8],
    addresses: NodeAddresses,
) -> Result<Welcome, Refusal> {
    let view = node.trust.view();
    let own_cluster = view.own.as_ref().ok_or_else(no_quorum_error)?;
    let member = own_cluster.list.by_key(key).ok_or_else(not_a_member_error)?;
    if member.id == node.me {
        let remedy = "use the address of another host of this site";
        return Err(Refusal::invalid("address", &format!("{} of {} itself", addresses.control, node.name), remedy));
    }
    let enrolment = identity_files.enrolment(&node.name)?.ok_or_else(no_quorum_error)?;
    address_change::redirect(node, member, addresses);
    let cas = node.ca_line();
    let certificate = match identity_files.authority(cas.newest())? {
        Some(authority) => renewal::issue_certificate(node, &authority, &member.fqdn, member.id, public_key)?,
        // A witness cannot issue certificates, so the caller keeps its current certificate.
        None => Vec::new(),
    };
    let members =
        own_cluster.list.members.iter().map(|member| address_change::with_current_addresses(node, member)).collect();
    let members = MemberList { members, ..own_cluster.list.clone() };
    Ok(Welcome { member: member.id, certificate, found: enrolment.found, members, line: cas, ca_keys: Vec::new() })
}

/// Records the member list of the paired cluster that lists `key`, and answers with this cluster's list.
async fn exchange_member_lists(node: &Node, key: &Fingerprint, peer: Peer) -> Result<JoinAnswer, Refusal> {
    let cap = &peer.list.cap;
    let is_paired = node.trust.view().peers.iter().any(|site| site.cap == *cap && site.list.by_key(key).is_some());
    if !is_paired {
        return Err(not_a_member_error());
    }
    if let Err(refusal) = peers::update_member_list(node, peer.list).await {
        // The peer's leader resends the list until this cluster has committed it.
        tracing::debug!(%refusal, "the peer's member list is not committed");
    }
    Ok(JoinAnswer::Paired(Box::new(join::own_peer_record(node)?)))
}

fn not_a_member_error() -> Refusal {
    let message = "this host's key is not on the member list: the host was removed, or it belongs to another site";
    Refusal::new(Class::Refused, codes::NOT_A_MEMBER, message).field("key").remedy(
        "to add the host again, run `landfall cluster leave --force` on it, then `landfall cluster join TOKEN` \
         with a new token",
    )
}

/// Asks each VM host in turn for a new certificate and the member list, authenticating with this node's key alone.
pub async fn request_welcome(node: &Node) -> Result<Welcome, Refusal> {
    let view = node.trust.view();
    let own_cluster = view.own.as_ref().ok_or_else(no_quorum_error)?;
    let identity = node.calls.endpoint(Alpn::Join).identity();
    let NodeAddresses { control, data } = address_change::own_addresses(node);
    let ask = Ask::Member {
        node: node.name.clone(),
        fqdn: node.config.fqdn.clone(),
        public_key: identity.key().public_key().to_vec(),
        control,
        data,
        witness: node.config.witness,
    };
    let ca = ca_fingerprint(node.ca_line().newest());
    let mut last_error = renewal::no_issuer_error();
    for member in own_cluster.list.members.iter().filter(|member| !member.witness && member.id != node.me) {
        let address = address_change::with_current_addresses(node, member).control;
        let invitation = Invitation::by_key(own_cluster.cap.clone(), ca, address);
        match join::send_request(node.calls.endpoint(Alpn::Join), &invitation, &ask).await {
            Ok(JoinAnswer::Member(welcome)) if !welcome.certificate.is_empty() => return Ok(*welcome),
            Ok(JoinAnswer::Member(_)) => last_error.message = format!("{} does not have the CA's key", member.node),
            Ok(_) => last_error = unexpected_response_error(member.node.as_str()),
            Err(refusal) => last_error = refusal,
        }
    }
    Err(last_error)
}

/// Applies the certificate, CAs and member addresses in `welcome`. Fails if it is for another member or cluster.
pub fn apply_welcome(node: &Node, identity_files: &IdentityFiles, welcome: Welcome) -> Result<(), Refusal> {
    let enrolment = identity_files.enrolment(&node.name)?.ok_or_else(no_quorum_error)?;
    if welcome.member != enrolment.member || welcome.found != enrolment.found {
        let message =
            format!("the token belongs to another site: this host is a member of {}", enrolment.found.cluster);
        return Err(Refusal::new(Class::Refused, codes::OTHER_CLUSTER, message).field("token").remedy(
            "create the token at this host's own site; if this host was removed from that site, run `landfall \
             cluster leave --force` here first",
        ));
    }
    let members = welcome.members.members.clone();
    if !welcome.certificate.is_empty() {
        renewal::install_credentials(node, identity_files, welcome)?;
    }
    // Update addresses and trust directly, because this node's applied state may be older than the response.
    let view = node.trust.view();
    if let Some(own) = &view.own {
        for member in members.iter().filter(|member| member.id != node.me) {
            if let Some(listed_member) = own.list.by_key(&member.key) {
                address_change::redirect(node, listed_member, address_change::listed_addresses(member));
            }
        }
        let own = own_trust(&enrolment.found, &node.ca_line(), own.list.clone());
        node.trust.set(TrustView { own: Some(own), peers: view.peers.clone() });
    }
    Ok(())
}
