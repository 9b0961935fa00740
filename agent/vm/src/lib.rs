//! Runs VMs on a host. Contains the [`VmService`] trait, its HTTP binding, the `directory` and `libvirt` services, and
//! the parser of the configuration file.
//!
//! The two services do not depend on each other, and the agent depends on neither. Shared code is in the other modules.
//!
//! This crate is internal to Landfall. Programs that embed the agent use `landfall-agent`.

pub mod admission;
pub mod aside;
pub mod attach;
pub mod bars;
pub mod cable;
pub mod codes;
pub mod config;
pub mod directory;
pub mod disk_origin;
mod foreign_writers;
pub mod guest;
mod guest_files;
pub mod instant;
pub mod launching;
pub mod libvirt;
pub mod loopback;
pub mod naming;
mod processes;
pub mod qemu_locks;
pub mod retired;
pub mod run_events;
pub mod selftest;
pub mod service;
pub mod shared_scan;
pub mod site;
pub mod standstill;
pub mod steps;
pub(crate) mod vm_path;
mod xml;

pub use service::VmService;
