//! Tracks the replica folders and VM images stored on this node, and deletes superseded replica files.

pub mod files;
mod folder_import;
pub(crate) mod image_sizes;
pub mod leftovers;
pub mod records;
pub(crate) mod unreplicated_images;
