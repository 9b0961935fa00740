//! What an agent can be asked on its own machine: the shapes that scripts depend on, and [`Operations`], all of it.
//!
//! One file a noun. These types are the JSON of the local API and of `-o json`, so their field names are a promise:
//! fields may be added, never renamed or removed. snake_case throughout; a field that has nothing to say is `null`,
//! not absent; bytes are integers; a duration is an integer in the unit that its name ends in; a time is RFC 3339 UTC.
//! Requests refuse fields they do not know. Nothing here decides or does anything: an agent implements
//! [`Operations`], [`server`](crate::server) serves it, the command line asks it.

pub mod adoption;
pub mod authorization;
pub mod branch;
pub mod broker;
pub mod ca;
pub mod cap_address;
pub mod cluster;
pub mod connection;
pub mod consent;
pub mod disabled;
pub mod disks;
pub mod doctor;
pub mod estimate;
pub mod event;
pub mod failover;
pub mod failure;
pub mod hex;
pub mod loss;
pub mod network;
pub mod next;
pub mod node;
pub mod notice;
pub mod operations;
pub mod pause;
pub mod peer;
pub mod places;
pub mod point;
pub mod readiness;
pub mod reading;
pub mod recovery;
pub mod recovery_points;
pub mod restart;
pub mod rewind;
pub mod run;
pub mod seed;
mod selector;
pub mod settings;
pub mod site;
pub mod statistics;
pub mod storage;
pub(crate) mod table;
pub mod token;
pub mod utc;
pub mod vm;
pub mod vm_set;
pub mod wait;
pub mod words;

pub use failure::Failure;
#[doc(inline)]
pub use landfall_vm::attach::status as vm_service;
pub use operations::{Caller, Operations, Stream};
pub use utc::Utc;
pub use wait::WaitSeconds;

#[cfg(any(test, feature = "samples"))]
pub mod fake;
#[cfg(any(test, feature = "samples"))]
pub mod samples;
#[cfg(test)]
mod tests;
