//! Implements the `storage` commands, which act on the replica files of the site's hosts.

mod import;
pub(super) mod limits;
mod listing;
mod rebuild;

pub(super) use import::import;
pub(super) use listing::list;
pub(super) use rebuild::rebuild;

pub(super) use crate::site::points::file_removal::{purge, remove};
