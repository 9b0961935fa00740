//! Inspects a VM's disks, finds other users of their files, and serves disks that only QEMU can open.

pub(super) mod counters;
pub(super) mod disk_server;
pub(super) mod graph_depth;
pub(super) mod image;
pub mod layers;
pub(super) mod open_files;
pub(super) mod origins;
pub(super) mod replacement;
pub(super) mod shared_storage;
pub(super) mod sizes;
pub(super) mod uses;
