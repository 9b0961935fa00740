//! The client and server of `landfall-join/1`, the protocol for adding a node and for pairing two clusters.
//!
//! An *invitation* is the join token or pairing code that the operator passes on. A *ticket* is its committed record.

use std::fmt::Display;
use std::net::SocketAddr;
use std::time::Duration;

use landfall_proto::alpn::Alpn;
use landfall_proto::authority::ca_fingerprint;
use landfall_proto::calls::routes::Ways;
use landfall_proto::certificate;
use landfall_proto::endpoint::close::Close;
use landfall_proto::endpoint::{DialError, Endpoint, Link, Role};
use landfall_proto::id::{Fingerprint, Fqdn, NodeName, UnixMillis};
use landfall_proto::invitation;
use landfall_proto::level::{Level, Since};
use landfall_proto::message::join::{Ask, BY_KEY, INVITATION_AGENTS, Invitation, JoinAnswer, JoinRequest, Welcome};
use landfall_proto::model::{CapAddress, Command, External, HostPort, Outcome, Peer, Ticket, TicketKind};
use landfall_proto::trust::Distrust;
use landfall_proto::{Class, Code, Refusal, frame};
use landfall_store::consensus::OLDER_VERSION;
use tokio::time::Instant;

use crate::cluster::membership::enrolment::IdentityFiles;
use crate::cluster::membership::{rejoin, renewal};
use crate::codes;
use crate::node::Node;
use crate::node::network::answers::unexpected_response_error;
use crate::node::network::targets::issuers;
use crate::node::quorum::no_quorum::no_quorum_error;
use crate::node::quorum::propose::COMMIT_DEADLINE;
use landfall_api::events::Happening;

/// The timeout for one agent's answer to a join request. Allows for a commit and a leader election.
const JOIN_DEADLINE: Duration = Duration::from_secs(20);

/// The maximum number of agents to try. An invitation lists three, and each may redirect to others.
const HOPS_MAX: usize = 8;

/// Answers one join request that came over `link`.
pub async fn handle_request(
    node: &Node,
    identity_files: &IdentityFiles,
    link: &Link,
    request: JoinRequest,
) -> JoinAnswer {
    match admit(node, identity_files, link, request).await {
        Ok(answer) => answer,
        Err(refusal) => {
            let why = format!("a request to join or pair: {refusal}");
            node.events.refuse("join_refused", &link.remote().ip().to_canonical().to_string(), &why);
            JoinAnswer::Refused(refusal)
        }
    }
}

async fn admit(
    node: &Node,
    identity_files: &IdentityFiles,
    link: &Link,
    request: JoinRequest,
) -> Result<JoinAnswer, Refusal> {
    if request.ticket == BY_KEY {
        return rejoin::handle_request(node, identity_files, &link.caller().key(), request.ask).await;
    }
    let state = node.state();
    let ticket = state.cluster.tickets.get(&request.ticket).cloned().ok_or_else(unknown_ticket_error)?;
    if !invitation::is_proven(link.connection(), ticket.id, &ticket.secret, &request.proof)? {
        return Err(unknown_ticket_error());
    }
    match (request.ask, &ticket.kind) {
        (Ask::Member { node: name, fqdn, public_key, control, data, witness }, TicketKind::Join { .. }) => {
            let TicketKind::Join { witness: for_witness, .. } = ticket.kind else { return Err(unknown_ticket_error()) };
            if witness != for_witness {
                return Err(witness_mismatch_error(for_witness));
            }
            if link.level() < state.cluster.level {
                return Err(too_old_error(&name, link.level(), state.cluster.level));
            }
            let Some(authority) = identity_files.authority(state.trust.ca.line.newest())? else {
                let others = issuers(&state, node.me).map(|member| member.control);
                return Ok(JoinAnswer::Elsewhere(others.collect()));
            };
            let cap = state.cap().ok_or_else(no_quorum_error)?;
            let fqdn = fqdn.unwrap_or_else(|| cap.sibling(&name));
            let key = certificate::fingerprint(&public_key);
            let command =
                Command::Join { ticket: ticket.id, key, node: name.clone(), fqdn: fqdn.clone(), control, data };
            let (outcome, position) = node.proposer.commit(command).await?;
            let Outcome::Joined(member) = outcome else {
                return Err(unexpected_response_error("the leader"));
            };
            let state = node.proposer.wait_applied(position, Instant::now() + COMMIT_DEADLINE).await?;
            let certificate = renewal::issue_certificate(node, &authority, &fqdn, member, &public_key)?;
            let message = format!("{name} joined as member {member}");
            node.events.record(Happening::info("member_joined", message).node(&name));
            Ok(JoinAnswer::Member(Box::new(Welcome {
                member,
                certificate,
                found: state.cluster.found.clone().ok_or_else(no_quorum_error)?,
                members: state.cluster.member_list().ok_or_else(no_quorum_error)?,
                line: state.trust.ca.line.clone(),
                ca_keys: if witness { Vec::new() } else { identity_files.ca_keys(&state.trust.ca.line)? },
            })))
        }
        (Ask::Pair { peer }, kind) if kind.pairs() => {
            let key = ca_fingerprint(&peer.ca);
            let cap = peer.list.cap.clone();
            let peer = Box::new(peer.known_at(state.cluster.level));
            let command = Command::Pair { peer, ticket: Some((ticket.id, key)) };
            node.proposer.commit(command).await?;
            let suffix_text =
                if *kind == TicketKind::Pair { "" } else { ", which is now authorized to replicate to this site" };
            node.events
                .record(Happening::info("peer_paired", format!("paired with {cap}{suffix_text}")).with("cap", &cap));
            Ok(JoinAnswer::Paired(Box::new(own_peer_record(node)?)))
        }
        _ => Err(Refusal::new(
            Class::Usage,
            codes::WRONG_TICKET,
            "a join token was used as a pairing code, or a pairing code as a join token",
        )
        .remedy(
            "run `landfall cluster join` with a token to add a host, or `landfall peer accept` with a code to \
             pair a site",
        )),
    }
}

/// Returns the record that a paired cluster stores about this cluster.
pub fn own_peer_record(node: &Node) -> Result<Peer, Refusal> {
    let state = node.state();
    let found = state.cluster.found.clone().ok_or_else(no_quorum_error)?;
    let list = state.cluster.member_list().ok_or_else(no_quorum_error)?;
    let line = state.trust.ca.line.clone();
    Ok(Peer { cluster: found.cluster, ca: found.ca, line, list, confirmed_at: node.outside.clock.wall() })
}

/// Commits a new ticket, and returns it with the invitation that carries its secret.
pub async fn create_invitation(node: &Node, kind: TicketKind, ttl: Duration) -> Result<(Invitation, Ticket), Refusal> {
    let (random, is_pairing) = (&node.outside.random, kind.pairs());
    let mut secret = [0; 32];
    random.fill(&mut secret);
    let mut id = [0; 8];
    random.fill(&mut id);
    let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
    let expires_at = UnixMillis(node.outside.clock.wall().0.saturating_add(ttl_ms));
    let ticket = Ticket { id: u64::from_le_bytes(id), secret, kind, expires_at, used_by: None };
    node.proposer.commit(Command::AddTicket(ticket.clone())).await?;
    let state = node.state();
    let found = state.cluster.found.as_ref().ok_or_else(no_quorum_error)?;
    let agents = invitation_addresses(node, is_pairing);
    let outside_of = |agent: &SocketAddr| {
        state.cluster.members.values().find(|member| member.control == *agent).map(|member| member.outside.0.clone())
    };
    let outside: Vec<External> = agents.iter().map(|agent| outside_of(agent).unwrap_or_default()).collect();
    let needs_outside = is_pairing && !outside.iter().all(External::is_empty);
    let invitation = Invitation {
        ticket: ticket.id,
        secret,
        ca: ca_fingerprint(state.trust.ca.line.newest()),
        cap: found.cap.clone(),
        agents,
        expires_at,
        outside: Since(if needs_outside { outside } else { Vec::new() }),
    };
    Ok((invitation, ticket))
}

/// Returns the agent addresses for an invitation: this node, then the site's floating IPs (which outlive any node), VM
/// hosts, and witnesses. For pairing, nodes with an external address sort first.
fn invitation_addresses(node: &Node, is_pairing: bool) -> Vec<SocketAddr> {
    let state = node.state();
    let mut members: Vec<_> = state.cluster.members.values().collect();
    members.sort_by_key(|member| {
        (is_pairing && member.outside.0.is_empty(), member.id != node.me, member.witness, member.id)
    });
    let mut agents: Vec<SocketAddr> = members.iter().map(|member| member.control).collect();
    let cap = state.cluster.found.iter().filter_map(|found| found.cap_address.as_ref()).flat_map(CapAddress::sockets);
    agents.splice(1.min(agents.len())..1.min(agents.len()), cap);
    agents.truncate(INVITATION_AGENTS);
    agents
}

/// Sends a join request to the invitation's agents in turn, until one accepts it or returns a permanent error.
pub async fn send_request(endpoint: &Endpoint, invitation: &Invitation, ask: &Ask) -> Result<JoinAnswer, Refusal> {
    request_with_responder(endpoint, invitation, ask).await.map(|(answer, _)| answer)
}

/// Like [`send_request`], but also returns the key fingerprint of the agent that answered.
pub async fn request_with_responder(
    endpoint: &Endpoint,
    invitation: &Invitation,
    ask: &Ask,
) -> Result<(JoinAnswer, Fingerprint), Refusal> {
    let mut agents: Vec<SocketAddr> = invitation.agents.clone();
    let mut tried: Vec<SocketAddr> = Vec::new();
    let mut last_error = Refusal::new(
        Class::Unreachable,
        codes::NOBODY_ANSWERS,
        "none of the agents listed in the token or pairing code is reachable",
    )
    .remedy("check that this host can reach the other hosts' `advertise` addresses over UDP");
    while let Some(agent) = agents.iter().find(|agent| !tried.contains(agent)).copied() {
        if tried.len() >= HOPS_MAX {
            break;
        }
        tried.push(agent);
        match request_from_agent(endpoint, agent, invitation, ask).await {
            Ok((JoinAnswer::Elsewhere(others), _)) => agents.extend(others),
            Ok((JoinAnswer::Refused(refusal), _)) if !refusal.is_retryable() => return Err(refusal),
            Ok((JoinAnswer::Refused(refusal), _)) => last_error = refusal,
            Ok(answer) => return Ok(answer),
            // Keep a "wrong cluster" error, which is more informative than a connection failure at another address.
            Err(_) if Code::of(&last_error) == Some(Code::OtherCluster) => {}
            Err(refusal) => last_error = refusal,
        }
    }
    Err(last_error)
}

/// Sends a join request to one agent, with a proof of the invitation's secret that is bound to the connection.
async fn request_from_agent(
    endpoint: &Endpoint,
    agent: SocketAddr,
    invitation: &Invitation,
    ask: &Ask,
) -> Result<(JoinAnswer, Fingerprint), Refusal> {
    let link = dial(endpoint, agent, invitation, ask).await?;
    let proof = invitation::proof(link.connection(), invitation.ticket, &invitation.secret)?;
    let request = JoinRequest { ticket: invitation.ticket, proof, ask: ask.clone() };
    let link_error = |error: &dyn Display| unreachable_error(&agent.into(), error);
    let (mut send, mut receive) = link.connection().open_bi().await.map_err(|error| link_error(&error))?;
    let frame_max = Alpn::Join.frame_max();
    let answer = frame::exchange(&mut send, &mut receive, &request, frame_max, JOIN_DEADLINE).await;
    link.close(Close::Done, "done");
    Ok((answer.map_err(|error| link_error(&error))?, link.caller().key()))
}

/// Connects to one agent of an invitation, using the first route that works.
async fn dial(endpoint: &Endpoint, agent: SocketAddr, invitation: &Invitation, ask: &Ask) -> Result<Link, Refusal> {
    let outside = invitation.outside_of(agent);
    let own_members = if let Ask::Pair { peer } = ask { peer.list.members.as_slice() } else { &[] };
    let conflict = own_members.iter().find(|member| member.control == agent);
    if let Some(member) = conflict.filter(|_| outside.address.is_none()) {
        return Err(same_subnet_error(agent, &member.node, invitation));
    }
    let listed_address = Some(agent).filter(|agent| conflict.is_none() && !agent.ip().is_unspecified());
    let join = |address| endpoint.dial_join(address, &invitation.cap, invitation.ca);
    let dial_result = Ways::new(Role::Control, listed_address, &outside, &[]).race(endpoint, agent, join).await;
    let display_address = outside.address.unwrap_or_else(|| agent.into());
    dial_result.map(|(link, _)| link).map_err(|error| dial_error(&display_address, &error, invitation, ask))
}

/// Returns the error for a remote site that advertises the same address as a node of this site.
fn same_subnet_error(agent: SocketAddr, node: &NodeName, invitation: &Invitation) -> Refusal {
    let cap = &invitation.cap;
    let message = format!(
        "{agent} is the address of this site's host {node}, so {cap} cannot be reached at it: both sites use \
         that subnet"
    );
    let (field, next_step) = match invitation.ticket {
        BY_KEY => ("address", "try again with the forwarded address"),
        _ => ("code", "run `landfall peer invite` on that host for a new code"),
    };
    Refusal::new(Class::Refused, Code::OtherCluster.word(), message).field(field).remedy(format!(
        "forward two UDP ports on the router of {cap} to one of its hosts, set outside = \"HOST:PORT\" to the \
         first port in that host's configuration file, restart its agent, and {next_step}"
    ))
}

/// Converts a failure to connect to `agent` into an error with a remedy.
fn dial_error(agent: &HostPort, error: &DialError, invitation: &Invitation, ask: &Ask) -> Refusal {
    let DialError::Untrusted { distrust, .. } = error else {
        return match invitation.ticket {
            BY_KEY => {
                Refusal::new(Class::Unreachable, codes::NOBODY_ANSWERS, error.to_string()).field("address").remedy(
                    "check that the address matches `advertise` in that host's configuration file, that its \
                     agent is running, and that no firewall blocks UDP",
                )
            }
            _ => unreachable_error(agent, error),
        };
    };
    if matches!(distrust, Distrust::Expired | Distrust::NotValidYet) {
        return unreachable_error(agent, error);
    }
    if invitation.ticket == BY_KEY {
        let message = format!("{agent} does not belong to the site {}: {distrust}", invitation.cap);
        return Refusal::new(Class::Refused, Code::OtherCluster.word(), message)
            .field("address")
            .remedy("use the current address of a host of that site (`advertise` in its configuration file)");
    }
    let (field, command) = match ask {
        Ask::Member { .. } => ("token", "landfall token create"),
        Ask::Pair { .. } => ("code", "landfall peer invite"),
    };
    let message =
        format!("{agent} does not belong to the site {} that created this {field}: {distrust}", invitation.cap);
    Refusal::new(Class::Refused, Code::OtherCluster.word(), message)
        .field(field)
        .remedy(format!("run `{command}` on a host of the intended site to create a new {field}"))
}

fn unreachable_error(agent: &HostPort, error: &dyn Display) -> Refusal {
    Refusal::new(Class::Unreachable, codes::NOBODY_ANSWERS, format!("{agent}: {error}")).remedy(
        "check that this host can reach the other site's `advertise` addresses over UDP, and that the clocks are \
         in sync. If that site is behind NAT, set `outside` in its hosts' configuration files; if UDP is \
         blocked, set `tcp_listen`",
    )
}

/// Returns the error for both an unknown ticket and a wrong proof, so that guessing reveals nothing.
fn unknown_ticket_error() -> Refusal {
    Refusal::new(
        Class::Refused,
        codes::UNKNOWN_TOKEN,
        "this token or pairing code is not valid; it was revoked or has expired",
    )
    .field("token")
    .remedy("create a new one with `landfall token create` or `landfall peer invite`")
}

/// Returns the error for a joining node whose Landfall version cannot read the cluster's log.
fn too_old_error(node: &NodeName, supported: Level, required: Level) -> Refusal {
    let message = format!(
        "Landfall on {node} is too old: it supports compatibility level {supported}, but this site needs level \
             {required}"
    );
    Refusal::new(Class::Refused, OLDER_VERSION, message)
        .field("version")
        .remedy("install the version that `landfall cluster status` shows for the members, then join again")
}

fn witness_mismatch_error(is_witness_token: bool) -> Refusal {
    let message = match is_witness_token {
        true => "the token is for a witness, but this host's configuration file has witness = false",
        false => "the token is for a VM host, but this host's configuration file has witness = true",
    };
    Refusal::new(Class::Refused, codes::WITNESS_MISMATCH, message).field("witness").remedy(
        "change `witness` in the configuration file, or run `landfall token create` for a new token (add \
             --witness for a witness)",
    )
}

/// Returns the domain name of a joining node: the configured name, or a default derived from the site's name, `cap`.
pub fn node_fqdn(cap: &Fqdn, configured: Option<&Fqdn>, node: &NodeName) -> Fqdn {
    configured.cloned().unwrap_or_else(|| cap.sibling(node))
}
