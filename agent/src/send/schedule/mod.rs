//! DESCRIBE

pub(super) mod attempt;
pub(crate) mod demand;
pub(super) mod holds;
