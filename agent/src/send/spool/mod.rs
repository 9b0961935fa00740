//! DESCRIBE

pub(super) mod backlog;
pub mod disk_space;
pub(super) mod folder;
pub mod record;
