//! The `libvirt` VM service: the VMs that libvirt runs on this host.
//!
//! A VM that runs is read through a backup job of libvirt, one that is off through `qemu-nbd`. Both serve the disks over
//! NBD, with what was written since an instant that was marked before. The marks are in the VM's metadata and their
//! bitmaps in its images, so they go where it goes. In the VM path is only what the service itself remembers, and room
//! for what guests overwrite while they are read.

mod catalog;
mod checkpoints;
mod covered;
mod diagnosis;
mod domain;
mod edits;
mod guard;
mod guest;
mod health;
mod host;
mod idle;
mod image;
mod instants;
mod job;
pub mod layers;
mod machine;
mod marks;
mod notes;
mod off;
pub mod replicas;
mod retired;
mod scratch;
mod service;
mod shells;
mod signs;
mod stopping;
mod turns;
mod uses;
pub mod virsh;

#[cfg(test)]
mod tests;

pub use guard::{GuardProgram, guard};
pub use health::missing;
pub use retired::{has_disk, retired_images};
pub use service::{Libvirt, Options};
