//! DESCRIBE

pub mod files;
pub mod leftovers;
pub mod stored;
pub(crate) mod unreplicated_images;
