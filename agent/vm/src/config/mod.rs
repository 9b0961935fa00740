//! Parses a host's TOML configuration file into a validated [`NodeConfig`].
//!
//! Unknown keys, invalid values and missing keys are all reported together, with line numbers ([`Faults`]). Site-wide
//! settings are part of the committed state, not of this file.

pub(crate) mod document;
pub(crate) mod encoding;
mod errors;
mod gossip_timing;
mod node;
mod testing;
mod vm_service;

pub use errors::{Fault, Faults};
pub use gossip_timing::Pace;
pub use node::{NodeConfig, NodeFile, StorageConfig};
pub use testing::Testing;
pub(crate) use vm_service::LIBVIRT_URI;
pub use vm_service::{LibvirtConfig, VmServiceConfig, VmServiceKind};
