//! The local API of an agent: its JSON types, its operations ([`shapes::Operations`]), a server and a client.
//!
//! This crate is internal to Landfall. Programs that embed the agent use `landfall-agent`.

pub mod client;
pub mod codes;
pub mod duration;
pub mod events;
pub mod metrics;
#[cfg(feature = "schema")]
pub mod openapi;
mod refusal_limit;
pub mod server;
pub mod shapes;
pub mod web;
