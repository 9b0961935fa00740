//! DESCRIBE

pub mod repair;
pub(super) mod scrub;
pub mod verifications;
pub mod verify;
