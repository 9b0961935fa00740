//! The server of the local API: HTTP and JSON over a Unix socket, used by the command line and the VM service.
//!
//! [`LocalSocket::bind`] claims the socket for the agent's lifetime, and [`serve`] handles requests until shutdown.
//! Each route calls one method of [`crate::shapes::Operations`] and has no logic of its own. Every error has the form
//! `{"error": {class, code, message, field, remedy}}`, with an HTTP status that follows from its class.
//!
//! ```text
//! connection -> connection slot -> request -> request slot -> spawned task -> Operations -> JSON
//!                                          -> stream slot -> server-sent events until either side closes
//! ```
//!
//! Each request runs in its own task, so a client that disconnects leaves nothing half done, and a panic affects only
//! one response.

mod audit;
mod feed;
mod limits;
mod listener;
pub(crate) mod request;
pub(crate) mod response;
mod routes;
mod socket;
pub(crate) mod tcp;
pub(crate) mod user;

pub use limits::KEEP_ALIVE;
pub(crate) use listener::InProcess;
pub use listener::serve;
pub use socket::LocalSocket;

#[cfg(test)]
mod tests;
