//! The liveness and status of the cluster's members, as learned through gossip.

use std::collections::BTreeMap;

use landfall_proto::id::MemberId;
use landfall_proto::seam::Time;
use landfall_store::State;

use super::facts::Facts;
use crate::decide::cluster::levels::MemberVersion;

/// This node's view of one member.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MemberStatus {
    /// Whether the failure detector considers the member alive.
    pub live: bool,
    /// The time of the member's last message, if it is unreachable. May be set while `live` is still true.
    pub unreachable_since: Option<Time>,
    /// Whether the member has announced its shutdown. The failure detector takes about three seconds longer to notice.
    pub is_stopping: bool,
    /// The member's last published status.
    pub facts: Option<Facts>,
}

/// The state of this node and of every member from which a message has arrived.
pub type View = BTreeMap<MemberId, MemberStatus>;

/// Returns the Landfall version and protocol level of each member that has published its status.
pub fn member_versions(state: &State, view: &View) -> Vec<MemberVersion> {
    let version_of = |(id, status): (&MemberId, &MemberStatus)| {
        let (member, facts) = (state.cluster.members.get(id)?, status.facts.as_ref()?);
        Some(MemberVersion { node: member.node.clone(), version: facts.version.clone(), level: facts.level })
    };
    view.iter().filter_map(version_of).collect()
}
