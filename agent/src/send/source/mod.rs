//! DESCRIBE

pub(super) mod baseline;
pub mod disk;
pub(super) mod index_fetch;
pub mod instant;
pub(crate) mod left_out;
pub(super) mod live_disks;
pub(super) mod points;
pub(super) mod resync;
pub(super) mod rounds;
