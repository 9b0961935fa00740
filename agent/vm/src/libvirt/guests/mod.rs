//! Interaction with the guest OS: its agent, IP addresses, file system freezes, drill network and boot status.

pub(super) mod addressing;
pub(super) mod agent_starts;
pub(super) mod boot_check;
pub(super) mod frame_relay;
pub(super) mod fs_freeze;
pub(super) mod generation;
pub(super) mod guest_agent;
