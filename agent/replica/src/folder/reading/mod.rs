//! Getting a point out of a replica, whole or as its difference to another one.

pub mod changes;
pub mod diff;
pub mod export;
pub mod offer;
pub mod overlap;
pub(super) mod read_back;
