//! The duties of the cluster's leader, elections, and leadership transfer.
//!
//! The *owner* is the Raft leader once it has claimed the site's client access point (CAP) and holds a lease, which
//! `node::lease` maintains.

pub mod disable_notices;
pub mod drain_worker;
pub mod flapping;
pub mod levels;
pub mod node_loss;
pub mod notices;

mod address;
mod election;
mod leader_transfer;
mod without_address;

pub use address::start_address_workers;
pub use election::{has_leader, run_election_timer};
pub use leader_transfer::{OwnerChanged, successor_candidates, transfer_leadership, transfer_to};
pub use without_address::handle_address_query;
