//! Executes committed runs. The leader advances each VM (`executor`) and runs the hook scripts, while the VMs' hosts
//! probe the guests, take screenshots and tunnel connections into drills.

pub(super) mod batching;
pub mod drill_connections;
pub(super) mod executor;
pub mod hook_scripts;
pub mod screenshots;
pub mod vm_probes;
