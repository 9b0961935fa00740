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

pub use address::hold_address;
pub use change::{OwnerChanged, give, heirs, order};
pub use standing::{hears, stand_when_due};
pub use without_address::could_hold;
