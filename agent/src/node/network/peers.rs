//! Communication with paired sites (peers): exchanges member lists and CA chains, and announces replica moves.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use landfall_proto::alpn::Alpn;
use landfall_proto::authority::ca_fingerprint;
use landfall_proto::calls::{CallError, Calls};
use landfall_proto::endpoint::{DialError, Target};
use landfall_proto::id::{Epoch, Fingerprint, Fqdn, Position, VmId};
use landfall_proto::level::Level;
use landfall_proto::message::control::{ControlAnswer, News};
use landfall_proto::message::site::SiteRequest;
use landfall_proto::model::{CaLine, Command, External, MemberList, Peer};
use landfall_proto::seam::Time;
use landfall_proto::{Class, Refusal};
use landfall_store::state::State;
use tokio::time::{Instant, timeout};

use crate::codes;
use crate::decide::cluster::peer_list;
use crate::decide::failover::peer_vm::PeerVmState;
use crate::node::Node;
use crate::node::members::levels;
use crate::node::network::answers::unexpected_response_error;
use crate::node::network::connectivity;
use crate::node::network::rpc;
use crate::node::network::rpc::{Question, Reply};
use crate::node::network::targets::peer_targets;
use crate::node::quorum::no_quorum::no_quorum_error;
use crate::node::replication::assignment;
use crate::node::workers::Wake;
use landfall_api::events::Happening;

/// How often member lists are exchanged with a peer when nothing has changed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3600);

/// How often the leader checks for changes to send, and retries unreachable peers.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long one peer node may take to answer.
pub(crate) const PEER_DEADLINE: Duration = Duration::from_secs(3);

/// Commits the member list and CA chain that the peer `cap` sent, and responds with this cluster's.
pub async fn handle_exchange(node: &Node, cap: &Fqdn, news: News) -> ControlAnswer {
    let applied = match *cap == news.list.cap {
        true => apply_peer_update(node, news).await,
        false => Err(Refusal::invalid("cap", news.list.cap.as_str(), "a site may send only its own member list")),
    };
    match applied.and_then(|()| local_update(&node.state(), cap)) {
        Ok(update) => ControlAnswer::Members(Box::new(update)),
        Err(refusal) => ControlAnswer::Refused(refusal),
    }
}

/// Returns this cluster's member list and CA chain, for sending to the peer `cap`.
fn local_update(state: &State, cap: &Fqdn) -> Result<News, Refusal> {
    let peer = state.peers.get(cap).ok_or_else(|| Refusal::not_found("peer", cap.as_str()))?;
    let list = state.cluster.member_list().ok_or_else(no_quorum_error)?;
    Ok(News { list, line: state.trust.ca.line.clone(), follows: ca_fingerprint(peer.line.newest()) })
}

/// Commits changes to a peer's member list and CA chain, and its acknowledgement of this cluster's newest CA.
async fn apply_peer_update(node: &Node, news: News) -> Result<(), Refusal> {
    let News { list, line: ca_line, follows } = news;
    let cap = list.cap.clone();
    update_member_list(node, list).await?;
    adopt_ca_line(node, &cap, ca_line).await;
    let state = node.state();
    let newest = ca_fingerprint(state.trust.ca.line.newest());
    let awaits_ca_ack = state.trust.waits_for_peer(&cap);
    if awaits_ca_ack && follows == newest {
        node.proposer.commit(Command::Followed { cap, ca: newest }).await?;
    }
    Ok(())
}

/// Adopts a peer's newer CA chain if it descends from the pinned CA. A rejected chain is only reported: the peer's
/// members remain accepted, because the pinned CA has authenticated them.
async fn adopt_ca_line(node: &Node, cap: &Fqdn, ca_line: CaLine) {
    let changed = ca_line.changed;
    let is_adopted = |state: &State| state.peers.get(cap).is_none_or(|peer| changed <= peer.line.changed);
    if is_adopted(&node.state()) {
        return;
    }
    let (ca, rotating) = (ca_fingerprint(ca_line.newest()), ca_line.rotating);
    match node.proposer.commit(Command::Follow { cap: cap.clone(), line: Box::new(ca_line) }).await {
        Ok(_) => {
            let message = match rotating {
                true => format!("{cap} is switching to the new CA {ca}, signed by its old CA"),
                false => format!("{cap} has retired its old CA: only {ca} is valid from now on"),
            };
            node.events.record(Happening::info("peer_ca", message).with("cap", cap).with("ca", &ca));
        }
        Err(refusal) if is_adopted(&node.state()) => {
            tracing::debug!(%cap, %refusal, "another host has already committed the other site's new CA")
        }
        Err(refusal) => node.events.refuse("peer_ca_refused", cap.as_str(), &refusal.to_string()),
    }
}

/// Returns an error if the member list of the peer `cap` has expired. Its nodes may then only call [`handle_exchange`].
pub fn expired_list_error(node: &Node, cap: &Fqdn) -> Option<Refusal> {
    node.state().peers.get(cap).and_then(|peer| peer_list::expired_error(peer, node.outside.clock.wall()))
}

/// Commits a peer's member list if it is newer than the committed list, or to refresh that list's confirmation time.
pub async fn update_member_list(node: &Node, list: MemberList) -> Result<(), Refusal> {
    let state = node.state();
    let peer = state.peers.get(&list.cap).ok_or_else(|| Refusal::not_found("peer", list.cap.as_str()))?;
    let list = with_manual_addresses(list.known_at(state.cluster.level), &peer.list);
    let age = node.outside.clock.wall().0.saturating_sub(peer.confirmed_at.0);
    let is_stale = u128::from(age) >= REFRESH_INTERVAL.as_millis() / 2;
    if list.position > peer.list.position
        || (list.position == peer.list.position && (is_stale || list.level > peer.list.level))
    {
        let (cap, position, old_position) = (list.cap.clone(), list.position, peer.list.position);
        node.proposer.commit(Command::Relist(list)).await?;
        if position.incarnation() > old_position.incarnation() {
            let message = format!(
                "{cap} was rebuilt with `cluster recover` (generation {}); its latest configuration changes may \
                 be lost, and its former hosts are no longer accepted; check the replicated VMs with `landfall vm \
                 list`",
                position.incarnation()
            );
            node.events.record(Happening::warning("peer_recovered", message).node(&node.name));
        }
    }
    Ok(())
}

/// Copies addresses set with `peer connect` from `previous` into `list`, except for members that now announce others.
pub fn with_manual_addresses(mut list: MemberList, previous: &MemberList) -> MemberList {
    for member in list.members.iter_mut().filter(|member| member.outside.0.address.is_none()) {
        let manual = previous.by_key(&member.key).filter(|old| old.outside.0.is_given && old.control == member.control);
        if let Some(old) = manual {
            member.outside.0 = External { tcp_port: member.outside.0.tcp_port, ..old.outside.0.clone() };
        }
    }
    list
}

/// The state of the member list worker.
#[derive(Default)]
struct SyncState {
    sent: BTreeMap<Fqdn, ((Position, Position, Level), Time)>,
    unreachable: UnreachablePeers,
}

/// Starts the leader's worker that sends the member list to every peer after each change, and hourly.
pub fn start(node: &Node) {
    let wake = Wake::every(CHECK_INTERVAL).per_tenure();
    node.start_worker("member-lists", wake, node, |node, sync_state| Box::pin(sync_peers(node, sync_state)));
}

async fn sync_peers(node: &Node, sync_state: &mut SyncState) {
    let SyncState { sent, unreachable } = sync_state;
    let state = node.state();
    sent.retain(|cap, _| state.peers.contains(cap));
    for (cap, peer) in state.peers.iter() {
        let now = node.outside.clock.now();
        // Each site commits the other's level only up to its own, so both lists change with this site's level.
        let version = (state.cluster.members_changed, state.trust.ca.line.changed, state.cluster.level);
        let is_up_to_date = sent
            .get(cap)
            .is_some_and(|(sent_version, at)| *sent_version == version && now.since(*at) < REFRESH_INTERVAL);
        let awaits_ca_ack = state.trust.waits_for_peer(cap);
        // If the peer's list has expired or awaits an upgrade, keep requesting it regardless of earlier exchanges.
        let is_list_valid =
            !peer_list::is_expired(peer, node.outside.clock.wall()) && peer.list.level.0 >= Level::OLDEST_LIVE;
        if is_up_to_date && is_list_valid && !awaits_ca_ack {
            continue;
        }
        match sync_with_peer(node, peer).await {
            Ok(()) => {
                unreachable.0.remove(cap);
                sent.insert(cap.clone(), (version, now));
            }
            Err(refusal) => unreachable.record_failure(node, cap, &refusal),
        }
    }
}

/// How long a peer may be unreachable before a warning is recorded. Longer than a node takes to restart.
const UNREACHABLE_WARNING_DELAY: Duration = Duration::from_secs(60);

/// For each unreachable peer, the time of the first failure and whether it was reported.
#[derive(Default)]
struct UnreachablePeers(BTreeMap<Fqdn, (Time, bool)>);

impl UnreachablePeers {
    /// Records a failed exchange with `cap`, and warns once if the peer stays unreachable.
    fn record_failure(&mut self, node: &Node, cap: &Fqdn, refusal: &Refusal) {
        let now = node.outside.clock.now();
        let (since, reported) = self.0.entry(cap.clone()).or_insert((now, false));
        if *reported || now.since(*since) < UNREACHABLE_WARNING_DELAY {
            return;
        }
        *reported = true;
        let message = format!(
            "cannot sync with site {cap}: {}; check that it has an agent running and that UDP is not blocked; if \
             both sites changed addresses, run `landfall peer connect {cap} ADDRESS`",
            refusal.message
        );
        node.events.record(Happening::warning("peer_unreachable", message).with("cap", cap));
    }
}

/// Exchanges members and CAs with one peer, through the first of its nodes that answers.
pub async fn sync_with_peer(node: &Node, peer: &Peer) -> Result<(), Refusal> {
    let our_update = local_update(&node.state(), &peer.list.cap)?;
    let peer_update = ask_peer(node, peer, &rpc::members(our_update)).await??;
    if peer_update.list.cap != peer.list.cap {
        return Err(unexpected_response_error("the other site"));
    }
    apply_peer_update(node, peer_update).await
}

/// Refreshes the member list of the peer `cap` to look for an unknown `key`. Returns true if the key is now listed.
pub async fn confirm_member_key(node: &Node, cap: &Fqdn, key: &Fingerprint) -> bool {
    let state = node.state();
    let Some(peer) = state.peers.get(cap) else { return false };
    if let Err(refusal) = sync_with_peer(node, peer).await {
        tracing::debug!(%cap, %refusal, "the peer was asked about an unknown key, and did not confirm it");
    }
    node.state().peers.get(cap).is_some_and(|peer| peer.list.by_key(key).is_some())
}

/// Sends `notice` to every host of the site `primary`. A lost notice is harmless: that site also asks this one.
pub async fn notify_primary(node: &Node, state: &State, primary: &Fqdn, notice: Question<()>) {
    let Some(peer) = state.peers.get(primary) else { return };
    for target in peer_targets(&peer.list) {
        if let Err(error) = notice.ask(&node.calls, &target, PEER_DEADLINE).await {
            tracing::debug!(to = %target.address, %error, "the primary could not be notified of a moved replica");
        }
    }
}

/// If this site has a replica of `vm`, notifies all hosts of its primary site that they may resume sending.
pub(crate) fn announce_resumed(node: &Node, vm: VmId) {
    let state = node.state();
    let Some(primary) = state.vm(vm).replica().map(|replica| assignment::sending_site(&state, replica).clone()) else {
        return;
    };
    let task_node = node.clone();
    node.tasks.spawn(async move { notify_primary(&task_node, &state, &primary, rpc::resumed(vm)).await });
}

/// If a peer's node has not answered within the deadline divided by this value, its next node is asked too.
const HEDGE_DELAY_DIVISOR: u32 = 6;

/// Sends `question` to a peer's nodes in turn, and to its floating IP address last. Returns the first response.
///
/// If a node is slow, the next one is asked in parallel. Two nodes may thus receive the request, and both commit it as
/// the same request.
pub async fn ask_peer<A>(node: &Node, peer: &Peer, question: &Question<A>) -> Result<Reply<A>, Refusal> {
    ask_peer_within(node, peer, question, PEER_DEADLINE).await
}

/// Like [`ask_peer`], but gives each node `deadline` to respond.
pub async fn ask_peer_within<A>(
    node: &Node,
    peer: &Peer,
    question: &Question<A>,
    deadline: Duration,
) -> Result<Reply<A>, Refusal> {
    try_ask_peer(&node.calls, peer, question, deadline)
        .await
        .map_err(|(NoAnswer::Rejected(why) | NoAnswer::Unreachable(why))| why)
}

/// Why no node of a peer has answered a request.
#[derive(Clone, Debug)]
pub enum NoAnswer {
    /// A node is up, but does not accept this node's connection, as when the sites are no longer paired.
    Rejected(Refusal),
    /// No node was reached.
    Unreachable(Refusal),
}

/// Asks `site` whether `vm` is running there.
pub async fn query_vm_state(node: &Node, site: &Fqdn, vm: VmId) -> PeerVmState {
    let state = node.state();
    let Some(peer) = state.peers.get(site) else { return PeerVmState::Unreachable };
    match try_ask_peer(&node.calls, peer, &rpc::runs(vm), PEER_DEADLINE).await {
        Ok(reply) => reply.into(),
        Err(NoAnswer::Rejected(why)) => PeerVmState::Refused(why),
        Err(NoAnswer::Unreachable(_)) => PeerVmState::Unreachable,
    }
}

/// Fails if `site` answers that it suspects this one of being compromised, and so would not give up `vm`.
pub async fn refuse_if_suspected(node: &Node, site: &Fqdn, vm: VmId) -> Result<(), Refusal> {
    let state = node.state();
    let Some(peer) = state.peers.get(site) else { return Ok(()) };
    match ask_peer(node, peer, &rpc::site_done(SiteRequest::Obeys(vm))).await {
        Ok(Err(refusal)) if refusal.code == codes::ONLY_FROM_AWAY => Err(refusal),
        _ => Ok(()),
    }
}

/// Checks whether `peer` is up and works with this node. A refused request counts as a rejection.
pub async fn probe(node: &Node, peer: &Peer) -> Result<(), NoAnswer> {
    let answer = try_ask_peer(&node.calls, peer, &rpc::clock(), PEER_DEADLINE).await?;
    answer.and_then(|_| levels::check_sites(&node.state(), &peer.list.cap)).map_err(NoAnswer::Rejected)
}

fn is_rejection(error: &CallError) -> bool {
    match error {
        CallError::Dial(DialError::Unwanted { .. } | DialError::Outdated(_)) => true,
        CallError::Dial(DialError::Refused { close, .. }) | CallError::Closed { close, .. } => !close.is_passing(),
        _ => false,
    }
}

/// Like [`ask_peer_within`], but needs no running member, and says why there was no answer.
pub(crate) async fn try_ask_peer<A>(
    calls: &Calls,
    peer: &Peer,
    question: &Question<A>,
    deadline: Duration,
) -> Result<Reply<A>, NoAnswer> {
    let unreachable = |why: String| Refusal::new(Class::Unreachable, codes::PEER_UNREACHABLE, why);
    // One node that rejects the connection shows that the site is up, however many others are down.
    let rejection = &OnceLock::new();
    let cap_targets = peer.list.cap_addresses.iter();
    let cap_targets = cap_targets.map(|address| Target { cap: peer.list.cap.clone(), address: *address, key: None });
    let mut targets = peer_targets(&peer.list);
    // Prefer nodes with an open connection, since they have responded recently.
    targets.sort_by_key(|target| calls.open_link(target, Alpn::Control).is_none());
    let requests = targets.into_iter().chain(cap_targets).map(|target| async move {
        let answer = question.ask(calls, &target, connectivity::deadline_with_rtt(calls, &target, deadline)).await;
        answer.map_err(|error| {
            let why = match &error {
                CallError::Dial(DialError::Outdated(_)) => error.clone().into(),
                _ => Refusal {
                    remedy: error.rejection_remedy().map(str::to_owned),
                    ..unreachable(format!("{}: {error}", target.address))
                },
            };
            if is_rejection(&error) {
                rejection.get_or_init(|| why.clone());
            }
            why
        })
    });
    let answer = first_success(requests, deadline / HEDGE_DELAY_DIVISOR).await;
    answer.map_err(|last| match (rejection.get(), last) {
        (Some(why), _) => NoAnswer::Rejected(why.clone()),
        (None, Some(why)) => NoAnswer::Unreachable(why),
        (None, None) => NoAnswer::Unreachable(unreachable(format!("no hosts of site {} are known", peer.list.cap))),
    })
}

/// Starts `requests` one by one, adding the next whenever one fails or `hedge_delay` elapses. Returns the first
/// success, or the last error if all fail.
async fn first_success<A, E, F: Future<Output = Result<A, E>>>(
    requests: impl Iterator<Item = F>,
    hedge_delay: Duration,
) -> Result<A, Option<E>> {
    let (mut requests, mut in_flight, mut last_error) = (requests.fuse(), FuturesUnordered::new(), None);
    loop {
        let next = requests.next();
        let is_last = next.is_none();
        in_flight.extend(next);
        let result = match is_last {
            true if in_flight.is_empty() => return Err(last_error),
            true => in_flight.next().await,
            false => timeout(hedge_delay, in_flight.next()).await.ok().flatten(),
        };
        match result {
            Some(Ok(answer)) => return Ok(answer),
            Some(Err(error)) => last_error = Some(error),
            None => {}
        }
    }
}

/// How long this node may take to apply the assignment that it announces.
const APPLY_DEADLINE: Duration = Duration::from_secs(30);

/// Notifies the primary site of a replica's new host, once this node has applied the assignment at `epoch`.
pub async fn announce_host(node: Node, vm: VmId, epoch: Epoch) {
    if node.config.testing.drop_moved_notices {
        return;
    }
    let Ok(state) = node.proposer.wait_applied(epoch.0, Instant::now() + APPLY_DEADLINE).await else { return };
    if let Some(replica) = state.vm(vm).replica()
        && let Ok(location) = assignment::receiver_location(&state, replica)
    {
        notify_primary(&node, &state, assignment::sending_site(&state, replica), rpc::moved(vm, location)).await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures_util::future::BoxFuture;

    use super::*;

    type Ask = BoxFuture<'static, Result<&'static str, &'static str>>;

    #[tokio::test]
    async fn first_successful_reply_is_returned_without_waiting_for_unresponsive_host() {
        let asks: Vec<Ask> = vec![Box::pin(pending()), Box::pin(ready(Err("refused"))), Box::pin(ready(Ok("r3")))];
        assert_eq!(first_success(asks.into_iter(), Duration::from_millis(1)).await, Ok("r3"));
        // Nobody else is asked while the first one has time left.
        let asks: Vec<Ask> = vec![Box::pin(ready(Ok("r1"))), Box::pin(ready(Ok("r2")))];
        assert_eq!(first_success(asks.into_iter(), Duration::from_secs(3600)).await, Ok("r1"));
        let asks: Vec<Ask> = vec![Box::pin(ready(Err("one"))), Box::pin(ready(Err("two")))];
        assert_eq!(first_success(asks.into_iter(), Duration::from_secs(3600)).await, Err(Some("two")));
        assert_eq!(first_success(Vec::<Ask>::new().into_iter(), Duration::ZERO).await, Err(None));
    }
}
