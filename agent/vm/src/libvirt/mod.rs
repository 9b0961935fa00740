//! The `libvirt` VM service: the VMs that libvirt runs on this host.
//!
//! A VM that runs is read through a backup job of libvirt, one that is off through `qemu-nbd` or a helper. All serve the disks over
//! NBD, with what was written since an instant that was marked before. The marks are in the VM's metadata and their
//! bitmaps in its images, so they go where it goes; a raw disk has them in QEMU's memory. In the VM path is only what the service itself remembers, and room
//! for what guests overwrite while they are read.
//!
//! A disk is compared unless it is certain that the bitmap covers all since the mark. libvirt knows a checkpoint of Landfall's
//! only during a cycle, so other backup programs work beside it. A failure of `virsh` is judged by the VM's state, never by the
//! daemon's words, which may be translated.

mod addressing;
mod cables;
mod catalog;
mod checkpoints;
mod covered;
mod diagnosis;
mod disk_server;
mod domain;
mod endings;
mod generation;
mod guard;
mod guest;
mod guest_agent;
mod health;
mod host;
mod idle;
mod image;
mod instants;
mod job;
mod last_writes;
pub mod layers;
mod machine;
mod marks;
mod memory;
mod monitor;
mod notes;
mod off;
mod pacemaker;
pub mod replicas;
mod scratch;
mod service;
mod shared_storage;
mod shells;
mod signs;
mod sizes;
mod sockets;
mod stopping;
mod turns;
mod untouched;
mod upkeep;
mod uses;
pub mod virsh;

#[cfg(test)]
mod tests;

#[doc(hidden)]
pub use crate::retired::{has_disk, retired_images};
pub use guard::{GuardProgram, guard};
pub use health::missing;
pub use service::{Libvirt, Options};
