//! Resolves members to the network endpoints at which they can be called.

use landfall_proto::endpoint::Target;
use landfall_proto::id::{Fqdn, MemberId};
use landfall_proto::model::{Member, MemberList};
use landfall_store::State;

/// Returns the control endpoint of a member of this cluster.
pub fn control_target(state: &State, member: MemberId) -> Option<Target> {
    let member = state.cluster.members.get(&member)?;
    Some(member_target(state.cap()?, member, member.control))
}

/// Returns the data endpoint of a member of this cluster.
pub fn data_target(state: &State, member: MemberId) -> Option<Target> {
    let member = state.cluster.members.get(&member)?;
    Some(member_target(state.cap()?, member, member.data))
}

/// Returns the other members that may hold the cluster's CA keys, which excludes witnesses.
pub fn issuers(state: &State, me: MemberId) -> impl Iterator<Item = &Member> {
    state.cluster.members.values().filter(move |member| !member.witness && member.id != me)
}

/// Returns the control endpoints of a paired site's members.
pub fn peer_targets(list: &MemberList) -> Vec<Target> {
    list.members.iter().map(|member| member_target(&list.cap, member, member.control)).collect()
}

fn member_target(cap: &Fqdn, member: &Member, address: std::net::SocketAddr) -> Target {
    Target { cap: cap.clone(), address, key: Some(member.key) }
}
