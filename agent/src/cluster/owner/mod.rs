//! The duties of the cluster's leader, elections, and leadership transfer.
//!
//! The *owner* is the Raft leader once it has claimed the CAP and holds a lease, which `node::lease` maintains.

pub mod draining;
pub mod farewells;
pub mod flapping;
pub mod levels;
pub mod loss;
pub mod notices;

mod address;
mod change;
mod standing;
mod without_address;

pub use address::start_address_workers;
pub use change::{OwnerChanged, successor_candidates, transfer_leadership, transfer_to};
pub use standing::{has_leader, run_election_timer};
pub use without_address::handle_address_query;
