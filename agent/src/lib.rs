//! The Landfall agent: the daemon of one node, as a library that other programs can embed.
//!
//! [`Agent`] is a node's agent with everything that it runs, on the machine or on other [`Seams`]; [`surface`] is
//! what it can be asked, [`VmService`] what it wants of the program that runs the VMs, and [`attach`] brings the two
//! together.
//!
//! The folders form a ladder: each imports only those below it, and `decide` is the lowest. ARCHITECTURE.md is the map.

pub mod agent;
mod in_process;
pub mod seams;

// For the program and for the project's own tests: these change without notice.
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
