//! DESCRIBE

pub(super) mod batching;
pub mod drill_connections;
pub(super) mod executor;
pub mod hook_scripts;
pub mod screenshots;
pub mod vm_probes;
