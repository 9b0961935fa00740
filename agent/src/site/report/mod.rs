//! DESCRIBE

pub mod charts;
pub mod free_space;
pub mod overview;
