//! The Landfall agent: the daemon of one node, as a library that other programs can embed.
//!
//! - [`Agent`] runs a node, on the real machine or on substitute [`Seams`].
//! - [`surface`] defines the operations that an agent offers.
//! - [`VmService`] is the trait to implement for a program that runs VMs.
//! - [`attach`] connects a VM service to an agent.
//!
//! The modules are layered: each imports only lower ones, and `decide` is the lowest. See ARCHITECTURE.md.

pub mod agent;
mod in_process;
mod latest;
pub mod seams;

// Public only for the binary and the project's tests. These modules may change without notice.
#[doc(hidden)]
pub mod cap_address;
#[doc(hidden)]
pub mod cluster;
#[doc(hidden)]
pub mod codes;
#[doc(hidden)]
pub mod daemon;

#[doc(hidden)]
pub mod failover;
#[doc(hidden)]
pub mod gossip;
#[doc(hidden)]
pub mod member;
#[doc(hidden)]
pub mod node;
#[doc(hidden)]
pub mod operations;
#[doc(hidden)]
pub mod replica_host;
#[doc(hidden)]
pub mod send;
#[doc(hidden)]
pub mod serve;
#[doc(hidden)]
pub mod site;
mod systemd;
#[doc(hidden)]
pub mod vms;

pub use agent::Agent;
#[doc(inline)]
pub use landfall_api::shapes as surface;
#[doc(hidden)]
pub use landfall_decide as decide;
#[doc(inline)]
pub use landfall_vm::{VmService, attach, config, service as vm_service};
pub use seams::Seams;
