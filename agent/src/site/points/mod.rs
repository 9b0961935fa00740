//! DESCRIBE

pub mod removal;
pub(super) mod retention;
