//! What a VM's disks are made of, who else uses them, and reaching those that are no plain files.

pub(super) mod counters;
pub(super) mod disk_server;
pub(super) mod image;
pub mod layers;
pub(super) mod open_files;
pub(super) mod replacement;
pub(super) mod shared_storage;
pub(super) mod sizes;
pub(super) mod uses;
