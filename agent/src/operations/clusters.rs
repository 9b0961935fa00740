//! Implements the `cluster`, `node`, `broker` and `token` commands that show and manage the site's members.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::cluster::{
    BrokerStatus, ClusterStatus, MemberStatus, TokenCreate, TokenCreated, TokenId, TokenKind, TokenRevoked,
    TokenStatus, ttl,
};
use landfall_api::shapes::node::{
    FreeSpace, MemberRole, NodeDetail, NodeQuarantine, NodeRemoved, NodeState, NodeStatus, VmServiceState,
};
use landfall_proto::authority::ca_fingerprint;
use landfall_proto::id::{ClusterName, Fqdn, InterfaceName, MemberId, NodeName};
use landfall_proto::invitation::{self, Purpose};
use landfall_proto::message::join::BY_KEY;
use landfall_proto::model::{CapAddress, Command, HostAddress, Member, TicketKind};
use landfall_proto::{Class, Refusal};
use landfall_store::state::State;
use landfall_vm::config::NodeConfig;
use tokio::time::{Instant, sleep, timeout};

use super::{ca_rotation, cap_address};
use crate::cluster::membership::{address_change, join, rollback};
use crate::cluster::owner::flapping;
use crate::codes;
use crate::decide::cluster::rollback as decided;
use crate::decide::vms::next_step::lost_host_remedy;
use crate::gossip::Facts;
use crate::latest::Latest;
use crate::member::Membership;
use crate::node::members::levels::member_versions;
use crate::node::quorum::no_quorum::no_quorum_error;
use crate::node::{Node, members::member_view};
use crate::vms::context::AgentContext;

/// Returns the site's status as this agent sees it.
pub fn status(node: &Node) -> Result<ClusterStatus, Refusal> {
    let state = node.state();
    let found = state.cluster.found.as_ref().ok_or_else(no_quorum_error)?;
    let consensus = node.consensus.status();
    let voters = consensus.voters.len();
    let mut warnings = Vec::new();
    if voters == 2 {
        warnings.push(
            "the site has only two voting hosts and loses quorum if either fails; add a witness (landfall token \
             create --witness)"
                .to_owned(),
        );
    }
    warnings.extend(node.exclusion.reason());
    warnings
        .extend(rollback::rolled_back_nodes(node).iter().map(|(name, loss)| decided::message_with_remedy(name, loss)));
    warnings.extend(no_majority_warnings(node, &state));
    for (host, why) in cap_address::ineligible_hosts(node, &state) {
        warnings.push(format!("{host} cannot hold the CAP's address: {why}"));
    }
    let owner = current_leader(node, &state);
    let versions = member_versions(node);
    let program = |name: &NodeName| versions.iter().find(|program| program.node == *name);
    let members = state
        .cluster
        .members
        .values()
        .map(|member| MemberStatus {
            node: member.node.clone(),
            id: member.id,
            role: member_role(node, member),
            state: member_state(node, member.id),
            address: member.control,
            version: program(&member.node).map(|program| program.version.clone()),
            level: program(&member.node).map(|program| program.level),
        })
        .collect();
    Ok(ClusterStatus {
        cluster: found.cluster.clone(),
        cap: found.cap.clone(),
        node: node.name.clone(),
        role: state.cluster.members.get(&node.me).map_or(MemberRole::Learner, |member| member_role(node, member)),
        term: owner.as_ref().and(state.cluster.leadership.as_ref().map(|leader| leader.term)),
        cap_address: cap_address::status(node, &state, owner.as_ref()),
        owner,
        quorate: has_quorum(node),
        level: state.cluster.level,
        settings_revision: state.settings.revision,
        members,
        ca: ca_rotation::status(&state),
        tolerates_losses: u32::try_from(consensus.tolerates).unwrap_or(u32::MAX),
        warnings,
    })
}

/// How long after startup the agent waits before it warns about a missing majority.
const STARTUP_GRACE: Duration = Duration::from_secs(10);

/// Returns warnings with remedies if unreachable members leave the site without a majority.
fn no_majority_warnings(node: &Node, state: &State) -> Vec<String> {
    if has_majority(node) || node.started_at.elapsed() < STARTUP_GRACE {
        return Vec::new();
    }
    let is_unreachable =
        |member: &&Member| !matches!(member_state(node, member.id), NodeState::Up | NodeState::Drained);
    let unreachable: Vec<&str> =
        state.cluster.members.values().filter(is_unreachable).map(|member| member.node.as_str()).collect();
    if unreachable.is_empty() {
        return Vec::new();
    }
    let message = format!(
        "the site has no majority because {} {} not answer; check that the agent is running on each host. If all \
         hosts have new addresses, run `landfall cluster connect ADDRESS` here with the new address of another \
         host",
        unreachable.join(", "),
        if unreachable.len() == 1 { "does" } else { "do" }
    );
    std::iter::once(message).chain(address_change::nonlocal_address_warning(node)).collect()
}

/// Returns the leader as this host sees it. Returns `None` if no majority is reachable, or if this host was the leader
/// and its lease has expired.
fn current_leader(node: &Node, state: &State) -> Option<NodeName> {
    let leader = state.cluster.leadership.as_ref()?;
    // A host that is excluded from consensus would not learn of a new leader.
    let is_elected = node.gate.is_open() && node.consensus.status().leader == Some(leader.member);
    let has_lease = leader.member != node.me || node.owner.active_term().is_some();
    (is_elected && has_lease && has_majority(node))
        .then(|| state.cluster.members.get(&leader.member).map(|member| member.node.clone()))
        .flatten()
}

/// Returns the status of the broker, which is the leader in its role of answering other sites.
pub fn broker_status(node: &Node) -> Result<BrokerStatus, Refusal> {
    let state = node.state();
    let cap = state.cap().ok_or_else(no_quorum_error)?.clone();
    let owner = current_leader(node, &state);
    let leader = state.cluster.leadership.as_ref().filter(|_| owner.is_some());
    let cap_address = state.cluster.found.as_ref().and_then(|found| found.cap_address.as_ref());
    Ok(BrokerStatus {
        cap,
        owner_since: leader.map(|leader| leader.since.into()),
        term: leader.map(|leader| leader.term),
        address: cap_address.and_then(|cap| cap.addresses().first()).map(HostAddress::ip),
        cap_address: cap_address::status(node, &state, owner.as_ref()),
        owner,
    })
}

/// Returns true if this host takes part in consensus, knows a leader and hears from a majority of the voters.
pub(super) fn has_quorum(node: &Node) -> bool {
    node.gate.is_open() && node.consensus.status().leader.is_some() && has_majority(node)
}

fn has_majority(node: &Node) -> bool {
    let voters = node.consensus.status().voters;
    voters.iter().filter(|voter| is_active_voter(node, **voter)).count() * 2 > voters.len()
}

/// Returns true if a majority of the remaining voters would be active after `leaving` is removed.
pub(super) fn has_quorum_without(node: &Node, leaving: MemberId) -> bool {
    let voters = node.consensus.status().voters;
    let is_active = |voter: &&MemberId| is_active_voter(node, **voter);
    let remaining_voters = || voters.iter().filter(|voter| **voter != leaving);
    remaining_voters().filter(is_active).count() * 2 > remaining_voters().count()
}

/// Returns true if `voter` is reachable and its consensus log has not been rolled back.
fn is_active_voter(node: &Node, voter: MemberId) -> bool {
    if voter == node.me {
        return node.gate.is_open();
    }
    let is_rolled_back = |facts: &Facts| facts.rolled_back.is_some();
    node.view.latest().get(&voter).is_some_and(|peer| peer.live && !peer.facts.as_ref().is_some_and(is_rolled_back))
}

fn member_role(node: &Node, member: &Member) -> MemberRole {
    match (member.witness, node.consensus.status().voters.contains(&member.id)) {
        (true, _) => MemberRole::Witness,
        (false, true) => MemberRole::Voter,
        (false, false) => MemberRole::Learner,
    }
}

pub(super) fn member_state(node: &Node, member: MemberId) -> NodeState {
    let live = member == node.me || node.view.latest().get(&member).is_some_and(|status| status.live);
    match (live, is_declared_down(node, member)) {
        (true, _) if node.state().cluster.drained.contains(&member) => NodeState::Drained,
        (true, _) => NodeState::Up,
        (false, true) => NodeState::Down,
        (false, false) => NodeState::Suspect,
    }
}

/// Returns true if the leader has declared `member` down. Other hosts learn this from the leader's gossip.
fn is_declared_down(node: &Node, member: MemberId) -> bool {
    let Some(owner) =
        node.state().cluster.leadership.as_ref().map(|leader| leader.member).filter(|owner| *owner != node.me)
    else {
        return node.down.latest().contains_key(&member);
    };
    let view = node.view.latest();
    let owner = view.get(&owner).filter(|status| status.live).and_then(|status| status.facts.as_ref());
    owner.is_some_and(|facts| facts.lost.contains(&member))
}

/// Returns the status of every member, based on gossip.
pub fn list_nodes(node: &Node) -> Vec<NodeStatus> {
    node.state().cluster.members.values().map(|member| node_status(node, member)).collect()
}

fn gossip_facts(node: &Node, member: MemberId) -> Option<Facts> {
    node.view.latest().get(&member).and_then(|status| status.facts.clone())
}

fn node_status(node: &Node, member: &Member) -> NodeStatus {
    let facts = gossip_facts(node, member.id);
    let state = member_state(node, member.id);
    let (vm_service, reason) = match facts.as_ref().map(|facts| facts.vm_service.clone()) {
        _ if member.witness => (VmServiceState::None, None),
        _ if !matches!(state, NodeState::Up | NodeState::Drained) => {
            (VmServiceState::Stopped, Some("the host does not answer".to_owned()))
        }
        None => (VmServiceState::Stopped, Some("the host has not reported its state yet".to_owned())),
        Some(service) => match service.state.as_str() {
            "running" => (VmServiceState::Running, None),
            "degraded" => (VmServiceState::Degraded, service.reason),
            "none" => (VmServiceState::None, None),
            _ => (VmServiceState::Stopped, service.reason),
        },
    };
    NodeStatus {
        node: member.node.clone(),
        id: member.id,
        role: member_role(node, member),
        state,
        vm_service,
        vm_service_reason: reason,
        settings_revision: facts.as_ref().filter(|_| !member.witness).map(|facts| facts.settings_revision),
        replicas: count_replicas(&node.state(), member.id),
        free_bytes: facts
            .filter(|facts| !member.witness && !facts.storage.is_empty())
            .map(|facts| facts.storage.iter().map(|location| location.free_bytes).sum()),
        quarantine: flapping::quarantined_nodes(node)
            .into_iter()
            .find(|(_, quarantine)| quarantine.member == member.id)
            .map(|(_, quarantine)| NodeQuarantine {
                reason: quarantine.reason(),
                until: quarantine.until.map(Into::into),
            }),
    }
}

fn count_replicas(state: &State, member: MemberId) -> u32 {
    let count = state.vms.replicas.values().filter(|replica| replica.receiver() == member).count();
    u32::try_from(count).unwrap_or(u32::MAX)
}

pub(super) fn find_member(state: &State, name: &NodeName) -> Result<Member, Refusal> {
    state.cluster.member_named(name).cloned().ok_or_else(|| {
        let host_names: Vec<&str> = state.cluster.members.values().map(|member| member.node.as_str()).collect();
        Refusal::not_found("node", name.as_str())
            .remedy(format!("choose one of this site's hosts: {}", host_names.join(", ")))
    })
}

/// Returns the details of the member called `name`.
pub fn show_node(node: &Node, name: &NodeName) -> Result<NodeDetail, Refusal> {
    let state = node.state();
    let member = find_member(&state, name)?;
    let facts = gossip_facts(node, member.id);
    let local_path_of = |name| {
        node.config.storage.iter().find(|storage| member.id == node.me && storage.name == name).map(|s| s.path.clone())
    };
    let storage = facts.iter().flat_map(|facts| facts.storage.clone()).map(|location| FreeSpace {
        path: local_path_of(location.name.clone()),
        name: location.name,
        free_bytes: location.free_bytes,
        fault: location.fault,
    });
    Ok(NodeDetail {
        status: node_status(node, &member),
        fqdn: member.fqdn.clone(),
        key: member.key.into(),
        address: member.control,
        data_address: member.data,
        version: facts.as_ref().map(|facts| facts.version.clone()),
        applied: facts.as_ref().map(|facts| facts.applied),
        storage: storage.collect(),
    })
}

/// Fails if `member` runs a failed-over VM. `Command::Remove` checks this too, but cannot tailor the remedy to whether
/// the host is reachable.
fn ensure_no_failovers(node: &Node, member: &Member) -> Result<(), Refusal> {
    let state = node.state();
    let mut failed_over =
        state.failovers().filter(|vm| vm.failover().is_some_and(|failover| failover.host == member.id));
    let Some(spec) = failed_over.find_map(|vm| vm.spec()) else { return Ok(()) };
    let first_step = match member_view::liveness(node).get(&member.id) {
        Some(true) => {
            format!("run `landfall node drain {} --restart --wait` to move the VM without data loss", member.node)
        }
        _ => lost_host_remedy(&state, spec.id),
    };
    let message = format!("{} is failed over to {}", spec.name, member.node);
    Err(Refusal::new(Class::Refused, codes::FAILED_OVER, message)
        .field("node")
        .remedy(format!("{first_step}; then repeat this command")))
}

/// Permanently removes a member from the site.
pub async fn remove_node(node: &Node, name: &NodeName) -> Result<NodeRemoved, Refusal> {
    let member = find_member(&node.state(), name)?;
    ensure_no_failovers(node, &member)?;
    node.proposer.commit(Command::Remove(member.id)).await?;
    node.events.record(
        Happening::info("node_removed", format!("{name} was removed and is no longer a member of the site")).node(name),
    );
    Ok(NodeRemoved { node: member.node, id: member.id })
}

/// Creates a join token.
pub async fn token_create(context: &AgentContext, request: TokenCreate) -> Result<TokenCreated, Refusal> {
    let lifetime = Duration::from_secs(ttl(request.ttl_seconds)?);
    let kind = TicketKind::Join { witness: request.witness, replaces: request.replaces };
    let (invitation, ticket) = join::create_invitation(&context.node, kind, lifetime).await?;
    Ok(TokenCreated {
        token: invitation::to_text(Purpose::Join, &invitation)?,
        expires_at: ticket.expires_at.into(),
        id: TokenId(ticket.id),
    })
}

/// Returns the join tokens and pairing codes that have not expired.
pub fn token_list(node: &Node) -> Vec<TokenStatus> {
    let now = node.outside.clock.wall();
    let state = node.state();
    let live = state.cluster.tickets.values().filter(|ticket| ticket.expires_at > now);
    live.map(|ticket| {
        let (kind, replaces) = match &ticket.kind {
            TicketKind::Join { witness: true, replaces } => (TokenKind::JoinWitness, replaces.clone()),
            TicketKind::Join { witness: false, replaces } => (TokenKind::Join, replaces.clone()),
            TicketKind::Pair => (TokenKind::Pair, None),
            TicketKind::PairAndAuthorize => (TokenKind::PairAndAuthorize, None),
        };
        TokenStatus {
            id: TokenId(ticket.id),
            kind,
            replaces,
            expires_at: ticket.expires_at.into(),
            used_by: ticket.used_by.map(Into::into),
        }
    })
    .collect()
}

/// Revokes a join token or pairing code.
pub async fn token_revoke(node: &Node, id: TokenId) -> Result<TokenRevoked, Refusal> {
    if !node.state().cluster.tickets.contains(&id.0) {
        return Err(Refusal::new(
            Class::NotFound,
            codes::NOT_FOUND,
            format!("there is no join token or pairing code with the ID {id}"),
        )
        .field("id")
        .remedy("run `landfall token list` to see the IDs"));
    }
    node.proposer.commit(Command::RevokeTicket(id.0)).await?;
    Ok(TokenRevoked { id })
}

/// How long `cluster init` and `cluster join` wait for this host to be a member of a site with a leader.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(15);
/// Polling interval while waiting for a leader and a quorum.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until the site has a leader and a quorum, or until a timeout, and returns the site's status.
pub(super) async fn wait_for_quorum(node: &Node) -> Result<ClusterStatus, Refusal> {
    let deadline = Instant::now() + QUORUM_TIMEOUT;
    let mut states = node.consensus.watch_state();
    let membership_applied =
        states.wait_for(|state| state.cluster.leadership.is_some() && state.cluster.members.contains(&node.me));
    drop(timeout(QUORUM_TIMEOUT, membership_applied).await);
    let mut consensus = node.consensus.watch_status();
    drop(tokio::time::timeout_at(deadline, consensus.wait_for(|status| status.leader.is_some())).await);
    loop {
        let site_status = status(node)?;
        if (site_status.quorate && site_status.owner.is_some()) || Instant::now() >= deadline {
            return Ok(site_status);
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Returns true if this host is a member of the site that `cluster init` would create with these arguments.
pub(super) fn is_founded_as(
    membership: &Membership,
    name: &ClusterName,
    cap: &Fqdn,
    address: Option<&(Vec<HostAddress>, InterfaceName)>,
) -> bool {
    let found = &membership.enrolment.found;
    let is_same_address = match (&found.cap_address, address.cloned()) {
        (Some(present), Some((addresses, interface))) => {
            CapAddress::new(addresses, interface, present.port()).is_ok_and(|wanted| wanted == *present)
        }
        (present, wanted) => present.is_none() && wanted.is_none(),
    };
    let is_excluded = membership.control.node.exclusion.reason().is_some();
    found.cluster == *name && found.cap == *cap && is_same_address && !is_excluded
}

/// Returns true if this host is a working member of the site that issued `token`, and may have joined with it. The
/// site forgets who used a token once that has expired.
pub(super) fn has_joined_with(membership: &Membership, token: &str) -> bool {
    let Ok(invitation) = invitation::from_text(Purpose::Join, token) else { return false };
    let (node, state) = (&membership.control.node, membership.control.node.state());
    let is_own_site = state.trust.ca.line.trusted().iter().any(|ca| ca_fingerprint(ca) == invitation.ca);
    let key = state.cluster.members.get(&node.me).map(|member| member.key);
    let is_own_token = state.cluster.tickets.get(&invitation.ticket).is_none_or(|ticket| ticket.used_by == key);
    is_own_site && is_own_token && invitation.ticket != BY_KEY && !membership.has_lapsed()
}

/// Returns the DNS name of a new site: `cap` if given, or else the host's own name, as for a standalone server.
pub(super) fn choose_cap(config: &NodeConfig, cap: Option<Fqdn>) -> Result<Fqdn, Refusal> {
    cap.or_else(|| config.fqdn.clone()).ok_or_else(|| {
        let node = &config.node;
        Refusal::new(
            Class::Usage,
            codes::NO_CONNECTION_POINT,
            format!(
                "the site needs a DNS name, but --cap is missing and the configuration file of {node} sets no fqdn"
            ),
        )
        .field("cap")
        .remedy(format!(
            "specify the name that other sites will connect to, such as --cap r-broker-cap.contoso.com; for a \
             standalone server, set fqdn = \"{node}.contoso.com\" in the configuration file and restart the agent"
        ))
    })
}
