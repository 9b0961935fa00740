//! What runs VMs on a node: the [`VmService`] trait, its one HTTP binding, the `directory` and `libvirt` services, and
//! the node's file.

pub mod aside;
pub mod attach;
pub mod config;
pub mod directory;
pub mod guest;
mod guest_files;
pub mod instant;
pub mod libvirt;
pub mod naming;
pub mod service;
pub mod site;
pub mod standstill;
pub(crate) mod vm_path;

pub use service::VmService;
