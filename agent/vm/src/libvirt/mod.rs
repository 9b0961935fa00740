//! The VM service for VMs that libvirt runs on this host.
//!
//! The agent reads a VM through an *instant*: a point-in-time view of its disks, served over NBD. A running VM is
//! served by a libvirt backup job, and a stopped VM by `qemu-nbd` or a helper domain.
//!
//! A *mark* names the dirty bitmaps that track writes since an earlier instant. Marks are stored in the VM's metadata
//! and bitmaps in its images, so both move with the VM; raw disks have their bitmaps in QEMU's memory. The service's
//! own directory holds only its internal state and scratch files.
//!
//! A disk is resynced unless its bitmap certainly covers every write since the mark. Landfall's libvirt checkpoints
//! exist only during a cycle, so other backup programs keep working. A `virsh` failure is classified by the VM's state,
//! because the daemon's messages may be translated.
//!
//! | module | purpose |
//! |---|---|
//! | `daemon` | calls to libvirt, and cleanup after a crash |
//! | `disks` | inspection of disk images |
//! | `capture` | point-in-time views of a VM |
//! | `tracking` | change tracking between two views |
//! | `guests` | interaction with the guest OS |
//! | `replicas` | domains for replicas and failovers, and the hook that blocks starts |
//! | `pacemaker` | VMs that Pacemaker manages |

mod background;
mod capture;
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
pub mod replicas;
mod service;
mod shutdown;
mod tracking;

#[cfg(test)]
mod tests;

pub use daemon::guard::{GuardProgram, guard};
pub use daemon::virsh;
pub use disks::layers;
pub use health::missing;
pub use options::Options;
pub use service::Libvirt;
pub use tracking::write_map::run_hook;
