//! The request and response types of the local API, and the [`Operations`] trait that uses them.
//!
//! These types are the JSON of the API and of `-o json`, so fields may be added but never renamed or removed. Names are
//! snake_case. A field without a value is normally `null` rather than absent. Sizes are integers in bytes, durations
//! are integers in the unit that ends their name, and times are RFC 3339 in UTC. Requests reject unknown fields.
//!
//! In names, a *node* is a host, a *cluster* is a site, and the *owner* is the site's leader. A *CAP* (client access
//! point) is the DNS name that identifies a site.
//!
//! This module makes no decisions. An agent implements [`Operations`], [`server`](crate::server) exposes it, and the
//! command line calls it.

pub mod authorization;
pub mod cluster;
pub mod display;
pub mod doctor;
pub mod event;
pub mod failover;
pub mod failure;
pub mod network;
pub mod next;
pub mod node;
pub mod notice;
pub mod operations;
pub mod peer;
pub mod point;
pub mod run;
pub mod settings;
pub mod site;
pub mod storage;
pub(crate) mod table;
pub mod third_site;
pub mod values;
pub mod vm;

pub use failure::Failure;
#[doc(inline)]
pub use landfall_vm::attach::status as vm_service;
pub use operations::{Caller, Operations, Stream};
pub use values::{Utc, WaitSeconds};

#[cfg(any(test, feature = "samples"))]
pub mod fake;
#[cfg(any(test, feature = "samples"))]
pub mod samples;
#[cfg(test)]
mod tests;
