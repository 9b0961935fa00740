//! Refuses hosts and sites that are older than version 0.7.0.

use std::collections::BTreeMap;
use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::endpoint::Link;
use landfall_proto::id::{Fqdn, MemberId};
use landfall_proto::level::Level;
use landfall_proto::trust::Caller;
use landfall_store::State;
use parking_lot::Mutex;

use crate::decide::cluster::levels::MemberVersion;
use crate::latest::Latest;
use crate::node::Node;
use crate::node::network::{admission, peer_contact};

/// The members whose latest connection was refused for its level. Their gossip does not arrive either.
#[derive(Clone, Default)]
pub struct OutdatedMembers(Arc<Mutex<BTreeMap<MemberId, Level>>>);

/// Returns false and closes the inbound `link` if the caller is too old.
pub(crate) fn admit_link(node: &Node, link: &Link) -> bool {
    let (caller, is_outdated) = (link.caller(), link.close_if_outdated());
    match caller.as_ref() {
        Caller::Member { member } if is_outdated => _ = node.outdated_members.0.lock().insert(member.id, link.level()),
        Caller::Member { member } => _ = node.outdated_members.0.lock().remove(&member.id),
        // The site is alive, so its VMs may be running (R23).
        Caller::PeerNode { cap, .. } if is_outdated => peer_contact::record(node, cap),
        _ => {}
    }
    if is_outdated {
        let name = admission::caller_name(&caller);
        let why = Refusal::outdated(format!("{name} runs a version of Landfall that is older than 0.7.0"));
        node.events.turn_away("connection_refused", &name, &why);
    }
    !is_outdated
}

/// Fails if this site or the paired `site` is held below [`Level::OLDEST_LIVE`] by an old host.
///
/// A site that has died keeps its last level in the committed state, so a failover must not call this.
pub(crate) fn check_sites(state: &State, site: &Fqdn) -> Result<(), Refusal> {
    let lists = state.peers.get(site).map(|peer| (site, peer.list.level.0));
    match state.cap().map(|here| (here, state.level)).into_iter().chain(lists).find(|site| site.1 < Level::OLDEST_LIVE)
    {
        Some((site, _)) => Err(Refusal::outdated(format!("a host of {site} runs a version that is older than 0.7.0"))),
        None => Ok(()),
    }
}

/// Returns the version of each member that has published its status or was refused.
pub(crate) fn member_versions(node: &Node) -> Vec<MemberVersion> {
    let state = node.state();
    let mut versions = crate::gossip::member_versions(&state, &node.view.latest());
    for (id, level) in node.outdated_members.0.lock().iter() {
        let Some(member) = state.members.get(id) else { continue };
        versions.retain(|published| published.node != member.node);
        versions.push(MemberVersion { node: member.node.clone(), version: "<0.7.0".to_owned(), level: *level });
    }
    versions
}
