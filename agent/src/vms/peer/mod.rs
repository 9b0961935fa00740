//! Answers the other cluster of a VM about its failovers.

pub mod release;
pub mod sibling;
