//! Talking to libvirt's daemon, and ending what was begun there if this service dies.

pub(super) mod diagnosis;
pub(super) mod guard;
mod leases;
pub(super) mod monitor;
pub(super) mod phrases;
pub(super) mod shells;
pub mod virsh;
