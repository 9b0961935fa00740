//! DESCRIBE

pub(super) mod progress;
pub mod tally;
