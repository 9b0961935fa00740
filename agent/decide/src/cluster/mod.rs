//! Decisions about the cluster itself: leadership, voting, failure detection and members' permissions.

pub mod cap_address;
pub mod disable_notice;
pub mod drain;
pub mod duplicate_keys;
pub mod election;
pub mod flapping;
pub mod leader_transfer;
pub mod lease;
pub mod levels;
pub mod node_loss;
pub mod peer_list;
pub mod proposal_rights;
pub mod recovery;
pub mod renewal;
pub mod replica_reassignment;
pub mod retention_clock;
pub mod rollback;
pub mod rotation;
pub mod voters;

use landfall_proto::id::{MemberId, NodeName};
use landfall_store::State;

/// Returns the name of `member`, or a placeholder based on its ID if it has been removed.
pub fn member_name(state: &State, member: MemberId) -> NodeName {
    let name = state.cluster.members.get(&member).map(|member| member.node.clone());
    name.unwrap_or_else(|| match format!("member-{}", member.number()).parse() {
        Ok(name) => name,
        Err(_) => unreachable!("a number and a fixed word are a label"),
    })
}
