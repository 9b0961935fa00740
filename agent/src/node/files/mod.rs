//! This host's own folders and the limits of its storage.

pub mod largest_files;
pub mod storage;
pub(crate) mod work_dir;
