//! What concerns the system inside a VM: its agent, its addresses, its cables in a drill, and whether it has booted.

pub(super) mod addressing;
pub(super) mod agent_starts;
pub(super) mod cables;
pub(super) mod freezing;
pub(super) mod generation;
pub(super) mod guest_agent;
pub(super) mod signs;
