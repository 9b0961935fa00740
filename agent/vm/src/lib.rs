//! What runs VMs on a node: the [`VmService`] trait, its one HTTP binding, the `directory` and `libvirt` services, and
//! the node's file. The two services do not know each other, and the agent knows neither: what they share lies beside them.

pub mod admission;
pub mod aside;
pub mod attach;
pub mod cable;
#[doc(hidden)]
pub mod codes;
pub mod config;
pub mod directory;
mod domain_disks;
pub mod faults;
mod foreign;
mod frozen;
pub mod guest;
mod guest_files;
pub mod instant;
#[doc(hidden)]
pub mod internal;
pub mod launching;
pub mod libvirt;
pub mod loopback;
pub mod naming;
mod processes;
pub mod qemu_locks;
pub mod retired;
pub mod service;
pub mod site;
pub mod standstill;
pub mod steps;
mod terms;
pub(crate) mod vm_path;
mod xml;

pub use service::VmService;
