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
//!
//! | folder | what it is for |
//! |---|---|
//! | `daemon` | calls of libvirt |
//! | `disks` | what a VM's disks are made of |
//! | `reading` | instants of a VM |
//! | `tracking` | what was written between two instants |
//! | `guests` | the system inside a VM |
//! | `replicas` | replicas and failovers as domains, and the hook |
//! | `pacemaker` | the VMs that Pacemaker runs |

mod catalog;
mod daemon;
mod disks;
mod domain;
mod guests;
mod health;
mod host;
mod machine;
mod notes;
mod options;
mod pacemaker;
mod reading;
pub mod replicas;
mod service;
mod stopping;
mod tracking;
mod upkeep;

#[cfg(test)]
mod tests;

#[doc(hidden)]
pub use crate::retired::{has_disk, retired_images};
pub use daemon::guard::{GuardProgram, guard};
pub use daemon::virsh;
pub use disks::layers;
pub use health::missing;
pub use options::Options;
pub use service::Libvirt;
