//! Detects and repairs corruption in replicas: verification on demand, background scrubbing, and repair from other
//! copies.

mod remounts;
pub mod repair;
pub(super) mod scrub;
pub mod verifications;
pub mod verify;
