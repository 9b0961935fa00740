//! The CAP's address on this node: held while this agent acts as the owner, removed by the kernel when the agent is
//! gone.
//!
//! [`crate::decide::cluster::cap_address`] decides what may be done when. This module has the thread that does it (`keeper`),
//! its interface to the machine ([`host`]: addresses by [`kernel`], announcements by `wire` and `frame`), and the
//! handle for the rest of the agent.
//!
//! Another machine that has the address raises an alarm and makes this node announce it again; the owner never
//! resigns for it. The member list carries the address, so that peers, pairing codes and answers name it.

mod detour;
pub mod frame;
pub mod holding;
pub mod host;
mod keeper;
pub mod kernel;
mod sockets;
mod stands;
mod traffic;
mod wire;

pub use holding::{CapAddressKeeper, KeeperSetup, check};
pub use stands::{AddressState, Hold};
