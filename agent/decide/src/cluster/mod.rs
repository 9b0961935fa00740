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
