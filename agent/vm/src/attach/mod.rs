//! Connects the agent and the VM service, two processes on one host that can restart independently.
//!
//! ```text
//!   agent                                        VM service
//!   Remote ------- HTTP over its socket ------->  serve -> VmService
//!   local API <--- settings, status ------------  Link (over an AgentLink)
//! ```
//!
//! The VM service attaches itself to the agent, so a restarted agent finds the service again. [`Spawn`] starts a
//! service if none responds. A program that embeds an agent can run the same [`Link`] in its own process.

mod config_watch;
mod http;
mod link;
mod process;
mod remote;
mod serve;
mod socket_link;
mod spawn;
mod sse;
pub mod status;
#[doc(hidden)]
pub mod transport;
pub mod wire;

#[cfg(test)]
mod tests;

pub use crate::vm_path::service_socket;
pub use link::{AgentLink, Feed, Link};
pub use process::{add_libvirt_bar, missing, run, run_from, shut_down_guests};
pub use remote::Remote;
pub use serve::{listen, serve};
pub use socket_link::SocketLink;
pub use spawn::{Spawn, Spawned};
