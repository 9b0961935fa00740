//! DESCRIBE

pub mod bandwidth;
pub(super) mod clock_skew;
pub(super) mod frames;
pub(super) mod location;
pub mod session;
pub mod session_slots;
pub mod transfer_slots;
