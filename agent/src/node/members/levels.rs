//! Refuses hosts and sites that are older than version 0.7.0.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::alpn::Alpn;
use landfall_proto::endpoint::Link;
use landfall_proto::id::{Fqdn, MemberId};
use landfall_proto::level::Level;
use landfall_proto::message::control::ControlRequest;
use landfall_proto::trust::Caller;
use landfall_store::State;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::decide::cluster::levels::MemberVersion;
use crate::latest::Latest;
use crate::node::Node;
use crate::node::network::{admission, peer_contact};

/// How long a refused connection shows that a member is up. A running agent tries again within seconds.
const SIGN_OF_LIFE: Duration = Duration::from_secs(30);

/// The members whose latest connection was refused for its level, and when. Their gossip does not arrive either.
#[derive(Clone, Default)]
pub struct OutdatedMembers(Arc<Mutex<BTreeMap<MemberId, (Level, Instant)>>>);

impl OutdatedMembers {
    /// Returns true if `member` was refused a moment ago. It counts as down otherwise, but may be running VMs (R23).
    pub(crate) fn is_up(&self, member: MemberId) -> bool {
        self.0.lock().get(&member).is_some_and(|(_, refused_at)| refused_at.elapsed() < SIGN_OF_LIFE)
    }
}

/// Returns false and closes the inbound `link` if the caller is too old. Another site's control connection stays open
/// for [`admit_request`].
pub(crate) fn admit_link(node: &Node, link: &Link) -> bool {
    let (caller, is_outdated) = (link.caller(), link.level() < Level::OLDEST_LIVE);
    match caller.as_ref() {
        Caller::Member { member } if is_outdated => {
            node.outdated_members.0.lock().insert(member.id, (link.level(), Instant::now()));
        }
        Caller::Member { member } => _ = node.outdated_members.0.lock().remove(&member.id),
        // The site is alive, so its VMs may be running (R23).
        Caller::PeerNode { cap, .. } if is_outdated => peer_contact::record(node, cap),
        _ => {}
    }
    if is_outdated {
        node.events.turn_away("connection_refused", &admission::caller_name(&caller), &outdated_error(&caller));
    }
    (link.alpn() == Alpn::Control && matches!(*caller, Caller::PeerNode { .. })) || !link.close_if_outdated()
}

/// Fails if `request` is from another site, and a host of either site is too old.
pub(crate) fn admit_request(node: &Node, link: &Link, request: &ControlRequest) -> Result<(), Refusal> {
    let caller = link.caller();
    let Caller::PeerNode { cap, .. } = caller.as_ref() else { return Ok(()) };
    match (link.level() < Level::OLDEST_LIVE, request) {
        // Old versions take a refusal for a dead site. These requests keep a VM from running at both sites unnoticed.
        (true, ControlRequest::Clock | ControlRequest::Runs(_) | ControlRequest::Branch { .. }) => Ok(()),
        (true, _) => Err(outdated_error(&caller)),
        // Member lists announce the end of a site's upgrade.
        (false, ControlRequest::Members(_)) => Ok(()),
        (false, _) => check_sites(&node.state(), cap),
    }
}

fn outdated_error(caller: &Caller) -> Refusal {
    Refusal::outdated(format!("{} runs a version of Landfall that is older than 0.7.0", admission::caller_name(caller)))
}

/// Fails if this site or the paired `site` is held below [`Level::OLDEST_LIVE`] by an old host.
///
/// A site that has died keeps its last level in the committed state, so a failover must not call this.
pub(crate) fn check_sites(state: &State, site: &Fqdn) -> Result<(), Refusal> {
    let lists = state.peers.get(site).map(|peer| (site, peer.list.level.0));
    match state
        .cap()
        .map(|here| (here, state.cluster.level))
        .into_iter()
        .chain(lists)
        .find(|site| site.1 < Level::OLDEST_LIVE)
    {
        Some((site, _)) => Err(Refusal::outdated(format!("a host of {site} runs a version that is older than 0.7.0"))),
        None => Ok(()),
    }
}

/// Returns the version of each member that has published its status or was refused.
pub(crate) fn member_versions(node: &Node) -> Vec<MemberVersion> {
    let state = node.state();
    let mut versions = crate::gossip::member_versions(&state, &node.view.latest());
    for (id, (level, _)) in node.outdated_members.0.lock().iter() {
        let Some(member) = state.cluster.members.get(id) else { continue };
        versions.retain(|published| published.node != member.node);
        versions.push(MemberVersion { node: member.node.clone(), version: "<0.7.0".to_owned(), level: *level });
    }
    versions
}
