//! Access to the libvirt daemon through `virsh`, and cleanup of libvirt state if the VM service dies.

pub(super) mod diagnosis;
pub(super) mod guard;
pub(super) mod kind;
mod leases;
pub(super) mod monitor;
pub(super) mod phrases;
pub(super) mod pid_files;
pub(super) mod shells;
pub mod virsh;
