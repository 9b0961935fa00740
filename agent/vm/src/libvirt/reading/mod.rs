//! Instants: all disks of a VM as they were at one moment, whether it runs or not.

pub(super) mod direct;
pub(super) mod idle;
pub(super) mod incidents;
pub(super) mod instants;
pub(super) mod job;
pub(super) mod off;
pub(super) mod scratch;
pub(super) mod sockets;
pub(super) mod turns;
