//! Storage and consensus for the committed state of a Landfall cluster (a site).
//!
//! [`kv`] defines a key-value store, which [`durable_sled`] implements on disk and [`memory_kv`] for simulations.
//! [`consensus`] keeps a Raft log in that store and applies it to [`state::State`], which is identical on every host.
//! [`feed`] streams settings changes. This crate opens no sockets and controls no VMs.
//!
//! This crate is internal to Landfall. Programs that embed the agent use `landfall-agent`.

mod checksum;
pub mod codes;
pub mod consensus;
pub mod durable_sled;
pub mod feed;
pub mod files;
pub mod kv;
pub mod limits;
pub mod memory_kv;
mod open_errors;
mod rows;
pub mod settings;
pub mod state;
pub mod twin;

pub use consensus::{Applied, Consensus, ProposeError, Status, Wire, WireError};
pub use kv::{Batch, Health, Kv, KvError};
pub use settings::Settings;
pub use state::State;
