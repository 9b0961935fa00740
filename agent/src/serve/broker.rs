//! Serves the broker requests of primary sites: `Probe`, `Place`, `TakeOver`, `Locate`, `Remove` and `Respecify`.
//!
//! The *broker* decides which host of this site stores each replica, and tells primary sites where it is.
//! Any agent answers queries from its applied state. Only the leader handles `Place`; other agents forward the
//! request together with the caller's authenticated name. The leader replies once the chosen node's VM service has
//! registered the replica, and tries another node if that fails.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::id::{Fqdn, MemberId, NodeName, Position, VmId};
use landfall_proto::level::Since;
use landfall_proto::message::broker::{BrokerAnswer, BrokerRequest, PassedOver, Place};
use landfall_proto::message::control::ReplicaFigures;
use landfall_proto::model::{Command, Outcome, Replica, VmSpec};
use landfall_proto::{Class, Code, Refusal};
use landfall_store::State;
use tokio::time::{Instant, timeout, timeout_at};

use crate::codes;
use crate::decide::replica_host::placement::{Candidate, PlacementRequest};
use crate::decide::replica_host::{placement, take_over};
use crate::decide::site::capacity;
use crate::latest::LatestAndUpdate;
use crate::node::Node;
use crate::node::members::member_view;
use crate::node::network::answers::unexpected_response_error;
use crate::node::network::targets::control_target;
use crate::node::network::{peer_contact, peers, rpc};
use crate::node::quorum::no_quorum::no_quorum_error;
use crate::node::replication::assignment::{receiver_location, replica_visible_to};
use crate::node::vm_service::vm_locations;
use crate::replica_host::imports;
use crate::replica_host::replicas::Replicas;
use crate::replica_host::transfer::relocation;
use crate::serve::vm_service_wait::await_registered;

/// The maximum age of the hosts' VM reports when placing a replica. All VMs of a site are placed within seconds.
const MAX_REPORT_AGE: Duration = Duration::from_secs(2);

/// How long a request waits for this agent to apply the log entries that the caller has already seen.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the chosen node has to register the replica with its VM service before another is chosen.
const REGISTER_DEADLINE: Duration = Duration::from_secs(5);

/// The maximum number of nodes tried for one placement. Another is tried if a node fails to register the replica.
const MAX_PLACE_ATTEMPTS: u32 = 3;

/// How long a placement waits for a leader. Longer than an election, but shorter than the client's timeout per agent
/// ([`landfall_proto::limits::ATTEMPT_TIME`]), so that the client receives the error.
const LEADER_WAIT: Duration = Duration::from_secs(4);

/// How long a forwarded placement waits for a new leader to acquire its lease: two commits and a round trip.
const CLAIM_WAIT: Duration = Duration::from_secs(1);

/// The timeout for a forwarded placement, which covers all of the leader's attempts.
const FORWARD_DEADLINE: Duration = Duration::from_secs(20);

/// The timeout for querying the replica host's recovery points. Shorter than the client's timeout per agent.
const STATUS_QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// Answers one broker request. `primary` is the DNS name of the calling site, authenticated by its certificate.
pub async fn answer(node: &Node, primary: &Fqdn, request: BrokerRequest) -> BrokerAnswer {
    answer_with_replicas(node, None, primary, request).await
}

/// Like [`answer`], but reads `local` replicas directly instead of querying this node over the network.
pub(super) async fn answer_with_replicas(
    node: &Node,
    local: Option<&Replicas>,
    primary: &Fqdn,
    request: BrokerRequest,
) -> BrokerAnswer {
    if let Some(refusal) = peers::expired_list_error(node, primary) {
        node.events.refuse("primary_refused", primary.as_str(), &refusal.message);
        return BrokerAnswer::Refused(refusal);
    }
    let state = node.state();
    let primary = match acting_primary(&state, primary, &request) {
        Ok(primary) => primary,
        Err(refusal) => return BrokerAnswer::Refused(refusal),
    };
    let answered = match request {
        BrokerRequest::Probe => probe(node, primary),
        BrokerRequest::Place(place) => place_or_forward(node, primary, *place).await,
        BrokerRequest::TakeOver(place) => take_over(node, local, primary, *place).await,
        BrokerRequest::Locate { vm, at_least } => locate(node, primary, vm, at_least).await,
        BrokerRequest::Remove { request, vm } => {
            let command = Command::RemoveReplica { vm, primary: Some(primary.clone()) };
            node.proposer.commit_as(request, command).await.map(|(_, position)| BrokerAnswer::Done { position })
        }
        BrokerRequest::Respecify { request, vm } => {
            let command = Command::Respecify { vm, primary: primary.clone() };
            node.proposer.commit_as(request, command).await.map(|(_, position)| BrokerAnswer::Done { position })
        }
    };
    answered.unwrap_or_else(|refusal| {
        if refusal.class == Class::Refused {
            node.events.refuse("primary_refused", primary.as_str(), &refusal.message);
        }
        BrokerAnswer::Refused(refusal)
    })
}

/// Returns the site on whose behalf `caller` acts. A site that forwards a VM may place and locate its replica for the
/// primary site, which then may not change that replica itself.
fn acting_primary<'a>(state: &'a State, caller: &'a Fqdn, request: &BrokerRequest) -> Result<&'a Fqdn, Refusal> {
    let (vm, is_forwardable, is_change) = match request {
        BrokerRequest::Locate { vm, .. } => (*vm, true, false),
        BrokerRequest::Place(place) => (place.vm.id, true, true),
        BrokerRequest::TakeOver(place) => (place.vm.id, false, true),
        BrokerRequest::Respecify { vm, .. } => (vm.id, false, true),
        BrokerRequest::Probe | BrokerRequest::Remove { .. } => return Ok(caller),
    };
    match state.vm(vm).extension().map(|row| &row.cascade.home) {
        Some(home) if is_forwardable && state.vm(vm).forwarding_site() == Some(caller) => Ok(home),
        Some(home) if is_change && home == caller => state.vm(vm).refuse_direct().map(|()| caller),
        _ => Ok(caller),
    }
}

fn probe(node: &Node, primary: &Fqdn) -> Result<BrokerAnswer, Refusal> {
    let state = node.state();
    let cap = state.cap().ok_or_else(no_quorum_error)?.clone();
    let list = state.cluster.member_list().ok_or_else(no_quorum_error)?;
    let agents = list.dialled().collect();
    Ok(BrokerAnswer::Ready { cap, agents, authorized: state.site().permit(primary).map(drop) })
}

async fn locate(node: &Node, primary: &Fqdn, vm: VmId, at_least: Position) -> Result<BrokerAnswer, Refusal> {
    let state = node.proposer.wait_applied(at_least, Instant::now() + CATCH_UP_TIMEOUT).await?;
    if imports::awaits_confirmation(&state, primary, vm) {
        // The sender answers this error with a placement, which has the VM's lineage.
        let message = format!("the imported replica of {vm} is waiting for the VM's primary site to place it");
        return Err(Refusal::new(Class::NotFound, Code::NoReplica.word(), message).field("vm"));
    }
    let replica = replica_visible_to(&state, primary, vm)?;
    receiver_location(&state, replica).map(BrokerAnswer::Located)
}

/// Makes `primary` the primary site of an existing replica, or places a new replica if there is none.
async fn take_over(
    node: &Node,
    local: Option<&Replicas>,
    primary: &Fqdn,
    place: Place,
) -> Result<BrokerAnswer, Refusal> {
    let state = node.proposer.wait_applied(node.state().applied, Instant::now() + CATCH_UP_TIMEOUT).await?;
    let Some(replica) = state.vm(place.vm.id).replica().filter(|replica| replica.primary != *primary) else {
        return place_or_forward(node, primary, place).await;
    };
    let mut retained = None;
    // A caller from another trust group is rejected when the command is applied.
    if state.site().permit(primary)?.trust_group == replica.trust_group {
        let figures = fetch_replica_status(node, local, replica).await?;
        let local_site = state.cap().ok_or_else(no_quorum_error)?;
        let since_contact = peer_contact::elapsed_in_cluster(node, &replica.primary).await;
        // The points are recent, but they come from a failover at the caller and not from the primary site.
        let is_marked =
            state.vm(replica.vm.id).extension().is_some_and(|row| row.mark.is_some() && row.cascade.near == *primary);
        if !is_marked {
            take_over::check_takeover(replica, &figures, since_contact, local_site, node.retention_clock.after(0))?;
        }
        retained = figures.points.last().map(|newest| newest.sequence);
    }
    let Place { request, vm, frequency, recovery_points, lineage, .. } = place;
    let (name, primary, old_primary) = (vm.name.clone(), primary.clone(), &replica.primary);
    let command = Command::TakeOver {
        vm: Box::new(vm),
        primary: primary.clone(),
        frequency,
        recovery_points,
        lineage,
        retains: Since(retained),
    };
    let (Outcome::Placed { replica, .. }, _) = node.proposer.commit_as(request, command).await? else {
        return Err(unexpected_response_error("the leader"));
    };
    let at = receiver_location(&node.state(), &replica)?;
    let retention_note = retained
        .map(|point| format!("; recovery point {point} from {old_primary} is kept for a week"))
        .unwrap_or_default();
    let message = format!("{primary} is now the primary site of {name}{retention_note}");
    node.events.record(Happening::warning("replica_taken_over", message).vm(replica.vm.id).node(&at.node));
    Ok(BrokerAnswer::Placed { at, passed_over: Vec::new() })
}

/// Fetches the status of `replica` from the node that receives it.
async fn fetch_replica_status(
    node: &Node,
    local: Option<&Replicas>,
    replica: &Replica,
) -> Result<ReplicaFigures, Refusal> {
    let (vm, receiver) = (replica.vm.id, replica.receiver());
    let figures = match local.filter(|_| receiver == node.me) {
        Some(local) => local.stats(vm).await,
        None => rpc::figures(vm).try_ask_member(node, receiver, STATUS_QUERY_TIMEOUT).await.and_then(|all| all.replica),
    };
    figures.ok_or_else(|| {
        let message = format!("the replica host of {} does not answer", replica.vm.name);
        Refusal::new(Class::Unreachable, codes::HOLDER_UNREACHABLE, message)
            .remedy("try again when `landfall node list` at the replica's site shows that host as up")
    })
}

/// Places the replica if this node is the leader, and otherwise forwards the request. Waits if there is no leader,
/// because an agent notices a new leader immediately whereas a client could only poll.
async fn place_or_forward(node: &Node, primary: &Fqdn, place: Place) -> Result<BrokerAnswer, Refusal> {
    let deadline = Instant::now() + LEADER_WAIT;
    let (mut status, mut tenure) = (node.consensus.watch_status(), node.owner.watch());
    let mut states = node.consensus.watch_state();
    loop {
        tenure.mark_unchanged();
        let (leader, leadership) = (status.latest_and_update().leader, states.latest_and_update().cluster.leadership);
        if node.owner.active_term().is_some() {
            return self::place(node, primary, place).await;
        }
        if let Some(leader) = leader.filter(|leader| *leader != node.me)
            && let Some(answer) = forward_placement(node, leader, primary, &place).await?
        {
            return Ok(answer);
        }
        let leader_changed = async {
            tokio::select! {
                changed = status.wait_for(|status| status.leader != leader) => changed.is_ok(),
                changed = states.wait_for(|state| state.cluster.leadership != leadership) => changed.is_ok(),
                changed = tenure.changed() => changed.is_ok(),
            }
        };
        if !matches!(timeout_at(deadline, leader_changed).await, Ok(true)) {
            return Err(no_quorum_error());
        }
    }
}

/// Forwards a placement to `leader`. Returns `None` if that node holds no lease or has been replaced.
async fn forward_placement(
    node: &Node,
    leader: MemberId,
    primary: &Fqdn,
    place: &Place,
) -> Result<Option<BrokerAnswer>, Refusal> {
    let target = control_target(&node.state(), leader).ok_or_else(no_quorum_error)?;
    let question = rpc::place(primary.clone(), place.clone());
    let mut status = node.consensus.watch_status();
    let answered = tokio::select! {
        answered = question.ask(&node.calls, &target, FORWARD_DEADLINE) => answered,
        // A dead leader never answers, so the caller resends the request to its successor.
        _ = status.wait_for(|status| status.leader != Some(leader)) => return Ok(None),
    };
    match answered {
        Ok(reply) => match reply? {
            BrokerAnswer::Refused(refusal) if Code::of(&refusal) == Some(Code::NoQuorum) => Ok(None),
            answer => Ok(Some(answer)),
        },

        Err(error) => {
            tracing::debug!(%leader, %error, "a request for a new replica could not be forwarded");
            Ok(Some(BrokerAnswer::Owner { control: target.address }))
        }
    }
}

/// Handles a placement forwarded by another agent. Waits briefly in case this node is still acquiring its lease.
pub async fn place_forwarded(node: &Node, primary: &Fqdn, place: Place) -> Result<BrokerAnswer, Refusal> {
    let mut tenure = node.owner.watch();
    let lease_acquired = tenure.wait_for(Option::is_some);
    _ = timeout(CLAIM_WAIT, lease_acquired).await;
    self::place(node, primary, place).await
}

/// Rejects a new replica of a VM that is running at this site, since every host would then block that VM from starting.
async fn ensure_not_running_here(node: &Node, primary: &Fqdn, vm: &VmSpec) -> Result<(), Refusal> {
    let state = node.state();
    if state.vm(vm.id).peer().is_some() || state.site().permit(primary).is_err() {
        return Ok(());
    }
    let runs_on = vm_locations::recent_survey(node, MAX_REPORT_AGE).await.locate(vm.id).runs_on;
    let Some(host) = runs_on.iter().find_map(|host| state.cluster.members.get(host)) else { return Ok(()) };
    let site = state.cap().unwrap_or(primary);
    let message = format!("a VM with the same UUID as {} is already running on {} at {site}", vm.name, host.node);
    Err(Refusal::new(Class::Refused, codes::VM_EXISTS, message)
        .field("vm")
        .remedy("find out which of the two VMs is the old copy, and stop it or give it a new UUID"))
}

/// Places a replica as the leader: chooses a node, commits the choice, and waits for the node to register the replica.
pub async fn place(node: &Node, primary: &Fqdn, place: Place) -> Result<BrokerAnswer, Refusal> {
    Box::pin(imports::import_for(node, primary, place.vm.id, Some(&place))).await?;
    ensure_not_running_here(node, primary, &place.vm).await?;
    Box::pin(relocation::forget_removed_location(node, primary, place.vm.id)).await?;
    let mut except: Option<MemberId> = None;
    let mut instead_of = place.instead_of;
    let mut unregistered: Vec<NodeName> = Vec::new();
    for attempt in 0..MAX_PLACE_ATTEMPTS {
        let term = node.owner.active_term().ok_or_else(no_quorum_error)?;
        let state = node.state();
        let storage = state.vm(place.vm.id).permit_for(primary)?.storage;
        // This is also checked when the entry is applied, but no host should be asked for a replica before that.
        state.vm(place.vm.id).refuse_other_primary(primary)?;
        let existing = state.vm(place.vm.id).replica();
        except = except.or_else(|| existing.filter(|r| Some(r.epoch) == instead_of).map(Replica::receiver));
        let bytes = place.vm.disks.iter().fold(0u64, |sum, disk| sum.saturating_add(disk.bytes));
        let candidates = member_view::placement_candidates(node, place.vm.id);
        // A request that is repeated because the first host was unreachable may omit the size.
        let allocated = place.allocated.0.or(existing.and_then(|replica| replica.allocated.0));
        let largest_disk = placement::largest_disk(&place.vm.disks);
        existing.map_or(Ok(()), |replica| placement::check_growth(replica, largest_disk, &candidates))?;
        let request = PlacementRequest { storage, bytes, largest_disk, allocated, except, allow_quarantined: false };
        let (chosen, passed_over) = choose_host(node, &candidates, &request, placement_seed(&state, &place, attempt));
        let host = match (chosen, existing) {
            (Some(host), _) => host,
            (None, Some(replica)) if instead_of.is_none() => replica.receiver(),
            (None, _) => {
                placement::check_storable_somewhere(&candidates, &request)?;
                return Err(placement::no_node_error(&passed_over));
            }
        };
        let command = Command::Place {
            vm: Box::new(place.vm.clone()),
            primary: primary.clone(),
            host,
            frequency: place.frequency,
            recovery_points: place.recovery_points,
            instead_of,
            lineage: place.lineage,
            allocated: place.allocated,
        };
        // Only the first attempt uses the client's request id. Each retry is a new decision by the leader.
        let request = (attempt == 0).then_some(place.request);
        let (answer, position) = node.proposer.commit_as_leader(request, term, command).await?;
        let Outcome::Placed { replica, created } = answer? else {
            return Err(unexpected_response_error("the leader"));
        };
        let state = node.proposer.wait_applied(position, Instant::now() + CATCH_UP_TIMEOUT).await?;
        let at = receiver_location(&state, &replica)?;
        if !created {
            return Ok(BrokerAnswer::Placed { passed_over: explain_existing_replica(&passed_over, &at.node), at });
        }
        match wait_for_registration(node, &replica, position).await {
            Ok(()) => {
                let message = format!("the replica of {} from {primary} was placed on {}", replica.vm.name, at.node);
                node.events.record(Happening::info("replica_placed", message).vm(replica.vm.id).node(&at.node));
                let passed_over = explain_unregistered(passed_over, &unregistered);
                return Ok(BrokerAnswer::Placed { at, passed_over });
            }
            Err(refusal) => {
                let message = format!("{} did not register the replica of {}: {refusal}", at.node, replica.vm.name);
                node.events
                    .record(Happening::warning("replica_not_registered", message).vm(replica.vm.id).node(&at.node));
                unregistered.push(at.node);
                except = Some(replica.receiver());
                instead_of = Some(replica.epoch);
            }
        }
    }
    Err(not_registered_error())
}

fn not_registered_error() -> Refusal {
    Refusal::new(
        Class::Failed,
        codes::NOT_REGISTERED,
        "the replica was not created because none of the selected hosts registered it in time",
    )
    .remedy("run `landfall node list` at the replica site to check each host's VM service")
}

/// Chooses the replica host, preferring nodes with enough free memory to start another VM.
fn choose_host(
    node: &Node,
    all: &[Candidate],
    request: &PlacementRequest,
    seed: [u8; 32],
) -> (Option<MemberId>, Vec<PassedOver>) {
    let (full, mut candidates) =
        (capacity::full_nodes(&node.state(), &member_view::capacity_offers(node)), all.to_vec());
    for candidate in candidates.iter_mut().filter(|candidate| full.contains(&candidate.member)) {
        candidate.exclusion_reason.get_or_insert_with(|| "has no memory left to start another VM".to_owned());
    }
    let preferred = placement::choose_node(&candidates, request, seed);
    if preferred.0.is_some() { preferred } else { placement::choose_node(all, request, seed) }
}

/// Waits until the node that receives `replica` has registered it with its VM service.
async fn wait_for_registration(node: &Node, replica: &Replica, position: Position) -> Result<(), Refusal> {
    let Some(term) = node.owner.active_term() else { return Err(no_quorum_error()) };
    let (vm, epoch, receiver) = (replica.vm.id, replica.epoch, replica.receiver());
    if receiver == node.me {
        return await_registered(node, term, vm, epoch, position).await;
    }
    let question = rpc::await_registered(term, vm, epoch, position);
    question.ask_member(node, receiver, REGISTER_DEADLINE, codes::NODE_UNREACHABLE).await
}

/// Derives the random seed of a placement attempt. The same request on the same cluster always gets the same seed.
fn placement_seed(state: &State, place: &Place, attempt: u32) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new_derive_key("landfall 2026 placement draw");
    hasher.update(&state.cluster.found.as_ref().map_or(0, |found| found.cluster_id).to_le_bytes());
    hasher.update(&place.request.session.to_le_bytes());
    hasher.update(&place.request.sequence.to_le_bytes());
    hasher.update(&attempt.to_le_bytes());
    *hasher.finalize().as_bytes()
}

fn explain_existing_replica(passed_over: &[PassedOver], host: &NodeName) -> Vec<PassedOver> {
    passed_over
        .iter()
        .filter(|node| node.node != *host)
        .map(|node| PassedOver { reason: "the replica already exists on another host".to_owned(), ..node.clone() })
        .collect()
}

fn explain_unregistered(passed_over: Vec<PassedOver>, unregistered: &[NodeName]) -> Vec<PassedOver> {
    passed_over
        .into_iter()
        .map(|node| match unregistered.contains(&node.node) {
            true => PassedOver { reason: "was chosen first, but did not register the replica".to_owned(), ..node },
            false => node,
        })
        .collect()
}
