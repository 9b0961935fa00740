//! Interaction with the guest OS: its agent, IP addresses, file system freezes, drill network and boot status.

pub(super) mod addressing;
pub(super) mod agent_starts;
pub(super) mod cables;
pub(super) mod freezing;
pub(super) mod generation;
pub(super) mod guest_agent;
pub(super) mod signs;
