//! Manages the floating IP address of the site's client access point (CAP). The leader holds the address with a short
//! lifetime and keeps renewing it, so the kernel removes it if the agent dies.
//!
//! [`crate::decide::cluster::cap_address`] has the timing rules. The thread in `keeper` applies them, and the rest of
//! the agent controls that thread through `handle`. [`host`] abstracts the network stack: [`kernel`] assigns addresses,
//! and `announcer` sends ARP and neighbour discovery frames.
//!
//! An address conflict raises an alert and triggers a new announcement, but never makes the leader resign. The address
//! is part of the member list, which is how it reaches peers, pairing codes and replies.

mod announcer;
pub mod frame;
pub mod handle;
pub mod host;
mod keeper;
pub mod kernel;
mod redirection;
mod sockets;
mod state;
mod tap;

pub use handle::{CapAddressKeeper, KeeperSetup, check_interface};
pub use state::{AddressLease, AddressState};
