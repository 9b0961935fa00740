//! Decisions about the cluster itself: leadership, voting, failure detection and members' permissions.

pub mod cap_address;
pub mod drain;
pub mod farewell;
pub mod flapping;
pub mod lease;
pub mod levels;
pub mod node_loss;
pub mod peer_list;
pub mod proposing;
pub mod recovery;
pub mod rehoming;
pub mod renewal;
pub mod rollback;
pub mod rotation;
pub mod standing;
pub mod succession;
pub mod twins;
pub mod voters;
