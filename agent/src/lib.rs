//! The Landfall agent as a library, for programs that replicate VMs without the `landfall` program, or that bring their own
//! hypervisor.
//!
//! Depend on `landfall-agent` and `landfall-proto` from Landfall's git repository, and run the agent within Tokio.
//!
//! # Running an agent
//!
//! 1. [`config::NodeConfig::parse`] reads the text of a configuration file, as `landfall config new` writes it.
//! 2. [`Agent::start`] opens the data directory and the ports. Pass [`Seams::machine`] for the real clock, network and disk.
//! 3. [`Agent::found`] creates a site, once. After a restart, the agent continues from its data directory.
//! 4. [`Agent`] implements [`surface::Operations`], which has a method for each route of the HTTP API, such as
//!    [`cluster_status`](surface::Operations::cluster_status), [`peer_accept`](surface::Operations::peer_accept) and
//!    [`vm_list`](surface::Operations::vm_list). Each fails with a [`Refusal`](landfall_proto::Refusal), which has a
//!    stable code and a remedy.
//! 5. [`Agent::stop`] hands over the leadership and closes the store. VMs keep running.
//!
//! This is `examples/embed_agent.rs`:
//!
#![doc = concat!("````no_run\n", include_str!("../../examples/embed_agent.rs"), "````")]
//!
//! # Going further
//!
//! | To | Use | Example |
//! |---|---|---|
//! | run VMs on another hypervisor | implement [`VmService`] with the types of [`vm_service`], pass it to [`Agent::start`], and run an [`attach::Link`], which reports its status and applies the settings | `own_vm_service` |
//! | follow the settings from another process | [`attach::SocketLink`], an [`attach::AgentLink`] that yields [`attach::wire::FeedEvent`]s | `watch_settings` |
//! | ask a site for a replica, as a primary does | [`landfall_proto::client::BrokerClient`] | `ask_cap` |
//!
//! # What stays compatible
//!
//! The four examples compile unchanged with the next release, and so does the way in which they use each item. Every other
//! item may change, and Landfall's other crates are internal.
// Proving that a future is `Send` descends through every call that it awaits, from a request down into Raft.
#![recursion_limit = "256"]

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
