//! This host's own folders and the limits of its storage.

pub mod storage;
pub mod storage_probe;
pub(crate) mod work_dir;
