//! Decisions on the receiving side of replication: replica placement, disk space limits and retention.

pub mod copies;
pub mod dating;
pub mod former;
pub mod holds;
pub mod identity;
pub mod kept;
pub mod leftover;
pub mod placement;
pub mod points;
pub mod reserve;
pub mod share;
pub mod take_over;
